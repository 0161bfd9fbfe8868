//! Selects the pods that are replaced early when their node is confirmed down. Performs no I/O.
//!
//! The node may only be partitioned, in which case its containers keep running (invariant N1). A pod
//! therefore qualifies only if it can run alongside its replacement. It is deleted gracefully, and the
//! replacement has a new name and UID (invariant N2).

use client::{refs, taints};
use k8s_openapi::api::{
    apps::v1::ReplicaSet,
    core::v1::{Taint, Volume},
};

use super::taints::{NO_EXECUTE, UNREACHABLE};
use crate::pods::{self, Pod};

/// The `tolerationSeconds` that admission sets by default.
const DEFAULT_TOLERATION_S: i64 = client::timers::DEFAULT_TOLERATION.as_secs() as i64;

/// Returns whether the pod may be replaced early: it is a stateless replica of `set` with only the default
/// toleration.
///
/// The ReplicaSet's template is checked to distinguish an explicit toleration from the identical default one.
/// The pod itself is checked to detect changes made by webhooks or later edits.
pub(super) fn is_allowed(pod: &Pod, set: &ReplicaSet) -> bool {
    let template = set.spec.template.as_ref().and_then(|template| template.spec.as_ref());
    let (Some(template), Some(spec)) = (template, &pod.spec) else { return false };
    let taint = Taint { key: UNREACHABLE.to_owned(), effect: NO_EXECUTE.to_owned(), ..Taint::default() };
    let tolerations = spec.tolerations.as_deref().unwrap_or(&[]);
    let seconds = tolerations.iter().filter(|t| taints::matches(t, &taint)).map(|t| t.toleration_seconds);
    refs::is_controlled_by(&pod.metadata, refs::uid(set))
        && pods::is_active(pod)
        && seconds.eq([Some(DEFAULT_TOLERATION_S)])
        && !taints::tolerates(template.tolerations.as_deref().unwrap_or(&[]), &taint)
        && template.volumes.iter().flatten().all(is_stateless)
        && pods::claims(pod).is_empty()
        && spec.resource_claims.as_ref().is_none_or(Vec::is_empty)
}

fn is_stateless(volume: &Volume) -> bool {
    volume.empty_dir.is_some()
        || volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.projected.is_some()
        || volume.downward_api.is_some()
        || volume.image.is_some()
}
