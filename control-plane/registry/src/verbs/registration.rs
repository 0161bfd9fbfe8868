//! The first registration of a node that has joined with a token.
//!
//! The CSR approver reserves the node's name with an empty Node. A kubelet sends its taints and labels only
//! when it creates its Node, so that request takes over the reservation instead of failing.

use api::{Reason, Status, identity::RESERVED, meta, objects::Target};
use serde_json::{Value, json};

use super::{Call, get::get, patch::patch};
use crate::{
    PatchBody,
    contract::Written,
    limits,
    strategy::rules::items,
    tree::{copy, set},
};

/// Merges `node` into the existing Node if that is only a placeholder that reserves the name. Otherwise
/// returns `exists`, the error from the failed create.
pub(super) async fn take_over(call: Call<'_>, node: &Value, exists: Status) -> Result<Written, Status> {
    let target = Target { name: meta::name(node).to_owned(), ..call.target.clone() };
    for _ in 0..limits::REGISTRATION_ATTEMPTS_MAX {
        let stored: Value =
            api::json::trusted::from_slice(&get(call.core, &target, "").await?).map_err(Status::internal)?;
        if meta::annotation(&stored, RESERVED).is_none() {
            return Err(exists);
        }
        match patch(Call { target: &target, ..call }, PatchBody::Merge(changes(&stored, node))).await {
            // The node lifecycle controller changed the taints concurrently.
            Err(status) if status.is(Reason::Conflict) => continue,
            written => written?,
        };
        let status =
            json!({"status": node.get("status").filter(|status| status.is_object()).unwrap_or(&json!({}))});
        let target = target.subresource("status");
        let written = patch(Call { target: &target, ..call }, PatchBody::Merge(status)).await?;
        return Ok(Written { created: true, ..written });
    }
    Err(Status::unavailable("too many conflicts updating the placeholder Node with this name"))
}

/// Builds the merge patch that adds the kubelet's fields to the placeholder Node. The placeholder's taints
/// are preserved.
fn changes(reservation: &Value, node: &Value) -> Value {
    let mut changes =
        json!({"metadata": {"resourceVersion": meta::resource_version(reservation)}, "spec": {}});
    for path in [
        ["metadata", "labels"],
        ["metadata", "annotations"],
        ["spec", "providerID"],
        ["spec", "unschedulable"],
    ] {
        if !node[path[0]][path[1]].is_null() {
            copy(node, &mut changes, &path);
        }
    }
    set(&mut changes, &["metadata", "annotations", RESERVED], Value::Null);
    let present = || items(reservation.pointer("/spec/taints"));
    let is_new =
        |taint: &&Value| !present().any(|had| had["key"] == taint["key"] && had["effect"] == taint["effect"]);
    let taints: Vec<Value> =
        present().chain(items(node.pointer("/spec/taints")).filter(is_new)).cloned().collect();
    set(&mut changes, &["spec", "taints"], taints);
    changes
}
