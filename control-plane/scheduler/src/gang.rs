//! Gang scheduling.
//!
//! A gang is scheduled all-or-nothing: either a minimum number of its pods get nodes, or none does.

use std::collections::{BTreeMap, HashMap};

use api::GroupVersionResource;
use client::{ObjectKey, informer::Cached};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;

use crate::pod::Pod;

/// A pod's gang membership, as reported by a [plugin](crate::SchedulerPlugin::permit).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    /// Identifies the gang.
    pub group: ObjectKey,
    /// Minimum number of members that must have nodes. If `None`, it is read from the PodGroup named by
    /// `group`.
    pub min_member: Option<usize>,
}

/// The PodGroup fields that the scheduler uses.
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

/// An index of gang membership.
#[derive(Debug, Default)]
pub(crate) struct Gangs {
    /// Each gang's pod UIDs, and whether each pod has succeeded. Succeeded pods still count toward the gang's
    /// minimum size, so that a Job's last pods are not blocked.
    members: HashMap<ObjectKey, BTreeMap<String, bool>>,
    groups: HashMap<String, ObjectKey>,
}

impl Gangs {
    /// Adds or updates a pod.
    pub(crate) fn put(&mut self, pod: &Pod, membership: Option<Membership>) {
        self.remove(&pod.uid);
        let counts = pod.succeeded || !(pod.finished || pod.terminating || pod.gated);
        if let Some(Membership { group, .. }) = membership.filter(|_| counts) {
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

    /// Iterates over the UID of each pod in a gang, and whether that pod has succeeded.
    pub(crate) fn members(&self, group: &ObjectKey) -> impl Iterator<Item = (&String, bool)> {
        self.members.get(group).into_iter().flatten().map(|(uid, succeeded)| (uid, *succeeded))
    }
}
