//! Tests of the cleanup after DRA drivers.

use std::time::Duration;

use k8s_openapi::api::resource::v1::ResourceSlice;
use serde_json::json;

use super::Node;
use crate::dra::{monitor, registration};

#[tokio::test(start_paused = true)]
async fn the_slices_of_an_absent_driver_are_deleted() {
    let mut node = Node::start().await;
    node.stop_agent().await;
    let shared = node.start_agent();
    for (driver, on) in [("elsewhere", "n2"), ("present", "n1"), ("removed", "n1")] {
        let pool = json!({"name": on, "generation": 1, "resourceSliceCount": 1});
        let slice =
            json!({"metadata": {"name": driver}, "spec": {"driver": driver, "nodeName": on, "pool": pool}});
        node.client.create::<ResourceSlice>(&serde_json::from_value(slice).unwrap()).await.unwrap();
    }
    let socket = node.dir.path().join("present.sock");
    registration::register(&shared.dra, "present", &["v1.DRAPlugin".to_owned()], &socket, &socket).unwrap();
    let left_after = async |seconds| {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        node.client.all::<ResourceSlice>().list().await.unwrap().len()
    };
    let check = async {
        assert_eq!((left_after(29).await, left_after(2).await), (3, 2));
        registration::deregister(&shared.dra, &socket);
        assert_eq!((left_after(29).await, left_after(2).await), (2, 1));
    };
    tokio::select! {
        () = Box::pin(monitor::delete_stale_slices(&shared)) => unreachable!("it runs until shutdown"),
        () = Box::pin(check) => {}
    }
}
