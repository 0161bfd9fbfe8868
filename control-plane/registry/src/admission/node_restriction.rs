//! NodeRestriction: limits a node's writes based on the content of the object.
//!
//! The node authorizer sees only object names, not content, so it cannot restrict which pods a node creates
//! or how a node updates its Node. This plugin follows k8s.io/kubernetes plugin/pkg/admission/noderestriction
//! (v1.36), except that a node cannot set its own pod CIDR or finalizers.
//!
//! As upstream, it runs in both rounds of mutating admission. No webhook thus receives a forbidden write, and a
//! node cannot use a webhook's changes to evade a rule. It also checks the object as it would be stored.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use api::{
    Status,
    certificates::SigningRequest,
    identity::{self, CERTIFIED_ADDRESSES, JOIN_KEY, LEAVING, RESERVED},
    meta,
    pointer::Pointer as _,
    protected::DEPARTED_NODES,
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::Value;

use super::{Operation, Request};
use crate::{
    Caller, Resource,
    contract::Encoded,
    limits,
    references::{self, MIRROR},
    strategy::rules::{entries, items, same, text},
};

const LEASES: &str = "kube-node-lease";
/// The annotation by which a node records that it has created the directory of a local volume.
const DATA_CREATED_ON: &str = "kontiki.io/data-created-on";

/// The condition of a Service whose addresses come from a pool.
const ANNOUNCED: &str = "kontiki.io/Announced";

/// Reserved Kubernetes labels that a node may set on itself.
const OWN_LABELS: &[&str] = &[
    "kubernetes.io/hostname",
    "kubernetes.io/os",
    "kubernetes.io/arch",
    "beta.kubernetes.io/os",
    "beta.kubernetes.io/arch",
    "beta.kubernetes.io/instance-type",
    "node.kubernetes.io/instance-type",
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region",
];
/// Prefixes of labels that nodes may choose freely.
const OWN_PREFIXES: [&str; 2] = ["kubelet.kubernetes.io", "node.kubernetes.io"];
/// The label prefix that administrators use to mark trusted nodes. Nodes cannot set it.
const RESTRICTED: &str = "node-restriction.kubernetes.io";

/// Rejects writes that a node may not perform. Other users are unaffected.
pub(super) fn check(request: &Request<'_>, new: Option<&Value>) -> Result<(), Status> {
    let Some(node) = node_of(request) else { return Ok(()) };
    if node.is_empty() {
        return Err(request.forbid(&format!("could not determine node from user {:?}", request.user().user)));
    }
    let refused = match (request.resource().group.as_str(), request.resource().plural.as_str()) {
        ("", "pods") => pod(request, node, new),
        ("", "nodes") => own_node(request, node, new),
        ("", "persistentvolumeclaims") => claim(request, node, new),
        ("", "persistentvolumes") => volume(request, node, new),
        ("coordination.k8s.io", "leases") => lease(request, node, new),
        ("storage.k8s.io", "csinodes") => of_same_name(
            request,
            node,
            new,
            "can only access CSINode with the same name as the requesting node",
        ),
        ("resource.k8s.io", "resourceslices") => slice(request, node, new),
        ("certificates.k8s.io", "certificatesigningrequests") => signing_request(request, node, new),
        _ => None,
    };
    refused.map_or(Ok(()), |why| Err(request.forbid(&why)))
}

/// Checks a Node as its node submitted it, in the first mutating round. Kubernetes lacks these rules, so they
/// must not reject the changes of plugins, policies and webhooks.
pub(super) fn check_submitted(request: &Request<'_>, new: &Value) -> Result<(), Status> {
    #[derive(Default)]
    struct IsChecked(AtomicBool);

    let is_node_write = request.is_for("", "nodes") && request.stores_object();
    let Some(node) = node_of(request).filter(|_| is_node_write) else { return Ok(()) };
    if request.state::<IsChecked>().0.swap(true, Ordering::Relaxed) {
        return Ok(());
    }
    let old = request.old_object();
    // With a pod CIDR, a node could attract traffic meant for other nodes. With a finalizer, it could block
    // its own deletion, and with an owner cause it.
    for field in ["/spec/podCIDR", "/spec/podCIDRs", "/metadata/finalizers", "/metadata/ownerReferences"] {
        if !same(old.and_then(|old| old.at(field)), new.at(field)) {
            let field = field[1..].replace('/', ".");
            return Err(request.forbid(&format!("node {node:?} is not allowed to modify {field}")));
        }
    }
    match oversized_part(old, new) {
        Some(part) => {
            Err(request.forbid(&format!("node {node:?} is not allowed to make its {part} this large")))
        }
        None => Ok(()),
    }
}

