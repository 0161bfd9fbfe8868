//! Volumes that are bound to claims.

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Queue, Rights,
    driver::{After, Reconcile, enqueue_changes},
    finalizer::{Due, add, due, remove},
};
use k8s_openapi::api::core::v1::PersistentVolume;

use crate::{Options, catalog::READ};

const FINALIZER: &str = "kubernetes.io/pv-protection";

struct Controller {
    client: Client,
    volumes: Informer<PersistentVolume>,
}

pub(crate) fn rights() -> Rights {
    Rights::new().allow(READ, "", &["persistentvolumes"]).allow(&["patch"], "", &["persistentvolumes"])
}

pub(crate) fn start(context: &Context, _: &Options) {
    let controller = Controller { client: context.client.clone(), volumes: context.informers.get() };
    let queue = Queue::default();
    enqueue_changes(&controller.volumes, &queue);
    context.drive("pv-protection", controller, queue);
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let Some(volume) = self.volumes.get(key) else { return Ok(After::Change) };
        let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
        match due(&*volume, FINALIZER) {
            Due::Nothing => {}
            Due::Add => add(&self.client, &*volume, FINALIZER).await?,
            Due::Remove if phase == Some("Bound") => {}
            Due::Remove => remove(&self.client, &*volume, FINALIZER).await?,
        }
        Ok(After::Change)
    }
}
