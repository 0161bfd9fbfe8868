//! Tests each rule against a small, fixed set of objects.

use std::sync::Arc;

use serde_json::json;

use super::*;
use crate::overview::{
    limits::{BACKUP_GRACE_S, SELECTOR_LABELS_MAX, START_GRACE_S},
    object::text,
};

impl Objects for Vec<(Kind, Arc<Encoded>)> {
    fn list(&self, kind: Kind, _: &str) -> Vec<Arc<Encoded>> {
        self.iter().filter(|entry| entry.0 == kind).map(|entry| Arc::clone(&entry.1)).collect()
    }

    fn get(&self, kind: Kind, namespace: &str, name: &str) -> Option<Arc<Encoded>> {
        self.list(kind, namespace).into_iter().find(|object| object.name == name)
    }

    fn is_missing(&self, kind: Kind, namespace: &str, name: &str) -> bool {
        Objects::get(self, kind, namespace, name).is_none()
    }
}

fn encoded(name: &str, mut object: Value) -> Arc<Encoded> {
    for (key, value) in [("namespace", "n"), ("name", name), ("creationTimestamp", "1970-01-01T00:00:00Z")] {
        object["metadata"][key] = value.into();
    }
    let mut encoded = Encoded::unstored(bytes::Bytes::from(object.to_string()));
    let labels = object["metadata"]["labels"].as_object().into_iter().flatten();
    encoded.labels = labels.map(|(key, value)| (key.clone(), text(value).to_owned())).collect();
    (encoded.namespace, encoded.name) = ("n".to_owned(), name.to_owned());
    Arc::new(encoded)
}

fn many_labels(count: usize) -> Value {
    Value::Object((0..count).map(|index| (format!("k{index:03}"), Value::from("v"))).collect())
}

/// Asserts that the object is reported with `cause` once `grace_s` has elapsed, but not before. An empty
/// `cause` asserts that it is never reported.
#[track_caller]
fn check(rules: &[Rule], name: &str, object: Value, grace_s: i64, cause: &str) {
    let app = |app: &str| json!({"metadata": {"labels": {"app": app}}});
    let service = json!({"spec": {"ports": [{"name": "http", "port": 80}]}});
    let slice = json!({"metadata": {"labels": {"kubernetes.io/service-name": "web"}}, "ports": [{"name": "http"}], "endpoints": [{}]});
    let volumes = HashMap::from([
        ("saved".to_owned(), Volume::default()),
        ("unsaved".to_owned(), Volume { unprotected: Some("it has no backup".into()), failure: None }),
        ("failing".to_owned(), Volume { unprotected: None, failure: Some("bucket is full".into()) }),
    ]);
    let objects = vec![
        (Kind::SERVICE, encoded("web", service.clone())),
        (Kind::SERVICE, encoded("empty", service)),
        (Kind::SERVICE, encoded("external", json!({"spec": {"type": "ExternalName"}}))),
        (Kind::ENDPOINT_SLICE, encoded("web", slice)),
        (Kind::POD, encoded("p", app("pending"))),
        (Kind::POD, encoded("q", json!({"metadata": {"labels": many_labels(SELECTOR_LABELS_MAX)}}))),
        (Kind::DEPLOYMENT, encoded("d", json!({"spec": {"replicas": 0, "template": app("idle")}}))),
        (
            Kind::CRON_JOB,
            encoded("c", json!({"spec": {"jobTemplate": {"spec": {"template": app("nightly")}}}})),
        ),
        (Kind::SECRET, encoded("tls", json!({}))),
        (Kind::STORAGE_CLASS, encoded("late", json!({"volumeBindingMode": "WaitForFirstConsumer"}))),
    ];
    let object = encoded(name, object);
    let cause_at = |second: i64| {
        let context = Context::new(&objects, volumes.clone(), Timestamp::from_second(second).unwrap());
        context.problems(&Kind::POD.any(), rules, &object).into_iter().next().map(|problem| problem.cause)
    };
    assert_eq!(cause_at(grace_s - 1), None);
    let found = cause_at(grace_s);
    assert_eq!(
        found.as_ref().map(|found| found.contains(cause)),
        (!cause.is_empty()).then_some(true),
        "{found:?}"
    );
}

const SOON: i64 = CONFIGURATION_GRACE_S;
const LATER: i64 = START_GRACE_S;

#[test]
fn services_are_reported_unless_they_are_only_idle() {
    let selects = |app: &str| json!({"spec": {"selector": {"app": app}}});
    check(SERVICE, "empty", selects("typo"), SOON, "app=typo");
    for app in ["pending", "idle", "nightly"] {
        check(SERVICE, "empty", selects(app), LATER, "");
    }
    for metadata in [json!({"ownerReferences": [{}]}), json!({"deletionTimestamp": "1970-01-01T00:00:00Z"})] {
        check(SERVICE, "empty", json!({"metadata": metadata, "spec": selects("typo")["spec"]}), LATER, "");
    }
    let port = |name: &str| json!({"spec": {"selector": {"app": "idle"}, "ports": [{"name": name, "targetPort": name}]}});
    check(SERVICE, "web", port("htpp"), SOON, "named htpp");
    check(SERVICE, "web", port("http"), LATER, "");
    check(SERVICE, "empty", port("http"), LATER, "");
    let balancer = |ingress: Value| json!({"spec": {"type": "LoadBalancer"}, "status": {"loadBalancer": {"ingress": ingress}}});
    check(SERVICE, "web", balancer(json!([])), SOON, "address pool");
    check(SERVICE, "web", balancer(json!([{"ip": "192.0.2.1"}])), LATER, "");
}

