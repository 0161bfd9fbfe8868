//! Validates the specs of ResourceClaims and ResourceClaimTemplates.

use api::status::Cause;
use serde_json::{Value, json};

use super::{EFFECTS, LIST_MAX, attribute_name, claim_status, list, opaque, selectors, set};
use crate::strategy::{
    Context, Strategy,
    rules::{
        annotations, dns_label, dns_subdomain, immutable, items, label_value, labels, one_of, positive,
        qualified_name, quantities, text,
    },
};

/// Maximum subrequests in a request's `firstAvailable`.
const SUBREQUESTS_MAX: usize = 8;
/// Maximum tolerations per request.
const TOLERATIONS_MAX: usize = 16;
/// Maximum regular expressions in all selectors of a claim. Each takes up to milliseconds to compile.
const PATTERNS_MAX: usize = 64;

pub(crate) struct ResourceClaim;

impl Strategy for ResourceClaim {
    fn prepare_status(&self, _: Context<'_>, old: &Value, new: &mut Value) {
        claim_status::drop_deallocated(old, new);
    }

    fn validate_create(&self, object: &Value, causes: &mut Vec<Cause>) {
        devices("spec.devices", &object["spec"]["devices"], causes);
    }

    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        immutable("spec", "/spec", old, new, causes);
    }

    fn validate_status(&self, _: Context<'_>, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        claim_status::validate(old, new, causes);
    }
}

pub(crate) struct ResourceClaimTemplate;

impl Strategy for ResourceClaimTemplate {
    fn validate_create(&self, object: &Value, causes: &mut Vec<Cause>) {
        labels("spec.metadata.labels", object.pointer("/spec/metadata/labels"), causes);
        annotations("spec.metadata.annotations", object.pointer("/spec/metadata/annotations"), causes);
        devices("spec.spec.devices", &object["spec"]["spec"]["devices"], causes);
    }

    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        immutable("spec", "/spec", old, new, causes);
    }
}

/// Returns an upper bound on the calls of `matches`, `find` and `findAll`, without compiling any selector.
fn count_patterns(requests: &Value) -> usize {
    items(Some(requests))
        .flat_map(|request| items(request.get("firstAvailable")).chain(request.get("exactly")))
        .flat_map(|request| items(request.get("selectors")))
        .map(|selector| text(selector, "/cel/expression"))
        .map(|expression| expression.matches("matches").count() + expression.matches("find").count())
        .sum()
}

fn devices(path: &str, devices: &Value, causes: &mut Vec<Cause>) {
    if count_patterns(&devices["requests"]) > PATTERNS_MAX {
        let why = format!("the selectors may have at most {PATTERNS_MAX} regular expressions in total");
        return causes.push(Cause::forbidden(format!("{path}.requests"), &why));
    }
    for (path, one) in set(&format!("{path}.requests"), &devices["requests"], LIST_MAX, "/name", causes) {
        request(&path, one, causes);
    }
    for (path, constraint) in list(&format!("{path}.constraints"), &devices["constraints"], LIST_MAX, causes)
    {
        request_names(&path, constraint, devices, causes);
        let fields = ["matchAttribute", "distinctAttribute"];
        let named: Vec<_> =
            fields.iter().filter_map(|field| Some((field, constraint[field].as_str()?))).collect();
        let [(field, name)] = named[..] else {
            causes.push(Cause::required(
                path,
                "exactly one of \"matchAttribute\" or \"distinctAttribute\" is required",
            ));
            continue;
        };
        let path = format!("{path}.{field}");
        attribute_name(&path, name, causes);
        if !name.contains('/') {
            let why = "a fully qualified name must be a domain and a name separated by a slash";
            causes.push(Cause::invalid(path, &json!(name), why));
        }
    }
    for (path, config) in list(&format!("{path}.config"), &devices["config"], LIST_MAX, causes) {
        request_names(&path, config, devices, causes);
        opaque(&path, config, causes);
    }
}

