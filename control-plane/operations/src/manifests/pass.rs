//! One pass over the manifests: the requests that apply and delete objects.

use std::collections::BTreeMap;

use api::{
    GroupVersionKind, Reason, Status,
    discovery::Discovery,
    meta,
    objects::{PatchType, Target},
};
use client::{
    Client, PluginError,
    events::{EventType, Recorder},
    typed::{DeleteParams, Propagation},
};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tracing::info;

use super::{
    CREATED, FIELD_MANAGER, PRUNE,
    directory::{Content, Manifest},
    inventory, limits,
    plan::{Key, plan},
};

/// Kinds that are never pruned, because that would also delete data or other objects.
const NEVER_PRUNED: [(&str, &str); 7] = [
    ("", "Namespace"),
    ("", "Node"),
    ("", "PersistentVolume"),
    ("", "PersistentVolumeClaim"),
    ("apiextensions.k8s.io", "CustomResourceDefinition"),
    ("snapshot.storage.k8s.io", "VolumeSnapshot"),
    ("snapshot.storage.k8s.io", "VolumeSnapshotContent"),
];

/// Applies manifests, and keeps state between passes.
pub(super) struct Applier {
    client: Client,
    recorder: Recorder,
    server: String,
    /// Per object, the hash of the last applied manifest and the resulting resource version.
    applied: BTreeMap<Key, (String, String)>,
}

/// The result of one pass.
#[derive(Default)]
pub(super) struct Outcome {
    pub(super) problems: Vec<String>,
    /// Number of objects that are in the inventory but not in the directory.
    pub(super) missing: usize,
}

/// A manifest whose kind the API server serves.
struct Resolved<'a> {
    manifest: &'a Manifest,
    key: Key,
    target: Target,
    hash: String,
}

impl Applier {
    pub(super) fn new(client: Client, recorder: Recorder, server: &str) -> Self {
        let client = client.managed_by(FIELD_MANAGER);
        Self { client, recorder, server: server.to_owned(), applied: BTreeMap::new() }
    }

    /// Applies all valid manifests. Prunes only if `may_prune` is set and no error occurred.
    pub(super) async fn pass(&mut self, content: &Content, may_prune: bool) -> Result<Outcome, PluginError> {
        let discovery = self.client.objects().discover().await?;
        let inventories = inventory::list(&self.client).await?;
        let (mut problems, mut resolved, mut desired) =
            (content.problems.clone(), Vec::new(), BTreeMap::new());
        for manifest in &content.manifests {
            let file = manifest.file.display();
            match resolve(manifest, &discovery) {
                Ok(one) if desired.contains_key(&one.key) => {
                    problems.push(format!("{file}: {} is defined twice", one.key))
                }
                Ok(one) => {
                    desired.insert(one.key.clone(), one.hash.clone());
                    resolved.push(one);
                }
                Err(why) => problems.push(format!("{file}: {why}")),
            }
        }
        let mut plan = plan(&self.server, &desired, may_prune && problems.is_empty(), &inventories);
        if plan.inventory.len() > limits::OBJECTS_MAX {
            return Err(format!("there are more than {} objects", limits::OBJECTS_MAX).into());
        }
        if inventories.get(&self.server).map_or(!plan.inventory.is_empty(), |old| *old != plan.inventory) {
            inventory::store(&self.client, &self.server, &plan.inventory).await?;
        }
        self.applied.retain(|key, _| desired.contains_key(key));
        for one in &resolved {
            if !plan.overruled.contains_key(&one.key)
                && let Err(why) = self.apply(one).await
            {
                problems.push(format!("{}: {}: {why}", one.manifest.file.display(), one.key));
            }
        }
        if problems.is_empty() && !plan.removed.is_empty() {
            for (key, holder) in &plan.removed {
                match self.prune(key, holder.as_deref(), &discovery).await {
                    Ok(()) => drop(plan.inventory.remove(key)),
                    Err(why) => problems.push(format!("{key} cannot be deleted: {why}")),
                }
            }
            inventory::store(&self.client, &self.server, &plan.inventory).await?;
        }
        for (key, other) in &plan.overruled {
            problems.push(format!("{key} is not applied: the server {other} has a newer manifest for it"));
        }
        Ok(Outcome { problems, missing: plan.inventory.len() - desired.len() })
    }

