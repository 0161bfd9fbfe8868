//! The built-in resources whose objects belong to a namespace or to each other, and those that CRDs add.
//!
//! A table, because a plugin has no discovery over gRPC. Deleting a namespace and collecting garbage go
//! through it.

use std::sync::Arc;

use api::{
    GroupVersionResource, Reason, Status,
    known_bugs::{self, Bug},
    objects::{Objects, Target},
};
use client::{
    Informer, Informers,
    informer::{Cached, Selection},
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;

/// A resource and its kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Kind {
    pub(crate) resource: GroupVersionResource,
    pub(crate) kind: String,
    pub(crate) namespaced: bool,
}

impl Kind {
    /// Group and version as objects write them.
    pub(crate) fn api_version(&self) -> String {
        let (group, version) = (&self.resource.group, &self.resource.version);
        if group.is_empty() { version.clone() } else { format!("{group}/{version}") }
    }
}

const ADMISSION: &str = "admissionregistration.k8s.io";

/// Group, version, plural, kind. Events are last: they tell what happened to the others.
const NAMESPACED: &[(&str, &str, &str, &str)] = &[
    ("apps", "v1", "deployments", "Deployment"),
    ("apps", "v1", "statefulsets", "StatefulSet"),
    ("apps", "v1", "daemonsets", "DaemonSet"),
    ("apps", "v1", "replicasets", "ReplicaSet"),
    ("apps", "v1", "controllerrevisions", "ControllerRevision"),
    ("batch", "v1", "cronjobs", "CronJob"),
    ("batch", "v1", "jobs", "Job"),
    ("", "v1", "replicationcontrollers", "ReplicationController"),
    ("", "v1", "pods", "Pod"),
    ("", "v1", "podtemplates", "PodTemplate"),
    ("", "v1", "services", "Service"),
    ("", "v1", "endpoints", "Endpoints"),
    ("discovery.k8s.io", "v1", "endpointslices", "EndpointSlice"),
    ("", "v1", "configmaps", "ConfigMap"),
    ("", "v1", "secrets", "Secret"),
    ("", "v1", "serviceaccounts", "ServiceAccount"),
    ("", "v1", "persistentvolumeclaims", "PersistentVolumeClaim"),
    ("", "v1", "limitranges", "LimitRange"),
    ("", "v1", "resourcequotas", "ResourceQuota"),
    ("autoscaling", "v2", "horizontalpodautoscalers", "HorizontalPodAutoscaler"),
    ("policy", "v1", "poddisruptionbudgets", "PodDisruptionBudget"),
    ("networking.k8s.io", "v1", "ingresses", "Ingress"),
    ("networking.k8s.io", "v1", "networkpolicies", "NetworkPolicy"),
    ("rbac.authorization.k8s.io", "v1", "roles", "Role"),
    ("rbac.authorization.k8s.io", "v1", "rolebindings", "RoleBinding"),
    ("coordination.k8s.io", "v1", "leases", "Lease"),
    ("storage.k8s.io", "v1", "csistoragecapacities", "CSIStorageCapacity"),
    ("resource.k8s.io", "v1", "resourceclaims", "ResourceClaim"),
    ("resource.k8s.io", "v1", "resourceclaimtemplates", "ResourceClaimTemplate"),
    ("", "v1", "events", "Event"),
];

