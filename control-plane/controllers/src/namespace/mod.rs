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
        let is_terminating = |state: Option<&Namespace>| state.is_some_and(refs::is_terminating);
        match (is_terminating(change.old.as_deref()), is_terminating(change.new.as_deref())) {
            (false, true) => ending.add_after(change.key(), limits::NAMESPACE_DELETION_DELAY),
            (true, true) => ending.add(change.key()),
            (_, false) => {}
        }
    });
    let controller = Controller { client: context.client.clone(), namespaces };
    context.controller_with_queue("namespace", queue).run(controller);
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        match self.namespaces.get(key) {
            Some(namespace) if refs::is_terminating(&*namespace) && plan::has_finalizer(&namespace) => {
                self.apply(&namespace).await
            }
            _ => Ok(After::Change),
        }
    }
}
