//! Events about a pod and its containers, with upstream's reasons and texts.

use std::collections::BTreeMap;

use client::events::{EventType, Recorder};
use k8s_openapi::api::core::v1::{ObjectReference, Pod};

use crate::spec::{self, Role};

/// An event recorder for one pod.
#[derive(Clone)]
pub struct Events {
    recorder: Recorder,
    about: ObjectReference,
    init: Vec<String>,
    ephemeral: Vec<String>,
}

impl Events {
    /// Creates a recorder for `pod`.
    pub fn new(recorder: Recorder, pod: &Pod) -> Self {
        let about = client::refs::object_reference(pod);
        let init = spec::containers(pod).filter(|(role, _)| *role != Role::Regular);
        let ephemeral = spec::of(pod).ephemeral_containers.iter().flatten();
        Self {
            recorder,
            about,
            init: init.map(|(_, c)| c.name.clone()).collect(),
            ephemeral: ephemeral.map(|c| c.name.clone()).collect(),
        }
    }

    /// Records a `Normal` event for the pod.
    pub fn normal(&self, reason: &str, message: impl Into<String>) {
        self.recorder.event(&self.about, EventType::Normal, reason, message);
    }

    /// Records a `Warning` event for the pod.
    pub fn warning(&self, reason: &str, message: impl Into<String>) {
        self.recorder.event(&self.about, EventType::Warning, reason, message);
    }

    /// Records a `Warning` event with annotations for the pod.
    pub fn annotated_warning(&self, reason: &str, message: String, annotations: BTreeMap<String, String>) {
        self.recorder.annotated_event(&self.about, EventType::Warning, reason, message, annotations);
    }

    /// Records a `Normal` event for a container.
    pub fn container(&self, name: &str, reason: &str, message: impl Into<String>) {
        self.recorder.event(&self.of(name), EventType::Normal, reason, message);
    }

    /// Records a `Warning` event for a container.
    pub fn container_warning(&self, name: &str, reason: &str, message: impl Into<String>) {
        self.recorder.event(&self.of(name), EventType::Warning, reason, message);
    }

    fn of(&self, name: &str) -> ObjectReference {
        let has = |list: &[String]| list.iter().any(|n| n == name);
        let list = match (has(&self.init), has(&self.ephemeral)) {
            (true, _) => "initContainers",
            (_, true) => "ephemeralContainers",
            (false, false) => "containers",
        };
        ObjectReference { field_path: Some(format!("spec.{list}{{{name}}}")), ..self.about.clone() }
    }
}
