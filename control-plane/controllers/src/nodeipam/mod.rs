//! Node IPAM: each node gets a pod CIDR from the cluster CIDR, in each address family.
//!
//! Owns `spec.podCIDR` and `spec.podCIDRs` of nodes that have none. A Node that no agent speaks for gets no part: there are not many, and nobody
//! could run pods there.

mod plan;

use std::{collections::BTreeMap, sync::Arc};

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Rights,
    driver::{After, Reconcile},
    events::Recorder,
    refs,
};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use parking_lot::Mutex;
use serde_json::json;

use self::plan::Parts;
use crate::{Options, catalog::READ};

struct Controller {
    client: Client,
    recorder: Recorder,
    nodes: Informer<Node>,
    /// One entry for each address family.
    parts: Vec<Parts>,
    taken: Arc<Taken>,
}

/// By node: the networks that it has, or those promised to it while the cache does not show them yet.
#[derive(Default)]
struct Taken(Mutex<BTreeMap<String, Vec<IpNet>>>);

impl Taken {
    /// Notes what the cache shows of a node, and answers the node if it needs networks.
    fn observe(&self, nodes: &Informer<Node>, name: &str) -> Option<Arc<Node>> {
        let mut taken = self.0.lock();
        match nodes.find("", name) {
            Some(node) if pod_cidr(&node).is_none() && has_agent(&node) => return Some(node),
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

pub(crate) fn rights() -> Rights {
    Rights::new().allow(READ, "", &["nodes"]).allow(&["patch"], "", &["nodes"])
}

pub(crate) fn start(context: &Context, options: &Options) {
    let controller = Controller {
        client: context.client.clone(),
        recorder: context.recorder("cidrAllocator"),
        nodes: context.informers.get(),
        parts: options.cluster_cidrs.iter().map(|all| Parts::new(*all, options.node_prefix(*all))).collect(),
        taken: Arc::default(),
    };
    let (nodes, taken) = (controller.nodes.clone(), controller.taken.clone());
    context
        .controller("nodeipam")
        .watches(&controller.nodes, move |change| {
            let key = change.key();
            if change.old.as_ref().is_some_and(|old| old.metadata.uid != change.object().metadata.uid) {
                // Another node of the same name.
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
        let Some(cidrs) = self.promise(&key.name) else {
            let message = format!("Node {} status is now: CIDRNotAvailable", key.name);
            self.recorder.normal(&*node, "CIDRNotAvailable", message);
            return Err(Error::internal("allocate a pod network for node", &key.name, "none is left"));
        };
        let patch = json!({"spec": {"podCIDR": cidrs.first(), "podCIDRs": cidrs}});
        match self.client.merge_seen(&*node, patch).await {
            Ok(_) => tracing::info!(node = refs::name(&*node), ?cidrs, "pod CIDR allocated"),
            // The next pass makes the same promise again.
            Err(error) => return Err(error),
        }
        Ok(After::Change)
    }
}

impl Controller {
    /// The parts for a node: those promised before, or the first of each family that is free.
    fn promise(&self, node: &str) -> Option<Vec<String>> {
        let mut taken = self.taken.0.lock();
        if taken.get(node).is_none_or(Vec::is_empty) {
            let free = |parts: &Parts| parts.first_free(taken.values().flatten().copied());
            let cidrs = self.parts.iter().map(free).collect::<Option<_>>()?;
            taken.insert(node.to_owned(), cidrs);
        }
        Some(taken.get(node)?.iter().map(IpNet::to_string).collect())
    }
}

/// Agents say what they are when they register.
fn has_agent(node: &Node) -> bool {
    let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
    info.is_some_and(|info| !info.kubelet_version.is_empty())
}

fn pod_cidr(node: &Node) -> Option<&str> {
    node.spec.as_ref()?.pod_cidr.as_deref().filter(|c| !c.is_empty())
}
