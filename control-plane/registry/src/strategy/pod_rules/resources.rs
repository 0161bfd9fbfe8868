//! Validates container and pod-level resource requirements.

use std::collections::BTreeSet;

use api::{
    quantity::Quantity,
    quota::{Amounts, Basis, ResourceField, pod_total},
    quota::{is_native, is_pod_level},
    status::Cause,
};
use serde_json::{Value, json};

use super::{
    Pod,
    rules::{self, dns_label, entries, items, text},
};

const HUGE_PAGES: &str = "hugepages-";
/// The unprefixed resource names that containers may request.
const STANDARD: [&str; 3] = ["cpu", "ephemeral-storage", "memory"];
/// The resource names allowed in pod-level resources.
const POD_LEVEL: [&str; 3] = ["cpu", HUGE_PAGES, "memory"];

fn name(path: &str, name: &str, of_pod: bool, causes: &mut Vec<Cause>) {
    let before = causes.len();
    rules::qualified_name(path, name, causes);
    if causes.len() > before {
        return;
    }
    let mut invalid = |why: &str| causes.push(Cause::invalid(path, &name.into(), why));
    let is_standard = STANDARD.contains(&name) || name.starts_with(HUGE_PAGES);
    if !name.contains('/') && !is_standard {
        invalid("must be a standard resource type or fully qualified");
        if !of_pod {
            invalid("must be a standard resource for containers");
        }
    } else if of_pod && !is_pod_level(name) {
        causes.push(Cause::not_supported(path, &name.into(), &POD_LEVEL));
    } else if !of_pod && !is_native(name) && name.starts_with("requests.") {
        invalid("doesn't follow extended resource name standard");
    }
}

/// Validates a container resource name.
pub(in crate::strategy) fn container_resource(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    name(path, text(value, ""), false, causes);
}

/// Whether a resource's request may be lower than its limit.
pub(in crate::strategy) fn may_overcommit(name: &str) -> bool {
    is_native(name) && !name.starts_with(HUGE_PAGES)
}

/// Validates pod overhead. Upstream validates it like container limits.
pub(in crate::strategy) fn overhead(path: &str, amounts: Option<&Value>, causes: &mut Vec<Cause>) {
    for (key, value) in entries(amounts) {
        let at = subpath!(path, ".limits[{key}]");
        name(&at, key, false, causes);
        quantity(&at, key, value, causes);
        if let Some(amount) = rules::quantity(value).filter(|_| key.starts_with(HUGE_PAGES)) {
            huge_pages(&at, key, amount, causes);
        }
    }
}

/// Validates that a quantity is non-negative and, for extended resources, an integer.
fn quantity(path: &str, name: &str, value: &Value, causes: &mut Vec<Cause>) {
    let Some(amount) = rules::quantity(value) else {
        return causes.push(Cause::invalid(path, value, &api::quantity::Invalid.to_string()));
    };
    if amount.is_negative() {
        causes.push(Cause::invalid(path, value, "must be greater than or equal to 0"));
    }
    if !is_native(name) && amount.rounded_up() != amount {
        causes.push(Cause::invalid(path, value, "must be an integer"));
    }
}

fn huge_pages(path: &str, name: &str, amount: Quantity, causes: &mut Vec<Cause>) {
    let size = name.strip_prefix(HUGE_PAGES).and_then(|size| size.parse::<Quantity>().ok());
    let is_whole = size.is_some_and(|size| size.units() > 0 && amount.units() % size.units() == 0);
    if !is_whole {
        let why = format!("{amount} is not positive integer multiple of {name}");
        causes.push(Cause::invalid(path, &amount.to_string().into(), &why));
    }
}

/// Validates the `resources` of a container or pod.
pub(super) fn validate(
    path: &str,
    resources: Option<&Value>,
    pod: &Pod<'_>,
    of_pod: bool,
    causes: &mut Vec<Cause>,
) {
    let half = |field: &str| resources.and_then(|resources| resources.get(field));
    let (limits, requests) = (half("limits"), half("requests"));
    for (field, map) in [("limits", limits), ("requests", requests)] {
        for (key, value) in entries(map) {
            let at = subpath!(path, ".{field}[{key}]");
            name(&at, key, of_pod, causes);
            quantity(&at, key, value, causes);
            let Some(amount) = rules::quantity(value) else { continue };
            if field == "requests" {
                within_limit(path, key, amount, limits, causes);
            }
            if key.starts_with(HUGE_PAGES) {
                huge_pages(&at, key, amount, causes);
            }
        }
    }
    let has = |is: fn(&str) -> bool| entries(limits).chain(entries(requests)).any(|(name, _)| is(name));
    if has(|name| name.starts_with(HUGE_PAGES)) && !has(|name| matches!(name, "cpu" | "memory")) {
        causes.push(Cause::forbidden(path, "HugePages require cpu or memory"));
    }
    named_claims(&subpath!(path, ".claims"), resources, pod, causes);
}

/// Validates a request against its limit. Extended resources and huge pages cannot be overcommitted, so the
/// two must be equal.
fn within_limit(path: &str, name: &str, wanted: Quantity, limits: Option<&Value>, causes: &mut Vec<Cause>) {
    let may_share = may_overcommit(name);
    let limit = limits.and_then(|limits| limits.get(name)).and_then(rules::quantity);
    let why = match limit {
        None if may_share => return,
        None => {
            let why = "Limit must be set for non overcommitable resources";
            return causes.push(Cause::required(format!("{path}.limits"), why));
        }
        Some(limit) if wanted != limit && !may_share => format!("must be equal to {name} limit of {limit}"),
        Some(limit) if wanted > limit => format!("must be less than or equal to {name} limit of {limit}"),
        Some(_) => return,
    };
    causes.push(Cause::invalid(format!("{path}.requests"), &wanted.to_string().into(), &why));
}

