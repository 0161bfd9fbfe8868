//! VolumeSnapshots of local claims.
//!
//! The external snapshot controller cannot create a VolumeSnapshotContent for a volume without a CSI driver.
//! This module creates the object under the name that the external controller expects and derives the same
//! status, so both controllers can run together.
//!
//! Tenants cannot write VolumeSnapshotContents, so only these objects are trusted to map a VolumeSnapshot to
//! a backup.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use async_trait::async_trait;
use client::{
    Client, Error, Object, ObjectKey,
    driver::{After, Reconcile},
    finalizer,
    local_volumes::PROVISIONER,
    refs, volumes,
};
use k8s_openapi::{
    apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition,
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Backup, controller::Shared, objects, resources::VolumeBackup};

const API_VERSION: &str = "snapshot.storage.k8s.io/v1";
/// The external controller adds this finalizer, and expects the driver to remove it.
const FINALIZER: &str = "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection";
/// How often a snapshot checks whether its claim and class exist.
const RETRY: Duration = Duration::from_secs(10);

macro_rules! resource {
    ($name:ident, $kind:literal, $plural:literal, $scope:ident) => {
        #[derive(Clone, Debug, Serialize, Deserialize)]
        pub(super) struct $name {
            metadata: ObjectMeta,
            #[serde(flatten)]
            pub(super) fields: Value,
        }

        client::kind!($name as $kind, "snapshot.storage.k8s.io", "v1", $plural, $scope);
    };
}

resource!(Snapshot, "VolumeSnapshot", "volumesnapshots", NamespaceResourceScope);
resource!(Content, "VolumeSnapshotContent", "volumesnapshotcontents", ClusterResourceScope);
resource!(Class, "VolumeSnapshotClass", "volumesnapshotclasses", ClusterResourceScope);

impl Content {
    /// Returns the name of the source volume, if it is a local volume.
    pub(super) fn volume(&self) -> Option<&str> {
        let spec = &self.fields["spec"];
        spec["source"]["volumeHandle"].as_str().filter(|_| spec["driver"] == PROVISIONER)
    }

    /// The restic snapshot, once it exists.
    pub(super) fn backup(&self) -> Option<&str> {
        self.fields["status"]["snapshotHandle"].as_str()?.strip_prefix(self.volume()?)?.strip_prefix('/')
    }

    /// The UID of the VolumeSnapshot, while it is waiting for its backup.
    pub(super) fn pending(&self) -> Option<&str> {
        refs::name(self)
            .strip_prefix("snapcontent-")
            .filter(|_| self.backup().is_none() && !refs::is_terminating(self))
    }

    pub(super) fn snapshot_key(&self) -> ObjectKey {
        let field = |name: &str| self.fields["spec"]["volumeSnapshotRef"][name].as_str().unwrap_or_default();
        ObjectKey::new(field("namespace"), field("name"))
    }
}

pub(super) fn start(shared: &Arc<Shared>) {
    let snapshots = shared.context.informers.separate().get::<Snapshot>().usually_absent();
    let contents = shared.contents.clone();
    shared
        .context
        .controller("volume-snapshots")
        .watches(&snapshots, |change| vec![change.key()])
        .watches(&shared.contents, |change| {
            change.object().volume().map(|_| change.object().snapshot_key()).into_iter().collect()
        })
        .watches(&shared.backups, move |change| {
            let spec = &change.object().spec;
            let all = contents.by_index("volume", &spec.volume);
            let own = all.iter().filter(|content| content.backup() == Some(spec.snapshot.as_str()));
            own.map(|content| content.snapshot_key()).collect()
        })
        .run(Binder(shared.clone()));
}

/// The reconciler that binds each VolumeSnapshot to its VolumeSnapshotContent, and removes the content after
/// the snapshot is deleted.
struct Binder(Arc<Shared>);

