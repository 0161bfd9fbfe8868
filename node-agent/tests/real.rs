//! Tests the agent against the real runtime, with containers, cgroups, mounts and networking in a private
//! network namespace. The API is in memory. Skipped without root.
//!
//! This test has a custom harness, because the binary also serves as the pod shim.

#![expect(clippy::unwrap_used, reason = "a test without a harness is not known as one")]

mod devices;
mod resources;
mod support;

use std::{process::ExitCode, time::Duration};

use k8s_openapi::api::core::v1::{ConfigMap, Event, Node, Pod, Secret};
use serde_json::json;
use support::{Stage, ready, row};

const NAME: &str = "pods_live_on_real_containers";

fn main() -> ExitCode {
    let mut arguments = std::env::args_os().skip(1).peekable();
    if arguments.peek().is_some_and(|first| first == "shim") {
        return runtime::shim::main(arguments.skip(1));
    }
    let arguments: Vec<String> = arguments.map(|a| a.to_string_lossy().into_owned()).collect();
    let has = |word: &str| arguments.iter().any(|a| a == word);
    if has("--list") {
        if !has("--ignored") {
            println!("{NAME}: test");
        }
        return ExitCode::SUCCESS;
    }
    if has("--ignored") {
        return ExitCode::SUCCESS;
    }
    let skips_connection_limit = arguments
        .windows(2)
        .any(|pair| pair == ["--skip", "one_anonymous_client_cannot_take_all_connections"]);
    Stage::play("agent", async move |stage| {
        a_node_becomes_ready(stage).await;
        Box::pin(a_restored_node_status_is_corrected(stage)).await;
        if !skips_connection_limit {
            Box::pin(one_anonymous_client_cannot_take_all_connections(stage)).await;
        }
        a_pod_serves(stage).await;
        logs_and_exec_reach_it(stage).await;
        a_crash_is_restarted(stage).await;
        a_restarted_agent_adopts_it(stage).await;
        a_changed_config_map_arrives(stage).await;
        a_deleted_pod_leaves_nothing(stage).await;
        Box::pin(devices::a_plugin_gives_each_device_to_one_pod(stage)).await;
        Box::pin(devices::a_claim_is_prepared_for_as_long_as_pods_use_it(stage)).await;
        Box::pin(resources::a_guaranteed_pod_has_a_cpu_to_itself(stage)).await;
        Box::pin(resources::a_soft_threshold_evicts_with_grace(stage)).await;
        mounts_of_a_driver_reach_other_pods(stage).await;
    });
    println!("test {NAME} ... ok");
    ExitCode::SUCCESS
}

async fn a_node_becomes_ready(stage: &mut Stage) {
    let find = async |stage: &Stage| stage.client.all::<Node>().get_opt("n1").await.unwrap();
    stage.wait_for("registered", find).await;
    let cidr = json!({"spec": {"podCIDR": "10.88.0.0/24", "podCIDRs": ["10.88.0.0/24"]}});
    stage.client.all::<Node>().merge("n1", &cidr).await.unwrap();
    stage.agent.as_mut().unwrap().handle.ready().await;
    let node = stage.client.all::<Node>().get("n1").await.unwrap();
    let info = node.status.unwrap().node_info.unwrap();
    assert!(info.container_runtime_version.contains("://"), "{}", info.container_runtime_version);
}

async fn a_restored_node_status_is_corrected(stage: &Stage) {
    let mut conditions =
        json!(stage.client.all::<Node>().get("n1").await.unwrap().status.unwrap().conditions);
    conditions[0]["lastHeartbeatTime"] = json!("2020-01-01T00:00:00Z");
    let old = json!({"status": {"conditions": conditions, "nodeInfo": {"kubeletVersion": "old"}}});
    stage.client.all::<Node>().merge_status("n1", &old).await.unwrap();
    let is_corrected = async |stage: &Stage| {
        let node = stage.client.all::<Node>().get("n1").await.unwrap();
        (node.status?.node_info?.kubelet_version != "old").then_some(())
    };
    stage.wait_for("corrected", is_corrected).await;
}

