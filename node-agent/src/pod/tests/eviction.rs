//! Tests of the cleanup between two evictions.

use std::{fs, sync::Arc, time::Duration};

use client::Informers;
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{Node, is_ready, phase};
use crate::{
    cri::{Error, Kind},
    eviction::{Watchdog, signal::Threshold, soft::SoftThresholds},
    limits, spec,
    sys::Kernel as _,
};

#[tokio::test(start_paused = true)]
async fn the_next_eviction_waits_until_the_memory_of_the_first_pod_is_freed() {
    for obstacle in ["none", "CSI volume", "sandbox"] {
        let mut node = Node::start().await;
        node.stop_agent().await;
        let shared = node.start_agent();
        let mut first = json!({"containers": [{"name": "first", "image": "web:1"}]});
        if obstacle != "sandbox" {
            first["volumes"] = json!([{"name": "v", "emptyDir": {"medium": "Memory"}}]);
            first["containers"][0]["volumeMounts"] =
                json!([{"name": "v", "mountPath": "/v", "subPath": "a"}]);
        }
        let pod_dir = shared.options.pod_dir(spec::uid(&node.create(first).await));
        let second = json!({"metadata": {"name": "q", "namespace": "default"},
            "spec": {"nodeName": "n1", "priority": 1, "containers": [{"name": "second", "image": "web:1"}]}});
        node.client.create::<Pod>(&serde_json::from_value(second).unwrap()).await.unwrap();
        node.wait_for_pod("ready", is_ready).await;
        node.wait_until("both run", || node.runtime.running().len() == 2).await;
        if obstacle == "sandbox" {
            node.runtime.refuse("stop_sandbox", u32::MAX, Error::new(Kind::Timeout, "still stopping"));
        } else if obstacle == "CSI volume" {
            // An unreadable record blocks the teardown as an absent driver does.
            let volume = pod_dir.join("volumes/kubernetes.io~csi/data");
            fs::create_dir_all(&volume).unwrap();
            fs::write(volume.join("vol_data.json"), "").unwrap();
        }

        let shutdown = CancellationToken::new();
        let pods = Informers::new(Arc::new(node.objects.clone()), shutdown.clone()).get::<Pod>();
        pods.wait_synced().await;
        let always = Threshold::parse(&[("memory.available".into(), "1Ei".into())].into()).unwrap();
        let orders = node.orders.clone().unwrap();
        let watchdog = Watchdog::new(shared, pods, orders, always, SoftThresholds::default());
        let started = Instant::now();
        let checks = async {
            node.wait_for_pod("evicted", |pod| phase(pod) == "Failed").await;
            sleep(Duration::from_secs(1)).await;
            assert!(node.kernel.mounts_below(&pod_dir).unwrap().is_empty(), "{obstacle}");
            node.wait_until("both are evicted", || node.runtime.running().is_empty()).await;
            shutdown.cancel();
        };
        tokio::join!(Box::pin(watchdog.run(shutdown.clone())), checks);
        let expected_s = if obstacle == "none" { 1 } else { limits::EVICTION_WAIT.as_secs() };
        assert_eq!(started.elapsed().as_secs(), expected_s, "{obstacle}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_images_of_finished_pods_are_removed_before_a_pod_is_evicted_for_disk_space() {
    let mut node = Node::start().await;
    node.stop_agent().await;
    let shared = node.start_agent();
    node.runtime.script_exit("job", &[0]);
    node.create(json!({"restartPolicy": "Never", "containers": [{"name": "job", "image": "setup:1"}]})).await;
    node.wait_for_pod("finished", |pod| phase(pod) == "Succeeded").await;
    let running = json!({"metadata": {"name": "q", "namespace": "default"},
        "spec": {"nodeName": "n1", "containers": [{"name": "web", "image": "web:1"}]}});
    let running = node.client.create::<Pod>(&serde_json::from_value(running).unwrap()).await.unwrap();
    node.wait_until("it runs", || node.runtime.running().len() == 1).await;
    fs::write(shared.options.log_dir_of(&running).join("large"), vec![7; 2 << 20]).unwrap();

    let shutdown = CancellationToken::new();
    let pods = Informers::new(Arc::new(node.objects.clone()), shutdown.clone()).get::<Pod>();
    pods.wait_synced().await;
    let always = Threshold::parse(&[("nodefs.available".into(), "1Ei".into())].into()).unwrap();
    let watchdog =
        Watchdog::new(shared, pods, node.orders.clone().unwrap(), always, SoftThresholds::default());
    let checks = async {
        node.wait_until("it is evicted", || node.runtime.running().is_empty()).await;
        shutdown.cancel();
    };
    tokio::join!(Box::pin(watchdog.run(shutdown.clone())), checks);
    let calls = node.runtime.calls();
    let order = ["remove_container", "remove_image", "stop_container"];
    let at = order.map(|call| calls.iter().position(|recorded| recorded.starts_with(call)));
    assert!(at[0].is_some() && at.is_sorted(), "{calls:?}");
}

#[tokio::test(start_paused = true)]
async fn a_running_pod_is_not_discarded_as_terminated_while_the_agent_starts() {
    let mut node = Node::start().await;
    node.create(json!({"containers": [{"name": "web", "image": "web:1"}]})).await;
    let pod = node.wait_for_pod("ready", is_ready).await;
    node.stop_agent().await;
    // This agent starts no workers, like one that waits for a slow runtime.
    let shared = node.start_agent();
    node.stop_agent().await;
    assert!(shared.options.log_dir_of(&pod).exists() && !shared.allocations.holds(spec::uid(&pod)));

    let shutdown = CancellationToken::new();
    let pods = Informers::new(Arc::new(node.objects.clone()), shutdown.clone()).get::<Pod>();
    pods.wait_synced().await;
    let always = Threshold::parse(&[("nodefs.available".into(), "1Ei".into())].into()).unwrap();
    let (orders, mut received) = mpsc::channel(1);
    let watchdog = Watchdog::new(shared, pods, orders, always, SoftThresholds::default());
    let checks = async {
        assert!(timeout(limits::EVICTION_CHECK * 6, received.recv()).await.is_err());
        shutdown.cancel();
    };
    tokio::join!(Box::pin(watchdog.run(shutdown.clone())), checks);
}
