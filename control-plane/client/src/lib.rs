//! The client library for plugins: an API client and the building blocks of controllers.
//!
//! A plugin (the scheduler, a controller, the node agent or third-party code) accesses the cluster only
//! through the [`api::objects::Objects`] trait. The implementation can be an in-process channel, a TLS
//! connection ([`grpc::Remote`]), or [`fake::Objects`] in tests.
//!
//! ```text
//!   API server --watch--> informer::Informer --keys--> queue::Queue --key--> driver::Reconcile
//!        ^                     | Arc<K> snapshot                                  |
//!        |                     +----------------------------- read --------------+
//!        +---- typed::Client (fenced by the Supervisor) <------- writes ----------+
//! ```
//!
//! | module | responsible for | independent of |
//! |---|---|---|
//! | [`grpc`] | endpoints, failover, status decoding | object semantics |
//! | [`typed`] | mapping Rust types to resources | caching |
//! | [`informer`] | list, watch, resume, local indexes | event handlers |
//! | [`queue`], [`driver`] | keys, back-off, workers | objects |
//! | [`Supervisor`] | plugin identities, permissions and restarts | plugin logic |
//! | [`election`] | the Lease and its fence | the leader's work |
//! | [`labels`], [`nodes`], [`volumes`] | matching of selectors and PVCs | their callers |
//! | [`peers`] | addresses of other nodes | routes and rules |
//! | [`remote_nodes`] | addresses of nodes in other clusters | tunnels, the hub |
//! | [`placement`] | annotations for a Deployment's local replicas | cluster sets |
//! | [`attachments`] | names of attached CSI volumes | the attach/detach controller |
//! | [`local_volumes`] | the protocol between provisioner and node agents | data storage |
//! | [`volume_backups`], [`volume_tasks`] | volume backup state and node tasks | data transfer |
//! | [`events`] | Event aggregation and rate limiting | event sources |
//! | [`fake`] | an in-memory API server for tests | the real server |
//!
//! Guarantees: a changed key is reconciled at least once after the change, and never concurrently. An
//! informer's store is never older than the changes delivered to its handlers. Writes from a leader that lost
//! its Lease are rejected (invariant C4). An object that cannot be decoded or handled does not affect others
//! (invariant C5). Every queue and buffer is bounded (`limits`).

k8s_openapi::k8s_if_le_1_36! {
    compile_error!("Kontiki needs the Kubernetes v1.37 types: enable the feature `v1_37` of k8s-openapi instead of an older version");
}

pub mod attachments;
pub mod backoff;
pub mod clock;
pub mod crd;
pub mod driver;
pub mod election;
pub mod error;
pub mod events;
mod expectations;
pub mod fake;
pub mod finalizer;
pub mod grpc;
pub mod informer;
pub mod isolation;
mod kind;
pub mod labels;
pub mod limits;
pub mod local_volumes;
pub mod metrics;
pub mod neighbors;
pub mod nodes;
pub mod peers;
pub mod placement;
mod plugin;
pub mod protected;
pub mod queue;
pub mod refs;
pub mod remote_nodes;
mod repair;
pub mod taints;
pub mod typed;
pub mod volume_backups;
pub mod volume_tasks;
pub mod volumes;
mod written;

pub use error::Error;
pub use expectations::Expectations;
pub use informer::{Informer, Informers, ObjectKey};
pub use plugin::{
    Connection, Context, Controller, Identity, Leadership, Monitor, Permissions, Plugin, PluginError,
    Supervisor, SupervisorError,
};
pub use prometheus_client;
pub use queue::Queue;
pub use typed::{Client, Object};
pub use written::Written;
