//! Validates ResourceSlices, in which drivers publish their devices.

use api::{quantity::Quantity, status::Cause};
use expressions::devices::{ENTRIES_MAX, VALUE_BYTES_MAX, is_version};
use serde_json::{Value, json};

use super::{LIST_MAX, attribute_name, binding_conditions, driver_name, list, pool_name, set};
use crate::strategy::{
    Context, Selectable, Strategy,
    pod_rules::node_selector,
    rules::{dns_label, dns_subdomain, entries, immutable, items, non_negative, positive, quantity, text},
};

/// Maximum devices per slice. Halved if any device has taints or consumes counters.
const DEVICES_MAX: usize = 128;
/// Maximum counter sets per slice.
const COUNTER_SETS_MAX: usize = 8;
/// Maximum counter sets that one device may consume from.
const CONSUMPTIONS_MAX: usize = 2;
/// Maximum taints per device.
const TAINTS_MAX: usize = 16;
/// Maximum `validValues` in a capacity request policy.
const VALID_VALUES_MAX: usize = 10;

/// The node selection fields. The last is valid only on a slice, and delegates the choice to each device.
const NODE_FIELDS: [&str; 4] = ["nodeName", "nodeSelector", "allNodes", "perDeviceNodeSelection"];

const FIELDS: &[Selectable] = &[
    Selectable::text("spec.nodeName", &["spec", "nodeName"]),
    Selectable::text("spec.driver", &["spec", "driver"]),
    Selectable::text("spec.pool.name", &["spec", "pool", "name"]),
];

pub(crate) struct ResourceSlice;

impl Strategy for ResourceSlice {
    fn defaults(&self, object: &mut Value) {
        crate::tree::set_default(object, &["spec", "pool", "generation"], 0);
    }

    fn warnings(&self, _: Option<&Value>, new: &Value) -> Vec<String> {
        let driver = text(new, "/spec/driver");
        let warning = || {
            format!("spec.driver: driver names should be lowercase; {driver:?} contains uppercase characters")
        };
        Vec::from_iter((driver != driver.to_lowercase()).then(warning))
    }

    fn selectable(&self) -> &'static [Selectable] {
        FIELDS
    }

    fn prepare_create(&self, context: Context<'_>, object: &mut Value) {
        default_taint_times(context.now, &Value::Null, object);
    }

    fn prepare_update(&self, context: Context<'_>, old: &Value, new: &mut Value) {
        default_taint_times(context.now, old, new);
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        let spec = &object["spec"];
        driver_name("spec.driver", text(spec, "/driver"), causes);
        pool_name("spec.pool.name", text(spec, "/pool/name"), causes);
        positive("spec.pool.resourceSliceCount", &spec["pool"]["resourceSliceCount"], causes);
        non_negative("spec.pool.generation", spec.pointer("/pool/generation"), causes);
        nodes("spec", spec, &NODE_FIELDS, causes);
        let has = |of: &Value, field: &str| items(of.get(field)).next().is_some();
        if has(spec, "sharedCounters") && has(spec, "devices") {
            causes.push(Cause::invalid(
                "spec",
                &json!(""),
                "only one of `sharedCounters` or `devices` is allowed",
            ));
        }
        let is_large =
            items(spec.get("devices")).any(|one| has(one, "taints") || has(one, "consumesCounters"));
        let max = if is_large { DEVICES_MAX / 2 } else { DEVICES_MAX };
        for (path, one) in set("spec.devices", &spec["devices"], max, "/name", causes) {
            device(&path, one, causes);
            if spec["perDeviceNodeSelection"] == true {
                nodes(&path, one, &NODE_FIELDS[..3], causes);
            } else if NODE_FIELDS.iter().any(|field| !one[field].is_null()) {
                let why = "`nodeName`, `nodeSelector` and `allNodes` can only be set if `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
                causes.push(Cause::invalid(path, &Value::Null, why));
            }
        }
        counter_sets("spec.sharedCounters", &spec["sharedCounters"], COUNTER_SETS_MAX, "name", causes);
    }

    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        immutable("spec.pool.name", "/spec/pool/name", old, new, causes);
        immutable("spec.driver", "/spec/driver", old, new, causes);
        immutable("spec.nodeName", "/spec/nodeName", old, new, causes);
    }
}

