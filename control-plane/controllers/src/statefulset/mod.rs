//! The StatefulSet controller. Manages ordered pods with stable names and volumes.
//!
//! Owns the StatefulSet's pods, ControllerRevisions and status, and the claims created from its templates,
//! including their owner references.

mod apply;
mod claims;
mod plan;
mod pod;

use async_trait::async_trait;
use client::{
    Client, Context, Error, Expectations, Informer, ObjectKey, Permissions, Queue, Written,
    driver::{After, Reconcile},
    events::Recorder,
    informer::{Cached, Change},
    labels, refs,
};
use k8s_openapi::api::{
    apps::v1::{ControllerRevision, StatefulSet},
    core::v1::PersistentVolumeClaim,
};

use crate::{
    Options,
    catalog::READ,
    claim::{Child, Claimant, affected_owners, selects},
    history, limits,
    pacing::enqueue_pods,
    pods::{self, Pod},
};

struct Controller {
    client: Client,
    recorder: Recorder,
    sets: Informer<StatefulSet>,
    pods: Informer<Pod>,
    revisions: Informer<ControllerRevision>,
    claims: Informer<PersistentVolumeClaim>,
    expectations: Expectations,
    /// Changes of claim owners, which the cache must reflect before a pod reuses a claim.
    owners_written: Written,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "apps", &["statefulsets", "controllerrevisions"])
        .allow(READ, "", &["pods", "persistentvolumeclaims"])
        .allow(&["create", "patch", "delete"], "apps", &["controllerrevisions"])
        .allow(&["create", "patch", "delete"], "", &["pods"])
        .allow(&["create", "patch"], "", &["persistentvolumeclaims"])
        .allow(&["update"], "apps", &["statefulsets/status", "statefulsets/finalizers"])
        .allow(&["update"], "", &["pods/finalizers"])
}

pub(crate) fn start(context: &Context, _: &Options) {
    let controller = Controller {
        client: context.client.clone(),
        recorder: context.recorder("statefulset-controller"),
        sets: context.informers.get(),
        pods: pods::follow(&context.informers),
        revisions: history::follow(&context.informers),
        claims: context.informers.get(),
        expectations: Expectations::default(),
        owners_written: Written::default(),
    };
    let queue = Queue::default();
    enqueue_pods(&controller.pods, &queue, owners(controller.sets.clone()));
    context
        .controller_with_queue("statefulset", queue)
        .reconciles(&controller.sets)
        .watches(&controller.revisions, owners(controller.sets.clone()))
        .watches(&controller.pods, {
            let sets = controller.sets.clone();
            move |change| unblocked_sets(&sets, change)
        })
        .watches(&controller.claims, {
            let sets = controller.sets.clone();
            move |change| unblocked_sets(&sets, change)
        })
        .run(controller);
}

/// Maps a change to the StatefulSets that own the object or could adopt it.
fn owners<K: Child>(sets: Informer<StatefulSet>) -> impl Fn(&Change<K>) -> Vec<ObjectKey> {
    move |change| {
        affected_owners::<StatefulSet, _, _>(&sets, change, |set, l| selects(Some(&set.spec.selector), l))
    }
}

/// Returns the StatefulSets that may have been waiting for the name of a deleted pod or claim.
fn unblocked_sets<K: Cached>(sets: &Informer<StatefulSet>, change: &Change<K>) -> Vec<ObjectKey> {
    if change.new.is_some() {
        return Vec::new();
    }
    let key = change.key();
    let Some((stem, _)) = key.name.rsplit_once('-') else { return Vec::new() };
    // A pod is named SET-ORDINAL, and a claim TEMPLATE-SET-ORDINAL.
    let names = std::iter::successors(Some(stem), |name| Some(name.split_once('-')?.1));
    names.filter_map(|name| sets.find(&key.namespace, name)).map(|set| ObjectKey::of(&set.metadata)).collect()
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    fn last_change(&self, key: &ObjectKey) -> u64 {
        client::driver::last_change(self.sets.get(key), &self.pods)
    }

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let Some(set) = self.sets.get(key) else {
            self.expectations.forget(key);
            self.owners_written.forget(key);
            return Ok(After::Change);
        };
        let spec = &set.spec;
        if labels::is_empty(&spec.selector) {
            return Ok(After::Change);
        }
        // Check expectations before reading the pods from the cache. If the expectations are satisfied, the
        // pods read afterward are then guaranteed to reflect this controller's earlier writes.
        let is_current = self.expectations.satisfied(key, &self.pods)
            && self.owners_written.is_seen(key, self.claims.revision());
        let is_member =
            |set: &StatefulSet, pod: &Pod| plan::ordinal(refs::name(set), refs::name(pod)).is_some();
        let claimant = Claimant { is_member, ..Claimant::new(&*set, &spec.selector) };
        let pods = claimant.claim(&self.client, &self.pods).await?;
        if refs::is_terminating(&*set) {
            return self.apply_terminating(&set, &pods).await;
        }
        if !is_current {
            return Ok(After::Delay(limits::EXPECTATION_RECHECK));
        }
        self.apply(&set, &pods).await
    }
}
