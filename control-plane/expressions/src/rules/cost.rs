//! Estimated cost limits for the rules of a schema.

use api::status::Cause;
use serde_json::Value as Json;

use crate::limits::{EXPENSIVE_RULES_MAX, REQUEST_BYTES_MAX, RULE_COST_MAX, SCHEMA_COST_MAX};
use crate::types::limit;

/// Accumulates the estimated cost of all rules.
#[derive(Debug, Default)]
pub(super) struct Total {
    cost: u64,
    /// Paths and costs of the most expensive rules.
    expensive: Vec<(String, u64)>,
}

impl Total {
    pub fn add(&mut self, path: String, cost: u64) {
        self.cost = self.cost.saturating_add(cost);
        if cost >= SCHEMA_COST_MAX / 100 {
            self.expensive.push((path, cost));
            self.expensive.sort_by_key(|(_, cost)| std::cmp::Reverse(*cost));
            self.expensive.truncate(EXPENSIVE_RULES_MAX);
        }
    }

    /// Returns errors if the total cost exceeds the schema limit.
    pub fn faults(self, root: &str) -> Vec<Cause> {
        if self.cost <= SCHEMA_COST_MAX {
            return Vec::new();
        }
        let contributed =
            "contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema";
        let mut faults: Vec<Cause> =
            self.expensive.into_iter().map(|(path, _)| Cause::forbidden(path, contributed)).collect();
        let what = "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
        faults.push(Cause::forbidden(root, &limit_message(what, self.cost, SCHEMA_COST_MAX)));
        faults
    }
}

/// Returns an error if one expression exceeds the per-rule cost limit.
pub(super) fn expression_error(path: &str, what: &str, cost: u64) -> Option<Cause> {
    (cost > RULE_COST_MAX).then(|| Cause::forbidden(path, &limit_message(what, cost, RULE_COST_MAX)))
}

fn limit_message(what: &str, cost: u64, limit: u64) -> String {
    let factor = cost as f64 / limit as f64;
    let factor = if factor > 100.0 {
        "more than 100x".to_owned()
    } else if factor < 1.5 {
        format!("{factor:.6}x")
    } else {
        format!("{factor:.1}x")
    };
    format!(
        "{what} exceeds budget by factor of {factor} (try simplifying the rule, or adding maxItems, maxProperties, and \
         maxLength where arrays, maps, and strings are declared)"
    )
}

/// Returns the maximum cardinality of a node's children, or `None` if the schema does not bound it.
pub(super) fn child_cardinality(cardinality: Option<u64>, schema: &Json) -> Option<u64> {
    let factor = match schema["type"].as_str() {
        Some("object") if !schema["additionalProperties"].is_null() => limit(schema, "maxProperties")?,
        Some("array") => limit(schema, "maxItems")?,
        _ => 1,
    };
    Some(cardinality?.saturating_mul(factor))
}

/// Returns how often a value can occur in one object: `known` if the schema bounds it, or else the number of
/// values of size `bytes_min` that fit in a request.
pub(super) fn cardinality(known: Option<u64>, bytes_min: u64) -> u64 {
    known.unwrap_or(REQUEST_BYTES_MAX / (bytes_min + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn factor_precision_depends_on_its_magnitude() {
        let factor = |cost| limit_message("x", cost, 10).split(' ').nth(6).unwrap_or_default().to_owned();
        assert_eq!(factor(12), "1.200000x");
        assert_eq!(factor(25), "2.5x");
        assert!(limit_message("x", 1001, 10).contains("by factor of more than 100x "));
    }
}
