//! Protects VolumeAttributesClasses that volumes or claims reference.

use std::collections::BTreeSet;

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions,
    driver::{After, Reconcile},
    informer::{Cached, Change},
};
use k8s_openapi::api::{
    core::v1::{PersistentVolume, PersistentVolumeClaim},
    storage::v1::VolumeAttributesClass,
};

use crate::{Options, catalog::READ};

const FINALIZER: &str = "kubernetes.io/vac-protection";

struct Controller {
    client: Client,
    classes: Informer<VolumeAttributesClass>,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "storage.k8s.io", &["volumeattributesclasses"])
        .allow(READ, "", &["persistentvolumeclaims", "persistentvolumes"])
        .allow(&["patch"], "storage.k8s.io", &["volumeattributesclasses"])
}

pub(crate) fn start(context: &Context, _: &Options) {
    let controller = Controller {
        client: context.client.clone(),
        classes: context.informers.get(),
        claims: context.informers.get(),
        volumes: context.informers.get(),
    };
    context
        .controller("vac-protection")
        .reconciles(&controller.classes)
        .watches(&controller.claims, |change| released_classes(change, of_claim))
        .watches(&controller.volumes, |change| released_classes(change, of_volume))
        .run(controller);
}

/// Returns the classes that the object no longer references after this change.
fn released_classes<K: Cached>(change: &Change<K>, named: fn(&K) -> BTreeSet<String>) -> Vec<ObjectKey> {
    let of =
        |object: &Option<std::sync::Arc<K>>| object.as_ref().map(|object| named(object)).unwrap_or_default();
    of(&change.old).difference(&of(&change.new)).map(|name| ObjectKey::cluster(name)).collect()
}

fn of_claim(claim: &PersistentVolumeClaim) -> BTreeSet<String> {
    let (spec, status) = (claim.spec.as_ref(), claim.status.as_ref());
    let names = [
        spec.and_then(|spec| spec.volume_attributes_class_name.clone()),
        status.and_then(|status| status.current_volume_attributes_class_name.clone()),
        status.and_then(|status| {
            status.modify_volume_status.as_ref()?.target_volume_attributes_class_name.clone()
        }),
    ];
    names.into_iter().flatten().filter(|name| !name.is_empty()).collect()
}

fn of_volume(volume: &PersistentVolume) -> BTreeSet<String> {
    let name = volume.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.clone());
    name.into_iter().filter(|name| !name.is_empty()).collect()
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let Some(class) = self.classes.get(key) else { return Ok(After::Change) };
        let is_used = || {
            self.claims.list().iter().any(|claim| of_claim(claim).contains(&key.name))
                || self.volumes.list().iter().any(|volume| of_volume(volume).contains(&key.name))
        };
        super::protect(&self.client, &*class, FINALIZER, async { Ok(is_used()) }).await
    }
}
