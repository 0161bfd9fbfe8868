//! The resources and objects that the workloads use.

use api::{GroupVersionResource, objects::Target};
use serde_json::{Value, json};

use crate::workloads::Options;

/// The image of all pods.
pub const IMAGE: &str = "docker.io/library/kontiki-hello:1";
/// The namespace of most workloads, and the prefix of the other workload namespaces.
pub const NAMESPACE: &str = "load";
/// Services in [`NAMESPACE`] that serve HTTP on port 80 for the whole run. The second is under continuous
/// rollout.
pub const SERVICES: [&str; 2] = ["steady", "rolled"];

pub(crate) const LEDGER_NAMESPACE: &str = "load-ledger";
pub(crate) const QUOTA_NAMESPACE: &str = "load-quota";
pub(crate) const QUOTA_PODS: usize = 3;
/// The Deployment that has a disruption budget.
pub(crate) const GUARDED: &str = "guarded";
pub(crate) const GUARDED_REPLICAS: usize = 3;
pub(crate) const GUARDED_AVAILABLE_MIN: usize = 2;
pub(crate) const STATEFUL_SET: &str = "db";
/// The value of the label `app` on the pods of Jobs.
pub(crate) const JOB_APP: &str = "job";

/// A resource and its kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Kind {
    group: &'static str,
    pub plural: &'static str,
    name: &'static str,
}

const fn kind(group: &'static str, plural: &'static str, name: &'static str) -> Kind {
    Kind { group, plural, name }
}

pub(crate) const BUDGET: Kind = kind("policy", "poddisruptionbudgets", "PodDisruptionBudget");
pub(crate) const CONFIG_MAP: Kind = kind("", "configmaps", "ConfigMap");
pub(crate) const DEFINITION: Kind =
    kind("apiextensions.k8s.io", "customresourcedefinitions", "CustomResourceDefinition");
pub(crate) const DEPLOYMENT: Kind = kind("apps", "deployments", "Deployment");
pub(crate) const JOB: Kind = kind("batch", "jobs", "Job");
pub(crate) const LEASE: Kind = kind("coordination.k8s.io", "leases", "Lease");
pub(crate) const NAMESPACES: Kind = kind("", "namespaces", "Namespace");
pub(crate) const NODE: Kind = kind("", "nodes", "Node");
pub(crate) const POD: Kind = kind("", "pods", "Pod");
pub(crate) const QUOTA: Kind = kind("", "resourcequotas", "ResourceQuota");
pub(crate) const SERVICE: Kind = kind("", "services", "Service");
pub(crate) const SET: Kind = kind("apps", "statefulsets", "StatefulSet");
pub(crate) const SLICE: Kind = kind("discovery.k8s.io", "endpointslices", "EndpointSlice");
pub(crate) const THING: Kind = kind("load.example", "things", "Thing");

impl Kind {
    fn resource(self) -> GroupVersionResource {
        GroupVersionResource::new(self.group, "v1", self.plural)
    }

    pub fn target(self, namespace: &str, name: &str) -> Target {
        Target::new(self.resource(), namespace, name)
    }

    /// Builds an object of this kind from a name and additional fields.
    pub fn manifest(self, name: &str, mut fields: Value) -> Value {
        fields["apiVersion"] = self.resource().api_version().into();
        fields["kind"] = self.name.into();
        fields["metadata"]["name"] = name.into();
        fields
    }
}

pub(crate) fn definition() -> Value {
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    json!({"spec": {
        "group": THING.group,
        "scope": "Namespaced",
        "names": {"plural": THING.plural, "kind": THING.name},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}],
    }})
}

pub(crate) fn template(app: &str, options: &Options) -> Value {
    let tolerate = |key: &str| json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": options.toleration_s});
    let mut spec = json!({
        "containers": [{"name": "main", "image": IMAGE}],
        "terminationGracePeriodSeconds": 2,
        "automountServiceAccountToken": options.containers.is_some(),
        "tolerations": [tolerate("node.kubernetes.io/not-ready"), tolerate("node.kubernetes.io/unreachable")],
    });
    if let Some(containers) = options.containers.filter(|_| SERVICES.contains(&app)) {
        spec["terminationGracePeriodSeconds"] = (containers.drain_s + 2).into();
        let main = &mut spec["containers"][0];
        main["lifecycle"] = json!({"preStop": {"sleep": {"seconds": containers.drain_s}}});
        main["readinessProbe"] =
            json!({"httpGet": {"path": "/healthz", "port": 8080}, "periodSeconds": 3, "timeoutSeconds": 10});
    }
    json!({"metadata": {"labels": {"app": app}}, "spec": spec})
}

/// A Deployment or StatefulSet.
pub(crate) fn replicated(app: &str, replicas: usize, options: &Options) -> Value {
    json!({"spec": {
        "replicas": replicas,
        "revisionHistoryLimit": 1,
        "selector": {"matchLabels": {"app": app}},
        "template": template(app, options),
    }})
}

pub(crate) fn service(app: &str) -> Value {
    json!({"spec": {"selector": {"app": app}, "ports": [{"port": 80, "targetPort": 8080}]}})
}

/// A patch that starts a rollout.
pub(crate) fn new_template(round: u64) -> Value {
    json!({"spec": {"template": {"metadata": {"annotations": {"round": round.to_string()}}}}})
}
