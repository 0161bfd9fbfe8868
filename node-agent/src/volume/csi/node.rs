//! What the API hears of the drivers of a node: their names for it as an annotation, where it is as labels, and both with its limits in the
//! CSINode. The drivers' own controllers and the scheduler read it there.

use std::collections::{BTreeMap, BTreeSet};

use client::{refs, typed::Deletion, volumes::annotation};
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
use crate::shared::Shared;

/// Annotation of a Node: what each driver calls it, as a JSON object.
pub(super) const IDS: &str = "csi.volume.kubernetes.io/nodeid";

/// Writes down a driver. Must not run twice at the same time.
pub async fn install(shared: &Shared, driver: &str, said: &NodeGetInfoResponse) -> Result<(), Error> {
    if said.node_id.is_empty() {
        return Err(Error::NoNodeId);
    }
    let topology: BTreeMap<String, String> =
        said.accessible_topology.iter().flat_map(|topology| topology.segments.clone()).collect();
    let node: Node = shared.client.get("", &shared.options.node_name).await?;
    if let Some(patch) = node_patch(&node, driver, &said.node_id, &topology)? {
        shared.client.merge::<Node>("", refs::name(&node), &patch).await?;
    }
    let row = CSINodeDriver {
        name: driver.to_owned(),
        node_id: said.node_id.clone(),
        topology_keys: Some(topology.into_keys().collect()),
        allocatable: (said.max_volumes_per_node > 0).then(|| VolumeNodeResources {
            count: Some(i32::try_from(said.max_volumes_per_node).unwrap_or(i32::MAX)),
        }),
    };
    // What a driver calls a node cannot change while it is there, so that goes first.
    let stays = |each: &&CSINodeDriver| {
        each.name != driver || each.node_id == row.node_id && each.topology_keys == row.topology_keys
    };
    put(shared, &node, |present| present.iter().filter(stays).cloned().collect()).await?;
    let drivers = |present: &[CSINodeDriver]| {
        let others = present.iter().filter(|each| each.name != driver).cloned();
        others.chain([row.clone()]).collect()
    };
    put(shared, &node, drivers).await
}

/// Forgets a driver that is gone.
pub async fn uninstall(shared: &Shared, driver: &str) -> Result<(), Error> {
    let node: Node = shared.client.get("", &shared.options.node_name).await?;
    put(shared, &node, |present| present.iter().filter(|each| each.name != driver).cloned().collect())
        .await?;
    let mut ids = ids(&node)?;
    if ids.remove(driver).is_some() {
        let text = (!ids.is_empty()).then(|| json!(ids).to_string());
        let patch = json!({"metadata": {"annotations": {IDS: text}}});
        shared.client.merge::<Node>("", refs::name(&node), &patch).await?;
    }
    Ok(())
}

/// Makes the CSINode, which says that this node knows of drivers, even while it has none.
pub async fn introduce(shared: &Shared) -> Result<(), Error> {
    let node: Node = shared.client.get("", &shared.options.node_name).await?;
    put(shared, &node, <[CSINodeDriver]>::to_vec).await
}

async fn put(
    shared: &Shared,
    node: &Node,
    drivers: impl Fn(&[CSINodeDriver]) -> Vec<CSINodeDriver>,
) -> Result<(), Error> {
    let (client, name) = (&shared.client, refs::name(node));
    let mut present = client.find::<CSINode>("", name).await?;
    let is_foreign = |found: &CSINode| {
        !found.metadata.owner_references.iter().flatten().any(|owner| owner.uid == refs::uid(node))
    };
    if let Some(old) = present.take_if(|found| is_foreign(found)) {
        info!(node = name, "the CSINode is that of an earlier node of this name");
        client.delete::<CSINode>("", name, &Deletion::of_uid(refs::uid(&old))).await?;
    }
    let Some(mut present) = present else {
        let made = CSINode {
            status: None,
            metadata: ObjectMeta {
                name: Some(name.to_owned()),
                owner_references: Some(vec![crate::node::owner_reference(name, refs::uid(node))]),
                ..ObjectMeta::default()
            },
            spec: CSINodeSpec { drivers: drivers(&[]) },
        };
        return client.create(&made).await.map(drop).map_err(Error::Api);
    };
    let wanted = drivers(&present.spec.drivers);
    if is_same(&present.spec.drivers, &wanted) {
        return Ok(());
    }
    present.spec.drivers = wanted;
    client.update(&present).await.map(drop).map_err(Error::Api)
}

/// Whether two lists say the same, in whatever order.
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
    serde_json::from_str(text).map_err(|e| Error::NodeIds(text.to_owned(), e))
}

/// What has to change on the Node, if anything.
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
    fn a_node_says_where_drivers_find_it() {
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
