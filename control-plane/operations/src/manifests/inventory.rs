//! Stores each server's inventory, the list of objects in its manifest directory. The inventory is kept in a
//! Secret, because it contains hashes of Secret manifests.

use std::collections::BTreeMap;

use client::{Client, PluginError, protected::SERVERS};
use k8s_openapi::{
    ByteString,
    api::{
        coordination::v1::Lease,
        core::v1::{ObjectReference, Secret},
    },
    apimachinery::pkg::apis::meta::v1::OwnerReference,
};

use super::plan::{Entry, Inventory, Key};

const NAMESPACE: &str = "kube-system";
const PREFIX: &str = "kontiki-manifests-";
const LABEL: &str = "kontiki.io/manifests";
const DATA: &str = "inventory";

/// Returns the inventories of all servers by server name. An unreadable inventory is an error, because it
/// could list any object.
///
/// An inventory is ignored once its server's Lease is gone, even if the inventory has not been garbage
/// collected yet. This matters after a restore, which deletes the Leases and may not bring back every
/// manifest file.
pub(super) async fn list(client: &Client) -> Result<BTreeMap<String, Inventory>, PluginError> {
    let mut all = BTreeMap::new();
    let secrets = client.namespaced::<Secret>(NAMESPACE).list_labeled(LABEL).await?;
    let leases = client.list_protected::<Lease>(&SERVERS, "").await?;
    let exists =
        |owner: &OwnerReference| leases.iter().any(|lease| lease.metadata.uid.as_ref() == Some(&owner.uid));
    for secret in secrets {
        if !secret.metadata.owner_references.iter().flatten().all(exists) {
            continue;
        }
        let (name, data) = (secret.metadata.name.unwrap_or_default(), secret.data.unwrap_or_default());
        let Some(server) = name.strip_prefix(PREFIX) else { continue };
        let entries: Vec<(Key, Entry)> =
            api::json::from_slice(data.get(DATA).map_or(&[][..], |bytes| bytes.0.as_slice()))
                .map_err(|why| format!("the Secret {NAMESPACE}/{name} is damaged; delete it: {why}"))?;
        all.insert(server.to_owned(), entries.into_iter().collect());
    }
    Ok(all)
}

/// Stores an inventory, owned by the server's Lease so that a departed server does not block pruning.
pub(super) async fn store(client: &Client, server: &str, inventory: &Inventory) -> Result<(), PluginError> {
    let (name, lease) = (format!("{PREFIX}{server}"), format!("kontiki-{server}"));
    let uid = client.namespaced::<Lease>(NAMESPACE).get(&lease).await?.metadata.uid.unwrap_or_default();
    let (api_version, kind) = ("coordination.k8s.io/v1".to_owned(), "Lease".to_owned());
    let owner = OwnerReference { api_version, kind, name: lease, uid, ..OwnerReference::default() };
    let stored = client.namespaced::<Secret>(NAMESPACE).get_opt(&name).await?;
    let is_new = stored.is_none();
    let mut secret = stored.unwrap_or_default();
    secret.metadata.name = Some(name);
    secret.metadata.namespace = Some(NAMESPACE.to_owned());
    secret.metadata.labels = Some([(LABEL.to_owned(), "inventory".to_owned())].into());
    secret.metadata.owner_references = Some(vec![owner]);
    let entries: Vec<(&Key, &Entry)> = inventory.iter().collect();
    secret.data = Some([(DATA.to_owned(), ByteString(serde_json::to_vec(&entries)?))].into());
    if is_new {
        client.create(&secret).await?;
    } else {
        client.update(&secret).await?;
    }
    Ok(())
}

/// Returns a reference to the server's inventory Secret, the subject of its events.
pub(super) fn reference(server: &str) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("Secret".to_owned()),
        namespace: Some(NAMESPACE.to_owned()),
        name: Some(format!("{PREFIX}{server}")),
        ..ObjectReference::default()
    }
}
