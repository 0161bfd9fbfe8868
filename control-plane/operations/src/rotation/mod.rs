//! Online rotation of the cluster's keys (`kontiki rotate`).
//!
//! ```text
//!   kontiki rotate --POST--> any server --writes--> store: /kontiki/rotation/state         coordinator, state
//!                                |                     '--> every server writes its pki directory, reloads,
//!                                |                          and confirms in /kontiki/rotation/servers/        follower
//!                                '--writes--> ConfigMap kube-system/kontiki-cluster-ca
//!                                                      '--> every node writes its files, renews its certificates,
//!                                                           and confirms in an annotation of its Node
//! ```
//!
//! A rotation is a sequence of phases, each of which replaces some files. A phase starts only after all
//! participants have confirmed the previous one, so machines are at most one phase apart, and adjacent phases
//! are compatible. Each request advances at most one step. Without requests, the cluster stays in its current
//! phase indefinitely.
//!
//! A server generates the private keys and distributes them in encrypted form through the store, in an entry
//! that the Kubernetes API cannot access.

pub mod administrator;
mod catch_up;
mod coordinator;
mod follower;
mod plan;
mod state;
#[cfg(test)]
mod tests;
mod tokens;

use std::{fmt, sync::Arc};

use api::Status;
use proto::etcd::etcdserverpb::{self as pb, cluster_client::ClusterClient};
use serde::{Deserialize, Serialize};
use tonic::service::Routes;

use crate::ServerOptions;

/// Path of the rotation endpoint. `GET` returns an [`Overview`]. `POST` advances one step and returns the
/// [`Progress`].
pub const PATH: &str = "/kontiki/rotation";

/// The key to rotate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Key {
    /// The cluster CA and the store CA.
    Ca,
    /// The key that signs service account tokens.
    ServiceAccountKey,
    /// The key that encrypts objects at rest.
    EncryptionKey,
}

impl Key {
    /// Returns a description of each phase.
    pub fn phases(self) -> &'static [&'static str] {
        match self {
            Self::Ca => &[
                "servers and nodes trust the old and the new CA",
                "servers and nodes use certificates of the new CA",
                "servers and nodes stop trusting the old CA",
            ],
            Self::ServiceAccountKey => &[
                "servers accept tokens of the old and the new key",
                "servers sign with the new key, and the tokens of pods and Secrets are renewed",
                "servers stop accepting the old key",
            ],
            Self::EncryptionKey => &[
                "servers can decrypt with the new key",
                "servers encrypt with the new key, and stored objects are re-encrypted",
            ],
        }
    }
}

/// Formats the key as its `kontiki rotate` subcommand.
impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ca => "ca",
            Self::ServiceAccountKey => "service-account-key",
            Self::EncryptionKey => "encryption-key",
        })
    }
}

/// A request to [`PATH`].
#[derive(Clone, Debug)]
pub struct Request {
    /// The key to rotate.
    pub key: Key,
    /// Whether to start a rotation if none is in progress.
    pub may_begin: bool,
    /// Nodes whose confirmation is not required.
    pub skipped_nodes: Vec<String>,
    /// Whether the old service account key is retired without waiting for pods to renew their tokens.
    pub is_urgent: bool,
}

impl Request {
    /// Returns the request path, including the query string.
    pub fn path(&self) -> String {
        let mut query = apiserver::endpoint::Query::default();
        query.push("key", self.key.to_string());
        query.push("begin", self.may_begin.to_string());
        query.push("now", self.is_urgent.to_string());
        self.skipped_nodes.iter().for_each(|node| query.push("skipNode", node.as_str()));
        format!("{PATH}?{}", query.encode())
    }

    fn of(query: &apiserver::endpoint::Query) -> Result<Self, Status> {
        let key = api::json::from_value(query.text("key").into());
        Ok(Self {
            key: key.map_err(|why| Status::bad_request(format!("key: {why}")))?,
            may_begin: query.get("begin") == Some("true"),
            skipped_nodes: query.all("skipNode").map(str::to_owned).collect(),
            is_urgent: query.get("now") == Some("true"),
        })
    }
}

/// The progress of a rotation on each participant.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Overview {
    /// Zero-based phase of the rotation in progress, if any.
    pub phase: Option<usize>,
    /// The names of the servers.
    pub servers: Vec<String>,
    /// Names of the unreachable servers.
    pub servers_away: Vec<String>,
    /// Number of participating nodes.
    pub nodes: usize,
    /// Names of the participating nodes that are not ready.
    pub nodes_not_ready: Vec<String>,
}

/// The progress of a rotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Progress {
    /// Zero-based phase; `None` when the rotation is complete.
    pub phase: Option<usize>,
    /// The condition that blocks the current phase, if any.
    pub waiting: Option<Waiting>,
}

/// A condition that blocks a rotation phase.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Waiting {
    /// Servers that have not confirmed the phase.
    Servers(Vec<String>),
    /// Nodes that have not confirmed the phase.
    Nodes(Vec<String>),
    /// Objects that are still to be rewritten.
    Objects,
    /// Pod token renewal, which completes at this Unix time in seconds.
    Tokens(i64),
}

/// Coordinates and applies key rotations on one server.
pub struct Rotator {
    /// Options of this server.
    pub options: ServerOptions,
    /// This server's registry.
    pub registry: registry::Registry,
    /// Handle to the API server.
    pub api: apiserver::Handle,
    /// An in-memory client with all permissions.
    pub client: client::Client,
    /// The local store member.
    pub member: store::Handle,
    /// In-process etcd API of the store member.
    pub etcd: Routes,
    /// Called with the keys of each phase, to propagate a new CA to the controllers and `cluster-info`.
    pub on_change: Box<dyn Fn(&crate::pki::Pki) + Send + Sync>,
}

impl Rotator {
    /// Serves [`PATH`] until the returned `Arc` is dropped. The API server holds a weak reference, to avoid a
    /// cycle.
    pub fn serve(self, server: &apiserver::Server) -> Arc<Self> {
        let rotator = Arc::new(self);
        server.handle().access().serve(PATH, Arc::new(coordinator::Coordinator(Arc::downgrade(&rotator))));
        rotator
    }

    async fn members(&self) -> Result<Vec<pb::Member>, Status> {
        let request = pb::MemberListRequest { linearizable: true };
        let listed = ClusterClient::new(self.etcd.clone()).member_list(request).await;
        Ok(listed.map_err(|why| Status::unavailable(why.message()))?.into_inner().members)
    }
}

fn internal(why: impl std::error::Error + 'static) -> Status {
    Status::internal(client::error::chain(&why))
}
