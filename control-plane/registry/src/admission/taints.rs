//! TaintNodesByCondition: taints new nodes so that no pods are scheduled until they are ready.

use serde_json::{Value, json};

use super::{Operation, Request};
use crate::{
    strategy::rules::{items, text},
    tree::set_default,
};

const NOT_READY: &str = "node.kubernetes.io/not-ready";

/// Taints a new node.
pub(super) fn apply(request: &Request<'_>, node: &mut Value) {
    if !request.is("", "nodes", Operation::Create) {
        return;
    }
    let is_ours = |taint: &Value| text(taint, "/key") == NOT_READY && text(taint, "/effect") == "NoSchedule";
    if items(node.pointer("/spec/taints")).any(is_ours) {
        return;
    }
    set_default(node, &["spec", "taints"], json!([]));
    if let Some(taints) = node.pointer_mut("/spec/taints").and_then(Value::as_array_mut) {
        taints.push(json!({"key": NOT_READY, "effect": "NoSchedule"}));
    }
}
