//! Node heartbeats.
//!
//! Detects heartbeats, and computes the conditions of a node that has stopped sending them.

use client::clock::whole_seconds;
use jiff::Timestamp;
use k8s_openapi::api::{
    coordination::v1::Lease,
    core::v1::{Node, NodeCondition},
};

pub(super) const READY: &str = "Ready";
/// The condition reason set on a node that is [`Liveness::Unreachable`].
const UNREACHABLE: &str = "NodeUnreachable";
/// The condition reason set on a node that has never reported the condition.
pub(super) const NEVER_UPDATED: &str = "NodeStatusNeverUpdated";
/// Conditions that a node is expected to report.
const REPORTED: [&str; 4] = [READY, "MemoryPressure", "DiskPressure", "PIDPressure"];

/// The timestamps that change with a node's heartbeat. The controller's own writes never change them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Heartbeat {
    created: Option<Timestamp>,
    renewed: Option<Timestamp>,
    heartbeat: Option<Timestamp>,
}

impl Heartbeat {
    pub(super) fn of(node: &Node, lease: Option<&Lease>) -> Self {
        let created = node.metadata.creation_timestamp.as_ref().map(|t| t.0);
        let heartbeat = condition(node, READY).and_then(|c| c.last_heartbeat_time.as_ref()).map(|t| t.0);
        let renewed = lease.and_then(|l| l.spec.as_ref()?.renew_time.as_ref()).map(|t| t.0);
        // Default to the creation time. The controller writes that value as the heartbeat time of a node that
        // never reported, and this write must not look like a heartbeat.
        Self { created, renewed, heartbeat: heartbeat.or(created) }
    }
}

/// The controller's assessment of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Liveness {
    Alive,
    /// The node's neighbors cannot reach it, and it did not respond to a heartbeat request.
    Unreachable,
    /// The node has sent no heartbeat for the grace period.
    Silent,
}

/// Returns the node condition of the given type.
pub(super) fn condition<'a>(node: &'a Node, kind: &str) -> Option<&'a NodeCondition> {
    node.status.as_ref()?.conditions.iter().flatten().find(|c| c.type_ == kind)
}

/// The value of the node's Ready condition.
pub(super) fn readiness(node: &Node) -> &str {
    condition(node, READY).map_or("Unknown", |c| c.status.as_str())
}

/// Whether the control plane and the node's neighbors agreed that the node is down. This is recorded in the
/// node's Ready condition, so it survives a change of leader.
///
/// A node gains no privilege by forging this condition reason, because it can already delete its own pods
/// (invariant C8).
pub(super) fn is_confirmed_down(node: &Node) -> bool {
    condition(node, READY).is_some_and(|c| c.status == "Unknown" && c.reason.as_deref() == Some(UNREACHABLE))
}

/// Returns the node with its conditions set to `Unknown`, or `None` if it is alive or already marked.
pub(super) fn marked_unknown(node: &Node, liveness: Liveness, now: Timestamp) -> Option<Node> {
    let (reason, message) = match liveness {
        Liveness::Alive => return None,
        Liveness::Unreachable => (UNREACHABLE, "Node is unreachable from the control plane and peers."),
        Liveness::Silent => ("NodeStatusUnknown", "Kubelet stopped posting node status."),
    };
    let mut node = node.clone();
    let created = node.metadata.creation_timestamp.clone();
    let conditions = node.status.get_or_insert_default().conditions.get_or_insert_default();
    let mut changed = false;
    for kind in REPORTED {
        match conditions.iter_mut().find(|c| c.type_ == kind) {
            Some(condition) if condition.status == "Unknown" => {}
            Some(condition) => {
                condition.status = "Unknown".to_owned();
                condition.reason = Some(reason.to_owned());
                condition.message = Some(message.to_owned());
                condition.last_transition_time = Some(whole_seconds(now));
                changed = true;
            }
            None => {
                conditions.push(NodeCondition {
                    type_: kind.to_owned(),
                    status: "Unknown".to_owned(),
                    reason: Some(NEVER_UPDATED.to_owned()),
                    message: Some("Kubelet never posted node status.".to_owned()),
                    last_heartbeat_time: created.clone(),
                    last_transition_time: Some(whole_seconds(now)),
                });
                changed = true;
            }
        }
    }
    changed.then_some(node)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(ready: &str) -> Node {
        let conditions =
            json!([{"type": "Ready", "status": ready, "lastHeartbeatTime": "2026-01-01T00:00:00Z"}]);
        serde_json::from_value(
            json!({"metadata": {"name": "n", "uid": "u"}, "status": {"conditions": conditions}}),
        )
        .unwrap()
    }

    #[test]
    fn a_silent_node_is_marked_once() {
        let now = Timestamp::from_second(5).unwrap();
        let marked = marked_unknown(&node("True"), Liveness::Silent, now).unwrap();
        assert_eq!(readiness(&marked), "Unknown");
        assert_eq!(
            condition(&marked, "PIDPressure").unwrap().reason.as_deref(),
            Some("NodeStatusNeverUpdated")
        );
        assert!(marked_unknown(&marked, Liveness::Silent, now).is_none());
        assert_eq!(
            Heartbeat::of(&marked, None),
            Heartbeat::of(&node("True"), None),
            "marking a node is not a heartbeat"
        );
    }
}
