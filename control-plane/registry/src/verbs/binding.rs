//! Pod binding, by which a scheduler assigns a pod to a node.
//!
//! Invariant N2: a pod runs on at most one node. The server generates the pod's UID and never reuses it, a
//! pod is bound only once, and no update can change its node. Running on another node requires a new pod.

use api::{Status, meta, pointer::Pointer as _, status::Cause};
use serde_json::{Value, json};

use super::{Call, facet::Facet, metadata, modify::Proposal, unstored_requests};
use crate::{
    admission::Operation,
    catalog::{Schema, decode},
    clock,
    contract::Written,
    strategy::{
        pod,
        rules::{entries, items, text},
    },
    tree::{set, take},
};

/// Handles a `Binding` posted to a pod's `binding` subresource or to the legacy `bindings` resource.
pub(super) async fn bind(call: Call<'_>, mut body: Value) -> Result<Written, Status> {
    let Call { core, target, options, .. } = call;
    let kind = api::GroupVersionKind::new("", "v1", "Binding");
    let mut warnings =
        decode::check(&kind, Schema::builtin(&kind).as_ref(), &mut body, options.field_validation)?;
    let requested = core.row(&target.scope)?;
    let mut target = target.clone();
    metadata::identify_posted(&requested, &target, &mut body)?;
    if target.name.is_empty() {
        target.name = meta::name(&body).to_owned();
    }
    // Admission rules name the resource that the client requested.
    let posted = Call { target: &target, ..call };
    let body = unstored_requests::admit(posted, &requested, Operation::Create, body, &mut warnings).await?;
    validate(&body, &target.name)?;
    target.scope.resource = api::GroupVersionResource::new("", "v1", "pods");
    target.subresource = "binding".into();
    let row = core.row(&target.scope)?;
    let call = Call { target: &target, ..call };
    let modify = call.modify(&row, Facet::Status);
    let written = modify
        .run(|old| {
            metadata::check_current(&row, old, &body)?;
            Ok(Proposal { object: bound(old, &body)?, warnings: Vec::new(), applied: true })
        })
        .await?;
    if written.is_none() {
        return Err(Status::not_found(&row.group_resource(), &target.name));
    }
    unstored_requests::done(warnings)
}

fn validate(body: &Value, name: &str) -> Result<(), Status> {
    let mut causes = Vec::new();
    if !matches!(text(body, "/target/kind"), "" | "Node") {
        let kind = text(body, "/target/kind").into();
        causes.push(Cause::not_supported("target.kind", &kind, &["Node", "<empty>"]));
    }
    if text(body, "/target/name").is_empty() {
        causes.push(Cause::required("target.name", ""));
    }
    if causes.is_empty() { Ok(()) } else { Err(Status::invalid("", "Binding", name, causes)) }
}

/// Returns the pod with its node assigned. Fails if it is already bound, terminating or gated.
fn bound(old: &Value, body: &Value) -> Result<Value, Status> {
    let name = meta::name(old);
    let conflict = |why: &str| {
        Status::failure(
            api::Reason::Conflict,
            format!("Operation cannot be fulfilled on pods/binding {name:?}: {why}"),
        )
    };
    if meta::is_terminating(old) {
        return Err(conflict(&format!("pod {name} is being deleted, cannot be assigned to a host")));
    }
    let node = text(old, "/spec/nodeName");
    if !node.is_empty() {
        return Err(conflict(&format!("pod {name} is already assigned to node {node:?}")));
    }
    if items(old.at("/spec/schedulingGates")).next().is_some() {
        return Err(conflict(&format!("pod {name} has non-empty .spec.schedulingGates")));
    }
    let mut new = old.clone();
    set(&mut new, &["spec", "nodeName"], text(body, "/target/name"));
    // A bound pod no longer needs its nomination.
    take(&mut new, &["status", "nominatedNodeName"]);
    for (key, value) in entries(body.at("/metadata/annotations")) {
        set(&mut new, &["metadata", "annotations", key], value.clone());
    }
    for (key, value) in entries(body.at("/metadata/labels")) {
        set(&mut new, &["metadata", "labels", key], value.clone());
    }
    pod::set_condition(&mut new, "PodScheduled", "True", &clock::now(), json!({}));
    Ok(new)
}
