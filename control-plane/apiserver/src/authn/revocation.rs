//! Revocation of credentials.
//!
//! Credentials that were valid and no longer count: revoked certificates, and all credentials of nodes that have left the cluster.
//!
//! Both are recorded in ConfigMaps, which every server follows. A server that has not read them yet serves nothing but health checks.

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

/// The key among a user's extras that names the node on which the pod of a token runs.
const NODE_OF_TOKEN: &str = "authentication.kubernetes.io/node-name";

/// What is revoked now. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Revocations(watch::Sender<State>);

/// Each part is `None` until it was read.
#[derive(Debug, Default)]
struct State {
    certificates: Option<List>,
    departed: Option<BTreeSet<String>>,
}

/// ConfigMaps by name.
type ConfigMaps = BTreeMap<String, Protected<Value>>;

impl Revocations {
    /// Whether both records were read once.
    pub fn are_known(&self) -> bool {
        is_known(&self.0.borrow())
    }

    /// Waits for that, for a limited time.
    pub async fn known(&self) -> Result<(), Status> {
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
        self.0.borrow().departed.as_ref().is_some_and(|all| all.contains(node))
    }

    /// The node that has left, if this is its user or the token of a pod that ran there: the machine has both.
    pub fn departed_node<'a>(&self, who: &'a Identity) -> Option<&'a str> {
        let of_token = || who.caller.extra.get(NODE_OF_TOKEN)?.first().map(String::as_str);
        who.node().or_else(of_token).filter(|node| self.has_left(node))
    }

    /// Ends when a change from now on leaves the certificate revoked, or its node departed.
    pub fn withdrawn(&self, certificate: Certificate) -> impl Future<Output = ()> + Send + use<> {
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

    /// Follows the records, and never ends. `on_departure` is called after the departed nodes have changed.
    pub async fn follow(&self, registry: &Registry, on_departure: impl Fn() + Sync) {
        let certificates = |all: &ConfigMaps| {
            let data: Option<BTreeMap<String, String>> =
                all.get(revocation::NAME).and_then(|map| serde_json::from_value(map["data"].clone()).ok());
            let list = Some(List::read(&data.unwrap_or_default()));
            self.0.send_modify(|state| state.certificates = list);
        };
        let departed = |all: &ConfigMaps| {
            self.0.send_modify(|state| state.departed = Some(all.keys().cloned().collect()));
            on_departure();
        };
        let by_name = format!("metadata.name={}", revocation::NAME);
        tokio::join!(
            follow(registry, &REVOCATIONS, &by_name, &certificates),
            follow(registry, &DEPARTED_NODES, "", &departed),
        );
    }
}

fn is_known(state: &State) -> bool {
    state.certificates.is_some() && state.departed.is_some()
}

/// Tells what the ConfigMaps of a row are: once they are read, and after each change. While the watch is lost, what was told last holds.
async fn follow(registry: &Registry, row: &Row, fields: &str, tell: &(dyn Fn(&ConfigMaps) + Sync)) {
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
                    tell(&all);
                }
            }
        }
        tokio::time::sleep(limits::REVOCATIONS_RETRY).await;
    }
}
