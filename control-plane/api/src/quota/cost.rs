//! An object's quota usage and the attributes that quota scopes match on.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde_json::Value;

use super::{amounts::Amounts, items, pod, text};
use crate::{GroupResource, quantity::Quantity};

/// Number of devices charged to quota for allocation mode `All`. This is the most devices that one claim can
/// be allocated.
const DEVICES_OF_ALL: i64 = 32;
/// Separates the storage class from the resource in a quota resource name.
const STORAGE_CLASS: &str = ".storageclass.storage.k8s.io/";
/// The suffix that follows the device class in a quota resource name.
pub(super) const DEVICE_CLASS: &str = ".deviceclass.resource.k8s.io/devices";

/// The quota usage and scope attributes of an object.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Cost {
    /// Quota usage that is charged for as long as the object exists.
    pub(super) stored: Amounts,
    /// Quota usage that is charged until the object terminates or the time `until` passes.
    pub(super) running: Amounts,
    pub(super) until: Option<Timestamp>,
    pub(super) attributes: ScopeAttributes,
}

/// The object attributes that quota scopes match on.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) enum ScopeAttributes {
    /// No quota scope applies to this kind of object.
    #[default]
    None,
    Pod {
        has_deadline: bool,
        is_best_effort: bool,
        priority_class: String,
        has_cross_namespace_affinity: bool,
    },
    Claim {
        attribute_classes: BTreeSet<String>,
    },
}

impl Cost {
    /// Computes the quota usage of `object`.
    pub fn of(resource: &GroupResource, object: &Value) -> Self {
        let mut stored = Amounts::default();
        match (resource.group.as_str(), resource.resource.as_str()) {
            ("", "pods") => return pod::cost(object),
            ("", "persistentvolumeclaims") => return claim(object),
            ("", "services") => service(object, &mut stored),
            ("resource.k8s.io", "resourceclaims") => devices(object, &mut stored),
            _ => {}
        }
        for name in counts(resource) {
            stored.count(name, 1);
        }
        Self { stored, ..Self::default() }
    }

    /// Returns the usage at time `now`.
    pub fn at(&self, now: Timestamp) -> Amounts {
        let mut all = self.stored.clone();
        if self.until.is_none_or(|until| now <= until) {
            all.add(&self.running);
        }
        all
    }

    /// Returns the time at which the quota usage drops without a write to the object, such as a terminating
    /// pod's deletion deadline.
    pub fn expires_at(&self) -> Option<Timestamp> {
        self.until.filter(|_| !self.running.is_empty())
    }
}

/// Whether objects of `resource` count toward the quota resource `name`.
pub fn is_limited(resource: &GroupResource, name: &str) -> bool {
    if counts(resource).iter().any(|count| count == name) {
        return true;
    }
    match (resource.group.as_str(), resource.resource.as_str()) {
        ("", "pods") => pod::is_limited(name),
        ("", "services") => matches!(name, "services.nodeports" | "services.loadbalancers"),
        ("", "persistentvolumeclaims") => {
            let of_class = name.split_once(STORAGE_CLASS).map(|(_, of_class)| of_class);
            name == "requests.storage"
                || matches!(of_class, Some("requests.storage" | "persistentvolumeclaims"))
        }
        ("resource.k8s.io", "resourceclaims") => name.ends_with(DEVICE_CLASS),
        _ => false,
    }
}

/// Whether a resource is subject to quota. Events are exempt, because limiting them would hide failures.
pub fn is_counted(resource: &GroupResource) -> bool {
    resource.resource != "events" || !matches!(resource.group.as_str(), "" | "events.k8s.io")
}

/// Returns the object count quota names: `count/...` and the legacy short name, if any.
fn counts(resource: &GroupResource) -> Vec<String> {
    let GroupResource { group, resource } = resource;
    if !group.is_empty() {
        return vec![format!("count/{resource}.{group}")];
    }
    let has_short_name = matches!(
        resource.as_str(),
        "configmaps"
            | "persistentvolumeclaims"
            | "replicationcontrollers"
            | "resourcequotas"
            | "secrets"
            | "services"
    );
    let mut names = vec![format!("count/{resource}")];
    names.extend(has_short_name.then(|| resource.clone()));
    names
}

fn service(service: &Value, amounts: &mut Amounts) {
    let ports = items(service, "/spec/ports").count();
    let kind = text(service, "/spec/type");
    let allocates = service.pointer("/spec/allocateLoadBalancerNodePorts") != Some(&Value::Bool(false));
    let node_ports = match kind {
        "NodePort" => ports,
        "LoadBalancer" if allocates => ports,
        "LoadBalancer" => {
            let chosen = |port: &&Value| port.get("nodePort").and_then(Value::as_i64).is_some_and(|p| p != 0);
            items(service, "/spec/ports").filter(chosen).count()
        }
        _ => 0,
    };
    amounts.count("services.nodeports", node_ports);
    amounts.count("services.loadbalancers", usize::from(kind == "LoadBalancer"));
}

fn claim(claim: &Value) -> Cost {
    let mut stored = Amounts::default();
    stored.count("count/persistentvolumeclaims", 1);
    stored.count("persistentvolumeclaims", 1);
    let class = match crate::meta::annotation(claim, "volume.beta.kubernetes.io/storage-class") {
        Some(class) => class,
        None => text(claim, "/spec/storageClassName"),
    };
    let requested = Amounts::read(claim.pointer("/spec/resources/requests")).get("storage");
    // After a failed expansion, the allocated size can exceed the current request.
    let allocated = Amounts::read(claim.pointer("/status/allocatedResources")).get("storage");
    let storage = requested.map(|requested| allocated.map_or(requested, |a| a.max(requested)).rounded_up());
    if let Some(storage) = storage {
        stored.set("requests.storage", storage);
    }
    if !class.is_empty() {
        stored.count(format!("{class}{STORAGE_CLASS}persistentvolumeclaims"), 1);
        if let Some(storage) = storage {
            stored.set(format!("{class}{STORAGE_CLASS}requests.storage"), storage);
        }
    }
    let places = [
        "/spec/volumeAttributesClassName",
        "/status/currentVolumeAttributesClassName",
        "/status/modifyVolumeStatus/targetVolumeAttributesClassName",
    ];
    let attribute_classes =
        places.iter().map(|place| text(claim, place)).filter(|c| !c.is_empty()).map(str::to_owned).collect();
    Cost { stored, attributes: ScopeAttributes::Claim { attribute_classes }, ..Cost::default() }
}

fn devices(claim: &Value, amounts: &mut Amounts) {
    let of = |request: &Value| {
        let count = match text(request, "/allocationMode") {
            "All" => DEVICES_OF_ALL,
            "ExactCount" => request.get("count").and_then(Value::as_i64).unwrap_or(0),
            _ => 0,
        };
        let mut devices = Amounts::default();
        let name = format!("{}{DEVICE_CLASS}", text(request, "/deviceClassName"));
        devices.set(name, Quantity::from_units(count));
        devices
    };
    for request in items(claim, "/spec/devices/requests") {
        let mut max = Amounts::default();
        // Any of the alternative requests may be the one that is allocated, so charge the maximum over all of
        // them.
        items(request, "/firstAvailable").for_each(|alternative| max.raise(&of(alternative)));
        request.get("exactly").into_iter().for_each(|exactly| max.raise(&of(exactly)));
        amounts.add(&max);
    }
}