/// All but `ipaddresses`, of which each Service has one or two: they go with it in another way.
const CLUSTER: &[(&str, &str, &str, &str)] = &[
    ("", "v1", "namespaces", "Namespace"),
    ("", "v1", "nodes", "Node"),
    ("", "v1", "persistentvolumes", "PersistentVolume"),
    ("rbac.authorization.k8s.io", "v1", "clusterroles", "ClusterRole"),
    ("rbac.authorization.k8s.io", "v1", "clusterrolebindings", "ClusterRoleBinding"),
    ("storage.k8s.io", "v1", "storageclasses", "StorageClass"),
    ("storage.k8s.io", "v1", "csinodes", "CSINode"),
    ("storage.k8s.io", "v1", "volumeattachments", "VolumeAttachment"),
    ("apiextensions.k8s.io", "v1", "customresourcedefinitions", "CustomResourceDefinition"),
    ("apiregistration.k8s.io", "v1", "apiservices", "APIService"),
    (ADMISSION, "v1", "mutatingwebhookconfigurations", "MutatingWebhookConfiguration"),
    (ADMISSION, "v1", "validatingwebhookconfigurations", "ValidatingWebhookConfiguration"),
    (ADMISSION, "v1", "mutatingadmissionpolicies", "MutatingAdmissionPolicy"),
    (ADMISSION, "v1", "mutatingadmissionpolicybindings", "MutatingAdmissionPolicyBinding"),
    (ADMISSION, "v1", "validatingadmissionpolicies", "ValidatingAdmissionPolicy"),
    (ADMISSION, "v1", "validatingadmissionpolicybindings", "ValidatingAdmissionPolicyBinding"),
    ("certificates.k8s.io", "v1", "certificatesigningrequests", "CertificateSigningRequest"),
    ("networking.k8s.io", "v1", "ingressclasses", "IngressClass"),
    ("networking.k8s.io", "v1", "servicecidrs", "ServiceCIDR"),
    ("storage.k8s.io", "v1", "csidrivers", "CSIDriver"),
    ("storage.k8s.io", "v1", "volumeattributesclasses", "VolumeAttributesClass"),
    ("scheduling.k8s.io", "v1", "priorityclasses", "PriorityClass"),
    ("node.k8s.io", "v1", "runtimeclasses", "RuntimeClass"),
    ("resource.k8s.io", "v1", "deviceclasses", "DeviceClass"),
    ("resource.k8s.io", "v1", "resourceslices", "ResourceSlice"),
    ("flowcontrol.apiserver.k8s.io", "v1", "flowschemas", "FlowSchema"),
    ("flowcontrol.apiserver.k8s.io", "v1", "prioritylevelconfigurations", "PriorityLevelConfiguration"),
];

/// Built-in resources that are not followed for ownership: they change often and nobody owns them.
const NEVER_OWNED: [&str; 1] = ["events"];

/// All kinds: the table, and the CRDs present.
#[derive(Clone)]
pub(crate) struct Kinds {
    definitions: Informer<Definition>,
}

impl Kinds {
    pub(crate) fn new(informers: &Informers) -> Self {
        Self { definitions: informers.custom(&definitions(), Selection::default()) }
    }

    /// Everything that lives in namespaces, in the order in which it should be deleted.
    pub(crate) fn namespaced(&self) -> Vec<Kind> {
        let custom = self.definitions.list();
        let custom = custom.iter().filter_map(|d| d.kind()).filter(|k| k.namespaced);
        custom.chain(NAMESPACED.iter().map(|row| built_in(row, true))).collect()
    }

    /// Built-in kinds that may own or be owned.
    pub(crate) fn ownable() -> Vec<Kind> {
        let rows = NAMESPACED
            .iter()
            .map(|row| built_in(row, true))
            .chain(CLUSTER.iter().map(|row| built_in(row, false)));
        rows.filter(|kind| !NEVER_OWNED.contains(&kind.resource.resource.as_str())).collect()
    }

    /// The CRDs, to follow them.
    pub(crate) fn definitions(&self) -> &Informer<Definition> {
        &self.definitions
    }

    /// The kind of a resource.
    pub(crate) fn of(&self, resource: &GroupVersionResource) -> Option<Kind> {
        let same = |kind: &Kind| kind.resource == *resource;
        Self::ownable().into_iter().chain(self.definitions.list().iter().filter_map(|d| d.kind())).find(same)
    }

