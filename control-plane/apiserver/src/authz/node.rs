//! The Node authorizer. Limits a node to its own Node object, its pods, and the objects those pods reference.
//!
//! Follows k8s.io/kubernetes plugin/pkg/auth/authorizer/node. References come from the pods in the watch
//! cache, so they are as fresh as the watch that delivered the pod to the node. Unlike upstream, a node may
//! read all Nodes and the objects that configure networking, because its agent is also the service proxy and
//! routes traffic between nodes.

use api::{GroupVersionResource, pointer::text, selector::FieldSelector};
use registry::{Encoded, Registry};
use serde_json::Value;

use super::{Decision, ingress, node_graph::Graph};
use crate::{authn::token::bound, request::Attributes};

const LEASE_NAMESPACE: &str = "kube-node-lease";

/// Whether a node may get any object of this resource that does not exist, to confirm a deletion.
pub(super) fn allows_missing(what: &Attributes) -> bool {
    what.group.is_empty() && matches!(what.resource.as_str(), "pods" | "persistentvolumes")
}

/// Authorizes a request from the node `name`.
pub(super) fn authorize(registry: &Registry, graph: &Graph, name: &str, what: &Attributes) -> Decision {
    if !what.is_resource() {
        let opens_tunnel = what.verb == "get" && what.path == crate::dialer::PATH;
        return if opens_tunnel { allow() } else { refuse("") };
    }
    match (what.group.as_str(), what.resource.as_str()) {
        ("", "nodes") => own_node(registry, name, what),
        ("", "pods") => own_pods(registry, name, what),
        ("", "configmaps") if reads_node_settings(what) => allow(),
        ("", "secrets" | "configmaps") => authorize_referenced(registry, graph, name, what),
        ("", "persistentvolumeclaims") => claim(registry, graph, name, what),
        ("", "persistentvolumes") => volume(registry, graph, name, what),
        ("", "serviceaccounts") => token(registry, name, what),
        ("certificates.k8s.io", "podcertificaterequests") => own_certificate_requests(registry, name, what),
        ("coordination.k8s.io", "leases") => own_lease(name, what),
        ("storage.k8s.io", "csinodes") => own_named(name, what, "get create update patch delete"),
        ("storage.k8s.io", "volumeattachments") => own_attachment(registry, name, what),
        ("resource.k8s.io", "resourceclaims") => resource_claim(registry, graph, name, what),
        ("resource.k8s.io", "resourceslices") => own_slices(registry, name, what),
        ("kontiki.io", "volumetasks") => own_volume_tasks(registry, name, what),
        _ => shared(what),
    }
}

fn allow() -> Decision {
    Decision::Allow("node".into())
}

fn refuse(why: impl Into<String>) -> Decision {
    Decision::NoOpinion(why.into())
}

fn verb_is(what: &Attributes, verbs: &str) -> bool {
    verbs.split(' ').any(|v| v == what.verb)
}

/// The permissions of every node, as group, resource and verbs.
const SHARED: &[(&str, &str, &str)] = &[
    ("", "services", "get list watch"),
    ("", "namespaces", "get list watch"),
    ("", "endpoints", "get list watch"),
    ("discovery.k8s.io", "endpointslices", "get list watch"),
    ("networking.k8s.io", "networkpolicies", "get list watch"),
    ("networking.kontiki.io", "podaddresses", "list watch"),
    ("networking.k8s.io", "servicecidrs", "get list watch"),
    ("networking.k8s.io", "ingresses", "get list watch"),
    ("networking.k8s.io", "ingressclasses", "get list watch"),
    ("gateway.networking.k8s.io", "gatewayclasses", "get list watch"),
    ("gateway.networking.k8s.io", "gateways", "get list watch"),
    ("gateway.networking.k8s.io", "httproutes", "get list watch"),
    ("gateway.networking.k8s.io", "grpcroutes", "get list watch"),
    ("gateway.networking.k8s.io", "tlsroutes", "get list watch"),
    ("gateway.networking.k8s.io", "tcproutes", "get list watch"),
    ("gateway.networking.k8s.io", "udproutes", "get list watch"),
    ("gateway.networking.k8s.io", "listenersets", "get list watch"),
    ("gateway.networking.k8s.io", "backendtlspolicies", "get list watch"),
    ("gateway.networking.k8s.io", "referencegrants", "get list watch"),
    ("node.k8s.io", "runtimeclasses", "get list watch"),
    ("storage.k8s.io", "csidrivers", "get list watch"),
    ("", "events", "create update patch"),
    ("events.k8s.io", "events", "create update patch"),
    ("authentication.k8s.io", "tokenreviews", "create"),
    ("authorization.k8s.io", "subjectaccessreviews", "create"),
    ("authorization.k8s.io", "localsubjectaccessreviews", "create"),
    ("certificates.k8s.io", "certificatesigningrequests", "create get list watch"),
    ("certificates.k8s.io", "clustertrustbundles", "get list watch"),
];

