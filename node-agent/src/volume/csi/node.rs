//! Publishes CSI node information for the scheduler and the drivers' controllers: node IDs as a Node
//! annotation, topology as Node labels, and both plus volume limits in the CSINode.

use std::collections::{BTreeMap, BTreeSet};

use client::{refs, typed::DeleteParams, volumes::annotation};
use k8s_openapi::{
    api::{
        core::v1::Node,
        storage::v1::{CSINode, CSINodeDriver, CSINodeSpec, VolumeNodeResources},
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use proto::csi::NodeGetInfoResponse;
use serde_json::{Value, json};
use tracing::info;

use super::Error;
use crate::{limits, shared::Shared};

/// Node annotation: a JSON object that maps driver names to node IDs.
pub(super) const IDS: &str = "csi.volume.kubernetes.io/nodeid";

/// Adds a driver to the Node and CSINode, and returns the Node's UID. Must not be called concurrently.
///
/// Retries briefly after an API error, because a failed registration restarts the driver's registrar.
pub async fn install(
    shared: &Shared,
    driver: &str,
    node_info: &NodeGetInfoResponse,
) -> Result<String, Error> {
    if node_info.node_id.is_empty() {
        return Err(Error::NoNodeId);
    }
    let mut backoff = retry::BRIEF.backoff();
    loop {
        match try_install(shared, driver, node_info).await {
            Err(Error::Api(_)) if backoff.failures() < limits::CSI_NODE_RETRIES => {}
            outcome => return outcome,
        }
        backoff.wait().await;
    }
}

async fn try_install(
    shared: &Shared,
    driver: &str,
    node_info: &NodeGetInfoResponse,
) -> Result<String, Error> {
    let node: Node = shared.client.all().get(&shared.options.node_name).await?;
    if let Some(patch) = node_patch(&node, driver, &node_info.node_id, &topology(node_info))? {
        shared.client.all::<Node>().merge(refs::name(&node), &patch).await?;
    }
    put_driver(shared, &node, driver, node_info).await?;
    Ok(refs::uid(&node).to_owned())
}

/// Updates a driver's entry in the CSINode, and leaves the Node alone. Must not be called concurrently.
pub async fn update(shared: &Shared, driver: &str, node_info: &NodeGetInfoResponse) -> Result<(), Error> {
    if node_info.node_id.is_empty() {
        return Err(Error::NoNodeId);
    }
    let node: Node = shared.client.all().get(&shared.options.node_name).await?;
    put_driver(shared, &node, driver, node_info).await
}

fn topology(node_info: &NodeGetInfoResponse) -> BTreeMap<String, String> {
    node_info.accessible_topology.iter().flat_map(|topology| topology.segments.clone()).collect()
}

async fn put_driver(
    shared: &Shared,
    node: &Node,
    driver: &str,
    node_info: &NodeGetInfoResponse,
) -> Result<(), Error> {
    let row = CSINodeDriver {
        name: driver.to_owned(),
        node_id: node_info.node_id.clone(),
        topology_keys: Some(topology(node_info).into_keys().collect()),
        allocatable: (node_info.max_volumes_per_node > 0).then(|| VolumeNodeResources {
            count: Some(i32::try_from(node_info.max_volumes_per_node).unwrap_or(i32::MAX)),
        }),
    };
    // A CSINode entry's node ID and topology keys are immutable, so remove a conflicting entry first.
    let stays = |each: &&CSINodeDriver| !conflicts(each, &row);
    put(shared, node, |present| present.iter().filter(stays).cloned().collect()).await?;
    let drivers = |present: &[CSINodeDriver]| {
        let others = present.iter().filter(|each| each.name != driver).cloned();
        others.chain([row.clone()]).collect()
    };
    put(shared, node, drivers).await
}

/// Whether two entries for the same driver differ in an immutable field.
fn conflicts(one: &CSINodeDriver, other: &CSINodeDriver) -> bool {
    let keys = one.topology_keys.iter().flatten();
    one.name == other.name && (one.node_id != other.node_id || keys.ne(other.topology_keys.iter().flatten()))
}

/// Removes a deregistered driver from the Node and CSINode.
pub async fn uninstall(shared: &Shared, driver: &str) -> Result<(), Error> {
    let node: Node = shared.client.all().get(&shared.options.node_name).await?;
    put(shared, &node, |present| present.iter().filter(|each| each.name != driver).cloned().collect())
        .await?;
    let mut ids = ids(&node)?;
    if ids.remove(driver).is_some() {
        let text = (!ids.is_empty()).then(|| json!(ids).to_string());
        let patch = json!({"metadata": {"annotations": {IDS: text}}});
        shared.client.all::<Node>().merge(refs::name(&node), &patch).await?;
    }
    Ok(())
}

/// Creates the CSINode, which signals CSI support even if no drivers are registered.
pub async fn ensure_csi_node(shared: &Shared) -> Result<(), Error> {
    let node: Node = shared.client.all().get(&shared.options.node_name).await?;
    put(shared, &node, <[CSINodeDriver]>::to_vec).await
}

async fn put(
    shared: &Shared,
    node: &Node,
    drivers: impl Fn(&[CSINodeDriver]) -> Vec<CSINodeDriver>,
) -> Result<(), Error> {
    let (client, name) = (&shared.client, refs::name(node));
    let mut present = client.all::<CSINode>().get_opt(name).await?;
    let is_foreign = |found: &CSINode| {
        !found.metadata.owner_references.iter().flatten().any(|owner| owner.uid == refs::uid(node))
    };
    if let Some(old) = present.take_if(|found| is_foreign(found)) {
        info!(node = name, "replacing the CSINode of an earlier node with this name");
        client.all::<CSINode>().delete_with(name, &DeleteParams::of_uid(refs::uid(&old))).await?;
    }
    let Some(mut present) = present else {
        let csi_node = CSINode {
            status: None,
            metadata: ObjectMeta {
                name: Some(name.to_owned()),
                owner_references: Some(vec![crate::node::owner_reference(name, refs::uid(node))]),
                ..ObjectMeta::default()
            },
            spec: CSINodeSpec { drivers: drivers(&[]) },
        };
        return client.create(&csi_node).await.map(drop).map_err(Error::Api);
    };
    let wanted = drivers(&present.spec.drivers);
    if is_same(&present.spec.drivers, &wanted) {
        return Ok(());
    }
    present.spec.drivers = wanted;
    client.update(&present).await.map(drop).map_err(Error::Api)
}

/// Whether two driver lists are equal, ignoring order.
fn is_same(one: &[CSINodeDriver], other: &[CSINodeDriver]) -> bool {
    let rows = |list: &[CSINodeDriver]| -> BTreeSet<String> {
        let row = |driver: &CSINodeDriver| {
            let keys: BTreeSet<&String> = driver.topology_keys.iter().flatten().collect();
            let count = driver.allocatable.as_ref().and_then(|allocatable| allocatable.count);
            json!([driver.name, driver.node_id, keys, count]).to_string()
        };
        list.iter().map(row).collect()
    };
    rows(one) == rows(other)
}

fn ids(node: &Node) -> Result<BTreeMap<String, String>, Error> {
    let text = annotation(&node.metadata, IDS).filter(|text| !text.is_empty()).unwrap_or("{}");
    api::json::from_str(text).map_err(|e| Error::NodeIds(text.to_owned(), e))
}

/// Returns the Node patch for a driver's ID and topology, or `None` if it is up to date.
fn node_patch(
    node: &Node,
    driver: &str,
    id: &str,
    topology: &BTreeMap<String, String>,
) -> Result<Option<Value>, Error> {
    let labels = node.metadata.labels.clone().unwrap_or_default();
    for (key, value) in topology {
        if let Some(present) = labels.get(key).filter(|present| *present != value) {
            return Err(Error::Topology(key.clone(), value.clone(), present.clone()));
        }
    }
    let mut ids = ids(node)?;
    let before = ids.insert(driver.to_owned(), id.to_owned());
    if before.as_deref() == Some(id) && topology.keys().all(|key| labels.contains_key(key)) {
        return Ok(None);
    }
    let annotations = json!({IDS: json!(ids).to_string()});
    Ok(Some(json!({"metadata": {"annotations": annotations, "labels": topology}})))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absent_and_empty_topology_keys_do_not_conflict() {
        let row = |topology_keys| CSINodeDriver { topology_keys, ..CSINodeDriver::default() };
        assert!(!conflicts(&row(None), &row(Some(Vec::new()))));
        assert!(conflicts(&row(None), &row(Some(vec!["zone".into()]))));
    }

    #[test]
    fn the_node_patch_has_driver_ids_and_topology() {
        let node = |annotation: &str, labels: Value| -> Node {
            let metadata = json!({"name": "n", "annotations": {IDS: annotation}, "labels": labels});
            serde_json::from_value(json!({"metadata": metadata})).unwrap()
        };
        let zone = |value: &str| BTreeMap::from([("zone".to_owned(), value.to_owned())]);
        let patch = node_patch(&node(r#"{"a":"1"}"#, json!({})), "b", "2", &zone("x")).unwrap().unwrap();
        assert_eq!(patch["metadata"]["annotations"][IDS], r#"{"a":"1","b":"2"}"#);
        assert_eq!(patch["metadata"]["labels"]["zone"], "x");
        let known = node(r#"{"b":"2"}"#, json!({"zone": "x"}));
        assert_eq!(node_patch(&known, "b", "2", &zone("x")).unwrap(), None);
        assert!(node_patch(&known, "b", "2", &zone("y")).unwrap_err().to_string().contains("collision"));
        assert!(node_patch(&node("no JSON", json!({})), "b", "2", &zone("x")).is_err());
    }
}
