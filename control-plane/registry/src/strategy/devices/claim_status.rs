//! Validates ResourceClaim status: the allocation, its consumers and the driver-reported device status.

use std::collections::HashSet;

use api::{meta, status::Cause};
use serde_json::{Value, json};

use super::{
    LIST_MAX, binding_conditions,
    claim::{request_name, request_names},
    driver_name, list, opaque, pool_name, raw_object, set,
};
use crate::strategy::{
    conditions,
    fields::checks::bytes_max,
    pod_rules::node_selector,
    rules::{dns_label, immutable, items, one_of, text},
};

/// Maximum consumers in a claim's `reservedFor`.
const CONSUMERS_MAX: usize = 256;
/// Maximum conditions per device.
const CONDITIONS_MAX: usize = 8;
/// Maximum IP addresses per device.
const ADDRESSES_MAX: usize = 16;

/// A device identifier: driver, pool, device name and share ID.
type DeviceId<'a> = [&'a str; 4];

fn id(device: &Value) -> DeviceId<'_> {
    ["/driver", "/pool", "/device", "/shareID"].map(|field| text(device, field))
}

fn allocated_devices(claim: &Value) -> HashSet<DeviceId<'_>> {
    items(claim.pointer("/status/allocation/devices/results")).map(id).collect()
}

/// Removes the status of deallocated devices, so that the client that deallocates them does not have to.
pub(super) fn drop_deallocated(old: &Value, new: &mut Value) {
    if !new["status"]["allocation"].is_null() {
        return;
    }
    let Some(status) = new.get_mut("status").and_then(Value::as_object_mut) else { return };
    let Some(devices) = status.get_mut("devices").and_then(Value::as_array_mut) else { return };
    let gone = allocated_devices(old);
    devices.retain(|device| !gone.contains(&id(device)));
    if devices.is_empty() {
        status.remove("devices");
    }
}

pub(super) fn validate(old: &Value, new: &Value, causes: &mut Vec<Cause>) {
    consumers(old, new, causes);
    match (old["status"]["allocation"].is_null(), new["status"]["allocation"].is_null()) {
        (_, true) => {}
        (true, false) => allocation(new, causes),
        (false, false) => immutable("status.allocation", "/status/allocation", old, new, causes),
    }
    let (allocated, mut seen) = (allocated_devices(new), HashSet::new());
    for (path, device) in list("status.devices", &new["status"]["devices"], LIST_MAX, causes) {
        let name = json!(id(device)[..3].join("/"));
        if !allocated.contains(&id(device)) {
            causes.push(Cause::invalid(&path, &name, "must be an allocated device in the claim"));
        } else if !seen.insert(id(device)) {
            causes.push(Cause::duplicate(&path, &name));
        }
        // Each driver writes back the entries of the others, which may predate a rule.
        if items(old.pointer("/status/devices")).any(|stored| stored == device) {
            continue;
        }
        list(&format!("{path}.conditions"), &device["conditions"], CONDITIONS_MAX, causes);
        conditions::validate_list(&format!("{path}.conditions"), device.get("conditions"), causes);
        network_data(&format!("{path}.networkData"), &device["networkData"], causes);
        if !device["data"].is_null() {
            raw_object(&format!("{path}.data"), &device["data"], causes);
        }
    }
}

fn network_data(path: &str, data: &Value, causes: &mut Vec<Cause>) {
    bytes_max::<256>(&format!("{path}.interfaceName"), &data["interfaceName"], causes);
    bytes_max::<128>(&format!("{path}.hardwareAddress"), &data["hardwareAddress"], causes);
    for (path, address) in set(&format!("{path}.ips"), &data["ips"], ADDRESSES_MAX, "", causes) {
        let written = text(address, "");
        if !written.parse::<ipnet::IpNet>().is_ok_and(|parsed| parsed.to_string() == written) {
            let why = "must be an address in canonical CIDR form, (e.g. 10.9.8.7/24 or 2001:db8::1/64)";
            causes.push(Cause::invalid(path, address, why));
        }
    }
}

fn consumers(old: &Value, new: &Value, causes: &mut Vec<Cause>) {
    const PATH: &str = "status.reservedFor";
    let consumers = set(PATH, &new["status"]["reservedFor"], CONSUMERS_MAX, "/uid", causes);
    for (path, consumer) in &consumers {
        let missing =
            ["resource", "name", "uid"].into_iter().filter(|field| text(&consumer[field], "").is_empty());
        causes.extend(missing.map(|field| Cause::required(format!("{path}.{field}"), "")));
    }
    let is_new = |consumer: &Value| !items(old.pointer("/status/reservedFor")).any(|known| known == consumer);
    if !consumers.is_empty() && new["status"]["allocation"].is_null() {
        causes.push(Cause::forbidden(PATH, "may not be specified when `allocated` is not set"));
    } else if meta::is_terminating(old) && consumers.iter().any(|(_, consumer)| is_new(consumer)) {
        let why = "new entries may not be added while `deallocationRequested` or `deletionTimestamp` are set";
        causes.push(Cause::forbidden(PATH, why));
    }
}

fn allocation(claim: &Value, causes: &mut Vec<Cause>) {
    let (requested, allocation) = (&claim["spec"]["devices"], &claim["status"]["allocation"]);
    let devices = &allocation["devices"];
    for (path, result) in list("status.allocation.devices.results", &devices["results"], LIST_MAX, causes) {
        request_name(&format!("{path}.request"), &result["request"], requested, causes);
        driver_name(&format!("{path}.driver"), text(result, "/driver"), causes);
        pool_name(&format!("{path}.pool"), text(result, "/pool"), causes);
        dns_label(&format!("{path}.device"), &result["device"], causes);
        binding_conditions(&path, result, causes);
        if let Some(share) = result["shareID"].as_str()
            && !uuid::Uuid::try_parse(share).is_ok_and(|parsed| parsed.to_string() == share)
        {
            let why = "must be a lowercase UUID of the form `xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx`";
            causes.push(Cause::invalid(format!("{path}.shareID"), &result["shareID"], why));
        }
    }
    // The list may be twice the usual maximum length, because it combines the configurations of the
    // DeviceClasses and the ResourceClaim.
    for (path, config) in list("status.allocation.devices.config", &devices["config"], 2 * LIST_MAX, causes) {
        one_of(&format!("{path}.source"), Some(&config["source"]), &["FromClaim", "FromClass"], causes);
        request_names(&path, config, requested, causes);
        opaque(&path, config, causes);
    }
    if allocation["nodeSelector"].is_object() {
        node_selector("status.allocation.nodeSelector", &allocation["nodeSelector"], causes);
    }
}
