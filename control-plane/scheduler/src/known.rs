//! What the scheduler keeps of each pod of the cluster. A whole pod of k8s-openapi takes four times as much.

use std::sync::Arc;

use client::informer::{Cached, Interner};
use k8s_openapi::{
    api::core::v1::{Pod as KubePod, PodCondition},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use serde::Deserialize;

use crate::{
    pod::{Pod, Requirements},
    projection::Projection,
};

/// A pod as the API last showed it.
#[derive(Deserialize)]
#[serde(try_from = "Projection")]
pub(crate) struct KnownPod {
    /// Only what names the pod and its version.
    pub(crate) metadata: ObjectMeta,
    /// The cluster holds the same.
    pub(crate) pod: Arc<Pod>,
    /// The condition PodScheduled, while it is false.
    pub(crate) unscheduled: Option<Box<PodCondition>>,
}

impl KnownPod {
    /// Whether it is the pod with this UID, and is not being deleted.
    pub(crate) fn is_alive(&self, uid: &str) -> bool {
        self.pod.uid == uid && !self.pod.terminating
    }

    /// Reuses equal requirements of the other pod or of a recent one. They are most of a pod's size.
    pub(crate) fn share(&mut self, other: &Self, recent: &Interner<Requirements>) {
        let (own, theirs) = (&mut Arc::make_mut(&mut self.pod).requirements, &other.pod.requirements);
        if own.class == theirs.class && (Arc::ptr_eq(own, theirs) || *own == *theirs) {
            *own = Arc::clone(theirs);
        }
        recent.intern(own.class, own);
    }
}

impl TryFrom<Projection> for KnownPod {
    type Error = &'static str;

    fn try_from(part: Projection) -> Result<Self, Self::Error> {
        Self::try_from(KubePod::from(part))
    }
}

impl TryFrom<KubePod> for KnownPod {
    type Error = &'static str;

    fn try_from(whole: KubePod) -> Result<Self, Self::Error> {
        let pod = Pod::read(&whole).ok_or("a pod has a name and a spec")?;
        let ObjectMeta { namespace, name, uid, resource_version, generation, .. } = whole.metadata;
        let mut conditions = whole.status.and_then(|status| status.conditions).into_iter().flatten();
        Ok(Self {
            metadata: ObjectMeta {
                namespace,
                name,
                uid,
                resource_version,
                generation,
                ..ObjectMeta::default()
            },
            pod: Arc::new(pod),
            unscheduled: conditions
                .find(|one| one.type_ == "PodScheduled" && one.status == "False")
                .map(Box::new),
        })
    }
}

impl Cached for KnownPod {
    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}