    async fn apply(&mut self, one: &Resolved<'_>) -> Result<(), Status> {
        let (objects, before) = (self.client.objects(), self.get(&one.target).await?);
        let is_ours = before.as_ref().is_none_or(|object| was_created(&one.key, object));
        let before = before.as_ref().map(meta::resource_version);
        let last = self.applied.get(&one.key);
        if last.is_some_and(|(hash, version)| *hash == one.hash && Some(version.as_str()) == before) {
            return Ok(());
        }
        let mut object = one.manifest.object.clone();
        object["metadata"]["namespace"] = one.key.2.as_str().into();
        if let (true, Some(metadata)) = (one.key.2.is_empty(), object["metadata"].as_object_mut()) {
            metadata.remove("namespace");
        }
        mark(&one.key, &mut object, is_ours);
        let (kind, options) = (PatchType::Apply { force: true }, self.client.write_options());
        let after = objects.patch(&one.target, kind, object.to_string().into(), options).await?;
        let after: Value = api::json::from_slice(&after).map_err(Status::internal)?;
        let version = meta::resource_version(&after);
        if before != Some(version) {
            self.record("Applied", format!("applied {} from {}", one.key, one.manifest.file.display()));
        }
        self.applied.insert(one.key.clone(), (one.hash.clone(), version.to_owned()));
        Ok(())
    }

    /// Prunes an object whose manifest was removed. `holder` is another server that still has a manifest for
    /// it.
    async fn prune(&self, key: &Key, holder: Option<&str>, discovery: &Discovery) -> Result<(), Status> {
        let Key(group, kind, namespace, name) = key;
        let Some(resource) = discovery.find_kind(group, kind) else {
            return if discovery.has_failed(group) {
                Err(Status::unavailable("its API is unavailable"))
            } else {
                Ok(())
            };
        };
        let target = Target::new(resource.resource.clone(), namespace, name);
        let Some(object) = self.get(&target).await? else { return Ok(()) };
        if let Some(why) = reason_to_keep(key, &object, holder) {
            self.record("Kept", format!("{key} was removed from the manifests, and is kept: {why}"));
            return Ok(());
        }
        if !was_created(key, &object) {
            return self.release(key, &target, &object).await;
        }
        let deletion = DeleteParams::of_uid(meta::uid(&object)).propagation(Propagation::Background);
        self.client.objects().delete(&target, deletion.body(), self.client.write_options()).await?;
        self.record("Pruned", format!("deleted {key}, which was removed from the manifests"));
        Ok(())
    }

    /// Releases the manifest's fields by applying an empty manifest. Fields shared with another manager
    /// remain.
    async fn release(&self, key: &Key, target: &Target, object: &Value) -> Result<(), Status> {
        let metadata = json!({"name": meta::name(object), "uid": meta::uid(object)});
        let empty = json!({"apiVersion": object["apiVersion"], "kind": object["kind"], "metadata": metadata});
        let (kind, options) = (PatchType::Apply { force: false }, self.client.write_options());
        let fields = match self.client.objects().patch(target, kind, empty.to_string().into(), options).await
        {
            Ok(_) => "are removed",
            Err(why) if why.is(Reason::Invalid) => "stay, because it would be invalid without them",
            Err(why) => return Err(why),
        };
        self.record(
            "Released",
            format!("{key} is kept, as no manifest created it; the manifest's fields {fields}"),
        );
        Ok(())
    }

    async fn get(&self, target: &Target) -> Result<Option<Value>, Status> {
        match self.client.objects().get(target).await {
            Ok(body) => api::json::from_slice(&body).map(Some).map_err(Status::internal),
            Err(why) if why.is(Reason::NotFound) => Ok(None),
            Err(why) => Err(why),
        }
    }

    fn record(&self, reason: &str, message: String) {
        info!("{message}");
        self.recorder.event(&inventory::reference(&self.server), EventType::Normal, reason, message);
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the cluster does not serve {0}")]
struct NotServed(GroupVersionKind);

fn resolve<'a>(manifest: &'a Manifest, discovery: &Discovery) -> Result<Resolved<'a>, NotServed> {
    let object = &manifest.object;
    let (api_version, kind) = (object["apiVersion"].as_str(), object["kind"].as_str());
    let kind = GroupVersionKind::from_api_version(api_version.unwrap_or_default(), kind.unwrap_or_default());
    let mut served =
        discovery.resources.iter().filter(|one| one.kind == kind.kind && one.resource.group == kind.group);
    let served = served.find(|one| one.resource.version == kind.version);
    let served = served.ok_or_else(|| NotServed(kind.clone()))?;
    let namespace = match meta::namespace(object) {
        _ if !served.namespaced => "",
        "" => "default",
        given => given,
    };
    let name = meta::name(object);
    Ok(Resolved {
        manifest,
        target: Target::new(served.resource.clone(), namespace, name),
        key: Key(kind.group.clone(), kind.kind.clone(), namespace.to_owned(), name.to_owned()),
        hash: format!("{:x}", Sha256::digest(api::json::canonical(object)))[..24].to_owned(),
    })
}

