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
type List<'a> = &'a dyn Fn(&str, &'static str, Option<&str>) -> Vec<Arc<Summary>>;

/// The Secret or ConfigMap that a node requests.
struct RequestedObject<'a> {
    kind: &'a str,
    namespace: &'a str,
    name: &'a str,
    list: List<'a>,
}

/// The parts of an object that decisions depend on.
#[derive(Default)]
struct Summary {
    namespace: String,
    name: String,
    /// The class of an Ingress or Gateway, or the controller of a class.
    class: String,
    /// The kind, namespace and name of each referenced Secret and ConfigMap.
    references: HashSet<[String; 3]>,
    /// A Gateway's allowed namespaces, a ListenerSet's parent, a grant's spec or a namespace's labels.
    rule: Value,
}

impl Summary {
    fn of(resource: &str, object: &Value) -> Self {
        let (spec, own) = (&object["spec"], text(object, "/metadata/namespace"));
        let (class, rule) = match resource {
            "ingresses" => match text(spec, "/ingressClassName") {
                "" => (annotation(object, "kubernetes.io/ingress.class").unwrap_or_default(), None),
                name => (name, None),
            },
            "ingressclasses" => (text(spec, "/controller"), None),
            "gatewayclasses" => (text(spec, "/controllerName"), None),
            "gateways" => (text(spec, "/gatewayClassName"), spec.pointer("/allowedListeners/namespaces")),
            "listenersets" => ("", spec.get("parentRef")),
            "referencegrants" => ("", Some(spec)),
            "namespaces" => ("", object.pointer("/metadata/labels")),
            _ => ("", None),
        };
        Self {
            namespace: own.to_owned(),
            name: text(object, "/metadata/name").to_owned(),
            class: class.to_owned(),
            references: match resource {
                "ingresses" => ingress_references(object, own),
                _ => gateway_references(spec, own),
            },
            rule: rule.cloned().unwrap_or_default(),
        }
    }
}

/// Returns the certificates and the passwords of an Ingress in the namespace `own`.
fn ingress_references(ingress: &Value, own: &str) -> HashSet<[String; 3]> {
    let passwords = AUTH_SECRET.iter().find_map(|key| annotation(ingress, key)).unwrap_or_default().trim();
    let (namespace, passwords) = passwords.split_once('/').unwrap_or((own, passwords));
    let certificates = items(ingress, "/spec/tls").map(|one| text(one, "/secretName"));
    let secrets = certificates.chain((namespace == own).then_some(passwords));
    secrets.map(|name| ["Secret", own, name].map(str::to_owned)).collect()
}

/// Returns the certificates and CA bundles of a Gateway, ListenerSet or BackendTLSPolicy.
fn gateway_references(spec: &Value, own: &str) -> HashSet<[String; 3]> {
    let ends_tls = |listener: &&Value| {
        matches!(text(listener, "/protocol"), "HTTPS" | "TLS") && text(listener, "/tls/mode") != "Passthrough"
    };
    let certificates = items(spec, "/listeners")
        .filter(ends_tls)
        .flat_map(|one| items(one, "/tls/certificateRefs"))
        .chain(spec.pointer("/tls/backend/clientCertificateRef"));
    let bundles = items(spec, "/tls/frontend/perPort")
        .map(|one| &one["tls"])
        .chain(spec.pointer("/tls/frontend/default"))
        .chain([spec])
        .flat_map(|one| items(one, "/validation/caCertificateRefs"));
    certificates
        .map(|one| ("Secret", one))
        .chain(bundles.map(|one| ("ConfigMap", one)))
        .filter(|&(kind, one)| text(one, "/group").is_empty() && or(one, "kind", kind) == kind)
        .map(|(kind, one)| [kind, or(one, "namespace", own), text(one, "/name")].map(str::to_owned))
        .collect()
}

/// The summary of each object of a resource at a revision, by UID.
type Summaries = HashMap<String, (i64, Arc<Summary>)>;

