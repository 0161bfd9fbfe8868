//! Tests of the QoS cgroups.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::Node;
use crate::pod::qos_cgroups;

#[tokio::test(start_paused = true)]
async fn limits_that_were_reset_are_restored_within_a_minute() {
    let mut node = Node::start().await;
    node.stop_agent().await;
    tokio::spawn(qos_cgroups::run(node.start_agent(), CancellationToken::new()));
    tokio::time::sleep(Duration::from_secs(10)).await;
    let applied = std::mem::take(&mut *node.kernel.cgroups.lock());
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(!applied.is_empty() && *node.kernel.cgroups.lock() == applied);
}
