//! The objects that a pod references: its service account, Secrets, ConfigMaps and claims.
//!
//! The node authorizer and NodeRestriction share this list. The node authorizer lets a node read the Secrets
//! that its pods reference. NodeRestriction therefore rejects mirror pods with references, which would let a
//! node read anything. A field known to only one of the two would be a vulnerability, so a test checks the
//! list against the Pod schema.

use api::meta;
use serde_json::Value;

/// Marks pods that mirror a node's static pods.
pub const MIRROR: &str = "kubernetes.io/config.mirror";

/// References in a pod `spec`, as (resource, path). `*` matches every list item.
const IN_SPEC: &[(&str, &str)] = &[
    ("serviceaccounts", "serviceAccountName"),
    ("serviceaccounts", "serviceAccount"),
    ("secrets", "imagePullSecrets/*/name"),
    ("resourceclaims", "resourceClaims/*/resourceClaimName"),
    ("resourceclaimtemplates", "resourceClaims/*/resourceClaimTemplateName"),
];

/// References in each init, regular and ephemeral container.
const IN_CONTAINER: &[(&str, &str)] = &[
    ("secrets", "env/*/valueFrom/secretKeyRef/name"),
    ("secrets", "envFrom/*/secretRef/name"),
    ("configmaps", "env/*/valueFrom/configMapKeyRef/name"),
    ("configmaps", "envFrom/*/configMapRef/name"),
];

/// The volume fields that name another object, as (resource, field path).
const IN_VOLUME: &[(&str, &str)] = &[
    ("secrets", "secret/secretName"),
    ("secrets", "projected/sources/*/secret/name"),
    ("secrets", "azureFile/secretName"),
    ("secrets", "cephfs/secretRef/name"),
    ("secrets", "cinder/secretRef/name"),
    ("secrets", "csi/nodePublishSecretRef/name"),
    ("secrets", "flexVolume/secretRef/name"),
    ("secrets", "iscsi/secretRef/name"),
    ("secrets", "rbd/secretRef/name"),
    ("secrets", "scaleIO/secretRef/name"),
    ("secrets", "storageos/secretRef/name"),
    ("configmaps", "configMap/name"),
    ("configmaps", "projected/sources/*/configMap/name"),
    ("persistentvolumeclaims", "persistentVolumeClaim/claimName"),
    ("endpoints", "glusterfs/endpoints"),
];

const CONTAINER_LISTS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];

/// Volume types that need no API access. All other types, including future ones, are forbidden in mirror
/// pods.
const LOCAL_VOLUMES: &[&str] = &[
    "awsElasticBlockStore",
    "azureDisk",
    "cephfs",
    "cinder",
    "downwardAPI",
    "emptyDir",
    "fc",
    "flexVolume",
    "flocker",
    "gcePersistentDisk",
    "gitRepo",
    "hostPath",
    "image",
    "iscsi",
    "nfs",
    "photonPersistentDisk",
    "portworxVolume",
    "quobyte",
    "rbd",
    "scaleIO",
    "storageos",
    "vsphereVolume",
];

/// An object that a pod references, in the pod's namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reference<'a> {
    /// The plural resource name in the core or `resource.k8s.io` group, such as `secrets`.
    pub resource: &'static str,
    /// The object's name. Never empty.
    pub name: &'a str,
}

/// Returns all of a pod's references, in no particular order. For generic ephemeral volumes, whose claims are
/// named after the pod, see [`ephemeral_claims`].
pub fn of(pod: &Value) -> Vec<Reference<'_>> {
    let mut found = Vec::new();
    let Some(spec) = pod.get("spec") else { return found };
    collect(spec, IN_SPEC, &mut found);
    for container in CONTAINER_LISTS.into_iter().flat_map(|list| items(spec, list)) {
        collect(container, IN_CONTAINER, &mut found);
    }
    for volume in items(spec, "volumes") {
        collect(volume, IN_VOLUME, &mut found);
    }
    found
}

/// Whether the pod is a mirror pod, created by a node for one of its static pods.
pub fn is_mirror(pod: &Value) -> bool {
    meta::annotation(pod, MIRROR).is_some()
}

