//! Validates scheduling constraints: affinity, tolerations and topology spread.

use std::collections::{BTreeMap, BTreeSet};

use api::{pointer::Pointer as _, schema::CAUSES_MAX, status::Cause};
use serde_json::Value;

use super::rules::{self, items, one_of, text};
use crate::strategy::NameRule;

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
const EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];

/// Validates a pod's `affinity`.
pub(super) fn affinity(path: &str, affinity: Option<&Value>, causes: &mut Vec<Cause>) {
    let Some(affinity) = affinity else { return };
    if let Some(of_nodes) = affinity.get("nodeAffinity") {
        let path = subpath!(path, ".nodeAffinity");
        if let Some(selector) = of_nodes.get(REQUIRED) {
            node_selector(&subpath!(path, ".{REQUIRED}"), selector, causes);
        }
        for (at, term) in items(of_nodes.get(PREFERRED)).enumerate() {
            let path = subpath!(path, ".{PREFERRED}[{at}]");
            weight(&path, term, causes);
            let preference = term.get("preference").unwrap_or(&Value::Null);
            node_term(&subpath!(path, ".preference"), preference, false, causes);
        }
    }
    for kind in ["podAffinity", "podAntiAffinity"] {
        let Some(of_pods) = affinity.get(kind) else { continue };
        for (at, one) in items(of_pods.get(REQUIRED)).enumerate() {
            term(&subpath!(path, ".{kind}.{REQUIRED}[{at}]"), one, causes);
        }
        for (at, weighted) in items(of_pods.get(PREFERRED)).enumerate() {
            let path = subpath!(path, ".{kind}.{PREFERRED}[{at}]");
            weight(&path, weighted, causes);
            let one = weighted.get("podAffinityTerm").unwrap_or(&Value::Null);
            term(&subpath!(path, ".podAffinityTerm"), one, causes);
        }
    }
}

fn weight(path: &str, term: &Value, causes: &mut Vec<Cause>) {
    let weight = term.get("weight").and_then(Value::as_i64).unwrap_or(0);
    if !(1..=100).contains(&weight) {
        causes.push(Cause::invalid(format!("{path}.weight"), &weight.into(), "must be in the range 1-100"));
    }
}

/// Validates a node selector's terms.
pub(in crate::strategy) fn node_selector(path: &str, selector: &Value, causes: &mut Vec<Cause>) {
    let path = subpath!(path, ".nodeSelectorTerms");
    let terms = selector.get("nodeSelectorTerms");
    if items(terms).next().is_none() {
        return causes.push(Cause::required(path, "must have at least one node selector term"));
    }
    for (at, term) in items(terms).enumerate() {
        node_term(&subpath!(path, "[{at}]"), term, true, causes);
    }
}

/// Validates a node selector term. With `is_strict`, values must be valid label values.
fn node_term(path: &str, term: &Value, is_strict: bool, causes: &mut Vec<Cause>) {
    for (at, requirement) in items(term.get("matchExpressions")).enumerate() {
        let of = |field: &str| subpath!(path, ".matchExpressions[{at}].{field}");
        let values = requirement.get("values");
        let count = items(values).count();
        match (text(requirement, "/operator"), count) {
            ("In" | "NotIn", 0) => {
                let why = "must be specified when `operator` is 'In' or 'NotIn'";
                causes.push(Cause::required(of("values"), why));
            }
            ("Exists" | "DoesNotExist", 1..) => {
                let why = "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
                causes.push(Cause::forbidden(of("values"), why));
            }
            ("Gt" | "Lt", 0 | 2..) => {
                let why = "must be specified single value when `operator` is 'Lt' or 'Gt'";
                causes.push(Cause::required(of("values"), why));
            }
            ("In" | "NotIn" | "Exists" | "DoesNotExist" | "Gt" | "Lt", _) => {}
            (other, _) => {
                causes.push(Cause::invalid(of("operator"), &other.into(), "not a valid selector operator"));
            }
        }
        rules::qualified_name(&of("key"), text(requirement, "/key"), causes);
        for (n, value) in items(values).enumerate().filter(|_| is_strict) {
            rules::label_value(&format!("{}[{n}]", of("values")), value, causes);
        }
    }
    for (at, requirement) in items(term.get("matchFields")).enumerate() {
        let of = |field: &str| subpath!(path, ".matchFields[{at}].{field}");
        let (operator, key) = (text(requirement, "/operator"), text(requirement, "/key"));
        if !matches!(operator, "In" | "NotIn") {
            causes.push(Cause::invalid(of("operator"), &operator.into(), "not a valid selector operator"));
        } else if items(requirement.get("values")).count() != 1 {
            let why = "must be only one value when `operator` is 'In' or 'NotIn' for node field selector";
            causes.push(Cause::required(of("values"), why));
        }
        if key != "metadata.name" {
            causes.push(Cause::invalid(of("key"), &key.into(), "not a valid field selector key"));
            continue;
        }
        for (n, value) in items(requirement.get("values")).enumerate() {
            rules::subdomain(&format!("{}[{n}]", of("values")), value, causes);
        }
    }
}

