//! The events that a node records about changes of its Node.

use client::events::EventType;
use k8s_openapi::api::core::v1::NodeStatus;

/// An event's type, reason and message.
pub type Event = (EventType, String, String);

/// Returns the events for replacing the status `before` with `after`.
pub fn of_status(node: &str, before: &NodeStatus, after: &NodeStatus) -> Vec<Event> {
    let mut events = Vec::new();
    let [old, new] =
        [before, after].map(|status| status.node_info.as_ref().map_or("", |all| all.boot_id.as_str()));
    if !old.is_empty() && old != new {
        let message = format!("Node {node} has been rebooted, boot id: {new}");
        events.push((EventType::Warning, "Rebooted".to_owned(), message));
    }
    for condition in after.conditions.iter().flatten() {
        let last = before.conditions.iter().flatten().find(|last| last.type_ == condition.type_);
        let is_ready = condition.type_ == "Ready";
        // The first Ready condition of a Node is not a transition.
        if last.map_or(!is_ready, |last| last.status != condition.status) {
            let reason = condition.reason.as_deref().unwrap_or_default().replace("Kubelet", "Node");
            events.push(transition(node, reason));
        }
    }
    events
}

/// Returns the event for a Node that was cordoned or uncordoned.
pub fn of_cordon(node: &str, is_cordoned: bool) -> Event {
    transition(node, if is_cordoned { "NodeNotSchedulable" } else { "NodeSchedulable" }.to_owned())
}

fn transition(node: &str, reason: String) -> Event {
    let message = format!("Node {node} status is now: {reason}");
    (EventType::Normal, reason, message)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{NodeCondition, NodeSystemInfo};

    use super::*;

    fn status(boot_id: &str, ready: &str) -> NodeStatus {
        let condition = |kind: &str, status: &str, reason: &str| NodeCondition {
            type_: kind.into(),
            status: status.into(),
            reason: Some(reason.into()),
            ..NodeCondition::default()
        };
        NodeStatus {
            node_info: Some(NodeSystemInfo { boot_id: boot_id.into(), ..NodeSystemInfo::default() }),
            conditions: Some(vec![
                condition("DiskPressure", "False", "KubeletHasNoDiskPressure"),
                condition("Ready", ready, "KubeletReady"),
            ]),
            ..NodeStatus::default()
        }
    }

    #[test]
    fn transitions_and_reboots_are_recorded() {
        for (before, expected) in [
            (NodeStatus::default(), "NodeHasNoDiskPressure"),
            (status("b", "True"), ""),
            (status("a", "Unknown"), "Rebooted NodeReady"),
        ] {
            let events = of_status("n1", &before, &status("b", "True"));
            assert_eq!(events.into_iter().map(|event| event.1).collect::<Vec<_>>().join(" "), expected);
        }
    }
}