/// The summaries of each resource. Every node asks about every Secret, so parsing the Ingresses and Gateways
/// for each decision would let one namespace occupy the server.
#[derive(Default)]
pub(super) struct Cache(Mutex<HashMap<&'static str, Summaries>>);

impl Cache {
    /// Summarizes objects of a resource. `total` is the number of its objects in the cluster.
    fn summarize<'a>(
        &self,
        resource: &'static str,
        objects: impl Iterator<Item = &'a Arc<Encoded>>,
        total: usize,
    ) -> Vec<Arc<Summary>> {
        let mut all = self.0.lock();
        let known = all.entry(resource).or_default();
        if known.len() > 2 * total + limits::NODE_GRAPH_SLACK_PODS {
            known.clear();
        }
        let mut summaries = Vec::new();
        for object in objects {
            let (revision, summary) = known.entry(object.uid.clone()).or_default();
            if *revision != object.revision {
                let tree: Value = api::json::trusted::from_slice(&object.json.bytes()).unwrap_or_default();
                (*revision, *summary) = (object.revision, Arc::new(Summary::of(resource, &tree)));
            }
            summaries.push(Arc::clone(summary));
        }
        summaries
    }
}

/// Whether nodes need the requested Secret or ConfigMap to serve an Ingress or Gateway.
pub(super) fn is_served(registry: &Registry, cache: &Cache, what: &Attributes) -> bool {
    let list = |group: &str, resource: &'static str, namespace: Option<&str>| {
        let Some(all) = registry.cached(&GroupVersionResource::new(group, "v1", resource)) else {
            return Vec::new();
        };
        let found: Vec<_> =
            namespace.map_or_else(|| all.iter().collect(), |of| all.in_namespace(of).collect());
        cache.summarize(resource, found.into_iter(), all.len())
    };
    let kind = if what.resource == "secrets" { "Secret" } else { "ConfigMap" };
    RequestedObject { kind, namespace: &what.namespace, name: &what.name, list: &list }.is_served()
}

