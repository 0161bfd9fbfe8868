//! Annotations that the hub of a cluster set adds to a Deployment managed by a Placement. The controllers in
//! the hub cluster read them.
//!
//! For a Deployment managed by a Placement, `spec.replicas` is the desired total across the whole cluster
//! set, and the hub cluster writes the aggregated status.

use k8s_openapi::api::apps::v1::Deployment;

/// The annotation that names the Placement.
pub const PLACED_BY: &str = "multicluster.kontiki.io/placed-by";
/// Annotation containing the number of replicas that run in this cluster.
pub const LOCAL_REPLICAS: &str = "multicluster.kontiki.io/local-replicas";

/// Returns the number of replicas that a Placement assigns to this cluster, or `None` if the Deployment is
/// not placed.
pub fn local_replicas(deployment: &Deployment) -> Option<i32> {
    deployment.metadata.annotations.as_ref()?.get(LOCAL_REPLICAS)?.parse().ok().filter(|share| *share >= 0)
}