/// Returns the claim names of the pod's generic ephemeral volumes.
pub fn ephemeral_claims(pod: &Value) -> impl Iterator<Item = String> {
    let volumes = pod.get("spec").into_iter().flat_map(|spec| items(spec, "volumes"));
    volumes.filter_map(|volume| ephemeral_claim(pod, volume))
}

/// Returns the claim name if the volume is a generic ephemeral volume.
pub fn ephemeral_claim(pod: &Value, volume: &Value) -> Option<String> {
    volume.get("ephemeral").filter(|source| !source.is_null())?;
    let volume = volume.get("name").and_then(Value::as_str).unwrap_or_default();
    Some(format!("{}-{volume}", meta::name(pod)))
}

/// Describes the pod's first dependency on an API object. Returns `None` if a node can run the pod without
/// the API.
pub fn first_api_dependency(pod: &Value) -> Option<String> {
    if let Some(reference) = of(pod).first() {
        return Some(reference.resource.to_owned());
    }
    let spec = pod.get("spec")?;
    if items(spec, "resourceClaims").next().is_some() {
        return Some("resourceclaims".to_owned());
    }
    items(spec, "volumes").find_map(needed_by_volume)
}

fn needed_by_volume(volume: &Value) -> Option<String> {
    let sources = volume.as_object()?.iter().filter(|(name, source)| *name != "name" && !source.is_null());
    let mut sources = sources.map(|(name, source)| (name.as_str(), source));
    sources.find_map(|(kind, source)| match kind {
        "projected" => items(source, "sources").find_map(|of| {
            let kinds = of.as_object()?.iter().filter(|(_, source)| !source.is_null());
            let mut needing = kinds.filter(|(kind, _)| *kind != "downwardAPI");
            let unknown = of["downwardAPI"].is_null().then_some("unknown sources");
            let kind = needing.next().map(|(kind, _)| kind.as_str()).or(unknown)?;
            Some(format!("{kind} (via projected volumes)"))
        }),
        kind if LOCAL_VOLUMES.contains(&kind) => None,
        kind => Some(format!("{kind} volumes")),
    })
}