/// Prevents a node from updating the status of a pod on another node. This precedes patching and validation,
/// because their errors quote the pod.
pub(crate) fn check_pod_status(caller: &Caller, row: &Resource, pod: &Encoded) -> Result<(), Status> {
    let Some(node) = identity::node_of(&caller.user, &caller.groups) else { return Ok(()) };
    if row.group.is_empty() && row.plural == "pods" && pod.fields.get("spec.nodeName") != Some(node) {
        return Err(Status::forbidden(&row.group_resource(), &pod.name, &foreign_status(node)));
    }
    Ok(())
}

fn foreign_status(node: &str) -> String {
    format!("node {node:?} can only update pod status for pods with spec.nodeName set to itself")
}

/// Prevents a node from binding pods, and from evicting pods on other nodes.
pub(super) async fn check_posted(request: &Request<'_>) -> Result<(), Status> {
    let Some(node) = node_of(request) else { return Ok(()) };
    if !request.is_for("", "pods") || request.operation() == Operation::Connect {
        return Ok(());
    }
    if request.subresource() != "eviction" {
        return Err(request.forbid(&unexpected_subresource(request.subresource())));
    }
    let Some(pod) = request.find("", "pods", request.namespace(), request.name()).await? else {
        return Err(Status::not_found(&request.resource().group_resource(), request.name()));
    };
    if pod.fields.get("spec.nodeName") == Some(node) {
        return Ok(());
    }
    Err(request.forbid(&format!("node {node} can only evict pods with spec.nodeName set to itself")))
}

/// Prevents a node that left the cluster from registering again, which would let it drop its taints.
pub(super) async fn check_registration(request: &Request<'_>) -> Result<(), Status> {
    let Some(node) = node_of(request) else { return Ok(()) };
    let registers = request.is_for("", "nodes") && request.operation() == Operation::Create;
    if !registers {
        return Ok(());
    }
    let Some(record) = request.find("", "configmaps", LEASES, node).await? else { return Ok(()) };
    if DEPARTED_NODES.accept(Arc::new(record.tree()?)).is_none() {
        return Ok(());
    }
    Err(request.forbid(&format!(
        "node {node:?} has left the cluster: join it with a token, or delete the ConfigMap {LEASES}/{node}"
    )))
}

/// Prevents a node from reporting an address that a pool has assigned to a Service, which would lose it.
pub(super) fn check_addresses(request: &Request<'_>, new: &Value) -> Result<(), Status> {
    let Some(node) = node_of(request).filter(|_| request.is_for("", "nodes")) else { return Ok(()) };
    let ips = |object: &Value, list: &str, field: &str| -> BTreeSet<IpAddr> {
        items(object.at(list)).filter_map(|entry| text(entry, field).parse().ok()).collect()
    };
    let known = request.old_object().map(|old| ips(old, "/status/addresses", "/address")).unwrap_or_default();
    let added = &ips(new, "/status/addresses", "/address") - &known;
    if added.is_empty() {
        return Ok(());
    }
    for stored in request.list_cached("", "services", "") {
        if stored.fields.get("spec.type") != Some("LoadBalancer") {
            continue;
        }
        let service = stored.tree()?;
        let is_announced =
            |condition: &Value| condition["type"] == ANNOUNCED && condition["status"] == "True";
        if items(service.at("/status/conditions")).any(is_announced)
            && let Some(ip) = ips(&service, "/status/loadBalancer/ingress", "/ip").intersection(&added).next()
        {
            return Err(request.forbid(&format!(
                "node {node:?} cannot report {ip}: a Service has it from an address pool"
            )));
        }
    }
    Ok(())
}