fn term(path: &str, term: &Value, causes: &mut Vec<Cause>) {
    rules::selector(&subpath!(path, ".labelSelector"), term.get("labelSelector"), causes);
    rules::selector(&subpath!(path, ".namespaceSelector"), term.get("namespaceSelector"), causes);
    for name in items(term.get("namespaces")) {
        for why in rules::name_faults(NameRule::Label, name.as_str().unwrap_or("")) {
            causes.push(Cause::invalid(format!("{path}.namespace"), name, why));
        }
    }
    let (keys, others) = (term.get("matchLabelKeys"), term.get("mismatchLabelKeys"));
    let selector = term.get("labelSelector");
    label_keys(&subpath!(path, ".matchLabelKeys"), keys, selector, causes);
    label_keys(&subpath!(path, ".mismatchLabelKeys"), others, selector, causes);
    for (at, key) in items(keys).enumerate().filter(|(_, key)| items(others).any(|other| other == *key)) {
        let why = "exists in both matchLabelKeys and mismatchLabelKeys";
        causes.push(Cause::invalid(format!("{path}.matchLabelKeys[{at}]"), key, why));
    }
    repeated_keys(path, term, causes);
    let topology = text(term, "/topologyKey");
    if topology.is_empty() {
        causes.push(Cause::required(format!("{path}.topologyKey"), "can not be empty"));
    }
    rules::qualified_name(&subpath!(path, ".topologyKey"), topology, causes);
}

/// Validates `matchLabelKeys` or `mismatchLabelKeys`. For a pod, they were already merged into the selector
/// at creation.
fn label_keys(path: &str, keys: Option<&Value>, selector: Option<&Value>, causes: &mut Vec<Cause>) {
    if items(keys).next().is_none() {
        return;
    }
    if selector.is_none() {
        causes.push(Cause::forbidden(path, "must not be specified when labelSelector is not set"));
    }
    for (at, key) in items(keys).enumerate() {
        rules::qualified_name(&subpath!(path, "[{at}]"), key.as_str().unwrap_or(""), causes);
    }
}

/// Rejects a `matchLabelKeys` key that appears twice in the selector. The server adds it once, and a second
/// occurrence would conflict.
fn repeated_keys(path: &str, term: &Value, causes: &mut Vec<Cause>) {
    let keys: BTreeMap<&str, usize> =
        items(term.get("matchLabelKeys")).enumerate().map(|(at, key)| (text(key, ""), at)).collect();
    let mut seen: BTreeSet<&str> =
        rules::entries(term.at("/labelSelector/matchLabels")).map(|(key, _)| key.as_str()).collect();
    for key in items(term.at("/labelSelector/matchExpressions")).map(|one| text(one, "/key")) {
        if let (false, Some(at)) = (seen.insert(key), keys.get(key)) {
            let why = "exists in both matchLabelKeys and labelSelector";
            causes.push(Cause::invalid(format!("{path}[{at}]"), &key.into(), why));
        }
    }
}

