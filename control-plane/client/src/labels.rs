//! Label selector matching for k8s-openapi types.

use std::collections::BTreeMap;

use api::selector::Operator;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};

/// Labels of an object.
pub type Labels = BTreeMap<String, String>;

/// Whether `selector` matches `labels`. An empty selector matches everything. The same holds for a workload's
/// `spec.selector`, although validation rejects empty selectors there.
pub fn matches(selector: &LabelSelector, labels: Option<&Labels>) -> bool {
    matches_map(selector.match_labels.as_ref(), labels)
        && selector.match_expressions.iter().flatten().all(|r| requirement(r, labels))
}

/// Whether `labels` contains every key and value in `wanted`.
pub fn matches_map(wanted: Option<&Labels>, labels: Option<&Labels>) -> bool {
    wanted.into_iter().flatten().all(|(key, value)| labels.and_then(|l| l.get(key)) == Some(value))
}

/// Whether the selector has no requirement at all.
pub fn is_empty(selector: &LabelSelector) -> bool {
    selector.match_labels.as_ref().is_none_or(BTreeMap::is_empty)
        && selector.match_expressions.as_ref().is_none_or(Vec::is_empty)
}

fn requirement(requirement: &LabelSelectorRequirement, labels: Option<&Labels>) -> bool {
    let value = labels.and_then(|l| l.get(&requirement.key)).map(String::as_str);
    // `Gt` and `Lt` are valid only in node selectors.
    Operator::parse(&requirement.operator)
        .filter(|operator| !matches!(operator, Operator::Gt | Operator::Lt))
        .is_some_and(|operator| operator.matches(requirement.values.as_deref().unwrap_or_default(), value))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn selectors_follow_their_operators() {
        let labels: Labels = [("app".to_owned(), "web".to_owned())].into();
        let cases = [
            (json!({}), true),
            (json!({"matchLabels": {"app": "web"}}), true),
            (json!({"matchLabels": {"app": "db"}}), false),
            (json!({"matchExpressions": [{"key": "app", "operator": "In", "values": ["a", "web"]}]}), true),
            (json!({"matchExpressions": [{"key": "app", "operator": "NotIn", "values": ["web"]}]}), false),
            (json!({"matchExpressions": [{"key": "tier", "operator": "NotIn", "values": ["web"]}]}), true),
            (json!({"matchExpressions": [{"key": "app", "operator": "Exists"}]}), true),
            (json!({"matchExpressions": [{"key": "app", "operator": "DoesNotExist"}]}), false),
            (json!({"matchExpressions": [{"key": "app", "operator": "Sometimes"}]}), false),
        ];
        for (selector, expect) in cases {
            let parsed: LabelSelector = serde_json::from_value(selector.clone()).unwrap();
            assert_eq!(matches(&parsed, Some(&labels)), expect, "{selector}");
        }
    }
}