/// Defaults each taint's `timeAdded`, from which toleration periods are measured. A republished taint keeps
/// its original time.
fn default_taint_times(now: &str, old: &Value, new: &mut Value) {
    for device in new.pointer_mut("/spec/devices").and_then(Value::as_array_mut).into_iter().flatten() {
        let before = items(old.pointer("/spec/devices")).find(|known| known["name"] == device["name"]);
        let taints = device.get_mut("taints").and_then(Value::as_array_mut).into_iter().flatten();
        for taint in taints.filter(|taint| taint.is_object() && taint["timeAdded"].is_null()) {
            let is_it = |known: &&Value| known["key"] == taint["key"] && known["effect"] == taint["effect"];
            let known = items(before.and_then(|before| before.get("taints"))).find(is_it);
            taint["timeAdded"] =
                known.and_then(|known| known.get("timeAdded")).cloned().unwrap_or_else(|| json!(now));
        }
    }
}

/// Validates that exactly one node selection field is set.
fn nodes(path: &str, of: &Value, fields: &[&str], causes: &mut Vec<Cause>) {
    let quoted =
        |fields: &[&str]| fields.iter().map(|field| format!("`{field}`")).collect::<Vec<_>>().join(", ");
    let used: Vec<&str> = fields.iter().copied().filter(|field| !of[field].is_null()).collect();
    let why = format!("exactly one of {} is required", quoted(fields));
    let field = match used[..] {
        [field] => field,
        [] => return causes.push(Cause::required(path, &why)),
        _ => {
            let bad_value = json!(format!("{{{}}}", quoted(&used)));
            return causes.push(Cause::invalid(
                path,
                &bad_value,
                &format!("{why}, but multiple fields are set"),
            ));
        }
    };
    let (path, value) = (format!("{path}.{field}"), &of[field]);
    match field {
        "nodeName" => dns_subdomain(&path, value, causes),
        "nodeSelector" => {
            node_selector(&path, value, causes);
            if items(value.get("nodeSelectorTerms")).count() > 1 {
                let (path, terms) = (format!("{path}.nodeSelectorTerms"), &value["nodeSelectorTerms"]);
                causes.push(Cause::invalid(path, terms, "must have exactly one node selector term"));
            }
        }
        _ if *value != true => {
            causes.push(Cause::invalid(path, value, "must be either unset or set to true"))
        }
        _ => {}
    }
}

fn device(path: &str, device: &Value, causes: &mut Vec<Cause>) {
    let at = |field: &str| format!("{path}.{field}");
    dns_label(&at("name"), &device["name"], causes);
    let count = entries(device.get("attributes")).count() + entries(device.get("capacity")).count();
    if count > ENTRIES_MAX {
        let why = format!("the total number of attributes and capacities must not exceed {ENTRIES_MAX}");
        return causes.push(Cause::invalid(path, &json!(count), &why));
    }
    for (name, value) in entries(device.get("attributes")) {
        let path = format!("{path}.attributes[{name}]");
        attribute_name(&path, name, causes);
        attribute(&path, value, causes);
    }
    for (name, capacity) in entries(device.get("capacity")) {
        let path = format!("{path}.capacity[{name}]");
        attribute_name(&path, name, causes);
        let (path, policy) = (format!("{path}.requestPolicy"), &capacity["requestPolicy"]);
        if policy.is_object() && device["allowMultipleAllocations"] != true {
            causes.push(Cause::forbidden(path, "allowMultipleAllocations must be true"));
        } else if policy.is_object() {
            request_policy(&path, policy, quantity(&capacity["value"]).unwrap_or_default(), causes);
        }
    }
    for (path, taint) in list(&at("taints"), &device["taints"], TAINTS_MAX, causes) {
        super::taint(&path, taint, causes);
    }
    counter_sets(
        &at("consumesCounters"),
        &device["consumesCounters"],
        CONSUMPTIONS_MAX,
        "counterSet",
        causes,
    );
    binding_conditions(path, device, causes);
}