fn shared(what: &Attributes) -> Decision {
    let found = SHARED.iter().any(|(group, resource, verbs)| {
        *group == what.group
            && *resource == what.resource
            && what.subresource.is_empty()
            && verb_is(what, verbs)
    });
    if found { allow() } else { refuse("") }
}

/// Whether the request reads a ConfigMap that every node needs: cluster DNS settings, trusted CAs, revoked
/// certificates, port and host claims, or the remote nodes of a cluster set.
fn reads_node_settings(what: &Attributes) -> bool {
    use api::protected::{CLUSTER_CA, DNS, REMOTE_NODES, REVOCATIONS, TRAFFIC_CLAIMS};
    let rows = [DNS, CLUSTER_CA, REVOCATIONS, TRAFFIC_CLAIMS, REMOTE_NODES];
    what.is_read_only() && rows.iter().any(|row| what.namespace == row.namespace && what.name == row.name)
}

fn own_node(registry: &Registry, name: &str, what: &Attributes) -> Decision {
    let is_missing = || {
        let nodes = registry.cached(&GroupVersionResource::new("", "v1", "nodes"));
        !what.name.is_empty() && nodes.is_some_and(|nodes| nodes.get("", &what.name).is_none())
    };
    if what.is_read_only() && what.subresource.is_empty() {
        return allow();
    }
    match (what.verb.as_str(), what.subresource.as_str()) {
        ("create", "") if what.name.is_empty() || what.name == name => allow(),
        ("update" | "patch", "" | "status") if what.name == name => allow(),
        // The request gets 404. If the Node is created in the meantime, NodeRestriction rejects the write.
        ("update" | "patch", "status") if is_missing() => allow(),
        _ => refuse(format!("node {name:?} is not allowed to {} node {:?}", what.verb, what.name)),
    }
}

fn own_named(name: &str, what: &Attributes, verbs: &str) -> Decision {
    let mine = what.name == name || what.verb == "create" && what.name.is_empty();
    if mine && verb_is(what, verbs) && what.subresource.is_empty() {
        allow()
    } else {
        refuse(format!("can only access {} with the same name as the requesting node", what.resource))
    }
}

fn own_lease(name: &str, what: &Attributes) -> Decision {
    if what.namespace != LEASE_NAMESPACE {
        return refuse(format!("can only access leases in the {LEASE_NAMESPACE:?} system namespace"));
    }
    own_named(name, what, "get create update patch delete")
}

fn own_pods(registry: &Registry, name: &str, what: &Attributes) -> Decision {
    let pod = || bound::find(registry, "pods", &what.namespace, &what.name);
    let is_own = || pod().is_some_and(|pod| field(&pod, "spec.nodeName") == name);
    match (what.verb.as_str(), what.subresource.as_str()) {
        ("list" | "watch", "") if selects_node(&what.field_selector, name) || is_own() => allow(),
        ("list" | "watch", "") => refuse("can only list/watch pods with spec.nodeName field selector"),
        ("create", "") => allow(),
        ("get" | "delete", "") | ("update" | "patch", "status") | ("create", "eviction") => match pod() {
            Some(pod) if field(&pod, "spec.nodeName") != name => refuse(no_relationship(name)),
            Some(_) | None => allow(),
        },
        _ => refuse(""),
    }
}

/// Whether a field selector requires `spec.nodeName` to equal `name`.
fn selects_node(selector: &str, name: &str) -> bool {
    FieldSelector::parse(selector).is_ok_and(|selector| selector.required("spec.nodeName") == Some(name))
}

fn own_attachment(registry: &Registry, name: &str, what: &Attributes) -> Decision {
    if what.verb != "get" || what.name.is_empty() || !what.subresource.is_empty() {
        return refuse("can only get individual resources of this type");
    }
    if node_of(registry, what).as_deref() == Some(name) { allow() } else { refuse(no_relationship(name)) }
}

