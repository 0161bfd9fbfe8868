//! Runs the validation, defaulting and warning cases in `validation.txt` and `status.txt`.

use api::{GroupVersionResource, objects::Target};
use registry::{WriteOptions, Written};
use serde_json::{Value, json};

use crate::{
    custom::definitions,
    support::{World, at, world},
};

/// Sets the value at a JSON pointer, creating missing parents. Decoding treats `null` as absent.
fn set(object: &mut Value, pointer: &str, value: Value) {
    let place = pointer.split('/').skip(1).fold(object, |at, step| match step.parse::<usize>() {
        Ok(index) => &mut at[index],
        Err(_) => &mut at[step.replace("~1", "/")],
    });
    *place = value;
}

/// Whether a result matches the expectation on a script line.
fn is_expected(result: &Result<Written, api::Status>, expected: &str) -> bool {
    let (verb, rest) = expected.split_once(' ').unwrap_or((expected, ""));
    match (verb, result) {
        ("refuses", Err(status)) => status.to_string().contains(&format!("{rest}: ")),
        ("says", Err(status)) => status.to_string().contains(rest),
        ("accepts", Ok(written)) => written.warnings.is_empty(),
        ("warns", Ok(written)) => written.warnings.iter().any(|warning| warning.contains(rest)),
        ("stores", Ok(written)) => {
            let (pointer, value) = rest.split_once(' ').unwrap();
            let stored: Value = serde_json::from_slice(&written.json).unwrap();
            *stored.pointer(pointer).unwrap_or(&Value::Null) == serde_json::from_str::<Value>(value).unwrap()
        }
        _ => false,
    }
}

#[tokio::test]
async fn validation_results_match_upstream() {
    run(include_str!("validation.txt")).await;
}

#[tokio::test]
async fn status_updates_are_validated() {
    run(include_str!("status.txt")).await;
}

async fn run(script: &str) {
    let world = world().await;
    let mut wrong = Vec::new();
    for (number, paragraph) in script.split("\n\n").enumerate().skip(1) {
        let name = format!("stored-{number}");
        let mut lines = paragraph.lines();
        let (place, seed) = lines.next().unwrap().split_once(' ').unwrap();
        let [group, version, namespace, plural] = place.split('/').collect::<Vec<_>>()[..] else {
            panic!("{place}")
        };
        let target =
            |name: &str| Target::new(GroupVersionResource::new(group, version, plural), namespace, name);
        let mut seed: Value = serde_saphyr::from_str(seed).unwrap();
        set(&mut seed, "/metadata/name", name.as_str().into());
        let mut stored = world.create_at(&target(""), seed.clone()).await.unwrap();
        set(&mut seed, "/metadata/name", "new".into());
        for line in lines {
            let (change, expected) = line.split_once(" => ").unwrap();
            let [verb, pointer, value] = change.splitn(3, ' ').collect::<Vec<_>>()[..] else {
                panic!("{line}")
            };
            let mut object = if verb == "create" { seed.clone() } else { stored.clone() };
            set(&mut object, pointer, serde_saphyr::from_str(value).unwrap());
            let subresource = if matches!(verb, "status" | "advance") { "status" } else { "" };
            let existing = target(&name).subresource(subresource);
            let options = WriteOptions { dry_run: verb != "advance", ..World::strict() };
            let result = match verb {
                "create" => world.registry.create(&world.caller, &target(""), object, &options).await,
                _ => world.registry.update(&world.caller, &existing, object, &options).await,
            };
            if let ("advance", Ok(written)) = (verb, &result) {
                stored = serde_json::from_slice(&written.json).unwrap();
            }
            if !is_expected(&result, expected) {
                let result = result.map(|written| (written.warnings, written.json));
                wrong.push(format!("{plural}: {line}\n    {result:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[tokio::test]
async fn a_status_write_that_removes_the_labels_of_a_job_restores_the_defaults() {
    let world = world().await;
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "a"}]});
    let job = json!({"metadata": {"name": "j"}, "spec": {"template": {"spec": pod}}});
    world.create("jobs", job).await.unwrap();
    let patch = json!({"metadata": {"labels": null}});
    let status = at("jobs", "j").subresource("status");
    let mut patched = world.merge(&status, patch).await.unwrap();
    assert_eq!(patched["metadata"]["labels"]["job-name"], "j");
    patched["metadata"].as_object_mut().unwrap().remove("labels");
    let replaced = world.update_at(&status, patched).await.unwrap();
    assert_eq!(replaced["metadata"]["labels"]["job-name"], "j");
    let bare = world.update_at(&status, json!({"metadata": {"name": "j"}})).await.unwrap();
    assert_eq!(bare["metadata"]["labels"]["job-name"], "j");
}

#[tokio::test]
async fn a_job_that_shrank_may_discard_completed_indexes() {
    let world = world().await;
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "a"}]});
    let spec = json!({"completionMode": "Indexed", "completions": 4, "template": {"spec": pod}});
    world.create("jobs", json!({"metadata": {"name": "j"}, "spec": spec})).await.unwrap();
    let fewer = json!({"status": {"succeeded": 2, "completedIndexes": "0,1"}});
    for (subresource, patch, is_accepted) in [
        ("status", json!({"status": {"succeeded": 3, "completedIndexes": "0-2"}}), true),
        ("status", fewer.clone(), false),
        ("", json!({"spec": {"completions": 2, "parallelism": 2}}), true),
        ("", json!({"spec": {"parallelism": 1}}), true),
        ("status", json!({"status": {"active": -1}}), false),
        ("status", fewer, true),
    ] {
        let result = world.merge(&at("jobs", "j").subresource(subresource), patch.clone()).await;
        assert_eq!(result.is_ok(), is_accepted, "{patch}: {result:?}");
    }
}