/// Restricts a node to requesting certificates for its own pods, and only from the signers that the pod
/// references. This is needed because signers trust the pod identity in a PodCertificateRequest.
pub(super) async fn check_pod_certificate(request: &Request<'_>, new: &Value) -> Result<(), Status> {
    let Some(node) = node_of(request) else { return Ok(()) };
    if !request.is_for("certificates.k8s.io", "podcertificaterequests") {
        return Ok(());
    }
    let spec = &new["spec"];
    if request.operation() != Operation::Create || text(spec, "/nodeName") != node {
        return Err(request
            .forbid(&format!("node {node:?} can only create requests with spec.nodeName set to itself")));
    }
    let namespace = request.namespace();
    for (of, resource, namespace) in
        [("node", "nodes", ""), ("serviceAccount", "serviceaccounts", namespace), ("pod", "pods", namespace)]
    {
        let (name, uid) = (text(spec, &format!("/{of}Name")), text(spec, &format!("/{of}UID")));
        let Some(found) = request.find("", resource, namespace, name).await?.filter(|found| found.uid == uid)
        else {
            return Err(request.forbid(&format!("there is no {of} {name:?} with the UID {uid:?}")));
        };
        if of == "pod" {
            let pod: Value = api::json::trusted::from_slice(&found.json.bytes()).map_err(Status::internal)?;
            if let Some(why) = foreign_pod(spec, &pod) {
                return Err(request.forbid(&format!("pod {name:?} {why}")));
            }
        }
    }
    Ok(())
}

/// Returns the reason why a PodCertificateRequest spec does not match its pod, if any.
fn foreign_pod(spec: &Value, pod: &Value) -> Option<&'static str> {
    let differs = |field: &str| pod["spec"][field] != spec[field];
    let mut sources =
        items(pod.at("/spec/volumes")).flat_map(|volume| items(volume.at("/projected/sources")));
    if differs("nodeName") {
        Some("is not running on the node named in the PodCertificateRequest")
    } else if references::is_mirror(pod) {
        Some("is a mirror pod")
    } else if differs("serviceAccountName") {
        Some("uses a different service account")
    } else if !sources.any(|source| source["podCertificate"]["signerName"] == spec["signerName"]) {
        Some("has no podCertificate volume for this signer")
    } else {
        None
    }
}

/// Returns the node name if the requesting user is a node.
fn node_of<'a>(request: &Request<'a>) -> Option<&'a str> {
    identity::node_of(&request.user().user, &request.user().groups)
}

/// Checks a node's write to a pod. Like the checks below, returns the reason for denial, or `None` if
/// allowed.
fn pod(request: &Request<'_>, node: &str, new: Option<&Value>) -> Option<String> {
    let assigned = |pod: Option<&Value>| pod.is_some_and(|pod| text(pod, "/spec/nodeName") == node);
    match (request.operation(), request.subresource()) {
        (Operation::Create, "") => mirror_pod(request, node, new?),
        (Operation::Delete, _) if assigned(request.old_object()) => None,
        (Operation::Delete, _) => {
            Some(format!("node {node:?} can only delete pods with spec.nodeName set to itself"))
        }
        (Operation::Update, "status") if assigned(request.old_object()) => {
            pod_status(node, request.old_object()?, new?)
        }
        (Operation::Update, "status") => Some(foreign_status(node)),
        (Operation::Update, "") => Some(format!("node {node:?} can only create and delete mirror pods")),
        (Operation::Connect, _) => None,
        (Operation::Create | Operation::Update, other) => Some(unexpected_subresource(other)),
    }
}

fn unexpected_subresource(name: &str) -> String {
    format!("unexpected pod subresource {name:?}, only 'status' and 'eviction' are allowed")
}