/// Validates an attribute value. List values are a disabled alpha feature, so they count as unset.
fn attribute(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    if ["bool", "int", "string", "version"].iter().filter(|field| !value[field].is_null()).count() != 1 {
        causes.push(Cause::invalid(path, value, "exactly one value must be specified"));
    }
    for field in
        ["string", "version"].into_iter().filter(|field| text(&value[field], "").len() > VALUE_BYTES_MAX)
    {
        causes.push(Cause::too_long(format!("{path}.{field}"), VALUE_BYTES_MAX));
    }
    if value["version"].as_str().is_some_and(|version| !is_version(version)) {
        let why = "must be a string compatible with semver.org spec 2.0.0";
        causes.push(Cause::invalid(format!("{path}.version"), &value["version"], why));
    }
}

/// Validates a capacity `requestPolicy`, which defines how requested amounts are rounded up.
fn request_policy(path: &str, policy: &Value, capacity: Quantity, causes: &mut Vec<Cause>) {
    let (values, range) = (&policy["validValues"], &policy["validRange"]);
    match (values[0].is_null(), range.is_null(), quantity(&policy["default"])) {
        (true, true, _) => {}
        (false, false, _) => causes.push(Cause::forbidden(path, "exactly one policy can be specified")),
        (_, _, None) => causes.push(Cause::required(
            format!("{path}.default"),
            "required when validValues or validRange is defined",
        )),
        (false, true, Some(default)) => {
            valid_values(&format!("{path}.validValues"), values, default, capacity, causes)
        }
        (true, false, Some(default)) => {
            valid_range(&format!("{path}.validRange"), range, default, capacity, causes)
        }
    }
}

fn valid_values(path: &str, values: &Value, default: Quantity, capacity: Quantity, causes: &mut Vec<Cause>) {
    let mut earlier: Vec<Quantity> = Vec::new();
    for (path, value) in list(path, values, VALID_VALUES_MAX, causes) {
        let amount = quantity(value).unwrap_or_default();
        if earlier.last().is_some_and(|last| *last > amount) {
            causes.push(Cause::invalid(&path, value, "values must be sorted in ascending order"));
        }
        if amount > capacity {
            causes.push(Cause::invalid(&path, value, "must not exceed the capacity"));
        }
        // As upstream, values that round up to the same integer are duplicates.
        if earlier.iter().any(|other| other.units() == amount.units()) {
            causes.push(Cause::duplicate(&path, value));
        }
        earlier.push(amount);
    }
    if !earlier.contains(&default) {
        causes.push(Cause::invalid(path, &json!(default.to_string()), "must contain the default"));
    }
}

fn valid_range(path: &str, range: &Value, default: Quantity, capacity: Quantity, causes: &mut Vec<Cause>) {
    let [min, max, step] = ["min", "max", "step"].map(|field| quantity(&range[field]));
    let Some(min) = min else {
        return causes.push(Cause::required(format!("{path}.min"), "required when validRange is defined"));
    };
    let mut require = |holds: bool, field: &str, why: &str| {
        causes.extend((!holds).then(|| Cause::invalid(format!("{path}.{field}"), &range[field], why)));
    };
    require(min <= capacity, "min", "must not exceed the capacity");
    require(min <= default, "min", "must not exceed the default");
    if let Some(max) = max {
        require(max <= capacity, "max", "must not exceed the capacity");
        require(max >= min.max(default), "max", "must not be less than min or the default");
    }
    let Some(step) = step else { return };
    if step.units() <= 0 {
        return require(false, "step", "must be greater than zero");
    }
    require(min.plus(step) <= capacity, "step", "one step from min must not exceed the capacity");
    let is_on_step = |amount: Quantity| {
        (i128::from(amount.units()) - i128::from(min.units())) % i128::from(step.units()) == 0
    };
    require(
        is_on_step(default) && max.is_none_or(is_on_step),
        "step",
        "the default and max must be whole steps from min",
    );
}

/// Validates the counter sets that a slice provides or a device consumes. `key` is the field with the set's
/// name.
fn counter_sets(path: &str, sets: &Value, max: usize, key: &str, causes: &mut Vec<Cause>) {
    for (path, one) in set(path, sets, max, &format!("/{key}"), causes) {
        dns_label(&format!("{path}.{key}"), &one[key], causes);
        let path = format!("{path}.counters");
        match entries(one.get("counters")).count() {
            0 => causes.push(Cause::required(path, "")),
            1..=LIST_MAX => {
                entries(one.get("counters")).for_each(|(name, _)| dns_label(&path, &json!(name), causes));
            }
            count => causes.push(Cause::too_many(path, count, LIST_MAX)),
        }
    }
}