/// Limits a node to its own ResourceSlices. Create requests are checked by the NodeRestriction admission
/// plugin instead.
fn own_slices(registry: &Registry, name: &str, what: &Attributes) -> Decision {
    if !what.subresource.is_empty() {
        return refuse("cannot authorize ResourceSlice subresources");
    }
    match what.verb.as_str() {
        "create" => allow(),
        "get" | "update" | "patch" | "delete" if node_of(registry, what).as_deref() == Some(name) => allow(),
        "list" | "watch" | "deletecollection" if selects_node(&what.field_selector, name) => allow(),
        "list" | "watch" | "deletecollection" => {
            refuse("can only list/watch/deletecollection resourceslices with spec.nodeName field selector")
        }
        _ => refuse(no_relationship(name)),
    }
}

/// Limits a node to its own PodCertificateRequests. Create requests are checked by the NodeRestriction
/// admission plugin instead.
fn own_certificate_requests(registry: &Registry, name: &str, what: &Attributes) -> Decision {
    match (what.verb.as_str(), what.subresource.as_str()) {
        ("create", "") => allow(),
        ("get", "") if node_of(registry, what).as_deref() == Some(name) => allow(),
        ("list" | "watch", "") if selects_node(&what.field_selector, name) => allow(),
        ("list" | "watch", "") => {
            refuse("can only list/watch podcertificaterequests with spec.nodeName field selector")
        }
        _ => refuse(no_relationship(name)),
    }
}

/// Authorizes a node's access to the VolumeTasks assigned to it. A node may never write a task's spec,
/// because the spec determines which backups the node can access.
fn own_volume_tasks(registry: &Registry, name: &str, what: &Attributes) -> Decision {
    let is_own = match (what.verb.as_str(), what.subresource.as_str()) {
        ("list" | "watch", "") => selects_node(&what.field_selector, name),
        ("get", "") | ("update" | "patch", "status") => node_of(registry, what).as_deref() == Some(name),
        _ => false,
    };
    if is_own { allow() } else { refuse(no_relationship(name)) }
}

/// `spec.nodeName` of a stored object.
fn node_of(registry: &Registry, what: &Attributes) -> Option<String> {
    // An access review may leave out the version.
    let version = if what.version == "*" { "v1" } else { what.version.as_str() };
    let resource = GroupVersionResource::new(&what.group, version, &what.resource);
    let stored = registry.cached(&resource)?.get(&what.namespace, &what.name).cloned()?;
    let object: Value = api::json::trusted::from_slice(&stored.json.bytes()).ok()?;
    Some(text(&object, "/spec/nodeName").to_owned())
}

fn resource_claim(registry: &Registry, graph: &Graph, name: &str, what: &Attributes) -> Decision {
    if what.verb != "get" || what.name.is_empty() || !what.subresource.is_empty() {
        return refuse("can only get individual resources of this type");
    }
    let found = graph.connects(registry, name, "resourceclaims", &what.namespace, &what.name);
    if found { allow() } else { refuse(no_relationship(name)) }
}

fn no_relationship(name: &str) -> String {
    format!("no relationship found between node {name:?} and this object").replace('"', "'")
}

fn authorize_referenced(registry: &Registry, graph: &Graph, name: &str, what: &Attributes) -> Decision {
    if !what.is_read_only() || !what.subresource.is_empty() {
        return refuse("can only read resources of this type");
    }
    if what.name.is_empty() || what.namespace.is_empty() {
        return refuse("can only read namespaced object of this type");
    }
    let found = graph.connects(registry, name, &what.resource, &what.namespace, &what.name)
        || ingress::is_served(registry, &graph.ingresses, what)
        || what.resource == "secrets" && of_volume(registry, graph, name, what);
    if found { allow() } else { refuse(no_relationship(name)) }
}

/// The fields of a PersistentVolume's spec that name a Secret that the node needs, and its namespace. The
/// namespace defaults to that of the claim.
const IN_PERSISTENT_VOLUME: &[(&str, &str, &str)] = &[
    ("azureFile", "secretName", "secretNamespace"),
    ("cephfs/secretRef", "name", "namespace"),
    ("cinder/secretRef", "name", "namespace"),
    ("csi/nodeExpandSecretRef", "name", "namespace"),
    ("csi/nodePublishSecretRef", "name", "namespace"),
    ("csi/nodeStageSecretRef", "name", "namespace"),
    ("flexVolume/secretRef", "name", "namespace"),
    ("iscsi/secretRef", "name", "namespace"),
    ("rbd/secretRef", "name", "namespace"),
    ("scaleIO/secretRef", "name", "namespace"),
    ("storageos/secretRef", "name", "namespace"),
];

