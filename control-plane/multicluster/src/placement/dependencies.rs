//! Finds the ConfigMaps, Secrets and ServiceAccount that an object's pods use. Performs no I/O.

use std::collections::BTreeSet;

use api::pointer::items;
use serde_json::Value;

use super::kinds::{Manifest, Resource};

/// The resources of dependencies. ServiceAccounts come first, because they refer to Secrets.
pub(super) const RESOURCES: [&str; 3] = ["serviceaccounts", "configmaps", "secrets"];
const POD_SPECS: [&str; 2] = ["/spec/template/spec", "/spec/jobTemplate/spec/template/spec"];
/// Each entry is (resource, path of a name in a pod spec). `*` stands for every item of a list.
const REFERENCES: [(&str, &str); 15] = [
    ("serviceaccounts", "serviceAccountName"),
    ("configmaps", "containers/*/env/*/valueFrom/configMapKeyRef/name"),
    ("configmaps", "containers/*/envFrom/*/configMapRef/name"),
    ("configmaps", "initContainers/*/env/*/valueFrom/configMapKeyRef/name"),
    ("configmaps", "initContainers/*/envFrom/*/configMapRef/name"),
    ("configmaps", "volumes/*/configMap/name"),
    ("configmaps", "volumes/*/projected/sources/*/configMap/name"),
    ("secrets", "containers/*/env/*/valueFrom/secretKeyRef/name"),
    ("secrets", "containers/*/envFrom/*/secretRef/name"),
    ("secrets", "initContainers/*/env/*/valueFrom/secretKeyRef/name"),
    ("secrets", "initContainers/*/envFrom/*/secretRef/name"),
    ("secrets", "imagePullSecrets/*/name"),
    ("secrets", "volumes/*/csi/nodePublishSecretRef/name"),
    ("secrets", "volumes/*/projected/sources/*/secret/name"),
    ("secrets", "volumes/*/secret/secretName"),
];

pub(super) fn is_dependency(of: &Resource) -> bool {
    of.group.is_empty() && RESOURCES.contains(&of.resource.as_str())
}

/// Returns the names of the objects of `resource` that the manifests refer to.
pub(super) fn names<'a>(
    manifests: impl IntoIterator<Item = &'a Manifest>,
    resource: &str,
) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for Manifest { of, object, .. } in manifests {
        let mut specs: Vec<&Value> = POD_SPECS.into_iter().filter_map(|path| object.pointer(path)).collect();
        // A ServiceAccount has `imagePullSecrets`, like a pod spec.
        specs.extend((of.resource == "serviceaccounts").then_some(object));
        for (_, path) in REFERENCES.into_iter().filter(|(of, _)| *of == resource) {
            let mut found = specs.clone();
            for step in path.split('/') {
                found = match step {
                    "*" => found.into_iter().flat_map(|list| items(list, "")).collect(),
                    field => found.into_iter().filter_map(|value| value.get(field)).collect(),
                };
            }
            names.extend(
                found
                    .into_iter()
                    .filter_map(Value::as_str)
                    .filter(|name| !name.is_empty())
                    .map(str::to_owned),
            );
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn references_are_found_in_templates_and_service_accounts() {
        let named = |name: &str| json!({"name": name});
        let pod = json!({"spec": {"serviceAccountName": "robot",
            "initContainers": [{"env": [{"name": "A"}, {"valueFrom": {"secretKeyRef": named("key")}}]}],
            "containers": [{"envFrom": [{"configMapRef": named("env")}]}],
            "volumes": [{"secret": {"secretName": "tls"}}, {"projected": {"sources": [{"configMap": named("files")}]}}]}});
        let account = json!({"imagePullSecrets": [named("pull"), named("")]});
        for workload in [json!({"template": pod}), json!({"jobTemplate": {"spec": {"template": pod}}})] {
            let manifests = [
                Manifest::new(Resource::parse("any.apps"), json!({"spec": workload})),
                Manifest::new(Resource::parse("serviceaccounts"), account.clone()),
            ];
            let found = RESOURCES.map(|resource| Vec::from_iter(names(&manifests, resource)).join(" "));
            assert_eq!(found, ["robot", "env files", "key pull tls"]);
        }
    }
}
