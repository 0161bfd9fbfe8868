//! What plugins import: the objects client and the parts a control loop is made of.
//!
//! A plugin (scheduler, controllers, node agent, or somebody else's) sees the cluster only through the trait
//! [`api::objects::Objects`]. It cannot tell whether that is an in-memory channel in one process, TLS across
//! machines ([`grpc::Remote`]), or a test's [`fake::Objects`].
//!
//! ```text
//!   API server --watch--> informer::Informer --keys--> queue::Queue --key--> driver::Reconcile
//!        ^                     | Arc<K> snapshot                                  |
//!        |                     +----------------------------- read --------------+
//!        +---- typed::Client (fenced by the Supervisor) <------- writes ----------+
//! ```
//!
//! | module | knows | must not know |
//! |---|---|---|
//! | [`grpc`] | endpoints, failover, status decoding | what the objects mean |
//! | [`typed`] | which resource a Rust type is | caching |
//! | [`informer`] | list, watch, resume, local indexes | who listens |
//! | [`queue`], [`driver`] | keys, back-off, workers | objects |
//! | [`Supervisor`] | identities, rights and restarts of plugins | what plugins do |
//! | [`election`] | the Lease and its fence | what leaders do |
//! | [`labels`], [`nodes`], [`volumes`] | what selectors and claims ask for | who decides by them |
//! | [`peers`] | what nodes need of each other | routes and rules |
//! | [`remote_nodes`] | what nodes need of those in other clusters | tunnels, the hub |
//! | [`placement`] | how a Deployment's share of this cluster is written | cluster sets |
//! | [`attachments`] | what volumes on nodes are called | who attaches them |
//! | [`local_volumes`] | what provisioner and node agents say to each other | how data is kept |
//! | [`volume_backups`], [`volume_tasks`] | the state of volume backups, and the orders to nodes | how data is copied |
//! | [`events`] | aggregation and rate of Events | who reports |
//! | [`fake`] | the verbs in memory, for tests | the real server |
//!
//! Promises: a key that changed is reconciled at least once after the change, never twice at the same time;
//! an informer's store is never older than what it has reported to its handlers; a write made by a leader
//! that lost its Lease is refused (invariant C4); an object that cannot be decoded or handled
//! fails alone (invariant C5); every queue and buffer has a bound (`limits`).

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
    Connection, Context, Controller, Identity, Leadership, Monitor, Plugin, PluginError, Rights, Supervisor,
    SupervisorError,
};
pub use prometheus_client;
pub use queue::Queue;
pub use typed::{Client, Object};
pub use written::Written;
