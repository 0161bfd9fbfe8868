//! Tests of image garbage collection and of failing pulls.

use std::time::Duration;

use serde_json::json;

use super::{Node, is_ready, waiting};
use crate::{
    ImageGc,
    cri::{Error, Kind},
    gc::images::collect,
    limits,
};

#[tokio::test(start_paused = true)]
async fn an_image_that_cannot_be_removed_does_not_block_the_others() {
    let by_space = ImageGc { high_percent: 0, low_percent: 0, ..ImageGc::default() };
    let by_age = ImageGc { high_percent: 100, age_max: Some(limits::IMAGE_AGE_MIN), ..ImageGc::default() };
    let disabled = ImageGc { high_percent: 100, low_percent: 0, ..ImageGc::default() };
    for (options, left) in [(by_space, 2), (by_age, 2), (disabled, 3)] {
        let mut node = Node::start().await;
        node.stop_agent().await;
        let shared = node.start_agent();
        node.create(json!({"containers": [{"name": "web", "image": "web:1"}]})).await;
        node.wait_for_pod("ready", is_ready).await;
        node.runtime.import("stuck:1");
        node.runtime.import("unused:1");
        drop(collect(&shared, &options).await);
        assert_eq!(node.count("remove_image"), 0, "new images are exempt");
        tokio::time::sleep(limits::IMAGE_AGE_MIN + Duration::from_secs(1)).await;
        node.runtime.refuse("remove_image", 1, Error::new(Kind::Failed, "busy"));
        assert_eq!(collect(&shared, &options).await.is_ok(), options == disabled);
        assert_eq!(shared.runtime.list_images().await.unwrap().len(), left, "{options:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_runtime_can_name_the_reason_for_a_failed_pull() {
    let node = Node::start().await;
    let error =
        Error::new(Kind::Failed, "rpc error: code = Unknown desc = SignatureValidationFailed: unsigned");
    node.runtime.refuse("pull_image", u32::MAX, error);
    node.create(json!({"containers": [{"name": "web", "image": "web:1"}]})).await;
    for reason in ["SignatureValidationFailed", "ImagePullBackOff"] {
        node.wait_for_pod(reason, |pod| waiting(pod, "web") == reason).await;
    }
}
