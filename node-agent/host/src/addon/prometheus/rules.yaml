groups:
  - name: kontiki
    rules:
      - alert: KontikiTargetDown
        expr: up{job=~"apiserver|kube-state-metrics"} == 0 or up{job="kubelet", metrics_path="/metrics"} == 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The {{ $labels.job }} at {{ $labels.instance }} cannot be scraped."}
      - alert: KontikiStoreHasNoLeader
        expr: etcd_server_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "Server {{ $labels.instance }} has no store leader."}
      - alert: KontikiStoreDiskFull
        expr: kontiki_no_space == 1
        labels: {severity: critical}
        annotations: {summary: "The store is rejecting writes because a disk is nearly full."}
      - alert: KontikiStoreDiskSlow
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "Server {{ $labels.instance }} has high disk fsync latency."}
      - alert: KontikiPluginRestarting
        expr: increase(kontiki_plugin_restarts_total[15m]) > 3
        labels: {severity: warning}
        annotations: {summary: "Plugin {{ $labels.plugin }} is failing repeatedly on {{ $labels.instance }}."}
      - alert: KontikiNodeNotReady
        expr: kube_node_status_condition{condition="Ready", status="true"} == 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The node {{ $labels.node }} is not ready."}
      - alert: KontikiContainerRestarting
        expr: increase(kube_pod_container_status_restarts_total[15m]) > 3
        labels: {severity: warning}
        annotations: {summary: "Container {{ $labels.container }} in pod {{ $labels.namespace }}/{{ $labels.pod }} is crash looping."}
      - alert: KontikiVolumeNearlyFull
        expr: kubelet_volume_stats_available_bytes < 0.05 * kubelet_volume_stats_capacity_bytes
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The volume of {{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }} is nearly full."}
