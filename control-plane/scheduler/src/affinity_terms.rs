//! The pod affinity and anti-affinity terms of a pod.

use k8s_openapi::api::core::v1::PodAffinityTerm;

use crate::pod::Requirements;

pub(crate) fn required_affinity(pod: &Requirements) -> &[PodAffinityTerm] {
    pod.affinity
        .pod_affinity
        .as_ref()
        .and_then(|a| a.required_during_scheduling_ignored_during_execution.as_deref())
        .unwrap_or_default()
}

pub(crate) fn required_anti_affinity(pod: &Requirements) -> &[PodAffinityTerm] {
    pod.affinity
        .pod_anti_affinity
        .as_ref()
        .and_then(|a| a.required_during_scheduling_ignored_during_execution.as_deref())
        .unwrap_or_default()
}

/// Returns the preferred terms and their weights, which are negative for anti-affinity.
pub(crate) fn preferred_terms(pod: &Requirements) -> impl Iterator<Item = (i64, &PodAffinityTerm)> {
    let near = pod.affinity.pod_affinity.iter();
    let near = near.flat_map(|a| a.preferred_during_scheduling_ignored_during_execution.iter().flatten());
    let far = pod.affinity.pod_anti_affinity.iter();
    let far = far.flat_map(|a| a.preferred_during_scheduling_ignored_during_execution.iter().flatten());
    near.map(|w| (i64::from(w.weight), &w.pod_affinity_term))
        .chain(far.map(|w| (-i64::from(w.weight), &w.pod_affinity_term)))
}

pub(crate) fn terms(pod: &Requirements) -> impl Iterator<Item = &PodAffinityTerm> {
    required_affinity(pod)
        .iter()
        .chain(required_anti_affinity(pod))
        .chain(preferred_terms(pod).map(|(_, term)| term))
}
