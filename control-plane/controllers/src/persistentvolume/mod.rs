//! The PersistentVolume controller.
//!
//! Binds PersistentVolumes to claims and maintains their phases.
//!
//! Owns the binding (`spec.claimRef` of volumes, `spec.volumeName` of claims), the phases of both, and
//! default StorageClass assignment. Provisioners create and delete the volumes, triggered by annotations.

mod apply;
mod plan;

use std::sync::Arc;

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions, Queue, Written,
    driver::{After, Reconcile},
    events::Recorder,
    informer::Change,
    refs, volumes as matching,
};
use k8s_openapi::api::{
    core::v1::{PersistentVolume, PersistentVolumeClaim},
    storage::v1::StorageClass,
};

use crate::{
    Options,
    catalog::READ,
    limits,
    pods::{self, Pod},
    storage::{Item, claim_key, volume_of},
};

/// Index of volumes by the claim that their `claimRef` names.
const BY_CLAIM_REF: &str = "claimRef";

struct Controller {
    client: Client,
    recorder: Recorder,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    classes: Informer<StorageClass>,
    pods: Informer<Pod>,
    queue: Queue<Item>,
    written_claims: Written,
    written_volumes: Written,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "", &["persistentvolumeclaims", "persistentvolumes", "pods"])
        .allow(READ, "storage.k8s.io", &["storageclasses"])
        .allow(&["patch"], "", &["persistentvolumeclaims", "persistentvolumeclaims/status"])
        .allow(&["patch"], "", &["persistentvolumes", "persistentvolumes/status"])
}

pub(crate) fn start(context: &Context, _: &Options) {
    let queue = Queue::default();
    let controller = Controller {
        client: context.client.clone(),
        recorder: context.recorder("persistentvolume-controller"),
        claims: context.informers.get(),
        volumes: context.informers.get(),
        classes: context.informers.get(),
        pods: context.informers.get(),
        queue: queue.clone(),
        written_claims: Written::default(),
        written_volumes: Written::default(),
    };
    controller.pods.add_index(pods::BY_CLAIM, pods::claims);
    controller
        .volumes
        .add_index(BY_CLAIM_REF, |volume| claim_key(volume).iter().map(ToString::to_string).collect());
    controller.claims.on_change({
        let (queue, volumes) = (queue.clone(), controller.volumes.clone());
        move |change| {
            queue.add(Item::Claim(change.key()));
            for volume in volumes.by_index(BY_CLAIM_REF, &change.key().to_string()) {
                queue.add(Item::Volume(ObjectKey::of(&volume.metadata)));
            }
        }
    });
    controller.volumes.on_change({
        let (queue, claims) = (queue.clone(), controller.claims.clone());
        move |change| {
            queue.add(Item::Volume(change.key()));
            let previous = change.old.as_deref().and_then(claim_key);
            affected_claims(change, &claims)
                .into_iter()
                .chain(previous)
                .for_each(|key| queue.add(Item::Claim(key)));
        }
    });
    controller.classes.on_change({
        let (queue, claims) = (queue.clone(), controller.claims.clone());
        move |_| pending(&claims).for_each(|claim| queue.add(Item::Claim(ObjectKey::of(&claim.metadata))))
    });
    context.controller_with_queue("persistentvolume", queue).run(controller);
}

fn pending(claims: &Informer<PersistentVolumeClaim>) -> impl Iterator<Item = Arc<PersistentVolumeClaim>> {
    let is_pending = |claim: &Arc<PersistentVolumeClaim>| {
        claim
            .status
            .as_ref()
            .and_then(|status| status.phase.as_deref())
            .is_none_or(|phase| phase == "Pending")
    };
    claims.list().into_iter().filter(is_pending)
}

/// Returns the claim that a volume references. For an unbound volume, returns the pending claims of its
/// StorageClass, and the claims that name it.
fn affected_claims(
    change: &Change<PersistentVolume>,
    claims: &Informer<PersistentVolumeClaim>,
) -> Vec<ObjectKey> {
    if let Some(key) = claim_key(change.object()) {
        return vec![key];
    }
    let Some(volume) = &change.new else { return Vec::new() };
    let class = matching::class_of_volume(volume);
    let fits = pending(claims).filter(|claim| matching::class_of_claim(claim).unwrap_or("") == class);
    let naming = claims.list().into_iter().filter(|claim| volume_of(claim) == Some(refs::name(&**volume)));
    fits.chain(naming).map(|claim| ObjectKey::of(&claim.metadata)).collect()
}

#[async_trait]
impl Reconcile for Controller {
    type Key = Item;

    async fn reconcile(&self, item: &Item) -> Result<After, Error> {
        let (Item::Claim(key) | Item::Volume(key)) = item;
        // Wait until the cache reflects this controller's writes. Binding takes several writes to both
        // objects, and a partially observed binding would look like another client's change.
        let are_seen = self.written_claims.is_seen(key, self.claims.revision())
            && self.written_volumes.is_seen(key, self.volumes.revision());
        if !are_seen {
            return Ok(After::Delay(limits::EXPECTATION_RECHECK));
        }
        match item {
            Item::Claim(key) => {
                if let Some(claim) = self.claims.get(key) {
                    self.apply_claim(key, &claim).await?;
                    if !matching::is_fully_bound(&claim) {
                        return Ok(After::Delay(limits::PENDING_CLAIM_RECHECK));
                    }
                }
            }
            Item::Volume(key) => {
                if let Some(volume) = self.volumes.get(key) {
                    self.apply_volume(key, &volume).await?;
                }
            }
        }
        Ok(After::Change)
    }
}

impl Controller {
    /// Returns the names of the unscheduled pods that use the claim.
    fn waiting_for(&self, key: &ObjectKey) -> Vec<String> {
        let pods = self.pods.by_index(pods::BY_CLAIM, &key.to_string());
        let waits = |pod: &&Arc<Pod>| !pods::is_terminal(pod) && pods::node_name(pod).is_empty();
        pods.iter().filter(waits).map(|pod| refs::name(&**pod).to_owned()).collect()
    }
}
