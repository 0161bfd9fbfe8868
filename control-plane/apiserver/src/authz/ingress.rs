//! Determines which Secrets and ConfigMaps every node may read in order to serve Ingresses and Gateways.
//!
//! The rules mirror the `routes` crate: an Ingress or Gateway of the built-in class must reference the Secret
//! or ConfigMap, and a cross-namespace reference requires a ReferenceGrant in the target namespace.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use api::{
    GroupVersionResource,
    meta::annotation,
    pointer::{items, text},
    selector::LabelSelector,
};
use parking_lot::Mutex;
use registry::{Encoded, Registry};
use serde_json::Value;

use crate::{limits, request::Attributes};

const NETWORKING: &str = "networking.k8s.io";
const GATEWAY_API: &str = "gateway.networking.k8s.io";

/// The Ingress annotations that reference a basic authentication Secret.
const AUTH_SECRET: [&str; 3] = [
    "kontiki.io/auth-secret",
    "nginx.ingress.kubernetes.io/auth-secret",
    "ingress.kubernetes.io/auth-secret",
];

/// Lists the objects of a group and resource, optionally in one namespace.
type List<'a> = &'a dyn Fn(&str, &str, Option<&str>) -> Vec<Value>;

/// The Secret or ConfigMap that a node requests.
struct RequestedObject<'a> {
    kind: &'a str,
    namespace: &'a str,
    name: &'a str,
    list: List<'a>,
    /// The classes of the Ingresses that reference a Secret with this namespace and name.
    ingress_classes: Vec<String>,
}

/// The class of an Ingress and the Secrets that it references.
#[derive(Default)]
struct References {
    class: String,
    secrets: HashSet<String>,
}

impl References {
    fn of(ingress: &Value) -> Self {
        let class = match text(ingress, "/spec/ingressClassName") {
            "" => annotation(ingress, "kubernetes.io/ingress.class").unwrap_or_default(),
            name => name,
        };
        let own = text(ingress, "/metadata/namespace");
        let passwords =
            AUTH_SECRET.iter().find_map(|key| annotation(ingress, key)).unwrap_or_default().trim();
        let (namespace, passwords) = passwords.split_once('/').unwrap_or((own, passwords));
        let certificates = items(ingress, "/spec/tls").map(|one| text(one, "/secretName"));
        let secrets = certificates.chain((namespace == own).then_some(passwords));
        Self { class: class.to_owned(), secrets: secrets.map(str::to_owned).collect() }
    }
}

/// The references of each Ingress at a revision, by UID. Every node asks about every Secret, so parsing the
/// Ingresses for each decision would let one namespace occupy the server.
#[derive(Default)]
pub(super) struct Cache(Mutex<HashMap<Box<str>, (i64, References)>>);

impl Cache {
    /// Returns the classes of the Ingresses that reference a Secret.
    fn classes(&self, registry: &Registry, namespace: &str, name: &str) -> Vec<String> {
        let Some(all) = registry.cached(&GroupVersionResource::new(NETWORKING, "v1", "ingresses")) else {
            return Vec::new();
        };
        self.classes_among(all.in_namespace(namespace), all.len(), name)
    }

    /// Searches the Ingresses of one namespace. `total` is the number of Ingresses in the cluster.
    fn classes_among<'a>(
        &self,
        ingresses: impl Iterator<Item = &'a Arc<Encoded>>,
        total: usize,
        name: &str,
    ) -> Vec<String> {
        let mut known = self.0.lock();
        if known.len() > 2 * total + limits::NODE_GRAPH_SLACK_PODS {
            known.clear();
        }
        let mut classes = Vec::new();
        for ingress in ingresses {
            let (revision, references) = known.entry(Box::from(&*ingress.uid)).or_default();
            if *revision != ingress.revision {
                let tree: Value = api::json::trusted::from_slice(&ingress.json.bytes()).unwrap_or_default();
                (*revision, *references) = (ingress.revision, References::of(&tree));
            }
            if references.secrets.contains(name) {
                classes.push(references.class.clone());
            }
        }
        classes
    }
}

