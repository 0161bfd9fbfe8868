//! The pod garbage collector.
//!
//! Deletes pods on deleted or out-of-service nodes, terminating pods that were never scheduled, replicas that
//! a reboot left behind, and excess terminated pods.

mod plan;

use std::{collections::HashMap, sync::Arc};

use client::{
    Client, Context, Error, Informer, Permissions, error::chain, events::Recorder, refs, typed::DeleteParams,
};
use k8s_openapi::api::core::v1::Node;
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::warn;

use crate::{
    Options,
    catalog::READ,
    limits,
    pods::{self, Pod},
    writes::if_found,
};

/// The name of the informer index of terminated and terminating pods. All of them share the empty string as
/// their index key.
const INACTIVE: &str = "inactive";

struct Controller {
    client: Client,
    recorder: Recorder,
    nodes: Informer<Node>,
    pods: Informer<Pod>,
    terminated_max: usize,
    /// When each node that pods still reference was first found missing.
    missing: Mutex<HashMap<String, Instant>>,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new().allow(READ, "", &["nodes", "pods"]).allow(&["delete"], "", &["pods"]).allow(
        &["patch"],
        "",
        &["pods/status"],
    )
}

pub(crate) fn start(context: &Context, options: &Options) {
    let controller = Arc::new(Controller {
        client: context.client.clone(),
        recorder: context.recorder("pod-garbage-collector"),
        nodes: context.informers.get(),
        pods: pods::follow(&context.informers),
        terminated_max: options.terminated_pods_max,
        missing: Mutex::default(),
    });
    controller
        .pods
        .add_index(INACTIVE, |pod| (!pods::is_active(pod)).then(String::new).into_iter().collect());
    context.every(limits::POD_GC_PERIOD, move || {
        let controller = controller.clone();
        async move { controller.pass().await }
    });
}

impl Controller {
    async fn pass(&self) {
        let gone = self.gone_nodes().await;
        let state = |node: &str| match self.nodes.by_name(node) {
            _ if gone.iter().any(|name| name == node) => plan::Host::Gone,
            Some(found) if plan::is_out_of_service(&found) => plan::Host::OutOfService,
            Some(found) if client::nodes::is_ready(&found) => plan::Host::Ready,
            _ => plan::Host::Present,
        };
        let mut candidates = self.pods.by_index(INACTIVE, "");
        let stranded = gone.iter().flat_map(|node| self.pods.by_index(pods::BY_NODE, node));
        candidates.extend(stranded.filter(|pod| pods::is_active(pod)));
        for (pod, why) in plan::plan(&candidates, state, self.terminated_max) {
            if let Err(error) = self.remove(&pod, why).await {
                warn!(
                    controller = "podgc",
                    pod = refs::name(&*pod),
                    error = chain(&error),
                    "cannot remove the pod"
                );
            }
        }
    }

    /// Returns the nodes that have been missing from the cache for the whole quarantine period, and whose
    /// absence the API server confirms.
    async fn gone_nodes(&self) -> Vec<String> {
        let suspects: Vec<String> = {
            let mut missing = self.missing.lock();
            let named = self.pods.index_values(pods::BY_NODE);
            missing.retain(|node, _| named.contains(node) && self.nodes.by_name(node).is_none());
            for node in named {
                if self.nodes.by_name(&node).is_none() {
                    missing.entry(node).or_insert_with(Instant::now);
                }
            }
            let long = |since: &Instant| since.elapsed() >= limits::NODE_GONE_QUARANTINE;
            missing.iter().filter(|(_, since)| long(since)).map(|(node, _)| node.clone()).collect()
        };
        let mut gone = Vec::new();
        for node in suspects {
            if matches!(self.client.all::<Node>().get_opt(&node).await, Ok(None)) {
                gone.push(node);
            }
        }
        gone
    }

    async fn remove(&self, pod: &Pod, why: plan::DeletionReason) -> Result<(), Error> {
        let (namespace, name) = (refs::namespace(pod), refs::name(pod));
        if !pods::is_terminal(pod) {
            // Mark the pod as `Failed` before deleting it. No node will report a terminal phase, and the
            // pod's owner may be waiting for one.
            if_found(pods::write_failure(&self.client, &marked(pod, why)).await)?;
        }
        if why == plan::DeletionReason::NodeGone {
            let message = format!("PodGC: node {} no longer exists", pods::node_name(pod));
            self.recorder.normal(pod, "DeletionByPodGC", message);
        }
        let deletion = DeleteParams::of_uid(refs::uid(pod)).grace_period(0);
        match self.client.namespaced::<Pod>(namespace).delete_with(name, &deletion).await {
            Err(error) if !error.is_not_found() && !error.is_conflict() => Err(error),
            _ => Ok(()),
        }
    }
}

/// Returns the pod with a disruption condition if its node is gone.
fn marked(pod: &Pod, why: plan::DeletionReason) -> Pod {
    match why {
        plan::DeletionReason::NodeGone => pods::with_disruption_target(
            pod,
            "DeletionByPodGC",
            "PodGC: node no longer exists",
            client::clock::now(),
        ),
        plan::DeletionReason::OutOfService
        | plan::DeletionReason::TerminatingUnscheduled
        | plan::DeletionReason::NodeRebooted
        | plan::DeletionReason::Surplus => pod.clone(),
    }
}
