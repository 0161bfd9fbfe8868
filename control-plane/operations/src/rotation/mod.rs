//! Rotation of the cluster's keys while it runs: `kontiki rotate`.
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
//! A rotation is a list of phases, and a phase is the new text of some files. A phase begins only when all have confirmed the one
//! before, so machines are at most one phase apart, and any two neighbouring phases work together. Each request of the command
//! takes at most one step. Without requests the cluster stays in its phase, for any length of time.
//!
//! Private keys are made by a server, and travel encrypted in a key of the store that the Kubernetes API cannot reach.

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

/// Where servers answer. `GET` returns an [`Overview`]. `POST` takes a step and returns the [`Progress`].
pub const PATH: &str = "/kontiki/rotation";

/// What is rotated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Key {
    /// The cluster CA, and the store's.
    Ca,
    /// The key that signs service account tokens.
    ServiceAccountKey,
    /// The key that encrypts objects at rest.
    EncryptionKey,
}

impl Key {
    /// What each phase does.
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

/// The word of the command line.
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
    /// What is rotated.
    pub key: Key,
    /// Whether a rotation is begun if none is under way.
    pub may_begin: bool,
    /// Nodes that are not waited for.
    pub skipped_nodes: Vec<String>,
    /// Whether the old service account key is retired without waiting for pods to renew their tokens.
    pub is_urgent: bool,
}

impl Request {
    /// The path with its query.
    pub fn path(&self) -> String {
        let mut query = apiserver::endpoint::Query::default();
        query.push("key", self.key.to_string());
        query.push("begin", self.may_begin.to_string());
        query.push("now", self.is_urgent.to_string());
        self.skipped_nodes.iter().for_each(|node| query.push("skipNode", node.as_str()));
        format!("{PATH}?{}", query.encode())
    }

    fn of(query: &apiserver::endpoint::Query) -> Result<Self, Status> {
        let key = serde_json::from_value(query.text("key").into());
        Ok(Self {
            key: key.map_err(|why| Status::bad_request(format!("key: {why}")))?,
            may_begin: query.get("begin") == Some("true"),
            skipped_nodes: query.all("skipNode").map(str::to_owned).collect(),
            is_urgent: query.get("now") == Some("true"),
        })
    }
}

/// Whom a rotation would involve.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Overview {
    /// The phase of the rotation under way, counted from 0.
    pub phase: Option<usize>,
    /// The names of the servers.
    pub servers: Vec<String>,
    /// Those of them that take no connection.
    pub servers_away: Vec<String>,
    /// How many nodes take part.
    pub nodes: usize,
    /// Those of them that are not ready.
    pub nodes_not_ready: Vec<String>,
}

/// How far a rotation is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Progress {
    /// The phase, counted from 0; `None` when the rotation is complete.
    pub phase: Option<usize>,
    /// What the phase waits for, if anything.
    pub waiting: Option<Waiting>,
}

/// What a phase waits for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Waiting {
    /// Servers that have not confirmed it.
    Servers(Vec<String>),
    /// Nodes that have not confirmed it.
    Nodes(Vec<String>),
    /// Objects that are still to be rewritten.
    Objects,
    /// Pods, which will all have renewed their tokens at this time, in Unix seconds.
    Tokens(i64),
}

/// One server's part in rotations.
pub struct Rotator {
    /// The server.
    pub options: ServerOptions,
    /// Its registry.
    pub registry: registry::Registry,
    /// Its API server.
    pub api: apiserver::Handle,
    /// An in-memory client with all permissions.
    pub client: client::Client,
    /// The server's own member of the store.
    pub member: store::Handle,
    /// Its etcd API, in memory.
    pub etcd: Routes,
    /// Called with the keys of each phase, to tell the controllers and `cluster-info` of a new CA.
    pub on_change: Box<dyn Fn(&crate::pki::Pki) + Send + Sync>,
}

impl Rotator {
    /// Answers at [`PATH`] while the result lives. The API server holds it weakly, because it holds the API server.
    pub fn serve(self, server: &apiserver::Server) -> Arc<Self> {
        let rotator = Arc::new(self);
        server.serve_endpoint(PATH, Box::new(coordinator::Coordinator(Arc::downgrade(&rotator))));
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
