//! Deletes the Nodes of machines that leave the cluster (`kontiki leave`).
//!
//! A node cannot delete its own Node, because it could then register again without its taints. It requests
//! deletion with an annotation instead. The departure is recorded first, which revokes all of the node's
//! permissions. The record is removed manually, or when the same machine rejoins with a token.

use std::sync::Arc;

use api::{identity::LEFT_LABEL, objects::PatchType};
use client::{Client, Context, Error, Permissions, driver::After, refs};
use k8s_openapi::{
    api::core::v1::{ConfigMap, Node},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use serde_json::json;

use crate::{
    Options,
    catalog::READ,
    joining::{JOIN_KEY, LEAVING, LEFT_NAMESPACE},
    limits,
    writes::if_found,
};

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "", &["nodes"])
        .allow(&["delete"], "", &["nodes"])
        .in_namespace(LEFT_NAMESPACE, Permissions::new().allow(&["create", "patch"], "", &["configmaps"]))
}

pub(crate) fn start(context: &Context, _: &Options) {
    context.controller("nodedeparture").reconciles(&context.informers.get::<Node>()).run_fn(reconcile);
}

async fn reconcile(node: Arc<Node>, context: Context) -> Result<After, Error> {
    let is_leaving = node.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(LEAVING));
    if !is_leaving {
        return Ok(After::Change);
    }
    let joined_with = node.metadata.annotations.iter().flatten().filter(|(name, _)| *name == JOIN_KEY);
    let metadata = ObjectMeta {
        annotations: Some(joined_with.map(|(name, key)| (name.clone(), key.clone())).collect()),
        namespace: Some(LEFT_NAMESPACE.to_owned()),
        name: node.metadata.name.clone(),
        ..ObjectMeta::default()
    };
    if !record(&context.client, refs::name(&*node), metadata).await? {
        return Ok(After::Delay(limits::NODE_CACHE_POLL));
    }
    if node.metadata.deletion_timestamp.is_some() {
        return Ok(After::Change);
    }
    if_found(context.client.delete_seen(&*node).await)?;
    Ok(After::Change)
}

/// Records a node's departure in a ConfigMap. Returns false if the name was taken by a terminating ConfigMap.
async fn record(client: &Client, name: &str, metadata: ObjectMeta) -> Result<bool, Error> {
    let record = ConfigMap { metadata, ..ConfigMap::default() };
    match client.create(&record).await {
        Err(error) if error.is_already_exists() => {}
        created => return created.map(|_| true),
    }
    // Patch only the metadata. An add-on could have created an immutable ConfigMap with this name, and that
    // must not prevent the node from leaving.
    let patch = json!([
        {"op": "add", "path": "/metadata/labels", "value": {LEFT_LABEL: "true"}},
        {"op": "add", "path": "/metadata/annotations", "value": record.metadata.annotations},
        {"op": "add", "path": "/metadata/ownerReferences", "value": []},
        {"op": "add", "path": "/metadata/finalizers", "value": []},
    ]);
    let adopted: ConfigMap = client.namespaced(LEFT_NAMESPACE).patch(name, PatchType::Json, &patch).await?;
    Ok(adopted.metadata.deletion_timestamp.is_none())
}
