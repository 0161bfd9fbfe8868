//! Revocation of credentials.
//!
//! Tracks revoked certificates, and nodes that have left the cluster, whose credentials are all invalid.
//!
//! Revoked certificates and departed nodes are recorded in ConfigMaps that every server watches. A server
//! serves only health checks until it has loaded these ConfigMaps.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use api::{
    GroupVersionResource, Status,
    certificates::Certificate,
    identity,
    objects::Scope,
    protected::{DEPARTED_NODES, Protected, REVOCATIONS, Row},
    revocation::{self, List},
};
use futures::StreamExt as _;
use registry::{EventKind, Registry, WatchOptions};
use serde_json::Value;
use tokio::sync::watch;

use super::Identity;
use crate::limits;

/// The user `extra` key that holds the node name of a pod-bound token.
const NODE_OF_TOKEN: &str = "authentication.kubernetes.io/node-name";

/// The current set of revocations. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Revocations(watch::Sender<State>);

/// The revoked certificates and departed nodes. Each field is `None` until it is first loaded.
#[derive(Debug, Default)]
struct State {
    certificates: Option<List>,
    departed: Option<BTreeSet<String>>,
}

impl State {
    fn has_left(&self, node: &str) -> bool {
        self.departed.as_ref().is_some_and(|all| all.contains(node))
    }
}

/// ConfigMaps by name.
type ConfigMaps = BTreeMap<String, Protected<Value>>;

impl Revocations {
    /// Whether both the revoked certificates and the departed nodes have been loaded.
    pub fn are_known(&self) -> bool {
        is_known(&self.0.borrow())
    }

    /// Waits until the revocations are loaded. Returns 503 on timeout.
    pub async fn wait_until_loaded(&self) -> Result<(), Status> {
        let mut changes = self.0.subscribe();
        let read = async { changes.wait_for(is_known).await.is_ok() };
        match tokio::time::timeout(limits::REVOCATIONS_WAIT, read).await {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => {
                Err(Status::unavailable("the server has not read the revoked certificates yet"))
            }
        }
    }

    /// Whether a certificate is revoked.
    pub fn covers(&self, certificate: &Certificate) -> bool {
        self.0.borrow().certificates.as_ref().is_some_and(|list| list.covers(certificate))
    }

    /// Whether a node has left the cluster.
    pub fn has_left(&self, node: &str) -> bool {
        self.0.borrow().has_left(node)
    }

    /// Returns the node name if the identity belongs to a node that has left the cluster, or to a pod that
    /// ran on such a node. Pods are included because the machine also has their tokens.
    pub fn departed_node<'a>(&self, requester: &'a Identity) -> Option<&'a str> {
        node_of(requester).filter(|node| self.has_left(node))
    }

    /// Returns a future that resolves when the identity's node has left the cluster, or `None` if the identity
    /// belongs to no node.
    pub fn until_departed(&self, requester: &Identity) -> Option<impl Future<Output = ()> + Send + use<>> {
        let (node, mut changes) = (node_of(requester)?.to_owned(), self.0.subscribe());
        // The wait fails only once the server has been dropped.
        Some(async move { _ = changes.wait_for(|state| state.has_left(&node)).await })
    }

    /// Returns a future that resolves when an update shows that the certificate is revoked or that its node
    /// has left the cluster. Only updates received after this call are checked.
    pub fn until_revoked(&self, certificate: Certificate) -> impl Future<Output = ()> + Send + use<> {
        let (all, mut changes) = (self.clone(), self.0.subscribe());
        async move {
            let node =
                identity::node_of(&certificate.subject.common_name, &certificate.subject.organizations);
            // `all` holds a sender, so the channel stays open.
            while changes.changed().await.is_ok() {
                if all.covers(&certificate) || node.is_some_and(|node| all.has_left(node)) {
                    return;
                }
            }
        }
    }

    /// Watches the revocation ConfigMaps forever.
    pub async fn follow(&self, registry: &Registry) {
        let certificates = |all: &ConfigMaps| {
            let data: Option<BTreeMap<String, String>> =
                all.get(revocation::NAME).and_then(|map| api::json::from_value(map["data"].clone()).ok());
            let list = Some(List::read(&data.unwrap_or_default()));
            self.0.send_modify(|state| state.certificates = list);
        };
        let departed = |all: &ConfigMaps| {
            self.0.send_modify(|state| state.departed = Some(all.keys().cloned().collect()));
        };
        let by_name = format!("metadata.name={}", revocation::NAME);
        tokio::join!(
            follow(registry, &REVOCATIONS, &by_name, &certificates),
            follow(registry, &DEPARTED_NODES, "", &departed),
        );
    }
}

/// Returns the node that an identity is, or that its pod runs on.
fn node_of(requester: &Identity) -> Option<&str> {
    requester.node().or_else(|| requester.caller.extra.get(NODE_OF_TOKEN)?.first().map(String::as_str))
}

fn is_known(state: &State) -> bool {
    state.certificates.is_some() && state.departed.is_some()
}

/// Watches the ConfigMaps selected by `row` and passes them to the callback after the initial sync and after
/// each change. While the watch is down, the last state stays in effect.
async fn follow(registry: &Registry, row: &Row, fields: &str, on_update: &(dyn Fn(&ConfigMaps) + Sync)) {
    let scope = Scope {
        resource: GroupVersionResource::new("", "v1", "configmaps"),
        namespace: row.namespace.to_owned(),
    };
    let options = WatchOptions {
        field_selector: fields.to_owned(),
        send_initial_events: true,
        bookmarks: true,
        ..WatchOptions::default()
    };
    let mut backoff = retry::STARTUP.backoff();
    loop {
        if let Ok(mut events) = registry.watch(&scope, &options).await {
            let (mut all, mut is_complete) = (ConfigMaps::new(), false);
            while let Some(Ok(event)) = events.next().await {
                match (event.kind, event.object) {
                    (EventKind::InitialEventsEnd, _) => is_complete = true,
                    (EventKind::Bookmark, _) | (_, None) => continue,
                    (EventKind::Deleted, Some(object)) => drop(all.remove(&object.name)),
                    (EventKind::Added | EventKind::Modified, Some(object)) => {
                        match object.tree().ok().and_then(|map| row.accept(Arc::new(map))) {
                            Some(map) => all.insert(object.name.clone(), map),
                            None => all.remove(&object.name),
                        };
                    }
                }
                if is_complete {
                    on_update(&all);
                }
            }
        }
        backoff.wait().await;
    }
}