#[test]
fn only_the_first_labels_of_a_selector_are_checked() {
    let mut service = json!({"spec": {"selector": many_labels(SELECTOR_LABELS_MAX + 1)}});
    check(SERVICE, "empty", service.clone(), LATER, "");
    service["spec"]["selector"]["k007"] = "typo".into();
    check(SERVICE, "empty", service, SOON, "k007=typo");
}

#[test]
fn broken_references_are_named() {
    let backend = |name: &str, port: Value| json!({"spec": {"defaultBackend": {"service": {"name": name, "port": port}}}});
    let claim =
        |class: &str, phase: &str| json!({"spec": {"storageClassName": class}, "status": {"phase": phase}});
    let webhook = |name: &str| json!({"webhooks": [{"name": "w", "clientConfig": {"service": {"namespace": "n", "name": name, "port": 80}}}]});
    for (rules, object, grace_s, cause) in [
        (INGRESS, backend("web", json!({"name": "http"})), LATER, ""),
        (INGRESS, backend("web", json!({"name": "", "number": 80})), LATER, ""),
        (INGRESS, backend("web", json!({"number": 81})), SOON, "Service n/web has no port 81."),
        (INGRESS, backend("external", json!({"number": 81})), LATER, ""),
        (INGRESS, json!({"spec": {"tls": [{}, {"secretName": "tls"}]}}), LATER, ""),
        (CLAIM, claim("gone", "Pending"), SOON, "StorageClass gone does not exist."),
        (CLAIM, claim("gone", "Bound"), LATER, ""),
        (CLAIM, claim("late", "Pending"), LATER, ""),
        (CLAIM, claim("", "Pending"), LATER, "No volume matches"),
        (CLAIM, json!({"spec": {"volumeName": "v"}, "status": {"phase": "Lost"}}), SOON, "v was deleted"),
        (WEBHOOKS, webhook("gone"), SOON, "does not exist. Requests that match w are rejected."),
        (WEBHOOKS, webhook("empty"), LATER, "no ready endpoints"),
        (WEBHOOKS, webhook("web"), LATER, ""),
    ] {
        check(rules, "o", object, grace_s, cause);
    }
}

#[test]
fn false_conditions_are_reported_once_waiting_will_not_help() {
    let of = |kind: Kind| BUILT_IN.iter().find(|row| row.0 == kind).unwrap().1;
    let not = |kind: &str, why: &str| json!({"conditions": [{"type": kind, "status": "False", "reason": why, "message": why}]});
    for (rules, status, grace_s, cause) in [
        (of(Kind::AUTOSCALER), not("ScalingActive", "missing request for cpu"), SOON, "for cpu"),
        (of(Kind::AUTOSCALER), not("ScalingActive", "no metrics"), LATER, "no metrics"),
        (of(Kind::AUTOSCALER), not("ScalingActive", "ScalingDisabled"), LATER, ""),
        (of(Kind::API_SERVICE), not("Available", "MissingEndpoints"), LATER, "MissingEndpoints"),
        (CUSTOM, not("Ready", "why"), LATER, "why"),
        (CUSTOM, not("Degraded", "why"), LATER, ""),
        (GATEWAY_API, json!({"parents": [not("ResolvedRefs", "why")]}), SOON, "why"),
        (GATEWAY_API, json!({"listeners": [not("Conflicted", "why")]}), LATER, ""),
        (GATEWAY_API, not("Programmed", "why"), LATER, "why"),
    ] {
        check(rules, "o", json!({"status": status}), grace_s, cause);
    }
    check(GATEWAY_API, "o", json!({"spec": {"parentRefs": [{"name": "gone"}]}}), SOON, "parent gone");
}

#[test]
fn local_claims_without_a_backup_are_reported_unless_they_opt_out() {
    let claim = |volume: &str| json!({"spec": {"volumeName": volume}, "status": {"phase": "Bound"}});
    check(CLAIM, "c", claim("unsaved"), BACKUP_GRACE_S, "it has no backup");
    check(CLAIM, "c", claim("failing"), SOON, "bucket is full");
    let mut opted_out = claim("unsaved");
    opted_out["metadata"]["annotations"]["volumes.kontiki.io/backup-interval"] = "0".into();
    for healthy in [claim("saved"), claim("csi"), opted_out] {
        check(CLAIM, "c", healthy, BACKUP_GRACE_S, "");
    }
}
