//! `matchLabelKeys` and `mismatchLabelKeys`, which select other pods by this pod's label values at creation.
//!
//! When a pod is created, these keys are merged into the `labelSelector` of the same affinity term or spread
//! constraint, so components that read the pod need not handle them.

use serde_json::{Value, json};

use super::rules::text;
use crate::tree::items_mut;

const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

/// Merges a new pod's label keys into its selectors.
pub(super) fn apply(spec: &mut Value, labels: &Value) {
    for constraint in items_mut(spec, "/topologySpreadConstraints") {
        merge(constraint, labels);
    }
    for kind in ["podAffinity", "podAntiAffinity"] {
        for term in items_mut(spec, &format!("/affinity/{kind}/{REQUIRED}")) {
            merge(term, labels);
        }
        for weighted in items_mut(spec, &format!("/affinity/{kind}/{PREFERRED}")) {
            if let Some(term) = weighted.get_mut("podAffinityTerm") {
                merge(term, labels);
            }
        }
    }
}

/// Merges one term's label keys. An absent selector matches nothing and is left absent.
fn merge(term: &mut Value, labels: &Value) {
    let mut requirements = Vec::new();
    for (field, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
        for key in term.get(field).and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str) {
            // Skip oversized label values. Validation rejects them later, but by then such a value could have
            // been copied into thousands of selector terms.
            if let Some(value) =
                labels.get(key).filter(|value| text(value, "").len() <= api::names::LABEL_BYTES_MAX)
            {
                requirements.push(json!({"key": key, "operator": operator, "values": [value]}));
            }
        }
    }
    let selector = term.get_mut("labelSelector").and_then(Value::as_object_mut);
    let Some(selector) = selector.filter(|_| !requirements.is_empty()) else { return };
    let expressions = selector.entry("matchExpressions").or_insert(Value::Null);
    match expressions.as_array_mut() {
        Some(present) => present.extend(requirements),
        None => *expressions = requirements.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_become_requirements() {
        let term = |more: Value| {
            let mut term = json!({"labelSelector": {"matchLabels": {"app": "web"}}});
            term.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            term
        };
        let mut spec = json!({
            "topologySpreadConstraints": [term(json!({"matchLabelKeys": ["hash", "none"]})), {"matchLabelKeys": ["hash"]}],
            "affinity": {"podAntiAffinity": {PREFERRED: [
                {"weight": 1, "podAffinityTerm": term(json!({"mismatchLabelKeys": ["hash"]}))}]}},
        });
        apply(&mut spec, &json!({"hash": "a1"}));
        let expressions =
            |pointer: &str| spec.pointer(&format!("{pointer}/labelSelector/matchExpressions")).cloned();
        let spread = json!([{"key": "hash", "operator": "In", "values": ["a1"]}]);
        assert_eq!(expressions("/topologySpreadConstraints/0"), Some(spread));
        assert!(spec.pointer("/topologySpreadConstraints/1/labelSelector").is_none());
        let apart = json!([{"key": "hash", "operator": "NotIn", "values": ["a1"]}]);
        let term = format!("/affinity/podAntiAffinity/{PREFERRED}/0/podAffinityTerm");
        assert_eq!(expressions(&term), Some(apart));
    }

    #[test]
    fn a_value_that_is_too_long_is_not_copied() {
        for (bytes, is_copied) in [(63, true), (64, false)] {
            let mut term = json!({"labelSelector": {}, "matchLabelKeys": ["a"]});
            merge(&mut term, &json!({"a": "a".repeat(bytes)}));
            assert_eq!(term["labelSelector"].get("matchExpressions").is_some(), is_copied);
        }
    }
}