/// Validates a pod's `topologySpreadConstraints`.
pub(super) fn spread(path: &str, spec: &Value, causes: &mut Vec<Cause>) {
    let all: Vec<&Value> = items(spec.get("topologySpreadConstraints")).collect();
    for (at, constraint) in all.iter().enumerate() {
        let path = subpath!(path, "[{at}]");
        let of = |field: &str| subpath!(path, ".{field}");
        let (key, action) = (text(constraint, "/topologyKey"), text(constraint, "/whenUnsatisfiable"));
        rules::positive(&of("maxSkew"), constraint.get("maxSkew").unwrap_or(&0.into()), causes);
        if key.is_empty() {
            causes.push(Cause::required(of("topologyKey"), "can not be empty"));
        }
        let actions = ["DoNotSchedule", "ScheduleAnyway"];
        if !actions.contains(&action) {
            causes.push(Cause::not_supported(of("whenUnsatisfiable"), &action.into(), &actions));
        }
        let is_same = |other: &&Value| {
            text(other, "/topologyKey") == key && text(other, "/whenUnsatisfiable") == action
        };
        if all[at + 1..].iter().any(is_same) {
            let bad_value = format!("{{{key}, {action}}}");
            causes.push(Cause::duplicate(of("{topologyKey, whenUnsatisfiable}"), &bad_value.into()));
        }
        if let Some(domains) = constraint.get("minDomains") {
            rules::positive(&of("minDomains"), domains, causes);
            if action != "DoNotSchedule" {
                let why = format!("can only use minDomains if whenUnsatisfiable=DoNotSchedule, not {action}");
                causes.push(Cause::invalid(of("minDomains"), domains, &why));
            }
        }
        for field in ["nodeAffinityPolicy", "nodeTaintsPolicy"] {
            one_of(&of(field), constraint.get(field), &["Honor", "Ignore"], causes);
        }
        let selector = constraint.get("labelSelector");
        label_keys(&of("matchLabelKeys"), constraint.get("matchLabelKeys"), selector, causes);
        repeated_keys(&path, constraint, causes);
        rules::selector(&of("labelSelector"), selector, causes);
    }
}

/// Validates a list of tolerations.
pub(in crate::strategy) fn tolerations(path: &str, list: Option<&Value>, causes: &mut Vec<Cause>) {
    for (at, toleration) in items(list).enumerate() {
        // No list limit applies to the legacy annotation.
        if causes.len() >= CAUSES_MAX {
            return;
        }
        let of = |field: &str| subpath!(path, "[{at}].{field}");
        let part = |field: &str| text(toleration, &format!("/{field}"));
        let (key, operator, value, effect) = (part("key"), part("operator"), part("value"), part("effect"));
        if !key.is_empty() {
            rules::qualified_name(&of("key"), key, causes);
        } else if operator != "Exists" {
            let why =
                "operator must be Exists when `key` is empty, which means \"match all values and all keys\"";
            causes.push(Cause::invalid(of("operator"), &operator.into(), why));
        }
        if toleration.get("tolerationSeconds").is_some() && effect != "NoExecute" {
            let why = "effect must be 'NoExecute' when `tolerationSeconds` is set";
            causes.push(Cause::invalid(of("effect"), &effect.into(), why));
        }
        match operator {
            "" | "Equal" => {
                let why = api::names::label_value_errors(value);
                if !why.is_empty() {
                    causes.push(Cause::invalid(of("operator"), &value.into(), &why.join(";")));
                }
            }
            "Exists" if !value.is_empty() => {
                let why = "value must be empty when `operator` is 'Exists'";
                causes.push(Cause::invalid(of("operator"), &value.into(), why));
            }
            "Exists" => {}
            _ => causes.push(Cause::not_supported(of("operator"), &operator.into(), &["Equal", "Exists"])),
        }
        if !effect.is_empty() && !EFFECTS.contains(&effect) {
            causes.push(Cause::not_supported(of("effect"), &effect.into(), &EFFECTS));
        }
    }
}
