//! Coscheduling: labels say which pods form a gang.
//!
//! Kubernetes 1.36 has gangs only as an alpha feature that is off. These are the labels and the PodGroup of the coscheduling plugin
//! of kubernetes-sigs/scheduler-plugins, which Kubeflow, KubeRay and others write.

use client::ObjectKey;

use crate::framework::{Membership, PodInfo};

/// Names the PodGroup of a pod.
const POD_GROUP: &str = "scheduling.x-k8s.io/pod-group";
/// The older form, which needs no custom resource: one label names the gang, the other its size.
const NAME: &str = "pod-group.scheduling.sigs.k8s.io/name";
const MIN_AVAILABLE: &str = "pod-group.scheduling.sigs.k8s.io/min-available";

pub(super) fn membership(pod: &PodInfo) -> Option<Membership> {
    let label = |name: &str| pod.requirements.labels.get(name).filter(|value| !value.is_empty());
    let group = ObjectKey::new(&pod.namespace, label(POD_GROUP).or_else(|| label(NAME))?);
    Some(Membership { group, min_member: label(MIN_AVAILABLE).and_then(|size| size.parse().ok()) })
}