/// Whether nodes need the requested Secret or ConfigMap to serve an Ingress or Gateway.
pub(super) fn is_served(registry: &Registry, cache: &Cache, what: &Attributes) -> bool {
    let list = |group: &str, resource: &str, namespace: Option<&str>| {
        let Some(all) = registry.cached(&GroupVersionResource::new(group, "v1", resource)) else {
            return Vec::new();
        };
        let found: Vec<_> =
            namespace.map_or_else(|| all.iter().collect(), |of| all.in_namespace(of).collect());
        found.iter().filter_map(|object| api::json::trusted::from_slice(&object.json.bytes()).ok()).collect()
    };
    let kind = if what.resource == "secrets" { "Secret" } else { "ConfigMap" };
    let ingress_classes = cache.classes(registry, &what.namespace, &what.name);
    RequestedObject { kind, namespace: &what.namespace, name: &what.name, list: &list, ingress_classes }
        .is_served()
}

impl RequestedObject<'_> {
    fn is_served(&self) -> bool {
        if self.kind == "Secret" && self.is_of_ingress() {
            return true;
        }
        let classes = (self.list)(GATEWAY_API, "gatewayclasses", None);
        let mut gateways = (self.list)(GATEWAY_API, "gateways", None);
        gateways.retain(|gateway| {
            let class = find_by_name(&classes, text(gateway, "/spec/gatewayClassName"));
            class.is_some_and(|class| text(class, "/spec/controllerName") == api::GATEWAY_CONTROLLER)
        });
        match self.kind {
            _ if gateways.is_empty() => false,
            "Secret" => self.is_certificate(&gateways),
            _ => self.is_authority(&gateways),
        }
    }

    fn is_of_ingress(&self) -> bool {
        let classes = (self.list)(NETWORKING, "ingressclasses", None);
        let mut named = self.ingress_classes.iter().filter_map(|class| find_by_name(&classes, class));
        named.any(|class| text(class, "/spec/controller") == api::INGRESS_CONTROLLER)
    }

    /// Whether the object is a listener's serving certificate or a Gateway's client certificate for backends.
    fn is_certificate(&self, gateways: &[Value]) -> bool {
        let of_listeners = |kind: &str, object: &Value| {
            let ends_tls = |listener: &&Value| {
                matches!(text(listener, "/protocol"), "HTTPS" | "TLS")
                    && text(listener, "/tls/mode") != "Passthrough"
            };
            let listeners = items(object, "/spec/listeners").filter(ends_tls);
            listeners
                .flat_map(|one| items(one, "/tls/certificateRefs"))
                .any(|one| self.is_meant(kind, object, one))
        };
        let of_gateway = |gateway: &Value| {
            let as_client = gateway.pointer("/spec/tls/backend/clientCertificateRef");
            of_listeners("Gateway", gateway)
                || as_client.is_some_and(|one| self.is_meant("Gateway", gateway, one))
        };
        let of_set = |set: &Value| {
            of_listeners("ListenerSet", set)
                && gateways.iter().any(|gateway| self.accepts_listener_set(gateway, set))
        };
        gateways.iter().any(of_gateway) || (self.list)(GATEWAY_API, "listenersets", None).iter().any(of_set)
    }

    /// Whether the object is a CA bundle for verifying client or backend certificates.
    fn is_authority(&self, gateways: &[Value]) -> bool {
        let of_validation = |kind: &str, object: &Value, within: &Value| {
            items(within, "/validation/caCertificateRefs").any(|one| self.is_meant(kind, object, one))
        };
        let of_gateway = |gateway: &Value| {
            let by_port = items(gateway, "/spec/tls/frontend/perPort").map(|one| &one["tls"]);
            by_port
                .chain(gateway.pointer("/spec/tls/frontend/default"))
                .any(|tls| of_validation("Gateway", gateway, tls))
        };
        let of_policy = |policy: &Value| of_validation("BackendTLSPolicy", policy, &policy["spec"]);
        gateways.iter().any(of_gateway)
            || (self.list)(GATEWAY_API, "backendtlspolicies", Some(self.namespace)).iter().any(of_policy)
    }

    /// Whether `reference`, found in `object` of type `kind`, points to the requested object and is
    /// permitted.
    fn is_meant(&self, kind: &str, object: &Value, reference: &Value) -> bool {
        let own = text(object, "/metadata/namespace");
        let allows = |grant: &Value| {
            let is_from =
                |one: &Value| one["group"] == GATEWAY_API && one["kind"] == kind && one["namespace"] == own;
            let is_to = |one: &Value| {
                text(one, "/group").is_empty()
                    && one["kind"] == self.kind
                    && or(one, "name", self.name) == self.name
            };
            items(grant, "/spec/from").any(is_from) && items(grant, "/spec/to").any(is_to)
        };
        text(reference, "/group").is_empty()
            && or(reference, "kind", self.kind) == self.kind
            && (or(reference, "namespace", own), text(reference, "/name")) == (self.namespace, self.name)
            && (own == self.namespace
                || (self.list)(GATEWAY_API, "referencegrants", Some(self.namespace)).iter().any(allows))
    }

    /// Whether `gateway` is the parent of the ListenerSet and allows it to attach.
    fn accepts_listener_set(&self, gateway: &Value, set: &Value) -> bool {
        let (parent, from) = (&set["spec"]["parentRef"], text(set, "/metadata/namespace"));
        let own = text(gateway, "/metadata/namespace");
        let is_parent = (or(parent, "group", GATEWAY_API), or(parent, "kind", "Gateway"))
            == (GATEWAY_API, "Gateway")
            && (or(parent, "namespace", from), text(parent, "/name"))
                == (own, text(gateway, "/metadata/name"));
        let allowed = &gateway["spec"]["allowedListeners"]["namespaces"];
        let is_selected = || {
            let selector =
                allowed.get("selector").and_then(|selector| LabelSelector::from_object(selector).ok());
            let namespaces = (self.list)("", "namespaces", None);
            selector
                .zip(find_by_name(&namespaces, from))
                .is_some_and(|(selector, of)| selector.matches_value(&of["metadata"]["labels"]))
        };
        is_parent
            && match text(allowed, "/from") {
                "All" => true,
                "Same" => own == from,
                "Selector" => is_selected(),
                _ => false,
            }
    }
}

