//! Tests of graceful node shutdown.

use std::{fs, sync::Arc, time::Duration};

use client::Informers;
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Node;
use crate::{
    limits,
    node::{last_shutdown::LastShutdown, shutdown},
    spec,
};

#[tokio::test(start_paused = true)]
async fn critical_pods_run_until_the_volumes_of_other_pods_are_unmounted() {
    for (is_stuck, expected_s) in [(false, 3), (true, 40)] {
        let mut node = Node::start().await;
        node.stop_agent().await;
        let shared = node.start_agent();
        let user = node.create(json!({"containers": [{"name": "user", "image": "web:1"}]})).await;
        let driver = json!({"metadata": {"name": "q", "namespace": "default"}, "spec": {"nodeName": "n1",
            "priority": limits::PRIORITY_SYSTEM, "containers": [{"name": "driver", "image": "web:1"}]}});
        node.client.create::<Pod>(&serde_json::from_value(driver).unwrap()).await.unwrap();
        node.wait_until("both run", || node.runtime.running().len() == 2).await;
        if is_stuck {
            // An unreadable record blocks the teardown as a slow driver does.
            let volume = shared.options.pod_dir(spec::uid(&user)).join("volumes/kubernetes.io~csi/data");
            fs::create_dir_all(&volume).unwrap();
            fs::write(volume.join("vol_data.json"), "").unwrap();
        }
        let pods = Informers::new(Arc::new(node.objects.clone()), CancellationToken::new()).get::<Pod>();
        pods.wait_synced().await;
        let (orders, started) = (node.orders.clone().unwrap(), Instant::now());
        let check = async {
            node.wait_until("the driver stops", || node.count("stop_container driver") > 0).await;
            assert_eq!(started.elapsed().as_secs(), expected_s);
        };
        tokio::join!(Box::pin(shutdown::shut_down(&shared, &pods, &orders, Duration::from_secs(40))), check);
        node.wait_for_event("Shutdown", "detected shutdown event").await;
        let last = LastShutdown::load(&shared.options);
        assert!(last.end_s - last.start_s >= 3, "{last:?}");
    }
}
