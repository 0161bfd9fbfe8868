//! Annotations that the hub of a cluster set adds to a Deployment managed by a Placement. The controllers in
//! the hub cluster read them.
//!
//! For a Deployment managed by a Placement, `spec.replicas` is the desired total across the whole cluster
//! set, and the hub cluster writes the aggregated status.

use k8s_openapi::{
    api::apps::v1::Deployment,
    apimachinery::pkg::{apis::meta::v1::ObjectMeta, util::intstr::IntOrString},
};

/// The annotation that names the Placement.
pub const PLACED_BY: &str = "multicluster.kontiki.io/placed-by";
/// Annotation containing the number of replicas that run in this cluster.
pub const LOCAL_REPLICAS: &str = "multicluster.kontiki.io/local-replicas";

/// Returns the number of replicas that a Placement assigns to this cluster, or `None` if the Deployment is
/// not placed.
pub fn local_replicas(deployment: &Deployment) -> Option<i32> {
    share(&deployment.metadata)
}

/// Like [`local_replicas`], for a Deployment's metadata.
pub fn share(metadata: &ObjectMeta) -> Option<i32> {
    metadata.annotations.as_ref()?.get(LOCAL_REPLICAS)?.parse().ok().filter(|share| *share >= 0)
}

/// Returns the part of a disruption budget's `minAvailable` that applies to a cluster with `local` of `total`
/// replicas, or `None` if the cluster runs all of them.
///
/// Rounds down, so that a budget that allows a disruption in one cluster allows one in each.
pub fn local_min_available(min_available: &IntOrString, local: i32, total: i32) -> Option<i32> {
    let (local, total) = (u64::try_from(local).ok()?, u64::try_from(total).ok()?);
    let whole = match min_available {
        IntOrString::Int(count) => u64::try_from(*count).ok()?,
        IntOrString::String(text) => {
            (u64::from(text.strip_suffix('%')?.parse::<u8>().ok()?) * total).div_ceil(100)
        }
    };
    if local < total { (whole * local / total).try_into().ok() } else { None }
}
