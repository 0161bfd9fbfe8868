//! The provisioner of local persistent volumes.
//!
//! A local volume is a directory on a node. It is created for a claim whose StorageClass has the provisioner
//! `kontiki.io/local`, and deleted when released.
//!
//! Owns the `pvc-UID` PersistentVolumes that it creates, and their finalizer. The scheduler selects the node.
//! The node agent manages the data, and [`client::local_volumes`] describes how it receives removal requests.
//! A volume is deleted as soon as the request is recorded on its Node, so an unavailable agent blocks
//! nothing.
//!
//! The node's trash protects the data. If [`Options::local_volume_grace_seconds`] is set, the volume is kept
//! that long, and a claim with the same namespace and name that requests the volume is bound to it again. If
//! the namespace was recreated, a user with permission to patch the volume must first free it for the claim.
//! The grace period is skipped if the node has `DiskPressure` or the volume itself is deleted.
//!
//! All access modes are supported. The volume is accessible only from its node, so the scheduler places all
//! of its pods there.

mod apply;
mod plan;

use std::time::Duration;

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions, Queue,
    driver::{After, Reconcile},
    events::Recorder,
};
use k8s_openapi::api::{
    core::v1::{Node, PersistentVolume, PersistentVolumeClaim},
    storage::v1::StorageClass,
};

use crate::{
    Options,
    catalog::READ,
    storage::{Item, claim_key},
};

struct Controller {
    client: Client,
    recorder: Recorder,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    classes: Informer<StorageClass>,
    nodes: Informer<Node>,
    grace: Duration,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "", &["persistentvolumeclaims", "persistentvolumes", "nodes"])
        .allow(&["get"], "", &["namespaces"])
        .allow(READ, "storage.k8s.io", &["storageclasses"])
        .allow(&["create", "patch", "delete"], "", &["persistentvolumes"])
        .allow(&["patch"], "", &["persistentvolumeclaims", "nodes"])
}

pub(crate) fn start(context: &Context, options: &Options) {
    let controller = Controller {
        client: context.client.clone(),
        recorder: context.recorder("local-volume-provisioner"),
        claims: context.informers.get(),
        volumes: context.informers.get(),
        classes: context.informers.get(),
        nodes: context.informers.get(),
        grace: Duration::from_secs(options.local_volume_grace_seconds),
    };
    let queue = Queue::default();
    controller.claims.on_change({
        let queue = queue.clone();
        move |change| {
            queue.add(Item::Claim(change.key()));
            if let Some(volume) = change.object().spec.as_ref().and_then(|spec| spec.volume_name.as_deref()) {
                queue.add(Item::Volume(ObjectKey::cluster(volume)));
            }
        }
    });
    controller.nodes.on_change({
        let (queue, volumes) = (queue.clone(), controller.volumes.clone());
        move |change| {
            if change.new.as_deref().is_some_and(plan::has_disk_pressure)
                && !change.old.as_deref().is_some_and(plan::has_disk_pressure)
            {
                let waiting =
                    volumes.list().into_iter().filter(|volume| plan::retire(volume) == plan::Retire::Remove);
                waiting.for_each(|volume| queue.add(Item::Volume(ObjectKey::of(&volume.metadata))));
            }
        }
    });
    controller.volumes.on_change({
        let queue = queue.clone();
        move |change| {
            queue.add(Item::Volume(change.key()));
            // The claim may have been waiting for the volume's name to become free.
            if let (None, Some(key)) = (&change.new, claim_key(change.object())) {
                queue.add(Item::Claim(key));
            }
        }
    });
    controller.classes.on_change({
        let (queue, claims) = (queue.clone(), controller.claims.clone());
        move |_| {
            let waiting = claims.list().into_iter().filter(|claim| plan::needs_provisioning(claim));
            waiting.for_each(|claim| queue.add(Item::Claim(ObjectKey::of(&claim.metadata))));
        }
    });
    context.controller_with_queue("local-volume", queue).run(controller);
}

#[async_trait]
impl Reconcile for Controller {
    type Key = Item;

    async fn reconcile(&self, item: &Item) -> Result<After, Error> {
        match item {
            Item::Claim(key) => match self.claims.get(key) {
                Some(claim) => self.provision(&claim).await,
                None => Ok(After::Change),
            },
            Item::Volume(key) => match self.volumes.get(key) {
                Some(volume) => self.retire(&volume).await,
                None => Ok(After::Change),
            },
        }
    }
}
