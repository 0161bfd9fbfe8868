//! Coscheduling: derives gang membership from pod labels.
//!
//! In Kubernetes 1.36, gang scheduling is an alpha feature that is off by default. This plugin uses the
//! labels and PodGroup of the kubernetes-sigs/scheduler-plugins coscheduling plugin, which Kubeflow, KubeRay
//! and others support.

use client::ObjectKey;

use crate::framework::{Membership, PodInfo};

/// The label that names a pod's PodGroup.
const POD_GROUP: &str = "scheduling.x-k8s.io/pod-group";
/// The legacy gang label, which needs no custom resource. It names the gang, and `MIN_AVAILABLE` sets the
/// size.
const NAME: &str = "pod-group.scheduling.sigs.k8s.io/name";
const MIN_AVAILABLE: &str = "pod-group.scheduling.sigs.k8s.io/min-available";

pub(super) fn membership(pod: &PodInfo) -> Option<Membership> {
    let label = |name: &str| pod.requirements.labels.get(name).filter(|value| !value.is_empty());
    let group = ObjectKey::new(&pod.namespace, label(POD_GROUP).or_else(|| label(NAME))?);
    Some(Membership { group, min_member: label(MIN_AVAILABLE).and_then(|size| size.parse().ok()) })
}
