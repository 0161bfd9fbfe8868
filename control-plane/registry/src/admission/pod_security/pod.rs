//! Pod accessors and message formatting shared by the Pod Security checks.

use std::borrow::Cow;

use api::pointer::Pointer as _;
use serde_json::Value;

use crate::strategy::rules::{items, text};

/// A pod or pod template.
#[derive(Clone, Copy)]
pub(super) struct Pod<'a> {
    metadata: Option<&'a Value>,
    pub(super) spec: &'a Value,
}

/// The pod template path of each workload resource that upstream checks.
const TEMPLATES: [(&str, &str, &str); 9] = [
    ("", "pods", ""),
    ("", "podtemplates", "/template"),
    ("", "replicationcontrollers", "/spec/template"),
    ("apps", "daemonsets", "/spec/template"),
    ("apps", "deployments", "/spec/template"),
    ("apps", "replicasets", "/spec/template"),
    ("apps", "statefulsets", "/spec/template"),
    ("batch", "cronjobs", "/spec/jobTemplate/spec/template"),
    ("batch", "jobs", "/spec/template"),
];

impl<'a> Pod<'a> {
    /// Extracts the pod or pod template from an object, if its resource has one.
    pub(super) fn of(group: &str, plural: &str, object: &'a Value) -> Option<Self> {
        let (_, _, pointer) = TEMPLATES.iter().find(|(of, name, _)| (*of, *name) == (group, plural))?;
        let pod = object.at(pointer)?;
        Some(Self { metadata: pod.get("metadata"), spec: pod.get("spec").filter(|spec| spec.is_object())? })
    }

    /// All containers in upstream's order.
    pub(super) fn containers(self) -> impl Iterator<Item = &'a Value> {
        let lists = ["initContainers", "containers", "ephemeralContainers"];
        lists.into_iter().flat_map(move |list| items(self.spec.get(list)))
    }

    /// Returns the names of the containers that match the predicate.
    pub(super) fn containers_matching(self, mut holds: impl FnMut(&'a Value) -> bool) -> Vec<&'a str> {
        self.containers()
            .filter(|&container| holds(container))
            .map(|container| text(container, "/name"))
            .collect()
    }

    pub(super) fn annotations(self) -> impl Iterator<Item = (&'a str, &'a str)> {
        let annotations = self.metadata.and_then(|metadata| metadata.get("annotations"));
        let annotations = annotations.and_then(Value::as_object).into_iter().flatten();
        annotations.map(|(key, value)| (key.as_str(), value.as_str().unwrap_or("")))
    }

    /// Returns message fragments, such as `pod` and `containers "a", "b"`, that name each place where the
    /// security context matches the predicate. The pod comes before its containers.
    pub(super) fn setters(self, mut holds: impl FnMut(&'a Value) -> bool) -> Vec<String> {
        let mut setters = Vec::new();
        if object(self.spec, "securityContext").is_some_and(&mut holds) {
            setters.push("pod".to_owned());
        }
        let containers = self
            .containers_matching(|container| object(container, "securityContext").is_some_and(&mut holds));
        if !containers.is_empty() {
            setters.push(noun_with_names("container", &containers));
        }
        setters
    }
}

/// Returns the field if it is an object.
pub(super) fn object<'a>(parent: &'a Value, field: &str) -> Option<&'a Value> {
    parent.get(field).filter(|value| value.is_object())
}

/// Returns the field if it is a boolean.
pub(super) fn flag(parent: &Value, field: &str) -> Option<bool> {
    parent.get(field)?.as_bool()
}

/// A violation of one control of the Pod Security Standards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Finding {
    /// A short reason that does not depend on the pod.
    pub(super) reason: Cow<'static, str>,
    /// The offending containers or fields of this pod.
    pub(super) detail: String,
}

impl Finding {
    pub(super) fn new(reason: impl Into<Cow<'static, str>>, detail: String) -> Self {
        Self { reason: reason.into(), detail }
    }
}

/// Formats a noun with names: `container "a"` or `containers "a", "b"`.
pub(super) fn noun_with_names(noun: &str, names: &[&str]) -> String {
    format!("{} {}", plural(noun, names.len()), quoted(names.iter().copied()))
}

pub(super) fn plural(noun: &str, count: usize) -> String {
    if count == 1 { noun.to_owned() } else { format!("{noun}s") }
}

/// Formats a quoted, comma-separated list: `"a", "b"`.
pub(super) fn quoted<'a>(words: impl IntoIterator<Item = &'a str>) -> String {
    let words: Vec<String> = words.into_iter().map(|word| format!("\"{word}\"")).collect();
    words.join(", ")
}