fn request(path: &str, request: &Value, causes: &mut Vec<Cause>) {
    const ONE: &str = "exactly one of `exactly` or `firstAvailable` is required";
    dns_label(&format!("{path}.name"), &request["name"], causes);
    let alternatives = &request["firstAvailable"];
    match (request["exactly"].is_object(), items(Some(alternatives)).next().is_some()) {
        (false, false) => causes.push(Cause::required(path, ONE)),
        (true, true) => {
            causes.push(Cause::invalid(path, &Value::Null, &format!("{ONE}, but multiple fields are set")))
        }
        (true, false) => exact(&format!("{path}.exactly"), &request["exactly"], causes),
        (false, true) => {
            for (path, one) in
                set(&format!("{path}.firstAvailable"), alternatives, SUBREQUESTS_MAX, "/name", causes)
            {
                dns_label(&format!("{path}.name"), &one["name"], causes);
                exact(&path, one, causes);
            }
        }
    }
}

/// Validates the fields shared by exact requests and subrequests.
fn exact(path: &str, request: &Value, causes: &mut Vec<Cause>) {
    let at = |field: &str| format!("{path}.{field}");
    dns_subdomain(&at("deviceClassName"), &request["deviceClassName"], causes);
    selectors(&at("selectors"), &request["selectors"], causes);
    let count = &request["count"];
    match text(request, "/allocationMode") {
        "ExactCount" => positive(&at("count"), count, causes),
        "All" if count.as_i64().unwrap_or(0) == 0 => {}
        "All" => causes.push(Cause::invalid(
            at("count"),
            count,
            "must not be specified when allocationMode is 'All'",
        )),
        other => {
            causes.push(Cause::not_supported(at("allocationMode"), &json!(other), &["All", "ExactCount"]))
        }
    }
    quantities(&at("capacity.requests"), request.pointer("/capacity/requests"), causes);
    for (path, one) in list(&at("tolerations"), &request["tolerations"], TOLERATIONS_MAX, causes) {
        toleration(&path, one, causes);
    }
}

fn toleration(path: &str, toleration: &Value, causes: &mut Vec<Cause>) {
    let at = |field: &str| format!("{path}.{field}");
    if !text(toleration, "/key").is_empty() {
        qualified_name(&at("key"), text(toleration, "/key"), causes);
    }
    one_of(&at("operator"), toleration.get("operator"), &["Equal", "Exists"], causes);
    one_of(&at("effect"), toleration.get("effect").filter(|effect| *effect != ""), &EFFECTS, causes);
    if toleration["operator"] == "Exists" && !text(toleration, "/value").is_empty() {
        causes.push(Cause::invalid(at("value"), &toleration["value"], "must be empty for operator `Exists`"));
    } else {
        label_value(&at("value"), &toleration["value"], causes);
    }
}

/// Validates the request names referenced by a constraint or configuration.
pub(super) fn request_names(path: &str, about: &Value, devices: &Value, causes: &mut Vec<Cause>) {
    for (path, name) in set(&format!("{path}.requests"), &about["requests"], LIST_MAX, "", causes) {
        request_name(&path, name, devices, causes);
    }
}

/// Validates that `name` refers to a `request` or `request/subrequest` in this claim.
pub(super) fn request_name(path: &str, name: &Value, devices: &Value, causes: &mut Vec<Cause>) {
    let written = text(name, "");
    let (main, sub) = written.split_once('/').map_or((written, None), |(main, sub)| (main, Some(sub)));
    let has_sub = |request: &Value| {
        sub.is_none_or(|sub| items(request.get("firstAvailable")).any(|one| one["name"] == sub))
    };
    if !items(devices.get("requests")).any(|request| request["name"] == main && has_sub(request)) {
        let why = "must be the name of a request in the claim or the name of a request and a subrequest separated by '/'";
        causes.push(Cause::invalid(path, name, why));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_patterns_of_all_selectors_share_one_limit() {
        let exact = |call: &str, count| {
            json!({"name": "s", "deviceClassName": "c", "allocationMode": "All",
                "selectors": [{"cel": {"expression": vec![call; count].join(" || ")}}]})
        };
        for excess in [0, 1] {
            let requests = json!([
                {"name": "a", "exactly": exact("'a'.matches('a')", PATTERNS_MAX / 2)},
                {"name": "b", "firstAvailable": [exact("'a'.find('a') == ''", PATTERNS_MAX / 2 + excess)]},
            ]);
            let mut causes = Vec::new();
            devices("devices", &json!({"requests": requests}), &mut causes);
            assert_eq!(causes.len(), excess, "{causes:?}");
        }
    }
}
