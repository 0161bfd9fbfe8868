//! The node lifecycle controller.
//!
//! Manages the conditions, taints and pods of unresponsive nodes.
//!
//! Sets node conditions to `Unknown`, maintains condition-based taints, updates pod readiness on lost nodes,
//! and evicts pods that do not tolerate a NoExecute taint.
//!
//! ```text
//!   Nodes, Leases --> watch: every few seconds --> monitor (pure) --> verdicts --> workers: conditions, taints, evictions
//!                                                   |-- ring: probe assignments and failure reports
//!                                                   `-- zones: eviction rate limits
//! ```
//!
//! A node is lost when it has not renewed its Lease for the grace period. A failure is detected sooner if
//! most of the node's probing neighbors report it as unreachable and the node does not respond to a heartbeat
//! request. Such a node is also tainted sooner, and its stateless pods are then evicted without waiting for
//! their default toleration. Lease renewals do not trigger a reconcile; the next periodic health check reads
//! them.

mod apply;
mod evict;
mod health;
mod monitor;
mod readiness;
mod replacement;
mod ring;
mod taints;
#[cfg(test)]
mod tests;
mod watch;
mod zones;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions, Queue,
    driver::{After, Reconcile},
    events::Recorder,
    informer::Change,
    neighbors, refs,
};
use k8s_openapi::api::{apps::v1::ReplicaSet, coordination::v1::Lease, core::v1::Node};
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::{
    health::{Heartbeat, Liveness},
    monitor::Monitor,
    taints::Eviction,
    watch::{Verdicts, Watch},
};
use crate::{
    Options,
    catalog::READ,
    limits,
    packed::{self, Packed},
    pods::{self, Pod},
};

/// The namespace of node Leases.
const LEASES: &str = "kube-node-lease";

struct Controller {
    client: Client,
    recorder: Recorder,
    nodes: Informer<Node>,
    leases: Informer<Lease>,
    pods: Informer<Pod>,
    replica_sets: Informer<Packed<ReplicaSet>>,
    verdicts: Verdicts,
    /// The pending evictions of each node that has a NoExecute taint.
    deadlines: Arc<Mutex<BTreeMap<String, evict::Deadlines>>>,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "", &["nodes", "pods"])
        .allow(READ, "apps", &["replicasets"])
        .allow(READ, "coordination.k8s.io", &["leases"])
        .allow(&["patch"], "", &["nodes", "pods/status"])
        .allow(&["update"], "", &["nodes/status"])
        .allow(&["delete"], "", &["pods"])
        .in_namespace(
            LEASES,
            Permissions::new().allow(&["create", "patch"], "coordination.k8s.io", &["leases"]),
        )
}

pub(crate) fn start(context: &Context, options: &Options) {
    let controller = Controller {
        client: context.client.clone(),
        recorder: context.recorder("node-controller"),
        nodes: context.informers.get(),
        leases: context.informers.get(),
        pods: pods::follow(&context.informers),
        replica_sets: packed::follow(&context.informers),
        verdicts: Verdicts::default(),
        deadlines: Arc::default(),
    };
    let (queue, wakeup) = (Queue::default(), Arc::new(Notify::new()));
    controller.pods.on_later_change({
        let (queue, deadlines) = (queue.clone(), controller.deadlines.clone());
        move |change| {
            let node = pods::node_name(change.object());
            if affected_node(change).is_some() || change.new.is_none() && deadlines.lock().contains_key(node)
            {
                queue.add(ObjectKey::cluster(node));
            }
        }
    });
    let recorder = controller.recorder.clone();
    controller.nodes.on_change(move |change| report_membership(&recorder, change));
    let notifier = wakeup.clone();
    controller.leases.on_change(move |change| {
        let [old, new] = [&change.old, &change.new]
            .map(|lease| client::volumes::annotation(&lease.as_ref()?.metadata, neighbors::UNREACHABLE));
        if old != new && refs::namespace(&**change.object()) == LEASES {
            notifier.notify_one();
        }
    });
    let watch = Arc::new(Watch {
        client: context.client.clone(),
        connect: context.connect.clone(),
        nodes: controller.nodes.clone(),
        leases: controller.leases.clone(),
        verdicts: controller.verdicts.clone(),
        queue: queue.clone(),
        wakeup,
        period: Duration::from_secs(options.node_period_seconds),
    });
    let options = options.clone();
    // `run` never returns, so this repeats only after a panic.
    context.every(watch.period, move || {
        let (watch, monitor) = (watch.clone(), Monitor::new(&options));
        async move { watch.run(monitor).await }
    });
    context
        .controller_with_queue("nodelifecycle", queue)
        .reconciles(&controller.nodes)
        .workers(limits::NODE_WORKERS)
        .run(controller);
    readiness::start(context);
}

/// Records an event when the controller first sees a node, and when the node is deleted.
fn report_membership(recorder: &Recorder, change: &Change<Node>) {
    let node = &**change.object();
    let name = refs::name(node);
    let (reason, what) = match (&change.old, &change.new) {
        (None, _) => ("RegisteredNode", format!("Registered Node {name} in Controller")),
        (_, None) => ("RemovingNode", format!("Removing Node {name} from Controller")),
        (Some(_), Some(_)) => return,
    };
    recorder.normal(node, reason, format!("Node {name} event: {what}"));
}

/// Returns the node of a pod that was just bound or whose tolerations changed.
fn affected_node(change: &Change<Pod>) -> Option<ObjectKey> {
    let [old, new] = [&change.old, &change.new].map(|pod| {
        let pod = pod.as_deref()?;
        Some((pods::node_name(pod), &pod.metadata.uid, &pod.spec.as_ref()?.tolerations))
    });
    let node = new.filter(|(node, ..)| !node.is_empty() && old != new);
    node.map(|(node, ..)| ObjectKey::cluster(node))
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let Some(node) = self.nodes.get(key) else {
            self.deadlines.lock().remove(&key.name);
            return Ok(After::Change);
        };
        let last_heartbeat = Heartbeat::of(&node, self.leases.find(LEASES, &key.name).as_deref());
        let verdict = self
            .verdicts
            .lock()
            .get(&key.name)
            .copied()
            .filter(|verdict| verdict.last_heartbeat == last_heartbeat);
        let (liveness, eviction) =
            verdict.map_or((Liveness::Alive, Eviction::NoMore), |v| (v.liveness, v.eviction));
        Ok(self.apply(&node, liveness, eviction).await?.map_or(After::Change, After::Delay))
    }
}