    /// Where objects of this apiVersion and kind live; any version of a group will do.
    pub(crate) fn find(&self, api_version: &str, kind: &str) -> Option<Kind> {
        let group = api_version.split_once('/').map_or("", |(group, _)| group);
        let of = |rows: &[(&str, &str, &str, &str)], namespaced| {
            rows.iter().find(|row| row.0 == group && row.3 == kind).map(|row| built_in(row, namespaced))
        };
        of(NAMESPACED, true).or_else(|| of(CLUSTER, false)).or_else(|| {
            let definitions = self.definitions.list();
            let found = definitions.iter().find(|d| d.spec.group == group && d.spec.names.kind == kind);
            found.and_then(|d| d.kind())
        })
    }
}

fn definitions() -> GroupVersionResource {
    GroupVersionResource::new("apiextensions.k8s.io", "v1", "customresourcedefinitions")
}

/// Whether a failure proves that what was asked for does not exist. A 404 that names no object only says that the server does not
/// serve the resource in this version; while its definition is established, objects may well be stored.
pub(crate) async fn proves_absence(
    objects: &dyn Objects,
    resource: &GroupVersionResource,
    status: &Status,
) -> bool {
    if !status.is(Reason::NotFound) {
        return false;
    }
    if status.details.as_ref().is_some_and(|details| !details.name.is_empty()) || known_bugs::is_on(Bug::K5) {
        return true;
    }
    let name = format!("{}.{}", resource.resource, resource.group);
    match objects.get(&Target::new(definitions(), "", name.trim_end_matches('.'))).await {
        Ok(body) => serde_json::from_slice::<serde_json::Value>(&body).is_ok_and(|definition| {
            let mut conditions = definition["status"]["conditions"].as_array().into_iter().flatten();
            !conditions.any(|condition| condition["type"] == "Established" && condition["status"] == "True")
        }),
        Err(status) => status.is(Reason::NotFound),
    }
}

fn built_in(row: &(&str, &str, &str, &str), namespaced: bool) -> Kind {
    Kind { resource: GroupVersionResource::new(row.0, row.1, row.2), kind: row.3.to_owned(), namespaced }
}

/// What we need of a CustomResourceDefinition.
#[derive(Debug, Deserialize)]
pub(crate) struct Definition {
    #[serde(default)]
    metadata: ObjectMeta,
    spec: DefinitionSpec,
}

#[derive(Debug, Deserialize)]
struct DefinitionSpec {
    group: String,
    names: Names,
    scope: String,
    #[serde(default)]
    versions: Vec<Version>,
}

#[derive(Debug, Deserialize)]
struct Names {
    plural: String,
    kind: String,
}

#[derive(Debug, Deserialize)]
struct Version {
    name: String,
    #[serde(default)]
    served: bool,
    #[serde(default)]
    storage: bool,
}

impl Cached for Definition {
    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

impl Definition {
    /// The resource it adds, in a version that is served.
    pub(crate) fn kind(self: &Arc<Self>) -> Option<Kind> {
        // The stored version can be read without a conversion webhook.
        let served = || self.spec.versions.iter().filter(|v| v.served);
        let version = served().find(|v| v.storage).or_else(|| served().next())?;
        Some(Kind {
            resource: GroupVersionResource::new(&self.spec.group, &version.name, &self.spec.names.plural),
            kind: self.spec.names.kind.clone(),
            namespaced: self.spec.scope == "Namespaced",
        })
    }
}

#[cfg(test)]
mod tests {
    use api::objects::WriteOptions;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn an_unknown_resource_proves_nothing_while_its_definition_is_established() {
        let (objects, boats) =
            (client::fake::Objects::new(), GroupVersionResource::new("example.com", "v1", "boats"));
        let (unknown, options) = (Status::no_such_resource(), WriteOptions::default());
        assert!(proves_absence(&objects, &boats, &unknown).await);
        let definition = json!({"metadata": {"name": "boats.example.com"},
            "status": {"conditions": [{"type": "Established", "status": "True"}]}});
        let target = Target::new(definitions(), "", "");
        objects.create(&target, definition.to_string().into(), &options).await.unwrap();
        assert!(!proves_absence(&objects, &boats, &unknown).await);
        assert!(proves_absence(&objects, &boats, &Status::not_found(&boats.group_resource(), "a")).await);
    }
}
