use std::{collections::BTreeMap, sync::Arc};

use client::error::chain;
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
use serde_json::{Value, json};

use super::{Error, Facts, Sources, field::Allocatable, of};
use crate::spec;

struct Fixed;

impl Sources for Fixed {
    fn config_map(&self, name: &str) -> Result<Option<Arc<ConfigMap>>, Error> {
        let data = json!({"metadata": {}, "data": {"COLOUR": "blue", "SIZE": "large"}});
        Ok((name == "settings").then(|| Arc::new(serde_json::from_value(data).unwrap())))
    }

    fn secret(&self, name: &str) -> Result<Option<Arc<Secret>>, Error> {
        let data = json!({"metadata": {}, "data": {"password": "aHVudGVyMg=="}});
        Ok((name == "login").then(|| Arc::new(serde_json::from_value(data).unwrap())))
    }
}

fn resolve(mut container: Value) -> Result<Vec<(String, String)>, String> {
    container["name"] = json!("web");
    let pod: Pod = serde_json::from_value(json!({
        "metadata": {"name": "web-0", "namespace": "shop", "labels": {"app": "web"}},
        "spec": {"nodeName": "n1", "volumes": [{"name": "shared", "emptyDir": {}}], "containers": [container]},
    }))
    .unwrap();
    let allocatable = Allocatable { cpu_millis: 4_000, memory_bytes: 8 << 30, disk_bytes: 1 << 40 };
    let facts = Facts {
        pod: &pod,
        pod_ips: &["10.0.0.2".into()],
        host_ips: &["192.0.2.1".into()],
        allocatable: &allocatable,
    };
    let read = |_: &_, path: &str| match path {
        "app.env" => Ok("TOKEN='$(NAME)'\n".to_owned()),
        "blank.env" => Ok(" ".repeat(1 << 20)),
        _ => Err(std::io::ErrorKind::NotFound.into()),
    };
    let services = BTreeMap::from([("DB_SERVICE_HOST".to_owned(), "10.96.0.7".to_owned())]);
    of(&facts, &spec::regular(&pod)[0], services, &Fixed, &read).map_err(|error| chain(&error))
}

fn value(variables: &[(String, String)], name: &str) -> Option<String> {
    variables.iter().find(|(n, _)| n == name).map(|(_, v)| v.clone())
}

#[test]
fn later_sources_override_earlier_ones_and_references_are_expanded() {
    let variables = resolve(json!({
        "envFrom": [{"prefix": "CFG_", "configMapRef": {"name": "settings"}}],
        "env": [
            {"name": "CFG_SIZE", "value": "small"},
            {"name": "URL", "value": "http://$(DB_SERVICE_HOST)/$(CFG_COLOUR)?$(NONE)&$$(URL)"},
        ],
    }))
    .unwrap();
    assert_eq!(value(&variables, "CFG_SIZE").unwrap(), "small");
    assert_eq!(value(&variables, "URL").unwrap(), "http://10.96.0.7/blue?$(NONE)&$(URL)");
    assert_eq!(value(&variables, "DB_SERVICE_HOST").unwrap(), "10.96.0.7");
}

#[test]
fn variables_come_from_keys_fields_and_resources() {
    let variables = resolve(json!({
        "resources": {"limits": {"memory": "64Mi"}},
        "env": [
            {"name": "PASSWORD", "valueFrom": {"secretKeyRef": {"name": "login", "key": "password"}}},
            {"name": "NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
            {"name": "APP", "valueFrom": {"fieldRef": {"fieldPath": "metadata.labels['app']"}}},
            {"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
            {"name": "IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
            {"name": "MEMORY", "valueFrom": {"resourceFieldRef": {"resource": "limits.memory", "divisor": "1Mi"}}},
            {"name": "CPUS", "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu"}}},
            {"name": "PAGES", "valueFrom": {"resourceFieldRef": {"resource": "limits.hugepages-2Mi"}}},
        ],
    }))
    .unwrap();
    let expected = [
        ("PASSWORD", "hunter2"),
        ("NAME", "web-0"),
        ("APP", "web"),
        ("NODE", "n1"),
        ("IP", "10.0.0.2"),
        ("MEMORY", "64"),
        ("CPUS", "4"),
        ("PAGES", "0"),
    ];
    for (name, text) in expected {
        assert_eq!(value(&variables, name).as_deref(), Some(text), "{name}");
    }
}

#[test]
fn a_missing_reference_is_an_error_unless_optional() {
    let missing = |optional: bool| {
        resolve(json!({"env": [{"name": "X", "valueFrom": {
            "configMapKeyRef": {"name": "settings", "key": "NONE", "optional": optional}}}]}))
    };
    assert_eq!(missing(false).unwrap_err(), "couldn't find key NONE in ConfigMap shop/settings");
    assert_eq!(value(&missing(true).unwrap(), "X"), None);
    let whole = resolve(json!({"envFrom": [{"secretRef": {"name": "none"}}]}));
    assert_eq!(whole.unwrap_err(), "secret \"none\" not found");
}

#[test]
fn variables_come_from_files_and_only_optional_ones_may_be_missing() {
    let from = |path: &str, key: &str, optional: bool| {
        let selector = json!({"volumeName": "shared", "path": path, "key": key, "optional": optional});
        let env =
            json!([{"name": "NAME", "value": "x"}, {"name": "V", "valueFrom": {"fileKeyRef": selector}}]);
        resolve(json!({ "env": env })).map(|variables| value(&variables, "V"))
    };
    assert_eq!(from("app.env", "TOKEN", false), Ok(Some("$(NAME)".to_owned())));
    for (path, key) in [("app.env", "OTHER"), ("other.env", "TOKEN")] {
        assert_eq!(from(path, key, true), Ok(None));
        assert!(from(path, key, false).unwrap_err().contains(path));
    }
}

#[test]
fn variables_cannot_grow_without_bound() {
    let mut doubling = vec![json!({"name": "A", "value": "x"})];
    doubling.extend(vec![json!({"name": "A", "value": "$(A)$(A)"}); 64]);
    let again = vec![json!({"prefix": "P".repeat(100_000), "configMapRef": {"name": "settings"}}); 30];
    let selector = json!({"volumeName": "shared", "path": "blank.env", "key": "K", "optional": true});
    let reread = vec![json!({"name": "V", "valueFrom": {"fileKeyRef": selector}}); 5];
    for container in [json!({"env": doubling}), json!({"envFrom": again}), json!({"env": reread})] {
        assert!(resolve(container).unwrap_err().contains("would take more than"));
    }
}

#[test]
fn each_invalid_byte_is_replaced() {
    assert_eq!(super::text(b"a\xe2\x82b\xff"), "a\u{fffd}\u{fffd}b\u{fffd}");
}

#[test]
fn annotations_include_the_source_and_are_quoted_as_in_go() {
    let annotations = json!({"a": "\"'e\u{301}\n\0\x07\u{a0}\u{e0001}"});
    let metadata = json!({"creationTimestamp": "2026-01-02T03:04:05Z", "annotations": annotations});
    let pod: Pod = serde_json::from_value(json!({"metadata": metadata})).unwrap();
    let facts = Facts { pod: &pod, pod_ips: &[], host_ips: &[], allocatable: &Allocatable::default() };
    let expected = [
        "a=\"\\\"'e\u{301}\\n\\x00\\a\\u00a0\\U000e0001\"",
        r#"kubernetes.io/config.seen="2026-01-02T03:04:05.000000000Z""#,
        r#"kubernetes.io/config.source="api""#,
    ];
    assert_eq!(super::field::of_pod(&facts, "metadata.annotations").unwrap(), expected.join("\n"));
}
