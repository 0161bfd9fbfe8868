//! What the hub of a cluster set says to the controllers of its own cluster about a Deployment that it has placed.
//!
//! `spec.replicas` of such a Deployment is what users and autoscalers ask for in the whole set, and its status is the sum, which the hub writes.

use k8s_openapi::api::apps::v1::Deployment;

/// The annotation that names the Placement.
pub const PLACED_BY: &str = "multicluster.kontiki.io/placed-by";
/// The annotation that says how many replicas run in this cluster.
pub const LOCAL_REPLICAS: &str = "multicluster.kontiki.io/local-replicas";

/// This cluster's share of a placed Deployment; `None` if it is not placed.
pub fn local_replicas(deployment: &Deployment) -> Option<i32> {
    deployment.metadata.annotations.as_ref()?.get(LOCAL_REPLICAS)?.parse().ok().filter(|share| *share >= 0)
}
