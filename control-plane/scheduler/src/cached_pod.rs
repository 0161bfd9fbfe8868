//! The scheduler's compact cached form of a pod. A full k8s-openapi pod takes four times the memory.

use std::{hash::RandomState, sync::Arc};

use api::scan::Selection;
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

/// A pod in the informer cache.
#[derive(Deserialize)]
#[serde(try_from = "Projection")]
pub(crate) struct CachedPod {
    /// The pod's metadata, reduced to the fields that identify the pod and its version.
    pub(crate) metadata: ObjectMeta,
    /// The parsed pod, shared with the scheduler's cluster state.
    pub(crate) pod: Arc<Pod>,
    /// The `PodScheduled` condition, if it is false.
    pub(crate) unscheduled: Option<Box<PodCondition>>,
    /// A hash of the fields from which [`decoder`] built `pod`. Set only if the pod's [phase and conditions
    /// do not affect the result](is_steady).
    digest: Option<u64>,
}

/// Returns a decoder that skips large fields that [`Projection`] lacks, and reuses the previous [`Pod`] if
/// its inputs are unchanged.
pub(crate) fn decoder() -> impl Fn(&str, Option<&CachedPod>) -> Option<CachedPod> + Send + Sync + 'static {
    const STATUSES: &[&str] = &["status.containerStatuses", "status.initContainerStatuses"];
    let used = Selection::without(&[
        (&["spec.containers", "spec.initContainers"], &["args", "command", "env", "envFrom", "volumeMounts"]),
        (&["spec.volumes"], &["configMap", "downwardAPI", "projected", "secret"]),
        (&["status"], &["hostIP", "hostIPs", "message", "podIP", "podIPs"]),
        (STATUSES, &["containerID", "image", "imageID", "user", "volumeMounts"]),
        (STATUSES, &["lastState", "ready", "restartCount", "started", "state"]),
    ]);
    let inputs =
        Selection::without(&[(&["metadata"], &["resourceVersion"]), (&["status"], &["conditions", "phase"])]);
    let (rest, key) = (Selection::except(&["spec"]), RandomState::new());
    move |json: &str, previous: Option<&CachedPod>| {
        let parse = |json: &str| api::json::trusted::from_str::<Projection>(json).ok().map(KubePod::from);
        let json = used.filter(json)?;
        let digest = inputs.digest(&json, &key)?;
        if let Some(previous) = previous.filter(|previous| previous.digest == Some(digest))
            && let Some(object) = parse(&rest.filter(&json)?).filter(is_steady)
        {
            return Some(CachedPod::new(object, Arc::clone(&previous.pod), Some(digest)));
        }
        let object = parse(&json)?;
        let (pod, digest) = (Pod::read(&object)?, is_steady(&object).then_some(digest));
        Some(CachedPod::new(object, Arc::new(pod), digest))
    }
}

/// Whether the phase and the conditions have no effect on [`Pod::read`].
fn is_steady(pod: &KubePod) -> bool {
    pod.status.as_ref().is_none_or(|status| {
        let mut conditions = status.conditions.iter().flatten();
        !matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"))
            && !conditions
                .any(|condition| matches!(condition.type_.as_str(), "DisruptionTarget" | "PodResizePending"))
    })
}

impl CachedPod {
    fn new(whole: KubePod, pod: Arc<Pod>, digest: Option<u64>) -> Self {
        let ObjectMeta { namespace, name, uid, resource_version, generation, .. } = whole.metadata;
        let mut conditions = whole.status.and_then(|status| status.conditions).into_iter().flatten();
        Self {
            metadata: ObjectMeta {
                namespace,
                name,
                uid,
                resource_version,
                generation,
                ..ObjectMeta::default()
            },
            pod,
            unscheduled: conditions
                .find(|one| one.type_ == "PodScheduled" && one.status == "False")
                .map(Box::new),
            digest,
        }
    }

    /// Whether the cached pod has this UID and is not terminating.
    pub(crate) fn is_alive(&self, uid: &str) -> bool {
        self.pod.uid == uid && !self.pod.terminating
    }

    /// Saves memory by sharing the pod's requirements with `other` or a recently seen pod, if they are
    /// identical. The requirements account for most of a cached pod's size.
    pub(crate) fn share(&mut self, other: &Self, recent: &Interner<Requirements>) {
        let (own, theirs) = (&mut Arc::make_mut(&mut self.pod).requirements, &other.pod.requirements);
        if own.class == theirs.class && (Arc::ptr_eq(own, theirs) || *own == *theirs) {
            *own = Arc::clone(theirs);
        }
        recent.intern(own.class, own);
    }
}

impl TryFrom<Projection> for CachedPod {
    type Error = &'static str;

    fn try_from(part: Projection) -> Result<Self, Self::Error> {
        Self::try_from(KubePod::from(part))
    }
}

impl TryFrom<KubePod> for CachedPod {
    type Error = &'static str;

    fn try_from(whole: KubePod) -> Result<Self, Self::Error> {
        let pod = Pod::read(&whole).ok_or("a pod must have a name and a spec")?;
        Ok(Self::new(whole, Arc::new(pod), None))
    }
}

impl Cached for CachedPod {
    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_is_read_again_only_if_its_inputs_changed() {
        let container = json!({"name": "c", "args": ["a"], "resources": {"requests": {"cpu": "2"}}});
        let mut object =
            json!({"metadata": {"name": "p"}, "spec": {"containers": [container]}, "status": {}});
        let condition = |kind: &str, status: &str, reason: &str| json!([{"type": kind, "status": status, "reason": reason}]);
        let running = |cpu: &str, ready: bool| json!([{"name": "c", "ready": ready, "resources": {"requests": {"cpu": cpu}}}]);
        let show = |known: &CachedPod| format!("{:?}", (&known.metadata, &known.pod, &known.unscheduled));
        let decode = decoder();
        let mut previous = decode(&object.to_string(), None).unwrap();
        for (parent, field, value, is_reused) in [
            ("metadata", "resourceVersion", json!("2"), true),
            ("status", "conditions", condition("PodScheduled", "False", ""), true),
            ("spec", "nodeName", json!("n"), false),
            ("metadata", "labels", json!({"a": "b"}), false),
            ("status", "phase", json!("Running"), true),
            ("status", "containerStatuses", running("3", false), false),
            ("status", "containerStatuses", running("3", true), true),
            ("status", "containerStatuses", running("1", true), false),
            ("status", "conditions", condition("PodResizePending", "True", "Infeasible"), false),
            ("status", "conditions", json!([]), false),
            ("metadata", "deletionTimestamp", json!("2026-01-01T00:00:00Z"), false),
            ("status", "conditions", condition("DisruptionTarget", "True", crate::pod::PREEMPTED), false),
            ("status", "conditions", json!([]), false),
            ("status", "phase", json!("Failed"), false),
        ] {
            object[parent][field] = value;
            let json = object.to_string();
            let known = decode(&json, Some(&previous)).unwrap();
            assert_eq!(show(&known), show(&serde_json::from_str::<CachedPod>(&json).unwrap()));
            assert_eq!(Arc::ptr_eq(&known.pod, &previous.pod), is_reused, "{json}");
            previous = known;
        }
    }
}
