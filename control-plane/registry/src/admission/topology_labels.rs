//! PodTopologyLabels: copies the node's zone and region labels to the pod, so that they can be exposed to its
//! containers.

use api::Status;
use serde_json::Value;

use super::{Operation, Request};
use crate::{strategy::rules::text, tree::set};

const LABELS: [&str; 2] = ["topology.kubernetes.io/region", "topology.kubernetes.io/zone"];

/// Copies the labels to a new pod that has `nodeName` set, or to a Binding.
pub(super) async fn apply(request: &Request<'_>, object: &mut Value) -> Result<(), Status> {
    let is_binding = request.is_for("", "pods") && request.subresource() == "binding";
    let node = match is_binding {
        true if text(object, "/target/kind") == "Node" => text(object, "/target/name"),
        false if request.is("", "pods", Operation::Create) => text(object, "/spec/nodeName"),
        _ => "",
    };
    if node.is_empty() {
        return Ok(());
    }
    let Some(node) = request.find("", "nodes", "", node).await? else { return Ok(()) };
    for (key, value) in node.labels.iter().filter(|(key, _)| LABELS.contains(&key.as_str())) {
        set(object, &["metadata", "labels", key], value.as_str());
    }
    Ok(())
}
