//! Node readiness and node selectors.
//!
//! Evaluates the node selectors that pods and PersistentVolumes use for node affinity.

use api::selector::Operator;
use k8s_openapi::api::core::v1::{Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};

use crate::labels::Labels;

/// Label on simulated nodes. They run no containers, so no traffic is routed to them.
pub const SIMULATED: &str = "kontiki.io/simulated";

/// Whether a node's `Ready` condition is true.
pub fn is_ready(node: &Node) -> bool {
    has_condition(node, "Ready")
}

/// Whether a node has a condition of this type with the status `True`.
pub fn has_condition(node: &Node, kind: &str) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == kind && condition.status == "True")
}

/// Whether an administrator has declared a node to be shut down.
pub fn has_out_of_service_taint(node: &Node) -> bool {
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    taints.any(|taint| taint.key == "node.kubernetes.io/out-of-service")
}

/// Whether a node matches any of the selector's terms.
pub fn selects(selector: &NodeSelector, name: &str, labels: &Labels) -> bool {
    selector.node_selector_terms.iter().any(|term| term_matches(term, name, labels))
}

/// Whether a node matches all of a term's `matchExpressions` and `matchFields`. An empty term matches
/// nothing. An empty `name` satisfies all `matchFields`, which have no effect in a volume's node affinity.
pub fn term_matches(term: &NodeSelectorTerm, name: &str, labels: &Labels) -> bool {
    let expressions = term.match_expressions.as_deref().unwrap_or_default();
    let fields = term.match_fields.as_deref().unwrap_or_default();
    (!expressions.is_empty() || !fields.is_empty())
        && expressions.iter().all(|r| requirement_holds(r, labels.get(&r.key).map(String::as_str)))
        && (name.is_empty()
            || fields.iter().all(|r| requirement_holds(r, Some(name).filter(|_| r.key == "metadata.name"))))
}

fn requirement_holds(requirement: &NodeSelectorRequirement, value: Option<&str>) -> bool {
    let values = requirement.values.as_deref().unwrap_or_default();
    Operator::parse(&requirement.operator).is_some_and(|operator| operator.matches(values, value))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn terms_choose_nodes() {
        let labels: Labels =
            [("disk", "ssd"), ("cores", "8")].map(|(k, v)| (k.to_owned(), v.to_owned())).into();
        let expression = |key: &str, operator: &str, values: serde_json::Value| json!({"matchExpressions": [{"key": key, "operator": operator, "values": values}]});
        let field = |name: &str| json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [name]}]});
        let cases = [
            (expression("disk", "In", json!(["ssd"])), true),
            (expression("disk", "NotIn", json!(["ssd"])), false),
            (expression("gpu", "NotIn", json!(["a"])), true),
            (expression("gpu", "DoesNotExist", json!([])), true),
            (expression("cores", "Gt", json!(["4"])), true),
            (expression("cores", "Lt", json!(["4"])), false),
            (expression("cores", "Gt", json!(["4", "5"])), false),
            (field("n"), true),
            (field("m"), false),
            (json!({}), false),
        ];
        for (term, expect) in cases {
            let selector: NodeSelector =
                serde_json::from_value(json!({"nodeSelectorTerms": [term.clone()]})).unwrap();
            assert_eq!(selects(&selector, "n", &labels), expect, "{term}");
            let has_fields = term.get("matchFields").is_some();
            assert_eq!(selects(&selector, "", &labels), expect || has_fields, "{term} without a name");
        }
    }
}
