//! Keeps a restored cluster from erasing volumes.
//!
//! A volume that was pending erasure in the restored data may have been put back into use since, and may have
//! no backup. Before a restored server serves its first request, such volumes therefore get the `Retain`
//! reclaim policy, and erase requests are removed from Nodes. The trash in which nodes temporarily keep
//! erased volumes is not sufficient: it does not cover CSI volumes, and cannot detect that a policy changed
//! after the backup.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    time::Duration,
};

use api::{Status, meta};
use client::local_volumes::REMOVED;
use registry::Registry;
use serde_json::Value;
use tracing::warn;

use crate::lineage::GENERATION;

/// Marker file in a restored store. It contains the restored cluster's new generation, and is removed once
/// [`protect`] succeeds.
pub(super) const MARKER: &str = "unchecked-volumes";
/// The number of retries, one second apart. Requests fail until the restored store's only member has elected
/// itself leader.
const RETRIES: usize = 30;

/// Cancels pending erasures and publishes the [`GENERATION`] at the first start after a restore. The server
/// must not serve if this fails. `mark` edits each PersistentVolume on behalf of a plugin.
pub async fn protect(data_dir: &Path, registry: &Registry, mark: fn(&mut Value)) -> Result<(), Status> {
    let marker = data_dir.join("store").join(MARKER);
    if !marker.try_exists().map_err(Status::internal)? {
        return Ok(());
    }
    let generation = fs::read_to_string(&marker).map_err(Status::internal)?;
    let mut retries = 0..RETRIES;
    while let Err(why) = edit_objects(registry, &generation, mark).await {
        retries.next().ok_or(why)?;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    fs::remove_file(marker).map_err(Status::internal)
}

async fn edit_objects(registry: &Registry, generation: &str, mark: fn(&mut Value)) -> Result<(), Status> {
    let (mut ending, mut claims) = (BTreeSet::new(), BTreeMap::new());
    let mut note_namespace = |namespace: &mut Value| {
        if meta::name(namespace) == "kube-system" {
            namespace["metadata"]["annotations"][GENERATION] = generation.into();
        }
        if meta::is_terminating(namespace) {
            ending.insert(meta::name(namespace).to_owned());
        }
    };
    registry.edit_restored("namespaces", &mut note_namespace).await?;
    let mut note_claim = |claim: &mut Value| {
        if !meta::is_terminating(claim) && !ending.contains(meta::namespace(claim)) {
            let has_owner = claim["metadata"]["ownerReferences"][0].is_object();
            claims.insert(meta::uid(claim).to_owned(), has_owner);
        }
    };
    registry.edit_restored("persistentvolumeclaims", &mut note_claim).await?;
    let mut guard = |volume: &mut Value| {
        retain(volume, &claims);
        mark(volume);
    };
    registry.edit_restored("persistentvolumes", &mut guard).await?;
    registry.edit_restored("nodes", &mut cancel_orders).await
}

/// Protects a volume from pending erasure. `claims` maps each non-terminating PVC's UID to whether the PVC
/// has an owner.
fn retain(volume: &mut Value, claims: &BTreeMap<String, bool>) {
    // Also retain CSI volumes whose claim has an owner. If that owner was deleted just before the backup, the
    // garbage collector deletes the claim after the restore. Unlike a local volume, a CSI volume cannot be
    // undeleted.
    let is_csi = volume["spec"]["csi"].is_object();
    let may_be_deleted = |uid: &str| claims.get(uid).is_none_or(|has_owner| *has_owner && is_csi);
    let is_ending = meta::is_terminating(volume)
        || matches!(volume["status"]["phase"].as_str(), Some("Released" | "Failed"))
        || volume["spec"]["claimRef"]["uid"].as_str().is_some_and(may_be_deleted);
    if is_ending && volume["spec"]["persistentVolumeReclaimPolicy"] != "Retain" {
        volume["spec"]["persistentVolumeReclaimPolicy"] = "Retain".into();
        warn!(
            volume = meta::name(volume),
            "a restored volume could have been erased; its reclaim policy is now Retain"
        );
    }
}

fn cancel_orders(node: &mut Value) {
    let name = meta::name(node).to_owned();
    // The machine may have been repaired since the backup, and this taint would revert its volumes.
    if let Some(Value::Array(taints)) = node.pointer_mut("/spec/taints") {
        taints.retain(|taint| taint["key"] != "node.kubernetes.io/out-of-service");
    }
    let Some(Value::Object(annotations)) = node.pointer_mut("/metadata/annotations") else { return };
    annotations.retain(|key, _| {
        let Some(volume) = key.strip_prefix(REMOVED) else { return true };
        warn!(node = name, volume, "canceled a restored request to erase a volume; its directory may remain");
        false
    });
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_restored_node_is_not_out_of_service() {
        let mut node =
            json!({"spec": {"taints": [{"key": "node.kubernetes.io/out-of-service"}, {"key": "a"}]}});
        cancel_orders(&mut node);
        assert_eq!(node["spec"]["taints"], json!([{"key": "a"}]));
    }

    #[test]
    fn a_csi_volume_is_retained_if_the_garbage_collector_could_delete_its_claim() {
        let claims = BTreeMap::from([("owned".to_owned(), true), ("plain".to_owned(), false)]);
        for (source, claim, expected) in [
            ("csi", "owned", "Retain"),
            ("csi", "plain", "Delete"),
            ("local", "owned", "Delete"),
            ("local", "gone", "Retain"),
        ] {
            let mut volume = json!({"spec": {source: {}, "claimRef": {"uid": claim}, "persistentVolumeReclaimPolicy": "Delete"}});
            retain(&mut volume, &claims);
            assert_eq!(volume["spec"]["persistentVolumeReclaimPolicy"], expected, "{source} {claim}");
        }
    }
}
