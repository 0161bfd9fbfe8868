//! Cluster sets: several clusters with one list of members, shared Services and placed workloads.
//!
//! ```text
//!   member                                      hub (a member too)
//!   Secret with the membership --> runtime      ClusterProfiles: names, CIDRs, health     written by `hub`
//!     `member`: Lease, mirror  ---- dials --->  namespace clusterset-NAME                 written by that member
//!     each Part                                 a bootstrap token for each member         its credential
//! ```
//!
//! [`admin`] has what the commands do. A server calls [`run`], which watches one Secret and does nothing else until a command has written
//! it. Then it runs `member`, at the hub also `hub`, and each [`Part`], as plugins with one election.
//!
//! 1. The namespace of an object at the hub says which member wrote it. A member can write in no other.
//! 2. Names and CIDRs are fixed at the join, and only the hub writes them.
//! 3. Nothing is deleted because the hub is out of reach or refuses a credential; only because it has deleted a ClusterProfile.

pub mod admin;
mod cluster_info;
mod clusters;
mod hub;
mod kind;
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

/// The parts that Kontiki has, in the order in which they clean up when a cluster leaves.
pub fn parts() -> Vec<Arc<dyn Part>> {
    vec![Arc::new(services::Services), Arc::new(network::Network), Arc::new(placement::Placements)]
}

/// Deletes an object. That it is gone already is success.
async fn delete<K: Object>(client: &Client, namespace: &str, name: &str) -> Result<(), Error> {
    ignore_not_found(client.delete::<K>(namespace, name, &client::typed::Deletion::default()).await)
}

/// Turns `NotFound` into an empty result: the object is gone, or its CRD is not installed.
fn ignore_not_found<T: Default>(outcome: Result<T, Error>) -> Result<T, Error> {
    outcome.or_else(|error| if error.is_not_found() { Ok(T::default()) } else { Err(error) })
}

/// Selects one object for an informer.
fn by_name(namespace: &str, name: &str) -> Selection {
    Selection { namespace: namespace.to_owned(), ..Selection::of_fields(&format!("metadata.name={name}")) }
}
