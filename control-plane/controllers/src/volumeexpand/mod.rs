//! Volume expansion.
//!
//! Handles claims that request more than their current capacity.
//!
//! Local volumes are expanded with upstream's steps and statuses: the PV's capacity is raised, its node is
//! notified ([`client::local_volumes`]), and the claim's capacity is updated once the node has finished.
//! Other volumes are left to an external resizer.

mod apply;
mod plan;

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions,
    driver::{After, Reconcile},
    events::Recorder,
    informer::Change,
    local_volumes,
};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};

use crate::{Options, catalog::READ, storage::volume_of};

struct Controller {
    client: Client,
    recorder: Recorder,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    nodes: Informer<Node>,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new().allow(READ, "", &["persistentvolumeclaims", "persistentvolumes", "nodes"]).allow(
        &["patch"],
        "",
        &["persistentvolumes", "persistentvolumeclaims/status", "nodes"],
    )
}

pub(crate) fn start(context: &Context, _: &Options) {
    let controller = Controller {
        client: context.client.clone(),
        recorder: context.recorder("volume_expand"),
        claims: context.informers.get(),
        volumes: context.informers.get(),
        nodes: context.informers.get(),
    };
    let volumes = controller.volumes.clone();
    context
        .controller("persistentvolume-expander")
        .watches(&controller.claims, {
            let volumes = volumes.clone();
            move |change| if is_relevant(change, &volumes) { vec![change.key()] } else { Vec::new() }
        })
        .watches(&controller.nodes, move |change| done(change, &volumes))
        .run(controller);
}

/// Filters out the updates that would only repeat the event of a claim that awaits an external resizer.
fn is_relevant(change: &Change<PersistentVolumeClaim>, volumes: &Informer<PersistentVolume>) -> bool {
    let (Some(old), Some(new)) = (&change.old, &change.new) else { return true };
    let volume = volume_of(new).and_then(|name| volumes.by_name(name));
    plan::has_grown(old, new) || volume.is_none_or(|volume| plan::is_local(&volume))
}

/// Returns the claims whose volumes the node has just finished resizing.
fn done(change: &Change<Node>, volumes: &Informer<PersistentVolume>) -> Vec<ObjectKey> {
    let names = |node: &Node| local_volumes::grown(node).map(|(name, _)| name.to_owned()).collect::<Vec<_>>();
    let before = change.old.as_deref().map(names).unwrap_or_default();
    let now = change.new.as_deref().map(names).unwrap_or_default();
    let claim = |name: String| {
        let reference = volumes.by_name(&name)?.spec.as_ref()?.claim_ref.clone()?;
        Some(ObjectKey::new(reference.namespace.as_deref()?, reference.name.as_deref()?))
    };
    before.into_iter().filter(|name| !now.contains(name)).filter_map(claim).collect()
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let Some(claim) = self.claims.get(key) else { return Ok(After::Change) };
        let name = volume_of(&claim).unwrap_or("");
        match self.volumes.by_name(name) {
            Some(volume) => self.apply(&claim, &volume).await,
            None => Ok(After::Change),
        }
    }
}