fn collect<'a>(of: &'a Value, places: &[(&'static str, &str)], found: &mut Vec<Reference<'a>>) {
    for (resource, path) in places {
        follow(of, path, &mut |name| {
            if !name.is_empty() {
                found.push(Reference { resource, name });
            }
        });
    }
}

/// Calls `found` with each string at the path.
fn follow<'a>(value: &'a Value, path: &str, found: &mut dyn FnMut(&'a str)) {
    if path.is_empty() {
        if let Some(text) = value.as_str() {
            found(text);
        }
        return;
    }
    let (step, rest) = path.split_once('/').unwrap_or((path, ""));
    if step == "*" {
        value.as_array().into_iter().flatten().for_each(|item| follow(item, rest, found));
    } else if let Some(field) = value.get(step) {
        follow(field, rest, found);
    }
}

fn items<'a>(of: &'a Value, list: &str) -> impl Iterator<Item = &'a Value> {
    of.get(list).and_then(Value::as_array).into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use api::{
        GroupVersionKind,
        schema::{Shape, Table, TypeId},
    };
    use serde_json::json;

    use super::*;

    #[test]
    fn every_way_to_name_an_object_is_found() {
        let pod = json!({"metadata": {"name": "p"}, "spec": {
            "serviceAccountName": "account",
            "imagePullSecrets": [{"name": "pull"}],
            "volumes": [
                {"name": "a", "secret": {"secretName": "volume"}},
                {"name": "b", "projected": {"sources": [{"secret": {"name": "projected"}}, {"configMap": {"name": "settings"}}]}},
                {"name": "c", "csi": {"driver": "x", "nodePublishSecretRef": {"name": "publish"}}},
                {"name": "d", "persistentVolumeClaim": {"claimName": "claim"}},
                {"name": "e", "ephemeral": {"volumeClaimTemplate": {}}},
            ],
            "containers": [{"env": [{"name": "E", "valueFrom": {"secretKeyRef": {"name": "variable", "key": "k"}}}]}],
            "ephemeralContainers": [{"envFrom": [{"configMapRef": {"name": "all"}}, {"secretRef": {"name": ""}}]}],
        }});
        let found = of(&pod);
        let names = |resource: &str| -> Vec<&str> {
            found.iter().filter(|of| of.resource == resource).map(|of| of.name).collect()
        };
        assert_eq!(names("secrets"), ["pull", "variable", "volume", "projected", "publish"]);
        assert_eq!(names("configmaps"), ["all", "settings"]);
        assert_eq!(
            (names("serviceaccounts"), names("persistentvolumeclaims")),
            (vec!["account"], vec!["claim"])
        );
        assert_eq!(ephemeral_claims(&pod).collect::<Vec<_>>(), ["p-e"]);
    }

    #[test]
    fn detects_api_dependencies_of_pods() {
        let table = [
            (json!({}), None),
            (
                json!({"volumes": [{"name": "v", "hostPath": {"path": "/x"}}, {"name": "w", "emptyDir": {}}]}),
                None,
            ),
            (json!({"volumes": [{"name": "v", "projected": {"sources": [{"downwardAPI": {}}]}}]}), None),
            (
                json!({"volumes": [{"name": "v", "projected": {"sources": [{}]}}]}),
                Some("unknown sources (via projected volumes)"),
            ),
            (json!({"serviceAccount": "boss"}), Some("serviceaccounts")),
            (json!({"volumes": [{"name": "v", "csi": {"driver": "x"}}]}), Some("csi volumes")),
            (json!({"volumes": [{"name": "v", "invention": {}}]}), Some("invention volumes")),
            (json!({"volumes": [{"name": "v", "ephemeral": {}}]}), Some("ephemeral volumes")),
            (json!({"resourceClaims": [{"name": "gpu"}]}), Some("resourceclaims")),
            (
                json!({"volumes": [{"name": "v", "projected": {"sources": [{"serviceAccountToken": {"path": "t"}}]}}]}),
                Some("serviceAccountToken (via projected volumes)"),
            ),
        ];
        for (spec, expect) in table {
            assert_eq!(first_api_dependency(&json!({"spec": spec})).as_deref(), expect, "{spec}");
        }
    }

    /// Schema types whose `name` field references another object.
    const NAMING: [&str; 9] = [
        "LocalObjectReference",
        "SecretKeySelector",
        "SecretEnvSource",
        "ConfigMapKeySelector",
        "ConfigMapEnvSource",
        "SecretReference",
        "SecretProjection",
        "ConfigMapProjection",
        "ConfigMapVolumeSource",
    ];

    #[test]
    fn no_reference_of_the_schema_is_forgotten() {
        let table = Table::builtin();
        let pod = table.kind(&GroupVersionKind::new("", "v1", "Pod")).expect("pods have a schema");
        let mut missing = Vec::new();
        let spec = table.field(pod, "spec").expect("pods have a spec").ty;
        walk(table, spec, &mut String::new(), 0, &mut |path| {
            let path = path.trim_start_matches('/');
            let in_list = |lists: &[&str]| lists.iter().find_map(|l| path.strip_prefix(&format!("{l}/*/")));
            let known = match (in_list(&CONTAINER_LISTS), in_list(&["volumes"])) {
                (Some(rest), _) => IN_CONTAINER.iter().any(|(_, place)| *place == rest),
                (_, Some(rest)) => IN_VOLUME.iter().any(|(_, place)| *place == rest),
                _ => IN_SPEC.iter().any(|(_, place)| *place == path),
            };
            if !known {
                missing.push(path.to_owned());
            }
        });
        assert!(missing.is_empty(), "a pod names objects here, too: {missing:?}");
    }

    fn walk(table: &Table, id: TypeId, path: &mut String, depth: usize, found: &mut impl FnMut(&str)) {
        assert!(depth < 32, "the schema of a pod has no circles: {path}");
        let ty = table.get(id);
        if NAMING.contains(&ty.short_name()) {
            found(&format!("{path}/name"));
            return;
        }
        let length = path.len();
        match &ty.shape {
            Shape::Object { fields, .. } => {
                for field in fields {
                    path.push('/');
                    path.push_str(&field.name);
                    walk(table, field.ty, path, depth + 1, found);
                    path.truncate(length);
                }
            }
            Shape::List { item, .. } => {
                path.push_str("/*");
                walk(table, *item, path, depth + 1, found);
                path.truncate(length);
            }
            _ => {}
        }
    }
}
