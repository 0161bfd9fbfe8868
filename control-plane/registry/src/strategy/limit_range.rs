//! LimitRange defaulting and validation.

use std::collections::BTreeSet;

use api::{quantity::Quantity, quota::Amounts, status::Cause};
use serde_json::Value;

use super::{
    Context, Strategy, pod_rules, resource_quota,
    rules::{self, entries, items, text},
};
use crate::tree::{items_mut, set, set_default};

const BOUNDS: [&str; 5] = ["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"];

/// The LimitRange strategy. For containers, `default` defaults to `max`, and `defaultRequest` to `default` or
/// else `min`.
pub(crate) struct LimitRange;

impl Strategy for LimitRange {
    fn defaults(&self, object: &mut Value) {
        for limit in items_mut(object, "/spec/limits") {
            BOUNDS.iter().for_each(|field| rules::round_up(limit.get_mut(field)));
        }
        for limit in items_mut(object, "/spec/limits").filter(|limit| text(limit, "/type") == "Container") {
            for (from, to) in [("max", "default"), ("default", "defaultRequest"), ("min", "defaultRequest")] {
                let Some(amounts) = limit.get(from).and_then(Value::as_object).cloned() else { continue };
                for (name, amount) in amounts {
                    set_default(limit, &[to, &name], amount);
                }
            }
        }
    }

    /// Like upstream, generates a name if the LimitRange has none.
    fn prepare_create(&self, _: Context<'_>, object: &mut Value) {
        if api::meta::name(object).is_empty() {
            let uid = api::meta::uid(object).to_owned();
            set(object, &["metadata", "name"], uid);
        }
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        let mut kinds = BTreeSet::new();
        for (at, limit) in items(object.pointer("/spec/limits")).enumerate() {
            let (path, kind) = (format!("spec.limits[{at}]"), text(limit, "/type"));
            if !kinds.insert(kind) {
                causes.push(Cause::duplicate(format!("{path}.type"), &kind.into()));
            }
            if kind == "Pod" {
                for field in ["default", "defaultRequest"].iter().filter(|field| limit.get(**field).is_some())
                {
                    let why = "may not be specified when `type` is 'Pod'";
                    causes.push(Cause::forbidden(format!("{path}.{field}"), why));
                }
            }
            names(&path, limit, causes);
            validate_ordering(&path, limit, causes);
        }
    }
}

/// Validates a limit's type and resource names.
fn names(path: &str, limit: &Value, causes: &mut Vec<Cause>) {
    let (at, kind) = (format!("{path}.type"), text(limit, "/type"));
    if kind.contains('/') {
        rules::qualified_name(&at, kind, causes);
    } else if !matches!(kind, "Pod" | "Container" | "PersistentVolumeClaim") {
        causes.push(Cause::invalid(at, &kind.into(), "must be a standard limit type or fully qualified"));
    }
    for field in BOUNDS {
        for (name, _) in entries(limit.get(field)) {
            let (path, shown) = (format!("{path}.{field}[{name}]"), name.as_str().into());
            if matches!(kind, "Pod" | "Container") {
                pod_rules::container_resource(&path, &shown, causes);
            } else if name.contains('/') {
                rules::qualified_name(&path, name, causes);
            } else if name != "storage" && !resource_quota::is_standard(name) {
                causes.push(Cause::invalid(
                    path,
                    &shown,
                    "must be a standard resource type or fully qualified",
                ));
            }
        }
    }
    if kind == "PersistentVolumeClaim"
        && limit["min"]["storage"].is_null()
        && limit["max"]["storage"].is_null()
    {
        let why = "either minimum or maximum storage value is required, but neither was provided";
        causes.push(Cause::required(format!("{path}.limits"), why));
    }
}

/// Pairs of fields in which the first must not exceed the second. Each entry holds the lower field and its
/// display name, the upper field and its display name, the field to use in the error path, and the field
/// whose value the error reports.
const ORDER: [([&str; 2], [&str; 2], &str, &str); 6] = [
    (["min", "min"], ["max", "max"], "min", "min"),
    (["min", "min"], ["defaultRequest", "default request"], "defaultRequest", "defaultRequest"),
    (["defaultRequest", "default request"], ["max", "max"], "defaultRequest", "defaultRequest"),
    (["defaultRequest", "default request"], ["default", "default limit"], "defaultRequest", "defaultRequest"),
    (["min", "min"], ["default", "default"], "default", "min"),
    (["default", "default"], ["max", "max"], "default", "max"),
];

fn validate_ordering(path: &str, limit: &Value, causes: &mut Vec<Cause>) {
    let amounts = |field: &str| Amounts::read(limit.get(field));
    for ([low, low_word], [high, high_word], blamed, shown) in ORDER {
        let maximum = amounts(high);
        for (name, minimum) in amounts(low).iter() {
            let Some(maximum) = maximum.get(name).filter(|maximum| minimum > *maximum) else { continue };
            let why = format!("{low_word} value {minimum} is greater than {high_word} value {maximum}");
            let shown = if shown == low { minimum } else { maximum };
            causes.push(Cause::invalid(format!("{path}.{blamed}[{name}]"), &shown.to_string().into(), &why));
        }
    }
    let (min, max, requests) = (amounts("min"), amounts("max"), amounts("defaultRequest"));
    for (name, ratio) in amounts("maxLimitRequestRatio").iter() {
        let widest = min.get(name).zip(max.get(name)).map(|(min, max)| max.approximate() / min.approximate());
        let why = match widest {
            _ if ratio < Quantity::from_units(1) => format!("ratio {ratio} is less than 1"),
            // The margin allows for floating-point rounding.
            Some(widest) if ratio.approximate() > widest + 1e-9 => {
                format!("ratio {ratio} is greater than max/min = {widest:.6}")
            }
            _ => continue,
        };
        let path = format!("{path}.maxLimitRequestRatio[{name}]");
        causes.push(Cause::invalid(path, &ratio.to_string().into(), &why));
    }
    for (name, default) in amounts("default").iter().filter(|(name, _)| !pod_rules::may_overcommit(name)) {
        if let Some(request) = requests.get(name).filter(|request| *request != default) {
            let why =
                format!("default value {default} must equal to defaultRequest value {request} in {name}");
            causes.push(Cause::invalid(
                format!("{path}.defaultRequest[{name}]"),
                &request.to_string().into(),
                &why,
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_bounds_of_a_limit_range_are_in_order() {
        for (limit, fault) in [
            (json!({"type": "Container", "min": {"cpu": "1"}, "max": {"cpu": "2"}}), ""),
            (
                json!({"type": "Pod", "min": {"cpu": "2"}, "max": {"cpu": "1"}}),
                "spec.limits[0].min[cpu]: Invalid value: \"2\": min value 2 is greater than max value 1",
            ),
            (
                json!({"type": "Pod", "default": {"cpu": "1"}}),
                "spec.limits[0].default: Forbidden: may not be specified when `type` is 'Pod'",
            ),
        ] {
            let mut object = json!({"spec": {"limits": [limit]}});
            LimitRange.defaults(&mut object);
            let mut causes = Vec::new();
            LimitRange.validate(&object, &mut causes);
            let reported: Vec<String> =
                causes.iter().map(|c| format!("{}: {}", c.field, c.message)).collect();
            assert_eq!(reported.join("; "), fault);
        }
    }
}
