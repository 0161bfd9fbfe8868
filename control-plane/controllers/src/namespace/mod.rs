//! The namespace controller.
//!
//! Deletes a terminating namespace's pods, then its other content, and finally removes its finalizer.
//!
//! Owns the `kubernetes` finalizer in `spec.finalizers` and the conditions of terminating namespaces.
//! Deletion is blocked while discovery fails for any API group, because that group may have objects in the
//! namespace.

mod apply;
mod plan;

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions, Queue,
    driver::{After, Reconcile},
    refs,
};
use k8s_openapi::api::core::v1::Namespace;

use crate::{Options, catalog::READ, limits};

struct Controller {
    client: Client,
    namespaces: Informer<Namespace>,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "", &["namespaces"])
        .allow(&["update"], "", &["namespaces/status", "namespaces/finalize"])
        .allow(&["list", "delete", "deletecollection"], "*", &["*"])
        .allow(&["get"], "apiextensions.k8s.io", &["customresourcedefinitions"])
}

pub(crate) fn start(context: &Context, _: &Options) {
    let namespaces = context.informers.get::<Namespace>();
    let queue = Queue::default();
    let ending = queue.clone();
    namespaces.on_change(move |change| {
        if change.new.as_deref().is_some_and(refs::is_terminating) {
            ending.add_after(change.key(), limits::NAMESPACE_DELETION_DELAY);
        }
    });
    let controller = Controller { client: context.client.clone(), namespaces };
    context.controller_with_queue("namespace", queue).run(controller);
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let is_pending =
            |namespace: &Namespace| refs::is_terminating(namespace) && plan::has_finalizers(namespace);
        if !self.namespaces.get(key).is_some_and(|namespace| is_pending(&namespace)) {
            return Ok(After::Change);
        }
        // Content is deleted by the namespace's name, and the cache may still hold an earlier namespace of
        // that name (invariant D1).
        match self.client.all::<Namespace>().get_opt(&key.name).await? {
            Some(namespace) if is_pending(&namespace) => self.apply(namespace).await,
            _ => Ok(After::Change),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use client::{Informers, fake};
    use k8s_openapi::api::core::v1::ConfigMap;
    use serde_json::{from_value, json};
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stale_cache_does_not_empty_a_recreated_namespace() {
        let (objects, freeze) = (Arc::new(fake::Objects::new()), CancellationToken::new());
        let (client, key) = (Client::new(objects.clone()), ObjectKey::cluster("ns"));
        let namespace: Namespace = from_value(json!({"metadata": {"name": "ns"}})).unwrap();
        client.create(&namespace).await.unwrap();
        client.all::<Namespace>().delete("ns").await.unwrap();
        let informers = Informers::new(objects, freeze.clone());
        let controller = Controller { client: client.clone(), namespaces: informers.get() };
        controller.namespaces.wait_synced().await;
        freeze.cancel();
        tokio::time::sleep(limits::NAMESPACE_RECHECK_MIN).await;
        controller.reconcile(&key).await.unwrap();

        client.create(&namespace).await.unwrap();
        let settings = json!({"metadata": {"name": "settings", "namespace": "ns"}});
        client.create::<ConfigMap>(&from_value(settings).unwrap()).await.unwrap();
        controller.reconcile(&key).await.unwrap();
        client.namespaced::<ConfigMap>("ns").get("settings").await.unwrap();
    }
}
