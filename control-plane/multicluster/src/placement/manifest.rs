//! What a member is sent of an object at the hub. Pure.

use serde_json::{Value, json};

use super::kinds::{Manifest, Override};

/// Prefixes of the labels and annotations that say something about one cluster only.
const LOCAL_KEYS: [&str; 7] = [
    "kubectl.kubernetes.io/last-applied-configuration",
    "deployment.kubernetes.io/",
    "deprecated.daemonset.template.generation",
    "multicluster.kontiki.io/",
    "pv.kubernetes.io/",
    "volume.kubernetes.io/",
    "volume.beta.kubernetes.io/storage-provisioner",
];
/// Volumes that hold nothing which a pod in another cluster would miss.
const STATELESS_VOLUMES: [&str; 6] = ["configMap", "secret", "projected", "downwardAPI", "emptyDir", "image"];

/// Whether the object is somebody's own work, and not something that each cluster makes for itself.
pub(super) fn is_placeable(object: &Value) -> bool {
    let owners = object["metadata"]["ownerReferences"].as_array();
    let is_generated = match object["kind"].as_str() {
        Some("Secret") => object["type"] == "kubernetes.io/service-account-token",
        Some("ConfigMap") => api::meta::name(object) == "kube-root-ca.crt",
        Some("ServiceAccount") => api::meta::name(object) == "default",
        _ => false,
    };
    !is_generated
        && !api::meta::is_terminating(object)
        && !owners.into_iter().flatten().any(|owner| owner["controller"] == true)
}

/// The object without what the hub has allocated or observed, with the overrides for this cluster.
pub(super) fn render(source: &Manifest, overrides: &[Override], cluster: &str) -> Result<Manifest, String> {
    let mut object = without_allocations(essence(&source.object));
    let applies = |one: &&Override| {
        one.cluster == cluster
            && one.resource == source.of.resource
            && one.name.as_ref().is_none_or(|name| name == source.name())
    };
    for one in overrides.iter().filter(applies) {
        let refuse = |why: &str| format!("the override of {} for cluster {cluster} {why}", source.id());
        object = api::patch::json(&object, &one.patch)
            .map_err(|why| refuse(&format!("fails: {}", why.message)))?;
        let identity = ["/apiVersion", "/kind", "/metadata/name", "/metadata/namespace"];
        if identity.iter().any(|field| object.pointer(field) != source.object.pointer(field)) {
            return Err(refuse("changes its kind, name or namespace"));
        }
        if source.of.is_deployments() && !object["spec"].is_object() {
            return Err(refuse("removes its spec"));
        }
    }
    Ok(Manifest { of: source.of.clone(), object: essence(&object) })
}

/// The object without its status, and with no metadata but name, namespace, labels and annotations.
pub(super) fn essence(object: &Value) -> Value {
    let mut fields = object.as_object().cloned().unwrap_or_default();
    fields.remove("status");
    let mut metadata = json!({"name": api::meta::name(object), "namespace": api::meta::namespace(object)});
    for map in ["labels", "annotations"] {
        let mut entries = object["metadata"][map].as_object().cloned().unwrap_or_default();
        entries.retain(|key, _| !LOCAL_KEYS.iter().any(|prefix| key.starts_with(prefix)));
        metadata[map] = Value::Object(entries);
    }
    fields.insert("metadata".to_owned(), metadata);
    Value::Object(fields)
}

/// Whether the pods of a Deployment keep data in their cluster.
pub(super) fn has_volumes(deployment: &Value) -> bool {
    let volumes = deployment["spec"]["template"]["spec"]["volumes"].as_array();
    volumes
        .into_iter()
        .flatten()
        .any(|volume| STATELESS_VOLUMES.iter().all(|kind| volume.get(kind).is_none()))
}

fn without_allocations(mut object: Value) -> Value {
    fn remove(from: Option<&mut Value>, fields: &[&str]) {
        if let Some(Value::Object(from)) = from {
            from.retain(|field, _| !fields.contains(&field.as_str()));
        }
    }
    let kind = object["kind"].as_str().filter(|_| object["apiVersion"] == "v1").map(str::to_owned);
    match kind.as_deref() {
        Some("Service") => {
            if object["spec"]["clusterIP"] != "None" {
                remove(object.get_mut("spec"), &["clusterIP"]);
            }
            remove(object.get_mut("spec"), &["clusterIPs", "ipFamilies", "healthCheckNodePort"]);
            for port in object.pointer_mut("/spec/ports").and_then(Value::as_array_mut).into_iter().flatten()
            {
                remove(Some(port), &["nodePort"]);
            }
        }
        Some("PersistentVolumeClaim") => remove(object.get_mut("spec"), &["volumeName"]),
        Some("ServiceAccount") => remove(Some(&mut object), &["secrets"]),
        _ => {}
    }
    object
}

#[cfg(test)]
mod tests {
    use super::{super::kinds::Resource, *};

    fn service(patch: Value) -> Result<Value, String> {
        let object = json!({"apiVersion": "v1", "kind": "Service", "status": {},
            "metadata": {"name": "web", "namespace": "shop", "uid": "1", "finalizers": ["a"],
                "annotations": {"kubectl.kubernetes.io/last-applied-configuration": "{}", "a": "b"}},
            "spec": {"clusterIP": "10.0.0.1", "clusterIPs": ["10.0.0.1"], "ports": [{"port": 80, "nodePort": 30000}]}});
        let one = |cluster: &str, patch| Override {
            cluster: cluster.into(),
            resource: "services".into(),
            name: None,
            patch,
        };
        let overrides = [one("b", patch), one("c", json!([{"op": "remove", "path": "/spec"}]))];
        render(&Manifest { of: Resource::parse("services"), object }, &overrides, "b").map(|made| made.object)
    }

    #[test]
    fn a_member_gets_no_allocations_and_no_owners() {
        let patch = json!([{"op": "add", "path": "/metadata/labels/site", "value": "b"},
            {"op": "add", "path": "/metadata/ownerReferences", "value": [{"name": "other"}]}]);
        let expected = json!({"apiVersion": "v1", "kind": "Service", "spec": {"ports": [{"port": 80}]},
            "metadata": {"name": "web", "namespace": "shop", "labels": {"site": "b"}, "annotations": {"a": "b"}}});
        assert_eq!(service(patch), Ok(expected));
    }

    #[test]
    fn an_override_cannot_make_another_object() {
        for path in ["/apiVersion", "/kind", "/metadata", "/metadata/name", "/metadata/namespace", ""] {
            assert!(service(json!([{"op": "replace", "path": path, "value": "x"}])).is_err(), "{path}");
        }
    }

    #[test]
    fn unknown_volumes_count_as_data() {
        for (kind, expected) in
            [("persistentVolumeClaim", true), ("ephemeral", true), ("hostPath", true), ("secret", false)]
        {
            let deployment = json!({"spec": {"template": {"spec": {"volumes": [{"name": "v", kind: {}}]}}}});
            assert_eq!(has_volumes(&deployment), expected, "{kind}");
        }
    }
}