fn was_created(key: &Key, object: &Value) -> bool {
    meta::annotation(object, CREATED) == Some(key.to_string().as_str())
}

/// Sets the [`CREATED`] annotation if `is_ours`, and removes it otherwise. A manifest that was exported from
/// a cluster may already contain it.
fn mark(key: &Key, manifest: &mut Value, is_ours: bool) {
    let annotations = &manifest["metadata"]["annotations"];
    if is_ours && (annotations.is_null() || annotations.is_object()) {
        manifest["metadata"]["annotations"][CREATED] = key.to_string().into();
    } else if let Some(Value::Object(annotations)) = manifest.pointer_mut("/metadata/annotations") {
        annotations.remove(CREATED);
    }
}

/// Returns the reason, if any, to leave an object untouched instead of deleting it or releasing its fields.
fn reason_to_keep(key: &Key, object: &Value, holder: Option<&str>) -> Option<String> {
    let entries = object["metadata"]["managedFields"].as_array().into_iter().flatten();
    let managers: Vec<&Value> =
        entries.filter(|entry| entry.get("subresource").is_none()).map(|entry| &entry["manager"]).collect();
    if let Some(server) = holder {
        Some(format!("it is also in the manifests of server {server}"))
    } else if NEVER_PRUNED.contains(&(key.0.as_str(), key.1.as_str())) {
        Some("objects of this kind must be deleted manually".to_owned())
    } else if key.1 == "StatefulSet" && !was_created(key, object) {
        Some("without the manifest's fields it could scale down and delete claims".to_owned())
    } else if object["spec"]["persistentVolumeClaimRetentionPolicy"]["whenDeleted"] == "Delete" {
        Some("its claims would be deleted with it".to_owned())
    } else if meta::annotation(object, PRUNE) == Some("false") {
        Some(format!("it has the annotation {PRUNE}"))
    } else if !managers.is_empty() && !managers.iter().any(|manager| **manager == FIELD_MANAGER) {
        Some("none of its fields is from a manifest".to_owned())
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_stateless_objects_created_by_a_manifest_are_pruned() {
        let is_kept = |kind: &str, manager: &str, prune: &str, holder| {
            let object = json!({"metadata": {"annotations": {PRUNE: prune, CREATED: format!("{kind} a")}, "managedFields": [{"manager": manager}]}});
            reason_to_keep(&Key(String::new(), kind.into(), String::new(), "a".into()), &object, holder)
                .is_some()
        };
        assert!(!is_kept("ConfigMap", FIELD_MANAGER, "true", None));
        assert!(is_kept("ConfigMap", FIELD_MANAGER, "true", Some("s2")));
        assert!(is_kept("ConfigMap", FIELD_MANAGER, "false", None));
        assert!(is_kept("ConfigMap", "kubectl", "true", None));
        assert!(is_kept("Namespace", FIELD_MANAGER, "true", None));
    }

    #[test]
    fn pruning_deletes_no_claims_or_snapshots() {
        for (group, kind, policy, is_kept) in [
            ("apps", "StatefulSet", "Retain", false),
            ("apps", "StatefulSet", "Delete", true),
            ("snapshot.storage.k8s.io", "VolumeSnapshot", "", true),
        ] {
            let key = Key(group.into(), kind.into(), "default".into(), "a".into());
            let mut object =
                json!({"spec": {"persistentVolumeClaimRetentionPolicy": {"whenDeleted": policy}}});
            mark(&key, &mut object, true);
            assert_eq!(reason_to_keep(&key, &object, None).is_some(), is_kept, "{kind} {policy}");
        }
    }

    #[test]
    fn fields_that_protect_data_are_not_released() {
        for (group, kind) in [("", "Namespace"), ("apps", "StatefulSet")] {
            let key = Key(group.into(), kind.into(), String::new(), "a".into());
            assert!(reason_to_keep(&key, &json!({"metadata": {}}), None).is_some());
        }
    }
}
