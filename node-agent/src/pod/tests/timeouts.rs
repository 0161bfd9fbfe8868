//! Tests for calls that time out or hang.

use std::time::Duration;

use serde_json::json;

use super::{Node, is_ready};
use crate::cri::{Error, Kind, Remote, Runtime as _, Selector};

#[tokio::test(start_paused = true)]
async fn a_container_whose_start_timed_out_runs_exactly_once() {
    for starts_late in [true, false] {
        let node = Node::start().await;
        node.runtime.refuse("start_container", 1, Error::new(Kind::Timeout, "stalled"));
        node.runtime.refuse("remove_container", 5, Error::new(Kind::Timeout, "stalled"));
        node.create(json!({"restartPolicy": "Never", "containers": [{"name": "web", "image": "web:1"}]}))
            .await;
        node.wait_until("the removal is retried", || node.count("remove_container") > 2).await;
        let containers = node.runtime.list_containers(Selector::default()).await.unwrap();
        assert_eq!(containers.len(), 1);
        if starts_late {
            node.runtime.start_container(&containers[0].id).await.unwrap();
        } else {
            node.runtime.stop_container(&containers[0].id, 0).await.unwrap();
        }
        node.wait_for_pod("ready", is_ready).await;
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(node.runtime.running(), ["web"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_hung_share_does_not_stall_the_agent() {
    // This test waits without Tokio's timers, which a blocked worker would stop.
    const TIMEOUT: Duration = Duration::from_secs(30);
    let node = Node::start().await;
    let (sender, hung) = std::sync::mpsc::sync_channel(0);
    node.kernel.hung_bind.set(sender).unwrap();
    let share = tempfile::tempdir().unwrap();
    let mount = json!({"name": "share", "mountPath": "/part", "subPath": "part"});
    node.create(json!({"containers": [{"name": "web", "image": "web:1", "volumeMounts": [mount]}],
        "volumes": [{"name": "share", "hostPath": {"path": share.path()}}]}))
        .await;
    hung.recv_timeout(TIMEOUT).expect("the agent mounts the subPath");
    let (sender, ran) = std::sync::mpsc::channel();
    tokio::spawn(async move { sender.send(()) });
    ran.recv_timeout(TIMEOUT).expect("other tasks run while the share hangs");
    drop(hung);
    node.wait_for_pod("ready", is_ready).await;
}

#[tokio::test(start_paused = true)]
async fn the_call_of_an_exec_hook_has_no_deadline_of_its_own() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("cri.sock");
    let _silent = tokio::net::UnixListener::bind(&socket).unwrap();
    let runtime = Remote::new(&socket).unwrap();
    for (timeout_s, ends) in [(0, false), (1, true)] {
        let call = runtime.exec_sync("id", vec!["drain".into()], timeout_s);
        assert_eq!(tokio::time::timeout(Duration::from_secs(24 * 3600), call).await.is_ok(), ends);
    }
}
