//! Protects VolumeAttributesClasses that volumes or claims reference.

use std::{collections::BTreeSet, sync::Arc};

use client::{
    Context, Error, ObjectKey, Permissions,
    driver::After,
    informer::{Cached, Change},
    refs,
};
use k8s_openapi::api::{
    core::v1::{PersistentVolume, PersistentVolumeClaim},
    storage::v1::VolumeAttributesClass,
};

use crate::{Options, catalog::READ};

const FINALIZER: &str = "kubernetes.io/vac-protection";

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "storage.k8s.io", &["volumeattributesclasses"])
        .allow(READ, "", &["persistentvolumeclaims", "persistentvolumes"])
        .allow(&["patch"], "storage.k8s.io", &["volumeattributesclasses"])
}

pub(crate) fn start(context: &Context, _: &Options) {
    context
        .controller("vac-protection")
        .reconciles(&context.informers.get::<VolumeAttributesClass>())
        .watches(&context.informers.get::<PersistentVolumeClaim>(), |change| {
            released_classes(change, of_claim)
        })
        .watches(&context.informers.get::<PersistentVolume>(), |change| released_classes(change, of_volume))
        .run_fn(reconcile);
}

/// Returns the classes that the object no longer references after this change.
fn released_classes<K: Cached>(change: &Change<K>, named: fn(&K) -> BTreeSet<String>) -> Vec<ObjectKey> {
    let of = |object: &Option<Arc<K>>| object.as_ref().map(|object| named(object)).unwrap_or_default();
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

async fn reconcile(class: Arc<VolumeAttributesClass>, context: Context) -> Result<After, Error> {
    let (name, informers) = (refs::name(&*class), &context.informers);
    let is_used = || {
        informers.get::<PersistentVolumeClaim>().list().iter().any(|claim| of_claim(claim).contains(name))
            || informers
                .get::<PersistentVolume>()
                .list()
                .iter()
                .any(|volume| of_volume(volume).contains(name))
    };
    super::protect(&context.client, &*class, FINALIZER, async { Ok(is_used()) }).await
}