#[tokio::test]
async fn the_accepted_names_of_a_crd_are_validated() {
    let world = world().await;
    let version = json!({"name": "v1", "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    let spec = json!({"group": "b.io", "scope": "Cluster", "names": {"plural": "as", "kind": "A"}, "versions": [version]});
    world.create_at(&definitions(""), json!({"metadata": {"name": "as.b.io"}, "spec": spec})).await.unwrap();
    for (field, value) in [("plural", json!("As")), ("kind", json!("A b")), ("shortNames", json!(["-"]))] {
        let patch = json!({"status": {"acceptedNames": {field: value}}});
        let refused = world.merge(&definitions("as.b.io").subresource("status"), patch).await.unwrap_err();
        assert!(refused.message.contains(&format!("status.acceptedNames.{field}")), "{refused}");
    }
}

#[tokio::test]
async fn a_namespace_subresource_cannot_forge_the_name_label_or_add_an_invalid_finalizer() {
    const LABEL: &str = "kubernetes.io/metadata.name";
    let world = world().await;
    for subresource in ["status", "finalize"] {
        let forged = json!({"metadata": {"name": "d", "labels": {LABEL: "kube-system"}}});
        let stored = world.update_at(&at("namespaces", "d").subresource(subresource), forged).await.unwrap();
        assert_eq!(stored["metadata"]["labels"][LABEL], "d");
    }
    let invalid = json!({"metadata": {"name": "d"}, "spec": {"finalizers": ["a b"]}});
    let refused = world.update_at(&at("namespaces", "d").subresource("finalize"), invalid).await.unwrap_err();
    assert_eq!(refused.code, 422);
}

#[tokio::test]
async fn some_kinds_are_created_by_an_update() {
    let world = world().await;
    for (plural, object) in [
        ("services", json!({"spec": {"ports": [{"port": 80}]}})),
        ("limitranges", json!({})),
        ("runtimeclasses", json!({"handler": "a"})),
    ] {
        world.update_at(&at(plural, "a"), object).await.unwrap();
    }
}

#[tokio::test]
async fn only_an_event_with_a_time_may_be_about_a_cluster_scoped_object_in_kube_system() {
    let world = world().await;
    world.create("namespaces", json!({"metadata": {"name": "kube-system"}})).await.unwrap();
    let target = Target::new(GroupVersionResource::new("", "v1", "events"), "kube-system", "a");
    let mut event = json!({"involvedObject": {"kind": "Node", "name": "n"}, "reason": "A", "action": "A",
        "reportingComponent": "a", "reportingInstance": "a"});
    assert_eq!(world.create_at(&target, event.clone()).await.unwrap_err().code, 422);
    event["eventTime"] = json!("2026-01-01T00:00:00.000000Z");
    world.create_at(&target, event).await.unwrap();
}

#[tokio::test]
async fn an_event_with_a_legacy_name_can_be_updated_through_the_events_group() {
    let world = world().await;
    let event = json!({"metadata": {"generateName": "system:node."}, "involvedObject": {"namespace": "d"}});
    let created = world.create("events", event).await.unwrap();
    let resource = GroupVersionResource::new("events.k8s.io", "v1", "events");
    let target = Target::new(resource, "d", api::meta::name(&created));
    world.merge(&target, json!({"metadata": {"labels": {"a": "b"}}})).await.unwrap();
}

#[tokio::test]
async fn a_system_priority_class_becomes_the_default_only_through_an_update() {
    let (world, name) = (world().await, "system-cluster-critical");
    let target =
        Target::new(GroupVersionResource::new("scheduling.k8s.io", "v1", "priorityclasses"), "", name);
    let class = |is_default: bool| json!({"metadata": {"name": name}, "value": 2_000_000_000, "globalDefault": is_default});
    assert_eq!(world.create_at(&target, class(true)).await.unwrap_err().code, 422);
    world.create_at(&target, class(false)).await.unwrap();
    world.update_at(&target, class(true)).await.unwrap();
}

#[tokio::test]
async fn a_tls_secret_gets_a_warning_unless_its_key_matches() {
    let world = world().await;
    let own = key_pair::self_signed("a").unwrap();
    let (certificate, small) = (own.cert.pem(), include_str!("rsa1024.pem"));
    for (certificate, key, expected) in [
        (certificate.as_str(), own.signing_key.serialize_pem(), "accepts"),
        (&certificate, key_pair::generate().unwrap().serialize_pem(), "warns does not match"),
        (small, small.into(), "accepts"),
        (&certificate, small.into(), "warns does not match"),
        (&certificate, String::from("text"), "warns failed to parse private key"),
    ] {
        let secret = json!({"metadata": {"generateName": "a"}, "type": "kubernetes.io/tls",
            "stringData": {"tls.crt": certificate, "tls.key": key}});
        assert!(is_expected(&world.create_with("secrets", secret, &World::strict()).await, expected));
    }
}

#[tokio::test]
async fn a_condition_of_an_api_service_needs_a_status() {
    let world = world().await;
    let resource = GroupVersionResource::new("apiregistration.k8s.io", "v1", "apiservices");
    let spec = json!({"group": "a.io", "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1});
    let object = json!({"metadata": {"name": "v1.a.io"}, "spec": spec});
    world.create_at(&Target::new(resource.clone(), "", ""), object).await.unwrap();
    let status = Target::new(resource, "", "v1.a.io").subresource("status");
    let patch = json!({"status": {"conditions": [{"type": "A"}]}});
    assert_eq!(world.merge(&status, patch).await.unwrap_err().code, 422);
}