fn mirror_pod(request: &Request<'_>, node: &str, pod: &Value) -> Option<String> {
    if !references::is_mirror(pod) {
        return Some(format!(
            "pod does not have {MIRROR:?} annotation, node {node:?} can only create mirror pods"
        ));
    }
    if text(pod, "/spec/nodeName") != node {
        return Some(format!("node {node:?} can only create pods with spec.nodeName set to itself"));
    }
    let owners: Vec<&Value> = items(pod.at("/metadata/ownerReferences")).collect();
    if let Some(why) = owned_by_node(request, node, &owners) {
        return Some(why);
    }
    references::first_api_dependency(pod)
        .map(|what| format!("node {node:?} can not create pods that reference {what}"))
}

fn owned_by_node(request: &Request<'_>, node: &str, owners: &[&Value]) -> Option<String> {
    // A ReplicaSet would adopt a pod without an owner, and could then delete its real pods as surplus.
    let [owner] = owners else {
        return Some(format!(
            "node {node:?} can only create pods with a single owner reference set to itself"
        ));
    };
    let is = |field: &str| owner.get(field).and_then(Value::as_bool).unwrap_or(false);
    if text(owner, "/apiVersion") != "v1" || text(owner, "/kind") != "Node" || text(owner, "/name") != node {
        return Some(format!("node {node:?} can only create pods with an owner reference set to itself"));
    }
    if !is("controller") {
        return Some(format!(
            "node {node:?} can only create pods with a controller owner reference set to itself"
        ));
    }
    if is("blockOwnerDeletion") {
        return Some(format!("node {node:?} must not set blockOwnerDeletion on an owner reference"));
    }
    let known = request.find_cached("", "nodes", "", node);
    let known = known.as_ref().map_or("", |known| known.uid.as_str());
    let reported = text(owner, "/uid");
    (known != reported).then(|| format!("node {node} UID mismatch: expected {reported} got {known}"))
}

fn pod_status(node: &str, old: &Value, new: &Value) -> Option<String> {
    let differs = |pointer: &str| !same(old.at(pointer), new.at(pointer));
    if differs("/metadata/labels") {
        // A node must not change a pod's labels, because they determine which Services select the pod.
        return Some(format!("node {node:?} cannot update labels through pod status"));
    }
    if differs("/status/resourceClaimStatuses") {
        return Some(format!("node {node:?} cannot update resource claim statues"));
    }
    differs("/status/extendedResourceClaimStatus")
        .then(|| format!("node {node:?} cannot update extended resource claim status"))
}

fn own_node(request: &Request<'_>, node: &str, new: Option<&Value>) -> Option<String> {
    let name = new.map_or(request.name(), meta::name);
    if name != node {
        return Some(format!("node {node:?} is not allowed to modify node {name:?}"));
    }
    let new = new?;
    let changed =
        |pointer: &str| !same(request.old_object().and_then(|old| old.at(pointer)), new.at(pointer));
    if !new.at("/spec/configSource").is_none_or(Value::is_null) && changed("/spec/configSource") {
        return Some(format!(
            "node {node:?} is not allowed to update configSource to a new non-nil configSource"
        ));
    }
    if let Some(old) = request.old_object().filter(|_| changed("/spec/taints"))
        && !adds_taints_at_registration(old, new)
    {
        return Some(format!("node {node:?} is not allowed to modify taints"));
    }
    if let Some(key) = forbidden_annotation(request.old_object(), new) {
        return Some(format!("node {node:?} is not allowed to modify the annotation {key}"));
    }
    // By setting an owner, a node could get itself garbage collected and re-register with different taints
    // and labels.
    if request.old_object().is_some() && changed("/metadata/ownerReferences") {
        return Some(format!("node {node:?} is not allowed to modify ownerReferences"));
    }
    let forbidden = forbidden_labels(request.old_object(), new);
    (!forbidden.is_empty())
        .then(|| format!("node {node:?} is not allowed to modify labels: {}", forbidden.join(", ")))
}

/// Returns whether this write is the node's registration over the placeholder Node that reserved its name,
/// and keeps all of the placeholder's taints.
fn adds_taints_at_registration(old: &Value, new: &Value) -> bool {
    meta::annotation(old, RESERVED).is_some()
        && meta::annotation(new, RESERVED).is_none()
        && items(old.at("/spec/taints")).all(|taint| items(new.at("/spec/taints")).any(|kept| kept == taint))
}

