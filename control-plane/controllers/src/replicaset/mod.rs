//! The ReplicaSet and ReplicationController controllers. They maintain the desired number of pods from a
//! template.
//!
//! Each controller manages the pods and status of its objects. The `kind` module handles the differences
//! between ReplicaSets and ReplicationControllers.

mod apply;
mod kind;
mod plan;
mod rank;

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions, Queue,
    driver::{After, Reconcile},
    labels, refs,
};
use k8s_openapi::api::{apps::v1::ReplicaSet, core::v1::ReplicationController};

use self::kind::Replicated;
use crate::{
    Options,
    catalog::READ,
    claim::{Claimant, affected_owners},
    limits,
    pacing::{enqueue_pods, enqueue_workloads},
    packed::{self, Packed},
    podcontrol::PodControl,
    pods::{self, Pod},
};

struct Controller<S> {
    client: Client,
    sets: Informer<Packed<S>>,
    pods: Informer<Pod>,
    control: PodControl,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "apps", &["replicasets"])
        .allow(READ, "", &["pods"])
        .allow(&["create", "patch", "delete"], "", &["pods"])
        .allow(&["update"], "apps", &["replicasets/status", "replicasets/finalizers"])
}

pub(crate) fn start(context: &Context, _: &Options) {
    start_for::<ReplicaSet>(context);
}

pub(crate) fn legacy_permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "", &["replicationcontrollers", "pods"])
        .allow(&["create", "patch", "delete"], "", &["pods"])
        .allow(&["update"], "", &["replicationcontrollers/status", "replicationcontrollers/finalizers"])
}

pub(crate) fn start_legacy(context: &Context, _: &Options) {
    start_for::<ReplicationController>(context);
}

fn start_for<S: Replicated>(context: &Context) {
    let recorder = context.recorder(S::COMPONENT);
    let (sets, pods) = (packed::follow::<S>(&context.informers), pods::follow(&context.informers));
    let queue = Queue::default();
    enqueue_workloads(&sets, &queue);
    enqueue_pods(&pods, &queue, {
        let sets = sets.clone();
        move |change| affected_owners::<S, _, _>(&sets, change, Packed::may_select)
    });
    let control = PodControl { client: context.client.clone(), recorder, expectations: Default::default() };
    context.controller_with_queue(S::NAME, queue).run(Controller {
        client: context.client.clone(),
        sets,
        pods,
        control,
    });
}

#[async_trait]
impl<S: Replicated> Reconcile for Controller<S> {
    type Key = ObjectKey;

    fn last_change(&self, key: &ObjectKey) -> u64 {
        client::driver::last_change(self.sets.get(key), &self.pods)
    }

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let Some(set) = self.sets.get(key) else {
            self.control.expectations.forget(key);
            return Ok(After::Change);
        };
        let set = set.unpack()?;
        let view = set.view();
        let spec = &view.spec;
        if labels::is_empty(&spec.selector) {
            return Ok(After::Change);
        }
        // Check expectations before reading the pods from the cache. If the expectations are satisfied, the
        // pods read afterward are then guaranteed to reflect this controller's earlier writes.
        let is_current = self.control.expectations.satisfied(key, &self.pods);
        let claimant = Claimant { is_transferable: pods::is_active, ..Claimant::new(&set, &spec.selector) };
        let pods = claimant.claim(&self.client, &self.pods).await?;
        if !refs::is_terminating(&set) && !is_current {
            return Ok(After::Delay(limits::EXPECTATION_RECHECK));
        }
        self.apply(&set, &view, &pods).await
    }
}
