//! Gang scheduling.
//!
//! Gangs: pods that are of use only together, so that a number of them get nodes at once or none does.
//!
//! Kubernetes 1.36 has gangs only as an alpha feature that is off. These are the labels and the PodGroup of the coscheduling plugin
//! of kubernetes-sigs/scheduler-plugins, which Kubeflow, KubeRay and others write.

use std::collections::{BTreeMap, HashMap};

use api::GroupVersionResource;
use client::{ObjectKey, informer::Cached};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;

use crate::pod::Pod;

/// Names the PodGroup of a pod.
const POD_GROUP: &str = "scheduling.x-k8s.io/pod-group";
/// The older form, which needs no custom resource: one label names the gang, the other its size.
const NAME: &str = "pod-group.scheduling.sigs.k8s.io/name";
const MIN_AVAILABLE: &str = "pod-group.scheduling.sigs.k8s.io/min-available";

/// What a pod's labels say of its gang.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Membership {
    pub(crate) group: ObjectKey,
    /// How many members must have nodes, unless a PodGroup says that.
    pub(crate) min_member: Option<usize>,
}

impl Membership {
    pub(crate) fn of(pod: &Pod) -> Option<Self> {
        let label = |name: &str| pod.requirements.labels.get(name).filter(|value| !value.is_empty());
        let group = ObjectKey::new(&pod.namespace, label(POD_GROUP).or_else(|| label(NAME))?);
        Some(Self { group, min_member: label(MIN_AVAILABLE).and_then(|size| size.parse().ok()) })
    }
}

/// The part of a PodGroup that is read.
#[derive(Debug, Deserialize)]
pub(crate) struct PodGroup {
    metadata: ObjectMeta,
    #[serde(default)]
    pub(crate) spec: PodGroupSpec,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodGroupSpec {
    pub(crate) min_member: usize,
}

impl PodGroup {
    pub(crate) fn resource() -> GroupVersionResource {
        GroupVersionResource::new("scheduling.x-k8s.io", "v1alpha1", "podgroups")
    }
}

impl Cached for PodGroup {
    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

/// Who belongs to which gang.
#[derive(Debug, Default)]
pub(crate) struct Gangs {
    /// UIDs, each with whether the pod has succeeded. Those have done their part, so the last ones of a Job need not wait for others.
    members: HashMap<ObjectKey, BTreeMap<String, bool>>,
    groups: HashMap<String, ObjectKey>,
}

impl Gangs {
    /// A pod appeared or changed.
    pub(crate) fn put(&mut self, pod: &Pod) {
        self.remove(&pod.uid);
        let counts = pod.succeeded || !(pod.finished || pod.terminating || pod.gated);
        if let Some(Membership { group, .. }) = Membership::of(pod).filter(|_| counts) {
            self.members.entry(group.clone()).or_default().insert(pod.uid.clone(), pod.succeeded);
            self.groups.insert(pod.uid.clone(), group);
        }
    }

    pub(crate) fn remove(&mut self, uid: &str) {
        let Some(group) = self.groups.remove(uid) else { return };
        if let Some(members) = self.members.get_mut(&group) {
            members.remove(uid);
            if members.is_empty() {
                self.members.remove(&group);
            }
        }
    }

    pub(crate) fn size(&self, group: &ObjectKey) -> usize {
        self.members.get(group).map_or(0, BTreeMap::len)
    }

    /// The UID of each member, and whether it has succeeded.
    pub(crate) fn members(&self, group: &ObjectKey) -> impl Iterator<Item = (&String, bool)> {
        self.members.get(group).into_iter().flatten().map(|(uid, succeeded)| (uid, *succeeded))
    }
}
