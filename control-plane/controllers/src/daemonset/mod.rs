//! The DaemonSet controller. Runs one pod on every eligible node.
//!
//! Owns the DaemonSet's pods, ControllerRevisions and status. Pods target their node through node affinity,
//! and the scheduler binds them.

mod apply;
mod plan;
mod survey;

use std::{collections::BTreeMap, sync::Arc};

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions, Queue,
    driver::{After, Reconcile},
    labels, refs,
};
use k8s_openapi::api::{
    apps::v1::{ControllerRevision, DaemonSet},
    core::v1::Node,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use parking_lot::Mutex;

use self::survey::Survey;
use crate::{
    Options,
    catalog::READ,
    claim::{Claimant, affected_owners, selects},
    history, limits,
    pacing::{enqueue_pods, enqueue_workloads},
    podcontrol::PodControl,
    pods::{self, Pod},
};

/// Index of DaemonSet pods, keyed by [`daemon_node`].
const BY_DAEMON_NODE: &str = "daemon-node";

struct Controller {
    client: Client,
    sets: Informer<DaemonSet>,
    pods: Informer<Pod>,
    nodes: Informer<Node>,
    revisions: Informer<ControllerRevision>,
    control: PodControl,
    surveys: Arc<Mutex<BTreeMap<ObjectKey, Survey>>>,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "apps", &["daemonsets", "controllerrevisions"])
        .allow(READ, "", &["pods", "nodes"])
        .allow(&["create", "patch", "delete"], "apps", &["controllerrevisions"])
        .allow(&["create", "patch", "delete"], "", &["pods"])
        .allow(&["update"], "apps", &["daemonsets/status", "daemonsets/finalizers"])
}

pub(crate) fn start(context: &Context, _: &Options) {
    let recorder = context.recorder("daemonset-controller");
    let controller = Controller {
        client: context.client.clone(),
        sets: context.informers.get(),
        pods: pods::follow(&context.informers),
        nodes: context.informers.get(),
        revisions: history::follow(&context.informers),
        control: PodControl { client: context.client.clone(), recorder, expectations: Default::default() },
        surveys: Arc::default(),
    };
    controller.pods.add_index(BY_DAEMON_NODE, |pod| {
        let entry = |uid: &str| daemon_node(refs::namespace(pod), uid, plan::node_of(pod));
        owner(pod).map(|owner| entry(&owner.uid)).into_iter().collect()
    });
    let queue = Queue::default();
    enqueue_workloads(&controller.sets, &queue);
    enqueue_pods(&controller.pods, &queue, {
        let (sets, surveys) = (controller.sets.clone(), controller.surveys.clone());
        move |change| {
            for pod in [&change.old, &change.new].into_iter().flatten() {
                if let Some(owner) = owner(pod)
                    && let Some(survey) =
                        surveys.lock().get_mut(&ObjectKey::new(refs::namespace(&**pod), &owner.name))
                {
                    survey.reopen(plan::node_of(pod));
                }
            }
            affected_owners::<DaemonSet, _, _>(&sets, change, |set, l| selects(Some(&set.spec.selector), l))
        }
    });
    context
        .controller_with_queue("daemonset", queue)
        .watches(&controller.revisions, {
            let sets = controller.sets.clone();
            move |change| {
                affected_owners::<DaemonSet, _, _>(&sets, change, |set, l| {
                    selects(Some(&set.spec.selector), l)
                })
            }
        })
        .watches(&controller.nodes, {
            let surveys = controller.surveys.clone();
            move |change| {
                // Ignore heartbeats: only labels and taints affect DaemonSets.
                let [old, new] = [&change.old, &change.new].map(|node| {
                    let node = node.as_deref()?;
                    Some((&node.metadata.labels, node.spec.as_ref().and_then(|s| s.taints.as_ref())))
                });
                if old == new {
                    return Vec::new();
                }
                // Make each DaemonSet examine this node in its next reconcile. A DaemonSet that has not been
                // reconciled yet examines all nodes anyway.
                let mut surveys = surveys.lock();
                surveys.values_mut().for_each(|survey| survey.reopen(refs::name(&**change.object())));
                surveys.keys().cloned().collect()
            }
        })
        .run(controller);
}

/// The DaemonSet that controls a pod.
fn owner(pod: &Pod) -> Option<&OwnerReference> {
    refs::controller_of(&pod.metadata).filter(|owner| owner.kind == "DaemonSet")
}

/// Returns the index key for the pods of one DaemonSet on one node.
fn daemon_node(namespace: &str, uid: &str, node: &str) -> String {
    [namespace, uid, node].join("/")
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let Some(set) = self.sets.get(key) else {
            self.control.expectations.forget(key);
            self.surveys.lock().remove(key);
            return Ok(After::Change);
        };
        let spec = &set.spec;
        if labels::is_empty(&spec.selector) || refs::is_terminating(&*set) {
            return Ok(After::Change);
        }
        let claimant = Claimant::new(&*set, &spec.selector);
        if !claimant.claim_among(&self.client, claimant.orphans(&self.pods)).await?.is_empty() {
            // The cache does not reflect the adoptions yet. The watch will trigger the next reconcile.
            return Ok(After::Change);
        }
        if !self.control.expectations.satisfied(key, &self.pods) {
            return Ok(After::Delay(limits::EXPECTATION_RECHECK));
        }
        self.apply(key, &set).await
    }
}
