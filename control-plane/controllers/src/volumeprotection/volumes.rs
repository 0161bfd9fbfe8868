//! Volumes that are bound to claims.

use async_trait::async_trait;
use client::{
    Client, Error, Informer, ObjectKey, Queue,
    driver::{After, Reconcile, enqueue_changes},
    finalizer::{Due, add, due, remove},
};
use k8s_openapi::api::core::v1::PersistentVolume;

use crate::environment::Environment;

const FINALIZER: &str = "kubernetes.io/pv-protection";

struct Controller {
    client: Client,
    volumes: Informer<PersistentVolume>,
}

pub(super) fn start(env: &Environment) {
    let controller = Controller { client: env.client.clone(), volumes: env.informers.get() };
    let queue = Queue::default();
    enqueue_changes(&controller.volumes, &queue);
    env.drive("pv-protection", controller, queue);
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
