//! The problem types produced by the overview rules.

use std::borrow::Cow;

use api::GroupVersionResource;
use jiff::Timestamp;
use serde::Serialize;

use super::limits::CAUSE_CHARS_MAX;

/// A built-in kind that the problem detection rules read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Kind {
    pub(super) group: &'static str,
    pub(super) kind: &'static str,
    pub(super) resource: &'static str,
}

impl Kind {
    pub(super) const API_SERVICE: Self = Self::new("apiregistration.k8s.io", "APIService", "apiservices");
    pub(super) const AUTOSCALER: Self =
        Self::new("autoscaling", "HorizontalPodAutoscaler", "horizontalpodautoscalers");
    pub(super) const CLAIM: Self = Self::new("", "PersistentVolumeClaim", "persistentvolumeclaims");
    pub(super) const CONFIG_MAP: Self = Self::new("", "ConfigMap", "configmaps");
    pub(super) const CRON_JOB: Self = Self::new("batch", "CronJob", "cronjobs");
    pub(super) const DAEMON_SET: Self = Self::new("apps", "DaemonSet", "daemonsets");
    pub(super) const DEPLOYMENT: Self = Self::new("apps", "Deployment", "deployments");
    pub(super) const ENDPOINT_SLICE: Self = Self::new("discovery.k8s.io", "EndpointSlice", "endpointslices");
    pub(super) const EVENT: Self = Self::new("", "Event", "events");
    pub(super) const INGRESS: Self = Self::new("networking.k8s.io", "Ingress", "ingresses");
    pub(super) const INGRESS_CLASS: Self = Self::new("networking.k8s.io", "IngressClass", "ingressclasses");
    pub(super) const JOB: Self = Self::new("batch", "Job", "jobs");
    pub(super) const MUTATING_WEBHOOKS: Self = Self::new(
        "admissionregistration.k8s.io",
        "MutatingWebhookConfiguration",
        "mutatingwebhookconfigurations",
    );
    pub(super) const NAMESPACE: Self = Self::new("", "Namespace", "namespaces");
    pub(super) const NODE: Self = Self::new("", "Node", "nodes");
    pub(super) const POD: Self = Self::new("", "Pod", "pods");
    pub(super) const REPLICA_SET: Self = Self::new("apps", "ReplicaSet", "replicasets");
    pub(super) const SECRET: Self = Self::new("", "Secret", "secrets");
    pub(super) const SERVICE: Self = Self::new("", "Service", "services");
    pub(super) const STATEFUL_SET: Self = Self::new("apps", "StatefulSet", "statefulsets");
    pub(super) const STORAGE_CLASS: Self = Self::new("storage.k8s.io", "StorageClass", "storageclasses");
    pub(super) const VALIDATING_WEBHOOKS: Self = Self::new(
        "admissionregistration.k8s.io",
        "ValidatingWebhookConfiguration",
        "validatingwebhookconfigurations",
    );
    pub(super) const VOLUME: Self = Self::new("", "PersistentVolume", "persistentvolumes");

    const fn new(group: &'static str, kind: &'static str, resource: &'static str) -> Self {
        Self { group, kind, resource }
    }

    pub(super) fn resource(self) -> GroupVersionResource {
        GroupVersionResource::new(self.group, "v1", self.resource)
    }

    pub(super) fn any(self) -> AnyKind {
        AnyKind { group: self.group.into(), kind: self.kind.into(), resource: self.resource.into() }
    }

    pub(super) fn named(self, namespace: &str, name: &str) -> Reference {
        self.any().named(namespace, name)
    }
}

/// A built-in or custom kind.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub(super) struct AnyKind {
    pub(super) group: Cow<'static, str>,
    pub(super) kind: Cow<'static, str>,
    pub(super) resource: Cow<'static, str>,
}

impl AnyKind {
    pub(super) fn named(self, namespace: &str, name: &str) -> Reference {
        Reference { kind: self, namespace: namespace.to_owned(), name: name.to_owned() }
    }
}

/// A reference to an object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub(super) struct Reference {
    #[serde(flatten)]
    pub(super) kind: AnyKind,
    pub(super) namespace: String,
    pub(super) name: String,
}

impl std::fmt::Display for Reference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let separator = if self.namespace.is_empty() { "" } else { "/" };
        write!(f, "{} {}{separator}{}", self.kind.kind, self.namespace, self.name)
    }
}

/// The severity of a problem, in display order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Severity {
    Critical,
    Warning,
}

/// A problem detected in the cluster.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Problem {
    pub(super) severity: Severity,
    /// The one-word identifier of the rule that detected the problem.
    pub(super) reason: &'static str,
    /// A one-sentence description.
    pub(super) summary: String,
    /// A one-sentence cause, or empty if unknown.
    pub(super) cause: String,
    pub(super) since: Option<Timestamp>,
    /// The affected object, or `None` for a server problem.
    pub(super) object: Option<Reference>,
    /// The name of one affected pod.
    pub(super) pod: Option<String>,
    /// The ConfigMaps and Secrets that `pod` uses. A change to one of them may also be the cause.
    pub(super) uses: Vec<Reference>,
    /// The kinds that the problem was derived from. To see the problem, a user must be able to list all of
    /// them in its namespace.
    #[serde(skip)]
    pub(super) sources: Vec<AnyKind>,
    /// Selects Events that may give more detail about the cause.
    #[serde(skip)]
    pub(super) topic: Option<Topic>,
    /// The message of the newest Event that matches `topic`, shown only to users who can list Events.
    #[serde(skip)]
    pub(super) event: Option<String>,
}

/// Selects warning Events by involved object and reason.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Topic {
    pub(super) uid: String,
    pub(super) reason: &'static str,
}

impl Problem {
    /// Creates a problem about a server, visible to users who can list nodes.
    pub(super) fn of_server(severity: Severity, reason: &'static str, summary: String) -> Self {
        let (cause, uses, sources) = (String::new(), Vec::new(), vec![Kind::NODE.any()]);
        Self {
            severity,
            reason,
            summary,
            cause,
            since: None,
            object: None,
            pod: None,
            uses,
            sources,
            topic: None,
            event: None,
        }
    }

    /// Creates a problem derived only from the object itself.
    pub(super) fn of(object: Reference, severity: Severity, reason: &'static str, summary: String) -> Self {
        Self {
            sources: vec![object.kind.clone()],
            object: Some(object),
            ..Self::of_server(severity, reason, summary)
        }
    }

    pub(super) fn because(self, cause: &str) -> Self {
        Self { cause: truncate_cause(cause), ..self }
    }

    pub(super) fn since(self, since: Option<Timestamp>) -> Self {
        Self { since, ..self }
    }

    pub(super) fn namespace(&self) -> &str {
        self.object.as_ref().map_or("", |object| &object.namespace)
    }
}

/// Trims a cause and truncates it to `CAUSE_CHARS_MAX` characters.
pub(super) fn truncate_cause(cause: &str) -> String {
    let mut characters = cause.trim().chars();
    let mut short: String = characters.by_ref().take(CAUSE_CHARS_MAX).collect();
    short.extend(characters.next().map(|_| '…'));
    short
}