fn find_by_name<'a>(all: &'a [Value], name: &str) -> Option<&'a Value> {
    all.iter().find(|one| text(one, "/metadata/name") == name)
}

/// Returns a string field, or the given default if it is missing.
fn or<'a>(value: &'a Value, field: &str, usual: &'a str) -> &'a str {
    value[field].as_str().unwrap_or(usual)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Test objects, each with its resource name.
    type Cluster = Vec<(&'static str, Value)>;

    fn object(resource: &'static str, namespace: &str, name: &str, spec: Value) -> (&'static str, Value) {
        (
            resource,
            json!({"metadata": {"namespace": namespace, "name": name, "labels": {"of": name}}, "spec": spec}),
        )
    }

    /// Returns a cluster with the Gateway `infra/gw`.
    fn cluster(class: &str, mut spec: Value) -> Cluster {
        spec["gatewayClassName"] = class.into();
        vec![
            object("gatewayclasses", "", "ours", json!({"controllerName": api::GATEWAY_CONTROLLER})),
            object("gatewayclasses", "", "theirs", json!({"controllerName": "example.com/other"})),
            object("ingressclasses", "", "ours", json!({"controller": api::INGRESS_CONTROLLER})),
            object("namespaces", "", "team", Value::Null),
            object("gateways", "infra", "gw", spec),
        ]
    }

    fn reads(cluster: &Cluster, kind: &str, key: &str) -> bool {
        let list = |_: &str, resource: &str, namespace: Option<&str>| {
            let is_there = |one: &Value| namespace.is_none_or(|of| one["metadata"]["namespace"] == of);
            cluster
                .iter()
                .filter(|(of, one)| *of == resource && is_there(one))
                .map(|(_, one)| one.clone())
                .collect()
        };
        let (namespace, name) = key.split_once('/').unwrap();
        let ingresses: Vec<Value> = list(NETWORKING, "ingresses", Some(namespace));
        let referring = ingresses.iter().map(References::of).filter(|one| one.secrets.contains(name));
        let ingress_classes = referring.map(|one| one.class).collect();
        RequestedObject { kind, namespace, name, list: &list, ingress_classes }.is_served()
    }

    #[test]
    fn cached_secrets_apply_only_to_the_same_revision_of_the_same_ingress() {
        let cache = Cache::default();
        let allows = |uid: &str, revision: i64, secret: &str| {
            let json = json!({"spec": {"ingressClassName": "ours", "tls": [{"secretName": secret}]}});
            let ingress = Encoded { uid: uid.into(), revision, ..Encoded::unstored(json.to_string()) };
            cache.classes_among([Arc::new(ingress)].iter(), 1, "s") == ["ours"]
        };
        assert!(allows("u", 1, "s") && allows("u", 1, "not parsed again"));
        assert!(!allows("u", 2, "other") && allows("u", 3, "s"));
        assert!(!allows("recreated", 3, "other"));

        for uid in 0..3 * limits::NODE_GRAPH_SLACK_PODS {
            assert!(allows(&uid.to_string(), 1, "s"));
        }
        assert!(cache.0.lock().len() < 2 * limits::NODE_GRAPH_SLACK_PODS, "deleted Ingresses are forgotten");
    }

    fn listeners(certificate: Value) -> Value {
        json!([{"protocol": "HTTPS", "tls": {"certificateRefs": [certificate]}}])
    }

    #[test]
    fn a_certificate_of_another_namespace_needs_a_grant_that_fits_in_every_field() {
        let spec = json!({"listeners": listeners(json!({"namespace": "vault", "name": "cert"}))});
        let grant = json!({"from": [{"group": GATEWAY_API, "kind": "Gateway", "namespace": "infra"}],
            "to": [{"group": "", "kind": "Secret", "name": "cert"}]});
        let with = |class: &str, namespace: &str, grant: &Value| {
            [cluster(class, spec.clone()), vec![object("referencegrants", namespace, "g", grant.clone())]]
                .concat()
        };
        let granted = with("ours", "vault", &grant);
        assert!(reads(&granted, "Secret", "vault/cert"));
        for (kind, key) in [("Secret", "vault/other"), ("Secret", "infra/cert"), ("ConfigMap", "vault/cert")]
        {
            assert!(!reads(&granted, kind, key), "{kind} {key}");
        }
        assert!(!reads(&with("theirs", "vault", &grant), "Secret", "vault/cert"));
        assert!(
            !reads(&with("ours", "infra", &grant), "Secret", "vault/cert"),
            "the grant must be in the target namespace"
        );
        for field in
            ["/from/0/group", "/from/0/kind", "/from/0/namespace", "/to/0/group", "/to/0/kind", "/to/0/name"]
        {
            let mut wrong = grant.clone();
            *wrong.pointer_mut(field).unwrap() = "x".into();
            assert!(!reads(&with("ours", "vault", &wrong), "Secret", "vault/cert"), "{field}");
        }
        let mut for_all = grant.clone();
        for_all["to"] = json!([{"group": "", "kind": "Secret"}]);
        let granted = with("ours", "vault", &for_all);
        assert!(reads(&granted, "Secret", "vault/cert") && !reads(&granted, "Secret", "vault/other"));
    }

    #[test]
    fn a_listener_set_certificate_is_readable_if_its_gateway_allows_the_set() {
        let selector = |of: &str| json!({"from": "Selector", "selector": {"matchLabels": {"of": of}}});
        for (allowed, parent, expect) in [
            (Value::Null, "gw", false),
            (json!({"from": "Same"}), "gw", false),
            (json!({"from": "All"}), "gw", true),
            (json!({"from": "All"}), "other", false),
            (selector("team"), "gw", true),
            (selector("other"), "gw", false),
        ] {
            let mut cluster = cluster("ours", json!({"allowedListeners": {"namespaces": allowed}}));
            let set = json!({"parentRef": {"namespace": "infra", "name": parent}, "listeners": listeners(json!({"name": "cert"}))});
            cluster.push(object("listenersets", "team", "set", set));
            assert_eq!(reads(&cluster, "Secret", "team/cert"), expect, "{allowed} {parent}");
        }
    }

    #[test]
    fn referenced_cas_auth_secrets_and_client_certificates_are_readable() {
        let validation = |name: &str| json!({"validation": {"caCertificateRefs": [{"group": "", "kind": "ConfigMap", "name": name}]}});
        let frontend =
            json!({"default": validation("all"), "perPort": [{"port": 443, "tls": validation("one")}]});
        let mut cluster = cluster(
            "ours",
            json!({"tls": {"frontend": frontend, "backend": {"clientCertificateRef": {"name": "own"}}}}),
        );
        cluster.push(object("backendtlspolicies", "team", "p", validation("pods")));
        for (class, secret) in [("ours", "users"), ("ours", "vault/users"), ("theirs", "foreign")] {
            let mut ingress = object(
                "ingresses",
                "team",
                "i",
                json!({"ingressClassName": class, "tls": [{"secretName": class}]}),
            );
            ingress.1["metadata"]["annotations"] = json!({AUTH_SECRET[1]: secret});
            cluster.push(ingress);
        }
        for key in ["infra/all", "infra/one", "team/pods"] {
            assert!(reads(&cluster, "ConfigMap", key) && !reads(&cluster, "Secret", key), "{key}");
        }
        for key in ["infra/own", "team/users", "team/ours"] {
            assert!(reads(&cluster, "Secret", key) && !reads(&cluster, "ConfigMap", key), "{key}");
        }
        for key in ["vault/users", "team/foreign", "team/theirs"] {
            assert!(!reads(&cluster, "Secret", key), "{key}");
        }
    }
}
