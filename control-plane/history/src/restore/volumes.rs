//! Reserves the former volume of a claim that is about to be recreated.
//!
//! A local PersistentVolume is deleted with its claim, but its node keeps the data in the trash, and takes it
//! back when the PersistentVolume reappears.

use api::{GroupVersionResource, Reason, Status, meta, objects::Target};
use apiserver::endpoint::{Access, encode};
use http::Method;
use jiff::Timestamp;
use registry::{
    Caller, Registry,
    past::{Changes, FIELD_MANAGER},
};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{
    content::{self, Rebinding},
    load::get,
};
use crate::{limits, permissions::Permissions, selection, timeline::Write};

const VOLUMES: &str = "persistentvolumes";

/// The state in which a claim's volume was found.
pub enum Reserved {
    /// The PersistentVolume still existed.
    Existing,
    /// The PersistentVolume was recreated.
    Recreated { deleted: Timestamp },
    /// The volume cannot be recreated, or belongs to another claim.
    Lost,
}

/// A request to reserve the volume `name` for `claim`, with the permissions of `caller`.
pub struct Reservation<'a> {
    pub access: &'a Access,
    pub caller: &'a Caller,
    pub claim: &'a Value,
    pub name: &'a str,
    pub dry_run: bool,
}

impl Reservation<'_> {
    /// Reserves the volume. Retries, because controllers may be releasing or deleting it at the same time.
    pub async fn apply(&self, permissions: &mut Permissions<'_>) -> Result<Reserved, Status> {
        let deadline = Instant::now() + limits::VOLUME_WAIT_MAX;
        let is_race = |status: &Status| status.is(Reason::Conflict) || status.is(Reason::NotFound);
        loop {
            match self.attempt(permissions).await {
                Err(status) if is_race(&status) && Instant::now() < deadline => {
                    tokio::time::sleep(limits::VOLUME_POLL).await;
                }
                outcome => return outcome,
            }
        }
    }

    async fn attempt(&self, permissions: &mut Permissions<'_>) -> Result<Reserved, Status> {
        let (registry, name) = (self.access.registry(), self.name);
        let namespace = get(registry, target("namespaces", "", meta::namespace(self.claim))).await?;
        // Without its namespace, the claim is rejected, and a later tenant would get a reserved volume.
        let writes = !self.dry_run && namespace.as_ref().is_some_and(|found| !meta::is_terminating(found));
        let Some(volume) = get(registry, target(VOLUMES, "", name)).await? else {
            return self.recreate(permissions, writes).await;
        };
        if meta::is_terminating(&volume) && content::is_recoverable_by(&volume, self.claim) {
            let why = format!("its volume {name} is still being deleted: try again when it is gone");
            return Err(Status::failure(Reason::Conflict, why));
        }
        let may_patch = permissions.require("patch", &selection::resource("", VOLUMES), "", name).await;
        match content::rebinding(self.claim, Some(&volume), namespace.as_ref()) {
            Rebinding::Impossible => return Ok(Reserved::Lost),
            Rebinding::Automatic if may_patch.is_err() => return Ok(Reserved::Existing),
            // Even a volume that the provisioner would rebind is patched, because it may be deleted first.
            Rebinding::Automatic | Rebinding::ByCaller => may_patch?,
        }
        if writes && volume["spec"]["claimRef"]["uid"].is_string() {
            let patch = json!({
                "metadata": {"resourceVersion": meta::resource_version(&volume)},
                "spec": {"claimRef": {"uid": null, "resourceVersion": null}},
            });
            let uri = format!("/api/v1/{VOLUMES}/{}", encode(name));
            self.access.json(self.caller, Method::PATCH, &uri, Some(&patch)).await?;
        }
        Ok(Reserved::Existing)
    }

    async fn recreate(&self, permissions: &mut Permissions<'_>, writes: bool) -> Result<Reserved, Status> {
        let (registry, name, resource) =
            (self.access.registry(), self.name, selection::resource("", VOLUMES));
        let last = last_state(registry, name).await?;
        let Some((last, deleted)) = last.filter(|(last, _)| content::is_recoverable_by(last, self.claim))
        else {
            return Ok(Reserved::Lost);
        };
        let may_read = permissions.read(&resource, "", name).await;
        if let Err(mut refusal) = may_read.and(permissions.require("create", &resource, "", "").await) {
            refusal.message += &format!("; ask an administrator to run `kontiki undelete pv/{name}` first");
            return Err(refusal);
        }
        if writes {
            let mut volume = content::for_create(&resource, &last);
            content::forget_claim_uid(&mut volume);
            let uri = format!("/api/v1/{VOLUMES}?fieldManager={FIELD_MANAGER}");
            self.access.json(self.caller, Method::POST, &uri, Some(&volume)).await?;
        }
        Ok(Reserved::Recreated { deleted })
    }
}

/// Points an undeleted local volume at its last copy. It can move or be recovered after the restore point, even
/// while it is terminating.
pub async fn follow_moves(registry: &Registry, uid: &str, volume: &mut Value) -> Result<(), Status> {
    if content::is_local_volume(volume)
        && let Some((last, _)) = last_state(registry, meta::name(volume)).await?
        && meta::uid(&last) == uid
    {
        let last = content::for_create(&selection::resource("", VOLUMES), &last);
        // The annotations hold the epoch of the copy.
        for (parent, field) in [("metadata", "annotations"), ("spec", "nodeAffinity"), ("spec", "local")] {
            volume[parent][field] = last[parent][field].clone();
        }
    }
    Ok(())
}

/// Makes an undeleted local volume wait for its claim. With the UID of a deleted claim, it would be released
/// and deleted again.
pub async fn await_claim(registry: &Registry, volume: &mut Value) -> Result<(), Status> {
    let field = |key: &str| volume["spec"]["claimRef"][key].as_str().filter(|text| !text.is_empty());
    if let [Some(namespace), Some(name), Some(uid)] = ["namespace", "name", "uid"].map(field)
        && content::is_local_volume(volume)
        && volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete"
    {
        let claim = get(registry, target("persistentvolumeclaims", namespace, name)).await?;
        if claim.is_none_or(|claim| meta::uid(&claim) != uid) {
            content::forget_claim_uid(volume);
        }
    }
    Ok(())
}

/// Returns the final state of a deleted volume, and the time of its deletion. The state at the restore point
/// would be wrong for a volume that later moved to another node.
async fn last_state(registry: &Registry, name: &str) -> Result<Option<(Value, Timestamp)>, Status> {
    let resource = Some(selection::resource("", VOLUMES));
    let mut query = Changes { resource, name: name.to_owned(), limit: 1, ..Changes::default() };
    loop {
        let page = match registry.changes(&query).await {
            // An external store does not support listing changes.
            Err(status) if status.is(Reason::NotFound) => return Ok(None),
            page => page?,
        };
        match (page.changes.into_iter().next().map(Write::new), page.next) {
            (Some(write), _) => return Ok(write.before.map(|last| (last, write.change.time))),
            (None, Some(until)) => query.until = until,
            (None, None) => return Ok(None),
        }
    }
}

fn target(plural: &str, namespace: &str, name: &str) -> Target {
    Target::new(GroupVersionResource::new("", "v1", plural), namespace, name)
}