#[async_trait]
impl Reconcile for Binder {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let Shared { client, contents, .. } = &*self.0;
        let mut contents = contents.list();
        contents.retain(|content| content.volume().is_some() && content.snapshot_key() == *key);
        let snapshot = client.namespaced::<Snapshot>(&key.namespace).get_opt(&key.name).await?;
        let current = snapshot.as_ref().map(|snapshot| content_name(refs::uid(snapshot)));
        for content in contents {
            let content = &*content;
            if refs::is_terminating(content) {
                finalizer::remove(client, content, FINALIZER).await?;
            } else if content.metadata.name != current && content.fields["spec"]["deletionPolicy"] == "Delete"
            {
                // Unlike a get, a list distinguishes a missing object from a resource that is not served yet.
                let all = client.namespaced::<Snapshot>(&key.namespace).list().await?;
                if all.iter().all(|snapshot| content_name(refs::uid(snapshot)) != refs::name(content)) {
                    client.delete_seen(content).await?;
                }
            }
        }
        let Some(snapshot) = snapshot.filter(|snapshot| !refs::is_terminating(snapshot)) else {
            return Ok(After::Change);
        };
        match find_content(client, refs::uid(&snapshot)).await? {
            Some(content) if content.volume().is_some() => {
                update_readiness(client, &content).await?;
                copy_status(client, &snapshot, &content).await?;
            }
            None if snapshot.fields["status"]["boundVolumeSnapshotContentName"].is_null() => {
                return self.create_content(&snapshot).await;
            }
            _ => {}
        }
        Ok(After::Change)
    }
}

impl Binder {
    async fn create_content(&self, snapshot: &Snapshot) -> Result<After, Error> {
        let (shared, spec) = (&self.0, &snapshot.fields["spec"]);
        let Some(claim) = spec["source"]["persistentVolumeClaimName"].as_str() else {
            return Ok(After::Change);
        };
        let volume = shared.claims.find(refs::namespace(snapshot), claim).and_then(|claim| {
            let volume = shared.volumes.by_name(claim.spec.as_ref()?.volume_name.as_deref()?)?;
            volumes::is_bound_to(&volume, &claim).then_some(volume)
        });
        let Some(volume) = volume else { return Ok(After::Delay(RETRY)) };
        if !objects::is_local(&volume) {
            return Ok(After::Change);
        }
        let mut fields = json!({"apiVersion": API_VERSION, "kind": "VolumeSnapshotContent", "spec": {
            "driver": PROVISIONER,
            "deletionPolicy": "Delete",
            "source": {"volumeHandle": refs::name(&*volume)},
            "sourceVolumeMode": "Filesystem",
            "volumeSnapshotRef": refs::object_reference(snapshot),
        }});
        if let Some(name) = spec["volumeSnapshotClassName"].as_str() {
            let class = shared.client.all::<Class>().get_opt(name).await?;
            let Some(class) = class.filter(|class| class.fields["driver"] == PROVISIONER) else {
                let message = format!("There is no VolumeSnapshotClass {name} with the driver {PROVISIONER}");
                shared.recorder.warning(snapshot, "GetSnapshotClassFailed", message);
                return Ok(After::Delay(RETRY));
            };
            fields["spec"]["volumeSnapshotClassName"] = name.into();
            fields["spec"]["deletionPolicy"] = class.fields["deletionPolicy"].clone();
        }
        let metadata = ObjectMeta { name: Some(content_name(refs::uid(snapshot))), ..ObjectMeta::default() };
        shared.client.create(&Content { metadata, fields }).await?;
        Ok(After::Change)
    }
}

/// Reports a content as ready only while its backup can be restored (invariant D5).
async fn update_readiness(client: &Client, content: &Content) -> Result<(), Error> {
    let Some((volume, id)) = content.volume().zip(content.backup()) else { return Ok(()) };
    // The cache may not have a new backup yet.
    let backup = client.all::<VolumeBackup>().get_opt(&VolumeBackup::name_for(volume, id)).await?;
    let is_ready = backup.is_some_and(|backup| backup.status.conditions.is_true(VolumeBackup::RESTORABLE));
    if content.fields["status"]["readyToUse"] == is_ready {
        return Ok(());
    }
    let message = format!("backup {id:.8} is missing, damaged or cannot be verified");
    let error = (!is_ready).then(|| json!({"message": message, "time": client::clock::time()}));
    patch_status(client, content, json!({"readyToUse": is_ready, "error": error})).await
}

