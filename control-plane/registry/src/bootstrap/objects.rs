//! Namespaces, priority classes, the storage class and the service CIDR.

use serde_json::{Value, json};

use crate::{Apis, Options, strategy::service_cidr};

/// Returns the bootstrap objects in creation order.
pub(super) fn all(options: &Options) -> Vec<Value> {
    let namespace = |name: &str| json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
    let mut objects = Vec::from(["default", "kube-system", "kube-public"].map(namespace));
    if options.apis == Apis::Generic {
        return objects;
    }
    objects.push(namespace("kube-node-lease"));
    objects.push(priority_class(
        "system-node-critical",
        2_000_001_000,
        "Used for system critical pods that must not be moved from their current node.",
    ));
    objects.push(priority_class(
        "system-cluster-critical",
        2_000_000_000,
        "Used for system critical pods that must run in the cluster, but can be moved to another node if necessary.",
    ));
    let cidrs: Vec<String> = options.service_cidrs.iter().map(|cidr| cidr.trunc().to_string()).collect();
    objects.push(json!({"apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR",
        "metadata": {"name": service_cidr::DEFAULT}, "spec": {"cidrs": cidrs}}));
    objects
}

/// Returns the warning that the default ServiceCIDR lacks the configured ranges. Its name is fixed, so that all
/// servers together record it once until it expires.
pub(super) fn inconsistent_cidr_event(stored: &Value, wanted: &Value, now: &str) -> Value {
    let about = json!({"apiVersion": stored["apiVersion"], "kind": stored["kind"], "name": service_cidr::DEFAULT,
        "uid": api::meta::uid(stored)});
    let (has, configured) = (&stored["spec"]["cidrs"], &wanted["spec"]["cidrs"]);
    json!({"apiVersion": "v1", "kind": "Event", "metadata": {"namespace": "default", "name": "kubernetes.inconsistent"},
        "involvedObject": about, "type": "Warning", "reason": "KubernetesDefaultServiceCIDRInconsistent",
        "message": format!("the default ServiceCIDR has the ranges {has}, but the server is configured with {configured}"),
        "source": {"component": "kubernetes-service-cidr-controller"},
        "count": 1, "firstTimestamp": now, "lastTimestamp": now})
}

/// Returns the ConfigMap that says since which day the use of legacy service account tokens has been recorded.
pub(super) fn token_tracking(now: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"since": now.split('T').next()},
        "metadata": {"name": "kube-apiserver-legacy-service-account-token-tracking", "namespace": "kube-system"}})
}

/// Returns the default StorageClass, backed by directories on the pod's node, and its k3s-compatible alias
/// `local-path`.
pub(super) fn storage_classes() -> Vec<Value> {
    let local = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "local",
            "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
        "provisioner": "kontiki.io/local", "reclaimPolicy": "Delete", "volumeBindingMode": "WaitForFirstConsumer",
        "allowVolumeExpansion": true});
    let mut alias = local.clone();
    alias["metadata"] = json!({"name": "local-path"});
    vec![local, alias]
}

/// Returns the default IngressClass, which is served by the nodes.
pub(super) fn ingress_class() -> Value {
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "IngressClass", "metadata": {"name": "kontiki",
            "annotations": {"ingressclass.kubernetes.io/is-default-class": "true"}},
        "spec": {"controller": api::INGRESS_CONTROLLER}})
}

fn priority_class(name: &str, value: i64, description: &str) -> Value {
    json!({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": name},
        "value": value, "description": description})
}