impl RequestedObject<'_> {
    fn is_served(&self) -> bool {
        let wanted = [self.kind, self.namespace, self.name].map(str::to_owned);
        let classes = self.classes(NETWORKING, "ingressclasses", api::INGRESS_CONTROLLER);
        let ingresses = (self.list)(NETWORKING, "ingresses", Some(self.namespace));
        if ingresses.iter().any(|one| one.references.contains(&wanted) && classes.contains(&one.class)) {
            return true;
        }
        let classes = self.classes(GATEWAY_API, "gatewayclasses", api::GATEWAY_CONTROLLER);
        let mut gateways = (self.list)(GATEWAY_API, "gateways", None);
        gateways.retain(|gateway| classes.contains(&gateway.class));
        if gateways.is_empty() {
            return false;
        }
        let grants = (self.list)(GATEWAY_API, "referencegrants", Some(self.namespace));
        let granted = self.granted(&grants);
        let refers = |kind: &str, one: &Summary| {
            one.references.contains(&wanted)
                && (one.namespace == self.namespace || granted.contains(&(kind, one.namespace.as_str())))
        };
        let policies = (self.list)(GATEWAY_API, "backendtlspolicies", Some(self.namespace));
        let mut sets = (self.list)(GATEWAY_API, "listenersets", None);
        sets.retain(|set| refers("ListenerSet", set));
        gateways.iter().any(|gateway| refers("Gateway", gateway))
            || policies.iter().any(|policy| refers("BackendTLSPolicy", policy))
            || self.is_any_accepted(&sets, &gateways)
    }

    /// Returns the names of a controller's classes.
    fn classes(&self, group: &str, resource: &'static str, controller: &str) -> HashSet<String> {
        let all = (self.list)(group, resource, None);
        all.iter().filter(|one| one.class == controller).map(|one| one.name.clone()).collect()
    }

    /// Returns each kind and namespace that `grants` allow to reference the requested object.
    fn granted<'g>(&self, grants: &'g [Arc<Summary>]) -> HashSet<(&'g str, &'g str)> {
        let is_to = |one: &Value| {
            text(one, "/group").is_empty()
                && one["kind"] == self.kind
                && or(one, "name", self.name) == self.name
        };
        grants
            .iter()
            .filter(|grant| items(&grant.rule, "/to").any(is_to))
            .flat_map(|grant| items(&grant.rule, "/from"))
            .filter(|one| one["group"] == GATEWAY_API)
            .map(|one| (text(one, "/kind"), text(one, "/namespace")))
            .collect()
    }

    /// Whether one of `gateways` is the parent of a ListenerSet and allows it to attach.
    fn is_any_accepted(&self, sets: &[Arc<Summary>], gateways: &[Arc<Summary>]) -> bool {
        // The namespaces that ask to attach, by the namespace and name of the parent.
        let mut attaching: HashMap<[&str; 2], HashSet<&str>> = HashMap::new();
        for set in sets {
            let parent = &set.rule;
            if (or(parent, "group", GATEWAY_API), or(parent, "kind", "Gateway")) == (GATEWAY_API, "Gateway") {
                let key = [or(parent, "namespace", &set.namespace), text(parent, "/name")];
                attaching.entry(key).or_default().insert(set.namespace.as_str());
            }
        }
        let namespaces = if attaching.is_empty() { Vec::new() } else { (self.list)("", "namespaces", None) };
        gateways.iter().any(|gateway| {
            let Some(from) = attaching.get(&[gateway.namespace.as_str(), gateway.name.as_str()]) else {
                return false;
            };
            match (text(&gateway.rule, "/from"), gateway.rule.get("selector")) {
                ("All", _) => true,
                ("Same", _) => from.contains(gateway.namespace.as_str()),
                ("Selector", Some(selector)) => LabelSelector::from_object(selector).is_ok_and(|selector| {
                    namespaces
                        .iter()
                        .any(|one| from.contains(one.name.as_str()) && selector.matches_value(&one.rule))
                }),
                _ => false,
            }
        })
    }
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
        let list = |_: &str, resource: &'static str, namespace: Option<&str>| {
            let is_there = |one: &Value| namespace.is_none_or(|of| one["metadata"]["namespace"] == of);
            cluster
                .iter()
                .filter(|(of, one)| *of == resource && is_there(one))
                .map(|(_, one)| Arc::new(Summary::of(resource, one)))
                .collect::<Vec<_>>()
        };
        let (namespace, name) = key.split_once('/').unwrap();
        RequestedObject { kind, namespace, name, list: &list }.is_served()
    }

    #[test]
    fn cached_secrets_apply_only_to_the_same_revision_of_the_same_object() {
        for resource in ["ingresses", "gateways", "listenersets"] {
            let cache = Cache::default();
            let allows = |uid: &str, revision: i64, secret: &str| {
                let spec =
                    json!({"tls": [{"secretName": secret}], "listeners": listeners(json!({"name": secret}))});
                let json = json!({"spec": spec}).to_string();
                let object = Encoded { uid: uid.into(), revision, ..Encoded::unstored(json) };
                let summaries = cache.summarize(resource, [Arc::new(object)].iter(), 1);
                summaries[0].references.contains(&["Secret", "", "s"].map(str::to_owned))
            };
            assert!(allows("u", 1, "s") && allows("u", 1, "not parsed again"));
            assert!(!allows("u", 2, "other") && allows("u", 3, "s"));
            assert!(!allows("recreated", 3, "other"));

            for uid in 0..3 * limits::NODE_GRAPH_SLACK_PODS {
                assert!(allows(&uid.to_string(), 1, "s"));
            }
            let cached = cache.0.lock()[resource].len();
            assert!(cached < 2 * limits::NODE_GRAPH_SLACK_PODS, "deleted objects are forgotten");
        }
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