/// Returns an identity annotation, managed by the control plane, that the node changed without permission.
fn forbidden_annotation(old: Option<&Value>, new: &Value) -> Option<&'static str> {
    [CERTIFIED_ADDRESSES, JOIN_KEY, LEAVING, RESERVED].into_iter().find(|key| {
        let (before, after) = (old.and_then(|old| meta::annotation(old, key)), meta::annotation(new, key));
        let is_allowed = match *key {
            JOIN_KEY => old.is_none(),
            LEAVING => after.is_some(),
            RESERVED => after.is_none(),
            _ => false,
        };
        before != after && !is_allowed
    })
}

/// Returns the part of the Node that this write grows beyond its size limit. Without these limits, a node
/// could grow its Node to the maximum object size, leaving no room for a taint or a removal annotation.
fn oversized_part(old: Option<&Value>, new: &Value) -> Option<&'static str> {
    let bytes = |node: &Value, pointer: &str| node.at(pointer).map_or(0, |part| part.to_string().len());
    let shares = [
        ("annotations", "/metadata/annotations", limits::OWN_NODE_ANNOTATION_BYTES_MAX),
        ("Node", "", limits::OWN_NODE_BYTES_MAX),
    ];
    shares.into_iter().find_map(|(part, pointer, max)| {
        let after = bytes(new, pointer);
        (after > max && old.is_none_or(|old| after > bytes(old, pointer))).then_some(part)
    })
}

/// Returns the changed labels that a node may not modify, sorted.
fn forbidden_labels<'a>(old: Option<&'a Value>, new: &'a Value) -> Vec<&'a str> {
    let labels = |object: &'a Value| object.at("/metadata/labels");
    let (old, new) = (old.and_then(labels), labels(new));
    let value = |of: Option<&'a Value>, key: &str| of.and_then(|labels| labels.get(key));
    let keys = entries(old).chain(entries(new)).map(|(key, _)| key.as_str());
    let mut forbidden: Vec<&str> =
        keys.filter(|key| value(old, key) != value(new, key) && !is_node_settable_label(key)).collect();
    forbidden.sort_unstable();
    forbidden.dedup();
    forbidden
}

/// Whether a node may set this label on itself. Labels under `kubernetes.io` and `k8s.io` are forbidden,
/// except for the kubelet's well-known labels and prefixes.
pub fn is_node_settable_label(label: &str) -> bool {
    let prefix = label.split_once('/').map_or("", |(prefix, _)| prefix);
    let within = |domain: &str| {
        prefix == domain || prefix.strip_suffix(domain).is_some_and(|subdomain| subdomain.ends_with('.'))
    };
    if within(RESTRICTED) {
        return false;
    }
    let is_of_kubernetes = within("kubernetes.io") || within("k8s.io");
    !is_of_kubernetes || OWN_LABELS.contains(&label) || OWN_PREFIXES.into_iter().any(within)
}

/// A node may update only the volume expansion fields in a claim's status.
fn claim(request: &Request<'_>, node: &str, new: Option<&Value>) -> Option<String> {
    if request.subresource() != "status" {
        return Some("may only update PVC status".into());
    }
    const REPORTED: [&str; 4] = ["capacity", "conditions", "allocatedResources", "allocatedResourceStatuses"];
    let rest = |claim: &Value| {
        let mut claim = claim.clone();
        if let Some(status) = claim.get_mut("status").and_then(Value::as_object_mut) {
            REPORTED.iter().for_each(|field| drop(status.remove(*field)));
        }
        if let Some(metadata) = claim.get_mut("metadata").and_then(Value::as_object_mut) {
            metadata.remove("resourceVersion");
            metadata.remove("managedFields");
        }
        claim
    };
    (rest(request.old_object()?) != rest(new?)).then(|| {
        format!(
            "node {node:?} is not allowed to update fields other than status.quantity and status.conditions"
        )
    })
}

