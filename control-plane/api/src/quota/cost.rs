//! What one object costs: the amounts that it takes from quotas, and what scopes ask about it.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde_json::Value;

use super::{amounts::Amounts, items, pod, text};
use crate::{GroupResource, quantity::Quantity};

/// Devices that a request for all of them is taken for: the most that one claim may be given.
const DEVICES_OF_ALL: i64 = 32;
/// Between the name of a storage class and what is limited of it.
const STORAGE_CLASS: &str = ".storageclass.storage.k8s.io/";
/// After the name of a device class.
const DEVICE_CLASS: &str = ".deviceclass.resource.k8s.io/devices";

/// The amounts and properties of an object that quotas look at.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Cost {
    /// Taken as long as the object is stored.
    pub(super) stored: Amounts,
    /// Taken until the object has ended, or `until`.
    pub(super) running: Amounts,
    pub(super) until: Option<Timestamp>,
    pub(super) facts: Facts,
}

/// What scopes ask about.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) enum Facts {
    /// No scope knows this kind.
    #[default]
    None,
    Pod {
        has_deadline: bool,
        is_best_effort: bool,
        priority_class: String,
        looks_into_namespaces: bool,
    },
    Claim {
        attribute_classes: BTreeSet<String>,
    },
}

impl Cost {
    /// The quota usage of an object of this resource.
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

    /// What it takes at a moment.
    pub fn at(&self, now: Timestamp) -> Amounts {
        let mut all = self.stored.clone();
        if self.until.is_none_or(|until| now <= until) {
            all.add(&self.running);
        }
        all
    }

    /// When it will take less without anybody changing it.
    pub fn ends(&self) -> Option<Timestamp> {
        self.until.filter(|_| !self.running.is_empty())
    }
}

/// Whether a quota may limit this name by objects of this resource.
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

/// Whether objects of this resource are counted at all. Events tell of others; limiting them would hide failures.
pub fn is_counted(resource: &GroupResource) -> bool {
    resource.resource != "events" || !matches!(resource.group.as_str(), "" | "events.k8s.io")
}

/// The names under which the objects themselves are counted: `count/...`, and older short ones.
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
    // A volume that could not be made as large as it was once asked to be may still have grown.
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
    Cost { stored, facts: Facts::Claim { attribute_classes }, ..Cost::default() }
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
        let mut most = Amounts::default();
        // One of the alternatives will be given; which one is not known yet.
        items(request, "/firstAvailable").for_each(|alternative| most.raise(&of(alternative)));
        request.get("exactly").into_iter().for_each(|exactly| most.raise(&of(exactly)));
        amounts.add(&most);
    }
}
