//! Gateways as data: who is attached, where requests go, and what is said about it. The cases are the behaviours that the
//! Gateway API's conformance suite asks for.

mod claims;
mod listeners;
mod matching;
mod placement;
mod route_kinds;
mod routes;
mod tls;

use serde_json::{Value, json};

use super::*;
use crate::fixtures::{self, get, lookup, object, read, with_backends};

/// With the Gateway `ns/gw`.
fn objects(mut spec: Value) -> Objects {
    spec["gatewayClassName"] = "k".into();
    let namespace = |name: &str| read(json!({"metadata": {"name": name, "labels": {"team": name}}}));
    Objects {
        classes: vec![read(json!({"metadata": {"name": "k"}, "spec": {"controllerName": CONTROLLER}}))],
        gateways: vec![object("gw", spec)],
        namespaces: vec![namespace("ns"), namespace("other")],
        ..Objects::default()
    }
}

/// With one HTTP listener, `web`.
fn on_port_80(hostname: &str) -> Objects {
    objects(json!({"listeners": [listener("web", "HTTP", 80, hostname)]}))
}

/// With one listener, and open to the ListenerSets of these namespaces.
fn allowing_sets(listener: Value, namespaces: Value) -> Objects {
    objects(json!({"listeners": [listener], "allowedListeners": {"namespaces": namespaces}}))
}

/// A listener whose TLS, if it has any, ends with the Secret `cert`.
fn listener(name: &str, protocol: &str, port: u16, hostname: &str) -> Value {
    let tls = ["HTTPS", "TLS"].contains(&protocol).then(|| json!({"certificateRefs": [{"name": "cert"}]}));
    json!({"name": name, "protocol": protocol, "port": port, "hostname": (!hostname.is_empty()).then_some(hostname), "tls": tls})
}

fn with(mut object: Value, more: Value) -> Value {
    object.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    object
}

/// A route to a Service, on one listener of `gw` or on all.
fn route(section: &str, service: &str) -> Value {
    let parent =
        json!({"namespace": "ns", "name": "gw", "sectionName": (!section.is_empty()).then_some(section)});
    json!({"parentRefs": [parent], "rules": [{"backendRefs": [{"name": service, "port": 80}]}]})
}

/// Lets a kind of the namespace `ns` name a kind of `other`.
fn grant(from: &str, to: &str, name: Option<&str>) -> Arc<ReferenceGrant> {
    let from = json!({"group": kinds::GROUP, "kind": from, "namespace": "ns"});
    object("other/grant", json!({"from": [from], "to": [{"group": "", "kind": to, "name": name}]}))
}

fn plan(objects: &Objects) -> (Plan, Statuses) {
    let mut plan = Plan::default();
    let statuses = with_backends(|backends| plan.add_gateways(objects, backends, &lookup));
    (plan.ordered(), statuses)
}

/// The conditions that are not as they usually are, such as `!Accepted:NoMatchingParent` for one that does not hold.
fn unusual(conditions: &[Condition]) -> String {
    let unusual = conditions.iter().filter(|one| one.reason != one.kind && one.reason != "NoConflicts");
    let words = unusual.map(|one| format!("{}{}:{}", if one.holds { "" } else { "!" }, one.kind, one.reason));
    words.collect::<Vec<_>>().join(" ")
}

impl Statuses {
    fn summary(&self, name: &str) -> &Summary {
        self.summaries.iter().find(|(of, _)| of.key.1 == name).unwrap().1
    }

    fn conditions_of(&self, name: &str) -> String {
        unusual(&self.summary(name).conditions)
    }

    fn of_listeners(&self, name: &str) -> Vec<String> {
        self.summary(name).listeners.iter().map(|listener| unusual(&listener.conditions)).collect()
    }

    fn attached(&self, name: &str) -> Vec<usize> {
        self.summary(name).listeners.iter().map(|listener| listener.attached).collect()
    }

    fn of_route(&self, name: &str) -> Vec<String> {
        let (_, parents) = self.routes.iter().find(|(of, _)| of.key.1 == name).unwrap();
        parents.iter().map(|parent| unusual(&parent.conditions)).collect()
    }
}

#[test]
fn features_are_listed_as_the_api_wants_them() {
    let [standard, experimental] =
        [false, true].map(|is_experimental| features(is_experimental).collect::<Vec<_>>());
    assert!(experimental.is_sorted() && experimental.len() <= 64);
    assert!(experimental.contains(&"HTTPRouteRetry") && !standard.contains(&"HTTPRouteRetry"));
}
