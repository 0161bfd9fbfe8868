//! A node's cache of all other nodes' addresses, without their heartbeats.
//!
//! The API server does not send updates that change only other Node fields. Those fields would become stale,
//! so they are not cached. Simulated nodes are excluded, because they receive no traffic.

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

/// A label selector that matches every object and tells a Kontiki server to send Node and Pod updates only if
/// labels or addresses change.
pub const ADDRESSES_ONLY: &str = "!watch.kontiki.io/addresses-only";
/// Like [`ADDRESSES_ONLY`], but also includes readiness changes.
pub const ADDRESSES_AND_READINESS_ONLY: &str = "!watch.kontiki.io/addresses-and-readiness-only";
/// Node annotation set by the agent: its base64-encoded WireGuard public key.
pub const WIREGUARD_PUBLIC_KEY: &str = "kontiki.io/wireguard-public-key";

/// A cache of all non-simulated nodes, with their labels, addresses, pod CIDRs, WireGuard keys and agent
/// ports. Cheap to clone.
#[derive(Clone)]
pub struct Peers(Informer<Peer>);

impl Peers {
    /// Watches the nodes. Their conditions are not kept up to date.
    pub fn follow(informers: &Informers) -> Self {
        Self::select(informers, ADDRESSES_ONLY)
    }

    /// Watches the nodes, including their `Ready` condition. This opens a separate watch, which receives an
    /// event whenever any node fails.
    pub fn follow_readiness(informers: &Informers) -> Self {
        Self::select(informers, ADDRESSES_AND_READINESS_ONLY)
    }

    fn select(informers: &Informers, changes: &str) -> Self {
        let selection = Selection { labels: format!("!{SIMULATED},{changes}"), ..Selection::default() };
        Self(informers.custom(&resource_of::<Node>(), selection))
    }

    /// Returns all peers, sorted by name.
    pub fn list(&self) -> Vec<Arc<Node>> {
        self.0.list().iter().map(|peer| Arc::clone(&peer.0)).collect()
    }

    /// See [`Informer::changes`].
    pub fn changes(&self) -> Changes {
        self.0.changes()
    }

    /// Calls the handler for every node present, and then after every change.
    pub fn on_change(&self, handler: impl Fn() + Send + Sync + 'static) {
        self.0.on_change(move |_| handler());
    }

    /// See [`Informer::wait_synced`].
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
