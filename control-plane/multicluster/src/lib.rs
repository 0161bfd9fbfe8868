//! Cluster sets: several clusters with one list of members, shared Services and placed workloads.

mod clusters;
mod kind;
pub mod limits;
pub mod names;
pub mod network;
mod part;
pub mod placement;
mod profile;
pub mod services;

use std::sync::Arc;

pub use self::{
    clusters::{Cluster, Clusters},
    part::{Hub, HubResource, Member, Part},
    profile::{ClusterProfile, ClusterProperty},
};

/// The parts that Kontiki has.
pub fn parts() -> Vec<Arc<dyn Part>> {
    vec![Arc::new(services::Services), Arc::new(network::Network), Arc::new(placement::Placements)]
}