/// Whether a storage driver needs the Secret for a volume used by a pod on the node.
fn of_volume(registry: &Registry, graph: &Graph, node: &str, what: &Attributes) -> bool {
    let Some(volumes) = registry.cached(&GroupVersionResource::new("", "v1", "persistentvolumes")) else {
        return false;
    };
    // Most volumes reference no Secret, so decode only those whose JSON contains the Secret's name.
    let has_name = |volume: &Encoded| {
        let json = volume.json.bytes();
        let text = std::str::from_utf8(&json).unwrap_or_default();
        ["SecretRef", "secretRef", "secretName"].iter().any(|field| text.contains(field))
            && text.contains(&what.name)
    };
    let is_its = |volume: Value| {
        let at = |field: &str| text(&volume, &format!("/spec/claimRef/{field}"));
        let is_named = IN_PERSISTENT_VOLUME.iter().any(|(source, name, namespace)| {
            let given = |field: &str| text(&volume, &format!("/spec/{source}/{field}"));
            let namespace =
                Some(given(namespace)).filter(|given| !given.is_empty()).unwrap_or(at("namespace"));
            namespace == what.namespace && given(name) == what.name
        });
        let claim = at("name");
        is_named
            && !claim.is_empty()
            && graph.connects(registry, node, "persistentvolumeclaims", at("namespace"), claim)
    };
    let mut named = volumes.iter().filter(|volume| has_name(volume));
    named.any(|volume| api::json::trusted::from_slice::<Value>(&volume.json.bytes()).is_ok_and(&is_its))
}

fn claim(registry: &Registry, graph: &Graph, name: &str, what: &Attributes) -> Decision {
    let served = match what.subresource.as_str() {
        "" => what.verb == "get",
        "status" => verb_is(what, "update patch"),
        _ => false,
    };
    if !served || what.name.is_empty() {
        return refuse("can only get individual resources of this type");
    }
    let found = graph.connects(registry, name, "persistentvolumeclaims", &what.namespace, &what.name);
    if found { allow() } else { refuse(no_relationship(name)) }
}

/// Authorizes a node's access to PersistentVolumes. A node may read the volumes that its pods use, and may
/// read and patch its own local volumes (NodeRestriction limits the patch). It may also get a nonexistent
/// volume, to confirm the deletion before erasing data.
fn volume(registry: &Registry, graph: &Graph, name: &str, what: &Attributes) -> Decision {
    let is_get = what.verb == "get";
    let is_served = verb_is(what, "get patch") && what.subresource.is_empty();
    if !is_served || what.name.is_empty() {
        return refuse("can only get individual resources of this type");
    }
    let Some(volumes) = registry.cached(&GroupVersionResource::new("", "v1", "persistentvolumes")) else {
        return refuse(no_relationship(name));
    };
    let found = volumes.get("", &what.name).map_or(is_get && what.moment.is_none(), |volume| {
        let volume: Value = api::json::trusted::from_slice(&volume.json.bytes()).unwrap_or_default();
        let is_local = volume["spec"]["local"].is_object();
        let selector =
            &volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"][0]["matchExpressions"][0];
        let is_own = *selector
            == serde_json::json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [name]});
        let (namespace, claim) =
            (text(&volume, "/spec/claimRef/namespace"), text(&volume, "/spec/claimRef/name"));
        let is_used = || {
            !namespace.is_empty()
                && !claim.is_empty()
                && graph.connects(registry, name, "persistentvolumeclaims", namespace, claim)
        };
        if is_local { is_own || is_used() } else { is_get && is_used() }
    });
    if found { allow() } else { refuse(no_relationship(name)) }
}

fn token(registry: &Registry, name: &str, what: &Attributes) -> Decision {
    let is_used = || {
        let pods =
            registry.cached(&GroupVersionResource::new("", "v1", "pods")).map(|pods| pods.on_node(name));
        let mut own = pods.iter().flat_map(|pods| pods.in_namespace(&what.namespace));
        own.any(|pod| field(pod, "spec.serviceAccountName") == what.name)
    };
    match (what.verb.as_str(), what.subresource.as_str()) {
        ("create", "token") | ("get", "") if is_used() => allow(),
        ("create", "token") | ("get", "") => refuse(no_relationship(name)),
        _ => refuse("can only create tokens for individual service accounts"),
    }
}

fn field<'a>(object: &'a Encoded, path: &str) -> &'a str {
    object.fields.get(path).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_selector_must_require_the_node() {
        let table = [
            ("spec.nodeName=n1", true),
            ("a=b,spec.nodeName==n1", true),
            ("spec.nodeName!=n1", false),
            // The comma is escaped, so this is a single term.
            (r"metadata.name!=x\,spec.nodeName=n1", false),
        ];
        for (selector, expect) in table {
            assert_eq!(selects_node(selector, "n1"), expect, "{selector}");
        }
    }
}
