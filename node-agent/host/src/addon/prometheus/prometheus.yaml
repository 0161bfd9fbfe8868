# Job names match kube-prometheus, so that its rules and dashboards work.
global:
  scrape_interval: INTERVAL
  scrape_timeout: INTERVAL
  evaluation_interval: INTERVAL
rule_files: [/etc/prometheus/*.rules.yaml]
alerting:
  alertmanagers: ALERTMANAGERS
scrape_configs:
  # Scrapes each server on its API port.
  - job_name: apiserver
    scheme: https
    authorization: &token
      credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token
    tls_config: &server-tls
      ca_file: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt
      server_name: kubernetes.default.svc
    kubernetes_sd_configs: &servers
      - role: endpoints
        namespaces: {names: [default]}
    relabel_configs: &only-servers
      - {action: keep, source_labels: [__meta_kubernetes_endpoints_name], regex: kubernetes}
  - job_name: kube-scheduler
    metrics_path: /metrics/scheduler
    scheme: https
    authorization: *token
    tls_config: *server-tls
    kubernetes_sd_configs: *servers
    relabel_configs: *only-servers
  - job_name: kube-controller-manager
    metrics_path: /metrics/controller-manager
    scheme: https
    authorization: *token
    tls_config: *server-tls
    kubernetes_sd_configs: *servers
    relabel_configs: *only-servers
  - job_name: etcd
    metrics_path: /metrics/etcd
    scheme: https
    authorization: *token
    tls_config: *server-tls
    kubernetes_sd_configs: *servers
    relabel_configs: *only-servers
  # All servers report the same object metrics, so scrape any one of them through the Service.
  - job_name: kube-state-metrics
    metrics_path: /metrics/state
    scheme: https
    authorization: *token
    tls_config: *server-tls
    static_configs: [{targets: ["kubernetes.default.svc:443"]}]
  # Scrapes each node on its agent port.
  - job_name: kubelet
    scheme: https
    authorization: *token
    tls_config: &node-tls
      ca_file: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt
    kubernetes_sd_configs: &nodes [{role: node}]
    relabel_configs:
      - &node {source_labels: [__meta_kubernetes_node_name], target_label: node}
      - &path {source_labels: [__metrics_path__], target_label: metrics_path}
  - job_name: cadvisor
    metrics_path: /metrics/cadvisor
    scheme: https
    authorization: *token
    tls_config: *node-tls
    kubernetes_sd_configs: *nodes
    relabel_configs: [*node, *path, {target_label: job, replacement: kubelet}]
  - job_name: kube-proxy
    metrics_path: /metrics/proxy
    scheme: https
    authorization: *token
    tls_config: *node-tls
    kubernetes_sd_configs: *nodes
    relabel_configs: [*node]
  - job_name: node-exporter
    metrics_path: /metrics/node
    scheme: https
    authorization: *token
    tls_config: *node-tls
    kubernetes_sd_configs: *nodes
    relabel_configs: [*node]
  - job_name: coredns
    metrics_path: /metrics/dns
    scheme: https
    authorization: *token
    tls_config: *node-tls
    kubernetes_sd_configs: *nodes
    relabel_configs: [*node]
  - job_name: ingress
    metrics_path: /metrics/ingress
    scheme: https
    authorization: *token
    tls_config: *node-tls
    kubernetes_sd_configs: *nodes
    relabel_configs: [*node]
