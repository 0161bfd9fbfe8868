//! Protects PersistentVolumes that are bound to claims.

use std::sync::Arc;

use client::{Context, Error, Permissions, driver::After};
use k8s_openapi::api::core::v1::PersistentVolume;

use crate::{Options, catalog::READ};

const FINALIZER: &str = "kubernetes.io/pv-protection";

pub(crate) fn permissions() -> Permissions {
    Permissions::new().allow(READ, "", &["persistentvolumes"]).allow(&["patch"], "", &["persistentvolumes"])
}

pub(crate) fn start(context: &Context, _: &Options) {
    context
        .controller("pv-protection")
        .reconciles(&context.informers.get::<PersistentVolume>())
        .run_fn(reconcile);
}

async fn reconcile(volume: Arc<PersistentVolume>, context: Context) -> Result<After, Error> {
    let is_bound = volume.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound");
    super::protect(&context.client, &*volume, FINALIZER, async { Ok(is_bound) }).await
}