/// Copies the content's status to the snapshot. An error set by the external controller does not trigger
/// another write.
async fn copy_status(client: &Client, snapshot: &Snapshot, content: &Content) -> Result<(), Error> {
    let (current, source) = (&snapshot.fields["status"], &content.fields["status"]);
    let is_ready = source["readyToUse"] == true;
    if current["boundVolumeSnapshotContentName"] == refs::name(content)
        && current["readyToUse"] == is_ready
        && (source["error"].is_null() || !current["error"].is_null())
    {
        return Ok(());
    }
    let time =
        source["creationTime"].as_i64().and_then(|time| jiff::Timestamp::from_nanosecond(time.into()).ok());
    let status = json!({
        "boundVolumeSnapshotContentName": refs::name(content),
        "readyToUse": is_ready,
        "creationTime": time.map(|time| time.to_string()),
        "restoreSize": source["restoreSize"].as_u64().map(|bytes| bytes.to_string()),
        "error": source["error"],
    });
    patch_status(client, snapshot, status).await
}

/// Records the backup for the VolumeSnapshot with this UID, or the reason why no backup exists yet.
pub(super) async fn report(client: &Client, uid: &str, result: Result<&Backup, &str>) -> Result<(), Error> {
    let Some(content) = find_content(client, uid).await?.filter(|content| content.pending().is_some()) else {
        return Ok(());
    };
    let status = match result {
        Ok(backup) => json!({
            "readyToUse": true,
            "snapshotHandle": format!("{}/{}", content.volume().unwrap_or_default(), backup.snapshot),
            "creationTime": backup.time.saturating_mul(1_000_000_000),
            "restoreSize": backup.bytes,
            "error": null,
        }),
        Err(message) => {
            json!({"readyToUse": false, "error": {"message": message, "time": client::clock::time()}})
        }
    };
    patch_status(client, &content, status).await
}

/// The backups of a volume that must not expire, read from the API server (invariant D1).
pub(super) async fn pinned_backups(client: &Client, volume: &str) -> Result<BTreeSet<String>, Error> {
    let contents = match client.all::<Content>().list().await {
        Err(error) if error.is_not_found() => {
            let name = "volumesnapshotcontents.snapshot.storage.k8s.io";
            let definition = client.all::<CustomResourceDefinition>().get_opt(name).await?;
            return if definition.is_some() { Err(error) } else { Ok(BTreeSet::new()) };
        }
        result => result?,
    };
    let own = contents.iter().filter(|content| content.volume() == Some(volume));
    Ok(own.filter_map(Content::backup).map(str::to_owned).collect())
}

/// The repository and the restic snapshot of a ready VolumeSnapshot.
pub(super) async fn resolve(
    client: &Client,
    namespace: &str,
    name: &str,
) -> Result<Option<(String, String)>, Error> {
    let Some(snapshot) = client.namespaced::<Snapshot>(namespace).get_opt(name).await? else {
        return Ok(None);
    };
    let content = find_content(client, refs::uid(&snapshot)).await?;
    let found =
        content.and_then(|content| Some((content.volume()?.to_owned(), content.backup()?.to_owned())));
    Ok(found.filter(|(repository, _)| !repository.contains('/') && !repository.starts_with('.')))
}

pub(super) async fn find_content(client: &Client, uid: &str) -> Result<Option<Content>, Error> {
    client.all().get_opt(&content_name(uid)).await
}

fn content_name(uid: &str) -> String {
    format!("snapcontent-{uid}")
}

async fn patch_status<K: Object>(client: &Client, object: &K, status: Value) -> Result<(), Error> {
    let patch = json!({"metadata": {"uid": refs::uid(object)}, "status": status});
    client.scoped::<K>(refs::namespace(object)).merge_status(refs::name(object), &patch).await.map(drop)
}
