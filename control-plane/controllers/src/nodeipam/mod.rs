//! Node IPAM: each node gets a pod CIDR from the cluster CIDR, in each address family.
//!
//! Sets `spec.podCIDR` and `spec.podCIDRs` on nodes that have none. A Node without a registered agent gets no
//! CIDR, because CIDRs are scarce and it cannot run pods.

mod plan;

use std::{collections::BTreeMap, sync::Arc};

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions,
    driver::{After, Reconcile},
    events::Recorder,
    refs,
};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use parking_lot::Mutex;
use serde_json::json;

use self::plan::Subnets;
use crate::{Options, catalog::READ};

struct Controller {
    client: Client,
    recorder: Recorder,
    nodes: Informer<Node>,
    /// One entry for each address family.
    parts: Mutex<Vec<Subnets>>,
    taken: Arc<Allocations>,
}

/// Pod CIDRs by node, including reservations that the cache does not reflect yet.
#[derive(Default)]
struct Allocations(Mutex<BTreeMap<String, Vec<IpNet>>>);

impl Allocations {
    /// Records a node's cached CIDRs. Returns the node if it still needs an allocation.
    fn observe(&self, nodes: &Informer<Node>, name: &str) -> Option<Arc<Node>> {
        let mut taken = self.0.lock();
        match nodes.by_name(name) {
            Some(node) if pod_cidr(&node).is_none() && has_agent(&node) && !refs::is_terminating(&*node) => {
                return Some(node);
            }
            Some(node) => {
                let given = node
                    .spec
                    .iter()
                    .flat_map(|spec| spec.pod_cidr.iter().chain(spec.pod_cidrs.iter().flatten()));
                let mut given: Vec<IpNet> = given.filter_map(|cidr| cidr.parse().ok()).collect();
                given.dedup();
                taken.insert(name.to_owned(), given)
            }
            None => taken.remove(name),
        };
        None
    }
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new().allow(READ, "", &["nodes"]).allow(&["patch"], "", &["nodes"])
}

pub(crate) fn start(context: &Context, options: &Options) {
    let controller = Controller {
        client: context.client.clone(),
        recorder: context.recorder("cidrAllocator"),
        nodes: context.informers.get(),
        parts: Mutex::new(
            options.cluster_cidrs.iter().map(|all| Subnets::new(*all, options.node_prefix(*all))).collect(),
        ),
        taken: Arc::default(),
    };
    let (nodes, taken) = (controller.nodes.clone(), controller.taken.clone());
    context
        .controller("nodeipam")
        .watches(&controller.nodes, move |change| {
            let key = change.key();
            if change.old.as_ref().is_some_and(|old| old.metadata.uid != change.object().metadata.uid) {
                // The node was recreated with the same name.
                taken.0.lock().remove(&key.name);
            }
            taken.observe(&nodes, &key.name).map(|_| key).into_iter().collect()
        })
        .run(controller);
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let Some(node) = self.taken.observe(&self.nodes, &key.name) else { return Ok(After::Change) };
        let Some(cidrs) = self.reserve(&key.name) else {
            let message = format!("Node {} status is now: CIDRNotAvailable", key.name);
            self.recorder.normal(&*node, "CIDRNotAvailable", message);
            return Err(Error::internal(
                "allocate a pod CIDR for node",
                &key.name,
                "the cluster CIDR is exhausted",
            ));
        };
        let patch = json!({"spec": {"podCIDR": cidrs.first(), "podCIDRs": cidrs}});
        // On failure, the pod CIDRs stay reserved for this node, so the retry assigns the same ones.
        self.client.merge_if_unchanged(&*node, patch).await.inspect_err(|error| {
            if !error.is_conflict() && !error.is_not_found() {
                let message = format!("Node {} status is now: CIDRAssignmentFailed", key.name);
                self.recorder.normal(&*node, "CIDRAssignmentFailed", message);
            }
        })?;
        tracing::info!(node = refs::name(&*node), ?cidrs, "pod CIDR allocated");
        Ok(After::Change)
    }
}

impl Controller {
    /// Returns the node's reserved CIDRs, reserving a free one of each family if needed.
    fn reserve(&self, node: &str) -> Option<Vec<String>> {
        let mut taken = self.taken.0.lock();
        if taken.get(node).is_none_or(Vec::is_empty) {
            let free = |parts: &mut Subnets| parts.next_free(taken.values().flatten().copied());
            let cidrs = self.parts.lock().iter_mut().map(free).collect::<Option<_>>()?;
            taken.insert(node.to_owned(), cidrs);
        }
        Some(taken.get(node)?.iter().map(IpNet::to_string).collect())
    }
}

/// Returns whether an agent has registered the node, which sets `kubeletVersion`.
fn has_agent(node: &Node) -> bool {
    let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
    info.is_some_and(|info| !info.kubelet_version.is_empty())
}

fn pod_cidr(node: &Node) -> Option<&str> {
    node.spec.as_ref()?.pod_cidr.as_deref().filter(|c| !c.is_empty())
}