async fn a_pod_serves(stage: &mut Stage) {
    let map = json!({"metadata": {"name": "settings", "namespace": "default"}, "data": {"colour": "blue"}});
    stage.client.create::<ConfigMap>(&serde_json::from_value(map).unwrap()).await.unwrap();
    let secret = json!({"metadata": {"name": "login", "namespace": "default"}, "data": {"word": "b3Blbg=="}});
    stage.client.create::<Secret>(&serde_json::from_value(secret).unwrap()).await.unwrap();
    let spec = json!({
        "nodeName": "n1",
        "terminationGracePeriodSeconds": 5,
        "securityContext": {"fsGroup": 2000},
        "initContainers": [{
            "name": "setup", "image": "kontiki-hello:1", "command": ["sh", "-c", "echo ready > /scratch/made"],
            "volumeMounts": [{"name": "scratch", "mountPath": "/scratch"}],
        }],
        "containers": [{
            "name": "web", "image": "kontiki-hello:1",
            "ports": [{"name": "http", "containerPort": 8080}],
            "env": [
                {"name": "COLOUR", "valueFrom": {"configMapKeyRef": {"name": "settings", "key": "colour"}}},
                {"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
            ],
            "resources": {"requests": {"cpu": "50m", "memory": "32Mi"}, "limits": {"memory": "64Mi", "cpu": "1"}},
            "readinessProbe": {"httpGet": {"path": "/healthz", "port": "http"}, "periodSeconds": 1},
            "livenessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 5},
            "volumeMounts": [
                {"name": "scratch", "mountPath": "/scratch"},
                {"name": "settings", "mountPath": "/etc/settings"},
                {"name": "login", "mountPath": "/etc/login", "readOnly": true},
                {"name": "fields", "mountPath": "/etc/fields"},
            ],
        }],
        "volumes": [
            {"name": "scratch", "emptyDir": {"medium": "Memory", "sizeLimit": "8Mi"}},
            {"name": "settings", "configMap": {"name": "settings"}},
            {"name": "login", "secret": {"secretName": "login", "defaultMode": 0o400}},
            {"name": "fields", "downwardAPI": {"items": [
                {"path": "name", "fieldRef": {"fieldPath": "metadata.name"}}]}},
        ],
    });
    stage.create_pod("web", spec).await;
    let pod = stage.wait_for_pod("web", "ready", ready).await;
    let ip = pod.status.as_ref().unwrap().pod_ip.clone().unwrap();
    assert!(ip.starts_with("10.88.0."), "{ip}");
    let page = stage.get_page(&ip).await;
    assert!(page.contains("hostname: web"), "{page}");
    let output = stage
        .exec(
            "web",
            "web",
            "cat /scratch/made /etc/settings/colour /etc/login/word /etc/fields/name; \
        echo; echo $COLOUR $NODE; cat /etc/hosts; cat /etc/resolv.conf",
        )
        .await;
    for part in
        ["ready\n", "blueopenweb\n", "blue n1\n", &format!("{ip}\tweb\n"), "search default.svc.cluster.local"]
    {
        assert!(output.contains(part), "{part:?} in {output}");
    }
}

async fn logs_and_exec_reach_it(stage: &mut Stage) {
    let (code, log) = stage.fetch("/containerLogs/default/web/web?tailLines=100", &[]).await;
    assert_eq!(code, 200);
    assert!(log.contains("listening on port 8080"), "{log}");
    let (_, links) = stage.fetch("/logs/containers/", &[]).await;
    let link = links.split('"').find(|name| name.starts_with("web_default_web-")).unwrap();
    let (_, log) = stage.fetch(&format!("/logs/containers/{link}"), &[]).await;
    assert!(log.contains(" F ") && log.contains("listening on port 8080"), "{log}");
    let summary: serde_json::Value =
        serde_json::from_str(&stage.fetch("/stats/summary", &[]).await.1).unwrap();
    for user in [&summary["node"], &summary["pods"][0]] {
        assert!(user["memory"]["rssBytes"].is_u64(), "{user}");
    }
    for path in [
        "/node/runtime/imageFs/usedBytes",
        "/pods/0/ephemeral-storage/usedBytes",
        "/pods/0/network/interfaces/0/rxBytes",
        "/pods/0/containers/0/logs/usedBytes",
        "/pods/0/containers/0/rootfs/capacityBytes",
        "/pods/0/containers/0/memory/pageFaults",
    ] {
        assert!(summary.pointer(path).and_then(serde_json::Value::as_u64).is_some(), "{path}: {summary}");
    }
    let (code, text) = stage.fetch("/containerLogs/default/web/none", &[]).await;
    assert_eq!(code, 404, "{text}");
    assert_eq!((stage.post("/pods").await, stage.post("/none").await), (405, 404));
    assert_eq!(stage.fetch("/exec/default/web/none?command=id&output=1", &[]).await.0, 500);
    assert!(stage.fetch("/healthz?verbose", &[]).await.1.contains("[+]syncloop ok"));
    let upgrade = [
        ("connection", "Upgrade"),
        ("upgrade", "websocket"),
        ("sec-websocket-version", "13"),
        ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
        ("sec-websocket-protocol", "v5.channel.k8s.io"),
    ];
    let (code, bytes) =
        stage.fetch("/exec/default/web/web?command=echo&command=hello&output=1", &upgrade).await;
    assert_eq!(code, 101);
    assert!(bytes.contains("hello\n"), "{bytes:?}");
    let (code, summary) = stage.fetch("/stats/summary", &[]).await;
    assert_eq!(code, 200);
    let summary: serde_json::Value = serde_json::from_str(&summary).unwrap();
    assert_eq!(summary["pods"][0]["podRef"]["name"], "web");
    assert!(summary["pods"][0]["memory"]["workingSetBytes"].as_u64().unwrap() > 0);
    assert_eq!(stage.fetch_anonymously("/pods").await, 401);
    each_metric_is_on_its_page_and_no_other(stage).await;
}

async fn one_anonymous_client_cannot_take_all_connections(stage: &Stage) {
    let mut authorized = stage.hold_connections(false, 800).await;
    assert_eq!(authorized.len(), 800, "the API server is not limited");
    // The server closes a connection that is idle for 30 s, and a busy machine needs longer for all handshakes.
    let mut anonymous = Vec::new();
    for _ in 0..21 {
        anonymous.extend(stage.hold_connections(true, 100).await);
        let request = b"GET /healthz HTTP/1.1\r\nHost: node\r\n\r\n";
        tokio::io::AsyncWriteExt::write_all(&mut authorized[799], request).await.unwrap();
        let mut received = Vec::new();
        while !received.ends_with(b"HTTP/1.1 ") {
            let byte = tokio::io::AsyncReadExt::read_u8(&mut authorized[799]).await;
            received.push(byte.expect("an authorized connection is not evicted"));
        }
    }
    let is_closed = async |stream: &mut tokio_rustls::client::TlsStream<_>| {
        let read = tokio::io::AsyncReadExt::read_u8(stream);
        tokio::time::timeout(std::time::Duration::from_secs(1), read).await.is_ok()
    };
    assert!(is_closed(&mut anonymous[0]).await, "the oldest anonymous connection is evicted");
    assert!(!is_closed(&mut anonymous[2099]).await);
    assert_eq!(stage.fetch("/pods", &[]).await.0, 200);
}

async fn each_metric_is_on_its_page_and_no_other(stage: &Stage) {
    let pages = [
        (
            "/metrics",
            "kubelet_node_name kubelet_running_pods kubelet_running_containers kubelet_evictions \
             kubelet_pod_start_duration_seconds_bucket kubelet_pod_worker_duration_seconds_bucket \
             kubelet_runtime_operations_total kubelet_runtime_operations_errors_total \
             kubelet_runtime_operations_duration_seconds_bucket kubelet_pleg_relist_duration_seconds_bucket \
             kubelet_cgroup_manager_duration_seconds_bucket",
        ),
        (
            "/metrics/cadvisor",
            "container_cpu_usage_seconds_total container_memory_working_set_bytes container_memory_rss \
             container_memory_cache container_memory_swap container_network_receive_bytes_total \
             container_network_transmit_packets_dropped_total container_oom_events_total container_last_seen \
             container_start_time_seconds container_spec_memory_limit_bytes",
        ),
        ("/metrics/probes", "prober_probe_total"),
        (
            "/metrics/node",
            "node_cpu_seconds_total node_memory_MemAvailable_bytes node_load1 node_netstat_Tcp_RetransSegs \
             node_netstat_TcpExt_TCPSynRetrans node_filesystem_avail_bytes node_network_receive_bytes_total",
        ),
    ];
    for (path, _) in pages {
        let (code, text) = stage.fetch(path, &[]).await;
        assert_eq!(code, 200, "{path}");
        for (page, names) in pages {
            for name in names.split_whitespace() {
                let is_there = text.lines().any(|line| line.split(['{', ' ']).next() == Some(name));
                assert_eq!(is_there, page == path, "{name} at {path}");
            }
        }
    }
}

async fn a_crash_is_restarted(stage: &mut Stage) {
    stage.exec("web", "web", "kill -TERM 1").await;
    let again = |pod: &Pod| ready(pod) && row(pod, "web").is_some_and(|s| s.restart_count == 1);
    let pod = stage.wait_for_pod("web", "restarted", again).await;
    let last = row(&pod, "web").unwrap().last_state.clone().unwrap().terminated.unwrap();
    assert_eq!(last.reason.as_deref(), Some("Completed"), "{last:?}");
    let (code, log) = stage.fetch("/containerLogs/default/web/web?previous=true", &[]).await;
    assert_eq!((code, log.contains("stopping")), (200, true), "{log}");
}

async fn a_restarted_agent_adopts_it(stage: &mut Stage) {
    let before = stage.api::<Pod>().get("web").await.unwrap();
    stage.stop_agent().await;
    let ip = before.status.as_ref().unwrap().pod_ip.clone().unwrap();
    assert!(stage.get_page(&ip).await.contains("version: 1"), "it serves without an agent");
    stage.start_agent();
    stage.agent.as_mut().unwrap().handle.ready().await;
    // Fetch the pod's logs to confirm that the restarted agent has seen the pod, and so has had the chance to
    // act on it.
    let (code, _) = stage.fetch("/containerLogs/default/web/web?tailLines=1", &[]).await;
    assert_eq!(code, 200);
    tokio::time::sleep(Duration::from_secs(2)).await;
    let after = stage.api::<Pod>().get("web").await.unwrap();
    assert_eq!(row(&before, "web"), row(&after, "web"));
    assert!(ready(&after));
}

async fn a_changed_config_map_arrives(stage: &mut Stage) {
    stage.api::<ConfigMap>().merge("settings", &json!({"data": {"colour": "red"}})).await.unwrap();
    let red = async |stage: &Stage| {
        (stage.exec("web", "web", "cat /etc/settings/colour").await == "red").then_some(())
    };
    stage.wait_for("red", red).await;
}

async fn a_deleted_pod_leaves_nothing(stage: &mut Stage) {
    devices::remove(stage, &["web"]).await;
    let empty = async |stage: &Stage| stage.is_empty().await.then_some(());
    stage.wait_for("gone from the node", empty).await;
    for reason in ["Pulled", "Created", "Started", "Killing"] {
        let reported = async |stage: &Stage| {
            let events = stage.api::<Event>().list().await.unwrap();
            events.iter().any(|e| e.reason.as_deref() == Some(reason)).then_some(())
        };
        stage.wait_for(reason, reported).await;
    }
}

/// Checks mount propagation as CSI drivers use it, through the paths in their manifests.
async fn mounts_of_a_driver_reach_other_pods(stage: &mut Stage) {
    let pod = |privileged: bool, propagation: &str| {
        json!({
            "nodeName": "n1", "terminationGracePeriodSeconds": 1,
            "containers": [{
                "name": "c", "image": "kontiki-hello:1", "securityContext": {"privileged": privileged},
                "volumeMounts": [{"name": "v", "mountPath": "/v", "mountPropagation": propagation}],
            }],
            "volumes": [{"name": "v", "hostPath": {"path": "/var/lib/kubelet/plugins/d", "type": "DirectoryOrCreate"}}],
        })
    };
    stage.create_pod("driver", pod(true, "Bidirectional")).await;
    stage.create_pod("user", pod(false, "HostToContainer")).await;
    stage.wait_for_pod("driver", "running", ready).await;
    stage.wait_for_pod("user", "running", ready).await;
    let script = "mkdir /v/disk && mount -t tmpfs disk /v/disk && echo data > /v/disk/row && echo done";
    assert_eq!(stage.exec("driver", "c", script).await, "done\n");
    assert_eq!(stage.exec("user", "c", "cat /v/disk/row").await, "data\n");
    assert!(stage.is_mounted("agent/plugins/d/disk"), "the node sees it, too");
    assert_eq!(stage.exec("driver", "c", "umount /v/disk && echo done").await, "done\n");
    assert!(!stage.is_mounted("agent/plugins/d/disk"));
    devices::remove(stage, &["driver", "user"]).await;
}
