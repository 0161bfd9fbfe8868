//! What every node knows of all others: their addresses, without their heartbeats.
//!
//! The server leaves out the changes that say nothing about that, so the rest of a Node here would be out of date, and is not kept.
//! Simulated nodes are no peers: no packet reaches them.

use std::sync::Arc;

use k8s_openapi::{
    api::core::v1::{Node, NodeSpec, NodeStatus},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use serde::Deserialize;

use crate::{
    Informer, Informers,
    informer::{Cached, Changes, Selection},
    nodes::SIMULATED,
    typed::resource_of,
};

/// A label selector that holds for every object, and asks a server of ours to send a modification of a Node or Pod only if it changes
/// labels or addresses.
pub const ADDRESSES_ONLY: &str = "!watch.kontiki.io/addresses-only";
/// The same, and also when it becomes ready or unready.
pub const ADDRESSES_AND_READINESS_ONLY: &str = "!watch.kontiki.io/addresses-and-readiness-only";
/// On a Node, written by its agent: its public key for WireGuard, in base64.
pub const WIREGUARD_PUBLIC_KEY: &str = "kontiki.io/wireguard-public-key";

/// All real nodes, each with its labels, addresses, pod CIDRs, WireGuard key and agent's port. Cheap to clone.
#[derive(Clone)]
pub struct Peers(Informer<Peer>);

impl Peers {
    /// Follows them. Their conditions are not current.
    pub fn follow(informers: &Informers) -> Self {
        Self::select(informers, ADDRESSES_ONLY)
    }

    /// Follows them with their condition Ready. That is a second watch, which hears of every node that fails.
    pub fn follow_readiness(informers: &Informers) -> Self {
        Self::select(informers, ADDRESSES_AND_READINESS_ONLY)
    }

    fn select(informers: &Informers, changes: &str) -> Self {
        let selection = Selection { labels: format!("!{SIMULATED},{changes}"), ..Selection::default() };
        Self(informers.custom(&resource_of::<Node>(), selection))
    }

    /// All, by name.
    pub fn list(&self) -> Vec<Arc<Node>> {
        self.0.list().iter().map(|peer| Arc::clone(&peer.0)).collect()
    }

    /// As [`Informer::changes`].
    pub fn changes(&self) -> Changes {
        self.0.changes()
    }

    /// Calls the handler for every node present, and then after every change.
    pub fn on_change(&self, handler: impl Fn() + Send + Sync + 'static) {
        self.0.on_change(move |_| handler());
    }

    /// As [`Informer::wait_synced`].
    pub async fn wait_synced(&self) {
        self.0.wait_synced().await;
    }
}

#[derive(Deserialize)]
#[serde(from = "Node")]
struct Peer(Arc<Node>);

impl From<Node> for Peer {
    fn from(mut node: Node) -> Self {
        let key = node.metadata.annotations.take().and_then(|mut all| all.remove_entry(WIREGUARD_PUBLIC_KEY));
        let metadata =
            ObjectMeta { annotations: key.map(|key| [key].into()), managed_fields: None, ..node.metadata };
        let spec = node.spec.map(|spec| NodeSpec {
            pod_cidr: spec.pod_cidr,
            pod_cidrs: spec.pod_cidrs,
            ..NodeSpec::default()
        });
        let status = node.status.map(|status| NodeStatus {
            addresses: status.addresses,
            daemon_endpoints: status.daemon_endpoints,
            conditions: status
                .conditions
                .into_iter()
                .flatten()
                .find(|one| one.type_ == "Ready")
                .map(|ready| vec![ready]),
            ..NodeStatus::default()
        });
        Self(Arc::new(Node { metadata, spec, status }))
    }
}

impl Cached for Peer {
    fn meta(&self) -> &ObjectMeta {
        &self.0.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut Arc::make_mut(&mut self.0).metadata
    }
}