fn named_claims(path: &str, resources: Option<&Value>, pod: &Pod<'_>, causes: &mut Vec<Cause>) {
    let mut seen: BTreeSet<String> = BTreeSet::new();
    for (at, claim) in items(resources.and_then(|resources| resources.get("claims"))).enumerate() {
        let (path, name, request) = (subpath!(path, "[{at}]"), text(claim, "/name"), text(claim, "/request"));
        let key = if request.is_empty() { name.to_owned() } else { format!("{name}/{request}") };
        // A claim may be referenced as a whole or by individual requests, but not both.
        let has_part = || seen.iter().any(|key| key.split('/').next() == Some(name));
        if name.is_empty() {
            causes.push(Cause::required(path.as_str(), ""));
        } else if seen.contains(name) || request.is_empty() && has_part() {
            causes.push(Cause::duplicate(path.as_str(), &name.into()));
        } else if !seen.insert(key.clone()) {
            causes.push(Cause::duplicate(path.as_str(), &key.into()));
        }
        if !pod.claims.contains(name) {
            let known = format_names(&pod.claims);
            let all = if known.is_empty() {
                " which is empty".to_owned()
            } else {
                format!(": {}", known.join(", "))
            };
            let mut cause = Cause::not_found(path, &name.into());
            cause.message.push_str(&format!(": must be one of the names in pod.spec.resourceClaims{all}"));
            causes.push(cause);
        }
    }
}

/// Returns the first few names, for a message that is repeated for every bad reference.
fn format_names<'a>(names: &BTreeSet<&'a str>) -> Vec<&'a str> {
    let (mut shown, mut bytes) = (Vec::new(), 0);
    for name in names {
        bytes += name.len();
        if bytes > crate::limits::REPEATED_NAME_BYTES_MAX {
            shown.push("...");
            break;
        }
        shown.push(*name);
    }
    shown
}

/// Validates `spec.resourceClaims` and returns their names.
pub(super) fn claims<'a>(path: &str, spec: &'a Value, causes: &mut Vec<Cause>) -> BTreeSet<&'a str> {
    let mut names = BTreeSet::new();
    for (at, claim) in items(spec.get("resourceClaims")).enumerate() {
        let (path, name) = (subpath!(path, "[{at}]"), text(claim, "/name"));
        if !name.is_empty() && !names.insert(name) {
            causes.push(Cause::duplicate(format!("{path}.name"), &name.into()));
        } else {
            dns_label(&subpath!(path, ".name"), claim.get("name").unwrap_or(&Value::Null), causes);
        }
        let fields = ["resourceClaimName", "resourceClaimTemplateName"];
        let why = match fields.iter().filter(|field| claim.get(**field).is_some()).count() {
            0 => "must specify one of: `resourceClaimName`, `resourceClaimTemplateName`",
            1 => "",
            _ => "at most one of `resourceClaimName` or `resourceClaimTemplateName` may be specified",
        };
        if !why.is_empty() {
            causes.push(Cause::invalid(path.as_str(), claim, why));
        }
        for (field, value) in fields.iter().filter_map(|field| Some((field, claim.get(*field)?))) {
            rules::subdomain(&subpath!(path, ".{field}"), value, causes);
        }
    }
    names
}

/// Validates pod-level resources, which must be large enough for the resources of the containers.
pub(super) fn of_pod(path: &str, pod: &Pod<'_>, causes: &mut Vec<Cause>) {
    let Some(resources) = pod.spec.get("resources").filter(|resources| resources.is_object()) else { return };
    let path = subpath!(path, ".resources");
    if pod.text("/os/name") == "windows" {
        return causes.push(Cause::forbidden(path, "may not be set for a windows pod"));
    }
    if resources.get("claims").is_some() {
        let why = "claims may not be set for Resources at pod-level";
        causes.push(Cause::forbidden(format!("{path}.claims"), why));
    }
    validate(&path, Some(resources), pod, true, causes);
    let containers =
        json!({"spec": {"containers": pod.spec["containers"], "initContainers": pod.spec["initContainers"]}});
    for (half, field, word) in
        [(ResourceField::Requests, "requests", "requests"), (ResourceField::Limits, "limits", "limits")]
    {
        let own = half.of(Some(resources));
        for (name, sum) in pod_total(&containers, half, Basis::Containers).iter() {
            let counts = half == ResourceField::Requests || name.starts_with(HUGE_PAGES);
            let Some(own) = own.get(name).filter(|own| counts && sum > *own) else { continue };
            let why = format!("must be greater than or equal to aggregate container {word} of {sum}");
            causes.push(Cause::invalid(format!("{path}.{field}[{name}]"), &own.to_string().into(), &why));
        }
    }
    let own: Amounts = ResourceField::Limits.of(Some(resources));
    for (at, container) in items(pod.spec.get("containers")).enumerate() {
        for (name, limit) in ResourceField::Limits.of(container.get("resources")).iter() {
            if let Some(pod_limit) = own.get(name).filter(|pod_limit| limit > *pod_limit) {
                let why = format!("must be less than or equal to pod limits of {pod_limit}");
                let path = subpath!(path, ".containers[{at}][{name}].limits");
                causes.push(Cause::invalid(path, &limit.to_string().into(), &why));
            }
        }
    }
}
