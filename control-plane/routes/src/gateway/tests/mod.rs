//! Table-driven tests of route attachment, routing and status. The cases follow the Gateway API conformance
//! suite.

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

/// Builds the objects for a Gateway `ns/gw` with this spec.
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

/// Builds a Gateway with one HTTP listener, `web`.
fn on_port_80(hostname: &str) -> Objects {
    objects(json!({"listeners": [listener("web", "HTTP", 80, hostname)]}))
}

/// Builds a Gateway with one listener that allows ListenerSets from these namespaces.
fn allowing_sets(listener: Value, namespaces: Value) -> Objects {
    objects(json!({"listeners": [listener], "allowedListeners": {"namespaces": namespaces}}))
}

/// Builds a listener. HTTPS and TLS listeners terminate TLS with the Secret `cert`.
fn listener(name: &str, protocol: &str, port: u16, hostname: &str) -> Value {
    let tls = ["HTTPS", "TLS"].contains(&protocol).then(|| json!({"certificateRefs": [{"name": "cert"}]}));
    json!({"name": name, "protocol": protocol, "port": port, "hostname": (!hostname.is_empty()).then_some(hostname), "tls": tls})
}

fn with(mut object: Value, more: Value) -> Value {
    object.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    object
}

/// Builds a route to a Service, attached to one listener of the Gateway `gw` or to all of them.
fn route(section: &str, service: &str) -> Value {
    let parent =
        json!({"namespace": "ns", "name": "gw", "sectionName": (!section.is_empty()).then_some(section)});
    json!({"parentRefs": [parent], "rules": [{"backendRefs": [{"name": service, "port": 80}]}]})
}

/// Builds a ReferenceGrant from a kind in namespace `ns` to a kind in `other`.
fn grant(from: &str, to: &str, name: Option<&str>) -> Arc<ReferenceGrant> {
    let from = json!({"group": kinds::GROUP, "kind": from, "namespace": "ns"});
    object("other/grant", json!({"from": [from], "to": [{"group": "", "kind": to, "name": name}]}))
}

fn plan(objects: &Objects) -> (Plan, Statuses) {
    let mut plan = Plan::default();
    let statuses = with_backends(|backends| plan.add_gateways(objects, backends, &lookup));
    (plan.ordered(), statuses)
}

/// Formats the non-default conditions, such as `!Accepted:NoMatchingParent`, where `!` means false.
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