fn volume(request: &Request<'_>, node: &str, new: Option<&Value>) -> Option<String> {
    let rest = |volume: &Value| {
        let mut volume = volume.clone();
        volume["metadata"]["resourceVersion"] = Value::Null;
        volume["metadata"]["managedFields"] = Value::Null;
        volume["metadata"]["annotations"][DATA_CREATED_ON] = Value::Null;
        volume
    };
    let only_marks = request
        .old_object()
        .zip(new)
        .is_some_and(|(old, new)| meta::annotation(new, DATA_CREATED_ON).is_some() && rest(old) == rest(new));
    (!only_marks).then(|| format!("node {node:?} may only set the annotation {DATA_CREATED_ON}"))
}

fn lease(request: &Request<'_>, node: &str, new: Option<&Value>) -> Option<String> {
    if request.namespace() != LEASES {
        return Some(format!("can only access leases in the {LEASES:?} system namespace"));
    }
    of_same_name(request, node, new, "can only access node lease with the same name as the requesting node")
}

fn of_same_name(request: &Request<'_>, node: &str, new: Option<&Value>, why: &str) -> Option<String> {
    (new.map_or(request.name(), meta::name) != node).then(|| why.to_owned())
}

fn slice(request: &Request<'_>, node: &str, new: Option<&Value>) -> Option<String> {
    let mut states = request.old_object().into_iter().chain(new);
    states
        .any(|slice| text(slice, "/spec/nodeName") != node)
        .then(|| "can only access ResourceSlice with the same NodeName as the requesting node".into())
}

/// The signers of a node's client and serving certificates.
pub(super) const KUBELET_SIGNERS: [&str; 2] =
    ["kubernetes.io/kube-apiserver-client-kubelet", "kubernetes.io/kubelet-serving"];

/// A node may request kubelet certificates only for its own identity.
fn signing_request(request: &Request<'_>, node: &str, new: Option<&Value>) -> Option<String> {
    let new = new.filter(|new| KUBELET_SIGNERS.contains(&text(new, "/spec/signerName")))?;
    if request.operation() != Operation::Create {
        return None;
    }
    let pem = STANDARD.decode(text(new, "/spec/request")).unwrap_or_default();
    match SigningRequest::read(&pem) {
        Err(why) => Some(format!("unable to parse csr: {why}")),
        Ok(csr) => (identity::node_in(&csr.subject.common_name) != Some(node))
            .then(|| format!("can only create a node CSR with CN={}", identity::node_user(node))),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_cannot_undo_what_is_recorded_about_it() {
        let with = |key: &str| json!({"metadata": {"annotations": {key: "x"}}});
        let plain = with("other");
        for (key, may_add, may_remove) in [
            (CERTIFIED_ADDRESSES, false, false),
            (JOIN_KEY, false, false),
            (LEAVING, true, false),
            (RESERVED, false, true),
        ] {
            assert_eq!(forbidden_annotation(Some(&plain), &with(key)).is_none(), may_add, "{key}");
            assert_eq!(forbidden_annotation(Some(&with(key)), &plain).is_none(), may_remove, "{key}");
        }
    }

    #[test]
    fn a_node_labels_itself_only_with_what_it_reports() {
        let free = [
            "team",
            "example.com/rack",
            "kubernetes.io/hostname",
            "node.kubernetes.io/x",
            "a.kubelet.kubernetes.io/y",
        ];
        for label in free {
            assert!(is_node_settable_label(label), "{label}");
        }
        let kept = [
            "node-role.kubernetes.io/control-plane",
            "node-restriction.kubernetes.io/pci",
            "fips.node-restriction.kubernetes.io/on",
            "kubernetes.io/role",
            "x.k8s.io/y",
        ];
        for label in kept {
            assert!(!is_node_settable_label(label), "{label}");
        }
        let node = |labels: Value| json!({"metadata": {"labels": labels}});
        let (old, new) =
            (node(json!({"kubernetes.io/role": "a", "b": "c"})), node(json!({"d": "e", "x.k8s.io/y": "1"})));
        assert_eq!(forbidden_labels(Some(&old), &new), ["kubernetes.io/role", "x.k8s.io/y"]);
    }
}
