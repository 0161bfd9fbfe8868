//! Decides which container of an install manifest the program replaces, and how the objects are applied.

use std::{collections::BTreeSet, path::Path};

use api::{Invalid, meta};
use serde_json::{Value, json};

use super::{
    manifests::{Manifest, items, namespace, text},
    pod::Container,
};

/// Selects the operator's container. `wanted` names a workload, a container, or both with a slash.
pub(super) fn select(objects: &[&Value], program: &str, wanted: Option<&str>) -> Result<Container, Invalid> {
    let mut candidates = Vec::new();
    for &workload in objects.iter().filter(|it| matches!(text(&it["kind"]), "Deployment" | "StatefulSet")) {
        let containers = items(&workload["spec"]["template"]["spec"]["containers"]);
        candidates
            .extend(containers.map(|spec| Container { workload: workload.clone(), spec: spec.clone() }));
    }
    let all = Vec::from_iter(candidates.iter().map(name)).join(", ");
    if let Some(wanted) = wanted {
        candidates.retain(|it| name(it) == wanted || name(it).split('/').any(|part| part == wanted));
    }
    let is_program = |path: &Value| Path::new(text(path)).file_name() == Path::new(program).file_name();
    let is_default = |it: &Container| {
        meta::annotation(it.template(), "kubectl.kubernetes.io/default-container") == it.spec["name"].as_str()
    };
    let preferences: [&dyn Fn(&Container) -> bool; 3] =
        [&|it| is_program(&it.spec["command"][0]) || is_program(&it.spec["name"]), &is_default, &|it| {
            it.spec["name"] == "manager"
        }];
    for is_preferred in preferences {
        if candidates.iter().any(is_preferred) {
            candidates.retain(is_preferred);
        }
    }
    match <[_; 1]>::try_from(candidates) {
        Ok([container]) => Ok(container),
        Err(_) if all.is_empty() => Err("it has no Deployment or StatefulSet; pass it to --apply".into()),
        Err(_) => Err(Invalid(format!("select the program's container with --container: {all}"))),
    }
}

/// Returns `WORKLOAD/CONTAINER`.
pub(super) fn name(container: &Container) -> String {
    format!("{}/{}", meta::name(&container.workload), text(&container.spec["name"]))
}

/// Returns a manifest for each object, in the order in which they can be applied. Missing namespaces are
/// added, as for Helm. The operator's workload gets no pods, because the program replaces them.
pub(super) fn arrange(manifests: Vec<Manifest>, operator: &Container) -> Vec<Manifest> {
    let (mut arranged, mut namespaces) = (Vec::new(), BTreeSet::from(["default".to_owned()]));
    let defined = manifests.iter().flat_map(|it| &it.objects).filter(|object| object["kind"] == "Namespace");
    namespaces.extend(defined.map(|object| meta::name(object).to_owned()));
    for Manifest { path, objects } in manifests {
        let mut add = |object| arranged.push(Manifest { path: path.clone(), objects: vec![object] });
        for mut object in objects {
            if namespaces.insert(namespace(&object).to_owned()) {
                let name = namespace(&object);
                add(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}));
            }
            if object == operator.workload {
                object["spec"]["replicas"] = 0.into();
            }
            add(object);
        }
    }
    arranged.sort_by_key(|manifest| match text(&manifest.objects[0]["kind"]) {
        "Namespace" => 0,
        // The admission of a pod requires these, and that of a binding its role.
        "ServiceAccount" | "PriorityClass" | "RuntimeClass" | "Role" | "ClusterRole" => 1,
        // The program does not serve them yet.
        "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration" => 3,
        _ => 2,
    });
    arranged
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deployment(name: &str, default: &str, containers: &[(&str, &str)]) -> Value {
        let containers = containers.iter().map(|(name, command)| json!({"name": name, "command": [command]}));
        json!({"kind": "Deployment", "metadata": {"name": name, "namespace": "ops"}, "spec": {"template": {
            "metadata": {"annotations": {"kubectl.kubernetes.io/default-container": default}},
            "spec": {"containers": Vec::from_iter(containers)}}}})
    }

    #[test]
    fn the_operators_container_is_selected() {
        let sidecar = deployment("a", "", &[("proxy", "/proxy"), ("manager", "/operator")]);
        let annotated = deployment("b", "main", &[("manager", "/other"), ("main", "/main")]);
        let (first, second) = (deployment("c", "", &[("x", "")]), deployment("d", "", &[("x", "")]));
        let ambiguous = "select the program's container with --container: c/x, d/x";
        for (objects, program, wanted, expected) in [
            (vec![&first], "run", None, "c/x"),
            (vec![&sidecar, &first], "run", None, "a/manager"),
            (vec![&annotated], "run", None, "b/main"),
            (vec![&annotated, &sidecar], "./bin/operator", None, "a/manager"),
            (vec![&sidecar], "run", Some("proxy"), "a/proxy"),
            (vec![&first, &second], "run", Some("d"), "d/x"),
            (vec![&first, &second], "run", Some("c/x"), "c/x"),
            (vec![&first, &second], "run", Some("e"), ambiguous),
            (vec![&first, &second], "run", None, ambiguous),
            (vec![], "run", None, "it has no Deployment or StatefulSet; pass it to --apply"),
        ] {
            let selected = select(&objects, program, wanted);
            assert_eq!(selected.map_or_else(|why| why.to_string(), |it| name(&it)), expected);
        }
    }

    #[test]
    fn namespaces_come_first_and_webhooks_last() {
        let workload = deployment("a", "", &[("x", "")]);
        let object = |kind: &str| json!({"kind": kind, "metadata": {"name": "shop"}});
        let mut objects = Vec::from(["MutatingWebhookConfiguration", "Pod", "ServiceAccount"].map(object));
        objects.extend([workload.clone(), object("Namespace")]);
        let operator = Container { workload, spec: Value::Null };
        let arranged = arrange(vec![Manifest { path: "a.yaml".into(), objects }], &operator);
        let objects = Vec::from_iter(arranged.iter().flat_map(|manifest| &manifest.objects));
        assert_eq!(
            Vec::from_iter(objects.iter().map(|it| format!("{} {}", text(&it["kind"]), meta::name(it))))
                .join(", "),
            "Namespace ops, Namespace shop, ServiceAccount shop, Pod shop, Deployment a, \
             MutatingWebhookConfiguration shop"
        );
        assert_eq!(objects[4]["spec"]["replicas"], 0);
    }
}
