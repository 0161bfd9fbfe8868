//! The Deployment controller. Maintains one ReplicaSet per template revision and performs rollouts.
//!
//! Owns the Deployment's ReplicaSets, including their size and annotations, and the Deployment's status and
//! revision annotation. The fields that `kubectl rollout` reads match upstream.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `plan` | the order of decisions, working on copies |
//! | `rolling` | the limits of a rolling update step |
//! | `scaling` | proportional scaling across revisions |
//! | `revision` | annotations, history, template hash and equality |
//! | `rollback` | rollbacks that an annotation requests |
//! | `status` | counts and conditions |
//! | `apply` | the writes and events |

mod apply;
mod plan;
mod revision;
mod rollback;
mod rolling;
mod scaling;
mod status;

use std::sync::Arc;

use async_trait::async_trait;
use client::{
    Client, Context, Error, Expectations, Informer, ObjectKey, Permissions, Queue, clock,
    driver::{After, Reconcile},
    events::Recorder,
    informer::Change,
    labels, refs,
};
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};

use crate::{
    Options,
    catalog::READ,
    claim::{self, Claimant},
    limits,
    pacing::enqueue_pods,
    packed::{self, Packed},
    pods::{self, Pod},
};

struct Controller {
    client: Client,
    recorder: Recorder,
    expectations: Expectations,
    deployments: Informer<Packed<Deployment>>,
    sets: Informer<Packed<ReplicaSet>>,
    pods: Informer<Pod>,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "apps", &["deployments", "replicasets"])
        .allow(READ, "", &["pods"])
        .allow(&["create", "patch", "delete"], "apps", &["replicasets"])
        .allow(&["patch"], "apps", &["deployments/status"])
        .allow(&["update"], "apps", &["deployments", "deployments/finalizers"])
}

pub(crate) fn start(context: &Context, _: &Options) {
    let controller = Controller {
        client: context.client.clone(),
        recorder: context.recorder("deployment-controller"),
        expectations: Expectations::default(),
        deployments: packed::follow(&context.informers),
        sets: packed::follow(&context.informers),
        pods: pods::follow(&context.informers),
    };
    controller
        .sets
        .add_index(claim::ORPHANS, |set| orphan(set).as_ref().map(claim::orphan_entries).unwrap_or_default());
    let queue = Queue::default();
    enqueue_pods(&controller.pods, &queue, {
        let sets = controller.sets.clone();
        move |change| ended_pod(&sets, change)
    });
    context
        .controller_with_queue("deployment", queue)
        .reconciles(&controller.deployments)
        .watches(&controller.sets, {
            let deployments = controller.deployments.clone();
            move |change| affected_deployments(&deployments, change)
        })
        .run(controller);
}

/// Returns the Deployments that own the ReplicaSet or might adopt it.
fn affected_deployments(
    deployments: &Informer<Packed<Deployment>>,
    change: &Change<Packed<ReplicaSet>>,
) -> Vec<ObjectKey> {
    let mut keys = change.owners::<Deployment>();
    if let Some(set) = change.new.as_deref().and_then(orphan) {
        let candidates = deployments.in_namespace(refs::namespace(&set));
        let fitting = candidates.iter().filter(|d| d.may_select(set.metadata.labels.as_ref()));
        keys.extend(fitting.map(|d| ObjectKey::of(&d.metadata)));
    }
    keys
}

/// The ReplicaSet, if it has no controller.
fn orphan(set: &Packed<ReplicaSet>) -> Option<ReplicaSet> {
    refs::controller_of(&set.metadata).is_none().then(|| set.unpack().ok())?
}

/// Returns the Deployment of a terminated or deleted pod. A Recreate rollout may be waiting for that pod.
fn ended_pod(sets: &Informer<Packed<ReplicaSet>>, change: &Change<Pod>) -> Vec<ObjectKey> {
    if change.new.as_ref().is_some_and(|pod| !pods::is_terminal(pod)) {
        return Vec::new();
    }
    let pod = change.object();
    let Some(owner) = refs::controller_of(&pod.metadata).filter(|o| o.kind == "ReplicaSet") else {
        return Vec::new();
    };
    let Some(set) = sets.find(refs::namespace(&**pod), &owner.name) else { return Vec::new() };
    let deployment = refs::controller_of(&set.metadata).filter(|o| o.kind == "Deployment");
    deployment.map(|d| ObjectKey::new(refs::namespace(&**pod), &d.name)).into_iter().collect()
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    fn last_change(&self, key: &ObjectKey) -> u64 {
        client::driver::last_change(self.deployments.get(key), &self.sets)
    }

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let Some(deployment) = self.deployments.get(key) else {
            self.expectations.forget(key);
            return Ok(After::Change);
        };
        // A plan that misses a new or enlarged ReplicaSet would exceed `maxSurge`.
        if !self.expectations.satisfied(key, &self.sets) {
            return Ok(After::Delay(limits::EXPECTATION_RECHECK));
        }
        let deployment = deployment.unpack()?;
        let spec = &deployment.spec;
        if labels::is_empty(&spec.selector) {
            let message = "This deployment is selecting all pods. A non-empty selector is required.";
            self.recorder.warning(&deployment, "SelectingAll", message);
            return Ok(After::Change);
        }
        let claimant = Claimant::<_, ReplicaSet>::new(&deployment, &spec.selector);
        let candidates = claimant.candidates(&self.sets);
        let candidates = candidates.iter().map(|set| set.unpack().map(Arc::new)).collect::<Result<_, _>>()?;
        let sets = claimant.claim_among(&self.client, candidates).await?;
        let running: Vec<String> = sets
            .iter()
            .filter(|_| rolling::is_recreate(&deployment))
            .filter(|set| claim::owned(&self.pods, &***set).iter().any(|p| !pods::is_terminal(p)))
            .map(|set| refs::uid(&**set).to_owned())
            .collect();
        let sets: Vec<ReplicaSet> = sets.into_iter().map(Arc::unwrap_or_clone).collect();
        if rollback::requested(&deployment).is_some() {
            return self.roll_back(&deployment, &sets).await;
        }
        let observed = plan::Observed { deployment: &deployment, sets, running, now: clock::now() };
        self.apply(&deployment, plan::plan(observed)).await
    }
}
