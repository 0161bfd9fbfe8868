//! Removes the parts of a pod that have no effect on a machine without processes and files.
//!
//! A decoded volume takes 3 KB and an environment variable 500 bytes, which makes them most of a typical pod.
//! The agent still watches the same ConfigMaps and Secrets, and waits for those that are required.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{
    ConfigMapKeySelector, EmptyDirVolumeSource, EnvVar, EnvVarSource, Pod, SecretKeySelector, Volume,
};
use node_agent::references::Kind;

/// A ConfigMap or Secret that does not have to exist.
type Optional = (Kind, String);

/// Drops liveness probes, inter-pod affinity, plain emptyDirs and literal variables. Replaces all optional
/// references to an object with one variable.
pub(crate) fn trim(mut pod: Pod) -> Pod {
    pod.metadata.managed_fields = None;
    let Some(spec) = &mut pod.spec else { return pod };
    if let Some(affinity) = &mut spec.affinity {
        (affinity.pod_affinity, affinity.pod_anti_affinity) = (None, None);
    }
    let mut optional = BTreeSet::new();
    let mut take = |found: Option<Optional>| found.map(|object| optional.insert(object)).is_some();
    if let Some(volumes) = &mut spec.volumes {
        let plain = Some(EmptyDirVolumeSource::default());
        volumes.retain(|volume| volume.empty_dir != plain && !take(of_volume(volume)));
    }
    for container in spec.init_containers.iter_mut().flatten().chain(&mut spec.containers) {
        // Liveness probes always succeed.
        container.liveness_probe = None;
        if let Some(env) = &mut container.env {
            env.retain(|variable| variable.value_from.as_ref().is_some_and(|from| !take(of_variable(from))));
        }
    }
    if let Some(container) = spec.containers.first_mut() {
        container.env.get_or_insert_default().extend(optional.into_iter().map(variable));
    }
    pod
}

fn of_volume(Volume { config_map, secret, .. }: &Volume) -> Option<Optional> {
    match (config_map, secret) {
        (Some(map), _) if map.optional? => Some((Kind::ConfigMap, map.name.clone())),
        (_, Some(secret)) if secret.optional? => Some((Kind::Secret, secret.secret_name.clone()?)),
        _ => None,
    }
}

fn of_variable(source: &EnvVarSource) -> Option<Optional> {
    match (&source.config_map_key_ref, &source.secret_key_ref) {
        (Some(map), _) if map.optional? => Some((Kind::ConfigMap, map.name.clone())),
        (_, Some(secret)) if secret.optional? => Some((Kind::Secret, secret.name.clone())),
        _ => None,
    }
}

/// Returns a variable that references the object, but never has a value.
fn variable((kind, name): Optional) -> EnvVar {
    let (mut source, key, optional) = (EnvVarSource::default(), String::new(), Some(true));
    match kind == Kind::Secret {
        true => source.secret_key_ref = Some(SecretKeySelector { name, key, optional }),
        false => source.config_map_key_ref = Some(ConfigMapKeySelector { name, key, optional }),
    }
    EnvVar { value_from: Some(source), ..EnvVar::default() }
}

#[cfg(test)]
mod tests {
    use node_agent::{references, spec};
    use serde_json::json;

    use super::*;

    #[test]
    fn a_trimmed_pod_references_the_same_objects_and_requires_the_same() {
        let from = |kind: &str, name: &str, optional: bool| {
            let selector = json!({"name": name, "key": "k", "optional": optional});
            json!({"name": name, "valueFrom": {kind: selector}})
        };
        let pod: Pod = serde_json::from_value(json!({"spec": {
            "initContainers": [{"name": "init", "env": [from("secretKeyRef", "a", true)]}],
            "containers": [{"name": "web", "env": [
                {"name": "literal", "value": "1"},
                from("configMapKeyRef", "a", true),
                from("secretKeyRef", "a", true),
                from("secretKeyRef", "required", false),
            ]}],
            "volumes": [
                {"name": "scratch", "emptyDir": {}},
                {"name": "a", "configMap": {"name": "a", "optional": true}},
                {"name": "b", "secret": {"secretName": "b", "optional": true}},
                {"name": "required", "configMap": {"name": "required"}},
                {"name": "claim", "persistentVolumeClaim": {"claimName": "data"}},
            ],
        }}))
        .unwrap();
        let trimmed = trim(pod.clone());
        assert_eq!(references::of(&trimmed), references::of(&pod));
        let spec = spec::of(&trimmed);
        assert_eq!(Vec::from_iter(spec.volumes.iter().flatten().map(|one| &one.name)), ["required", "claim"]);
        let env = spec.containers[0].env.iter().flatten();
        assert_eq!(Vec::from_iter(env.map(|one| &one.name)), ["required", "", "", ""]);
    }
}
