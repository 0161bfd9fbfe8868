//! Tests of pods that have the devices of a device plugin.

use std::time::Duration;

use serde_json::json;

use super::{Node, is_ready, phase, row};
use crate::checkpoint;

#[tokio::test(start_paused = true)]
async fn a_failed_pod_keeps_the_health_of_its_devices() {
    let mut node = Node::start().await;
    node.create(json!({"restartPolicy": "Never", "containers": [{"name": "web", "image": "web:1"}]})).await;
    let uid = node.wait_for_pod("ready", is_ready).await.metadata.uid.unwrap();
    node.stop_agent().await;
    let assignment =
        json!({"bootId": "", "preStart": false, "containers": {"web": {"ids": ["a"], "response": ""}}});
    let file = node.dir.path().join("pods").join(&uid).join("devices.json");
    checkpoint::write(&file, &json!({"a.com/gpu": assignment})).unwrap();
    let shared = node.start_agent();
    node.runtime.exit("web", 1);
    node.wait_for_pod("failed", |pod| phase(pod) == "Failed").await;
    tokio::time::sleep(Duration::from_secs(300)).await;
    let reported = json!(row(&node.pod().await.unwrap(), "web"))["allocatedResourcesStatus"].clone();
    assert_eq!(
        reported,
        json!([{"name": "a.com/gpu", "resources": [{"resourceID": "a", "health": "Unknown"}]}])
    );
    assert!(!shared.devices.holds(&uid));
}
