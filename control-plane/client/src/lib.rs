//! The client library for plugins: an API client and the building blocks of controllers.
//!
//! This controller gives each namespace a ConfigMap. Here it runs against a [`fake`] server. In a cluster, a
//! [`Plugin`] receives the [`Context`], inside a server or over a [`grpc::Remote`] connection.
//!
//! ```
//! use std::sync::Arc;
//!
//! use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
//! use kontiki_client::{Context, Error, driver::After, fake, refs};
//!
//! async fn reconcile(namespace: Arc<Namespace>, context: Context) -> Result<After, Error> {
//!     if context.informers.get::<ConfigMap>().owned_by(refs::uid(&*namespace)).is_empty() {
//!         let mut map = ConfigMap::default();
//!         map.metadata.name = Some("settings".into());
//!         map.metadata.namespace = namespace.metadata.name.clone();
//!         map.metadata.owner_references = Some(vec![refs::controller_reference(&*namespace)]);
//!         context.client.create(&map).await?;
//!     }
//!     Ok(After::Change)
//! }
//!
//! # #[tokio::main] async fn main() -> Result<(), Error> {
//! let server = Arc::new(fake::Objects::new());
//! let context = Context::new(server.clone(), "test", Default::default());
//! context
//!     .controller("settings")
//!     .reconciles(&context.informers.get::<Namespace>())
//!     .owns(&context.informers.get::<ConfigMap>())
//!     .run_fn(reconcile);
//!
//! let mut namespace = Namespace::default();
//! namespace.metadata.name = Some("shop".into());
//! context.client.create(&namespace).await?;
//! let maps = context.client.namespaced::<ConfigMap>("shop");
//! server.wait_for(async |_| maps.get("settings").await.ok()).await;
//! # Ok(()) }
//! ```
//!
//! ```text
//!   API server --watch--> informer::Informer --keys--> queue::Queue --key--> driver::Reconcile
//!        ^                     | Arc<K> snapshot                                  |
//!        |                     +----------------------------- read --------------+
//!        +---- typed::Client (fenced by the Supervisor) <------- writes ----------+
//! ```
//!
//! Guarantees: a changed key is reconciled at least once after the change, and never concurrently. An
//! informer's store is never older than the changes delivered to its handlers. Writes from a leader that lost
//! its Lease are rejected (invariant C4). An object that cannot be decoded or handled does not affect others
//! (invariant C5). Every buffer is bounded, and a work queue holds one entry per key. [`Error`] explains
//! which failed writes may have taken effect.
//!
//! Items that this documentation omits are internal to Kontiki and can change in any release.

#![doc(html_root_url = "https://docs.rs/kontiki-client/latest")]

k8s_openapi::k8s_if_le_1_36! {
    compile_error!("Kontiki needs the Kubernetes v1.37 types: enable the feature `v1_37` of k8s-openapi instead of an older version");
}

pub mod driver;
pub mod error;
pub mod events;
mod expectations;
pub mod fake;
pub mod finalizer;
pub mod grpc;
pub mod informer;
mod kind;
pub mod labels;
mod object;
mod plugin;
pub mod queue;
pub mod refs;
mod repair;
pub mod typed;
mod written;

// Shared by Kontiki's own components.
#[doc(hidden)]
pub mod attachments;
#[doc(hidden)]
pub mod clock;
#[doc(hidden)]
pub mod crd;
#[doc(hidden)]
pub mod election;
#[doc(hidden)]
pub mod isolation;
#[doc(hidden)]
pub mod limits;
#[doc(hidden)]
pub mod local_volumes;
#[doc(hidden)]
pub mod metrics;
#[doc(hidden)]
pub mod neighbors;
#[doc(hidden)]
pub mod nodes;
#[doc(hidden)]
pub mod peers;
#[doc(hidden)]
pub mod placement;
#[doc(hidden)]
pub mod protected;
#[doc(hidden)]
pub mod remote_nodes;
#[doc(hidden)]
pub mod taints;
#[doc(hidden)]
pub mod timers;
#[doc(hidden)]
pub mod volume_backups;
#[doc(hidden)]
pub mod volume_tasks;
#[doc(hidden)]
pub mod volumes;

pub use api::{
    GroupResource, GroupVersionResource, Health, Reason, Status, discovery,
    objects::{self, Fence, Objects, PatchType},
};
pub use error::Error;
pub use expectations::Expectations;
pub use informer::{Informer, Informers, ObjectKey};
pub use plugin::{
    Connection, Context, Controller, Identity, Leadership, Monitor, Permissions, Plugin, PluginError,
    Supervisor, SupervisorError,
};
pub use prometheus_client;
pub use queue::Queue;
pub use typed::{Api, Client, DeleteParams, ListParams, Object};
pub use written::Written;
