//! Cluster sets: groups of clusters with shared membership, multi-cluster Services and workload placement.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! ```text
//!   member                                      hub (a member too)
//!   Secret with the membership --> runtime      ClusterProfiles: names, CIDRs, health     written by `hub`
//!     `member`: Lease, mirror  ---- dials --->  namespace clusterset-NAME                 written by that member
//!     each Part                                 a bootstrap token for each member         its credential
//! ```
//!
//! [`admin`] implements the CLI commands. Each server calls [`run`], which does nothing but watch for the
//! membership Secret until a CLI command creates it. [`run`] then starts the `member` plugin, a plugin for
//! each [`Part`] and, on the hub, the `hub` plugin. These plugins share one leader election.
//!
//! 1. An object's namespace on the hub identifies the member that wrote it. A member can write only to its
//!    own namespace.
//! 2. A member's name and CIDRs are fixed when it joins, and only the hub writes them.
//! 3. An unreachable hub or a rejected credential never causes deletions. Only the hub's deletion of a
//!    ClusterProfile does.

pub mod admin;
mod cluster_info;
mod clusters;
mod hub;
pub mod limits;
mod manifests;
mod member;
mod membership;
pub mod names;
pub mod network;
mod part;
pub mod placement;
mod profile;
mod request;
pub mod restore;
mod runtime;
pub mod services;

use std::sync::Arc;

use client::{Client, Error, Object, informer::Selection};

pub use self::{
    clusters::{Cluster, Clusters},
    part::{Hub, HubResource, Member, Part},
    profile::{ClusterProfile, ClusterProperty},
    runtime::{Server, run},
};

/// Returns the built-in parts (cluster set features), in the order in which they clean up when a cluster
/// leaves.
pub fn parts() -> Vec<Arc<dyn Part>> {
    vec![Arc::new(services::Services), Arc::new(network::Network), Arc::new(placement::Placements)]
}

/// Deletes an object, ignoring `NotFound`.
async fn delete<K: Object>(client: &Client, namespace: &str, name: &str) -> Result<(), Error> {
    ignore_not_found(client.scoped::<K>(namespace).delete(name).await)
}

/// Turns `NotFound` into an empty result: the object is gone, or its CRD is not installed.
fn ignore_not_found<T: Default>(outcome: Result<T, Error>) -> Result<T, Error> {
    outcome.or_else(|error| if error.is_not_found() { Ok(T::default()) } else { Err(error) })
}

/// Selects one object for an informer.
fn by_name(namespace: &str, name: &str) -> Selection {
    Selection::of_fields(&format!("metadata.name={name}")).within(namespace)
}
