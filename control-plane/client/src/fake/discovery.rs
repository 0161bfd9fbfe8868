//! Discovery for the fake server: common built-in kinds, stored CRDs, and resources added by tests.

use api::{
    GroupVersionResource,
    discovery::{ApiResource, Discovery},
};
use serde_json::Value;

use super::state::State;

const VERBS: &[&str] = &["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"];
const DEFINITIONS: &str = "customresourcedefinitions";

/// The built-in resources as (group, plural, kind, namespaced). All have version `v1`.
const BUILT_IN: &[(&str, &str, &str, bool)] = &[
    ("", "configmaps", "ConfigMap", true),
    ("", "endpoints", "Endpoints", true),
    ("", "events", "Event", true),
    ("", "namespaces", "Namespace", false),
    ("", "nodes", "Node", false),
    ("", "persistentvolumeclaims", "PersistentVolumeClaim", true),
    ("", "persistentvolumes", "PersistentVolume", false),
    ("", "pods", "Pod", true),
    ("", "replicationcontrollers", "ReplicationController", true),
    ("", "resourcequotas", "ResourceQuota", true),
    ("", "secrets", "Secret", true),
    ("", "serviceaccounts", "ServiceAccount", true),
    ("", "services", "Service", true),
    ("apiextensions.k8s.io", DEFINITIONS, "CustomResourceDefinition", false),
    ("apiregistration.k8s.io", "apiservices", "APIService", false),
    ("apps", "controllerrevisions", "ControllerRevision", true),
    ("apps", "daemonsets", "DaemonSet", true),
    ("apps", "deployments", "Deployment", true),
    ("apps", "replicasets", "ReplicaSet", true),
    ("apps", "statefulsets", "StatefulSet", true),
    ("batch", "cronjobs", "CronJob", true),
    ("batch", "jobs", "Job", true),
    ("coordination.k8s.io", "leases", "Lease", true),
    ("discovery.k8s.io", "endpointslices", "EndpointSlice", true),
    ("policy", "poddisruptionbudgets", "PodDisruptionBudget", true),
    ("rbac.authorization.k8s.io", "clusterrolebindings", "ClusterRoleBinding", false),
    ("rbac.authorization.k8s.io", "clusterroles", "ClusterRole", false),
    ("rbac.authorization.k8s.io", "rolebindings", "RoleBinding", true),
    ("rbac.authorization.k8s.io", "roles", "Role", true),
    ("resource.k8s.io", "resourceclaims", "ResourceClaim", true),
];

pub(super) fn discover(state: &State) -> Discovery {
    let built_in = BUILT_IN.iter().map(|&(group, plural, kind, namespaced)| {
        ApiResource::new(GroupVersionResource::new(group, "v1", plural), kind, namespaced, VERBS)
    });
    let definitions = state.objects.iter().filter(|(key, _)| key.0.resource == DEFINITIONS);
    let custom = definitions.flat_map(|(_, definition)| served_versions(&definition["spec"]));
    let mut resources: Vec<ApiResource> = built_in.chain(custom).chain(state.served.clone()).collect();
    resources.retain(|one| {
        !state
            .failed
            .iter()
            .any(|failed| failed.group == one.resource.group && failed.version == one.resource.version)
    });
    Discovery::new(resources, state.failed.clone())
}

fn served_versions(spec: &Value) -> Vec<ApiResource> {
    let text = |pointer: &str| spec.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
    let served =
        spec["versions"].as_array().into_iter().flatten().filter(|version| version["served"] == true);
    let resources = served.map(|version| {
        let name = version["name"].as_str().unwrap_or_default();
        let resource = GroupVersionResource::new(text("/group"), name, text("/names/plural"));
        let mut one = ApiResource::new(resource, text("/names/kind"), spec["scope"] == "Namespaced", VERBS);
        one.custom = true;
        one.storage_version = version["storage"] == true;
        one
    });
    resources.collect()
}
