//! Quota scopes, which select the objects that a quota applies to.

use serde_json::{Value, json};

use super::{cost::ScopeAttributes, items, text};
use crate::selector::LabelSelector;

/// A single requirement from a quota's `scopes` or `scopeSelector`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Scope {
    name: String,
    operator: String,
    /// The selector for quota scopes that match class names, such as `PriorityClass`. `None` if the selector
    /// is invalid, in which case the scope matches nothing.
    names: Option<LabelSelector>,
}

impl Scope {
    /// Returns all scope requirements in a quota's spec.
    pub(super) fn all(spec: &Value) -> Vec<Self> {
        let simple = items(spec, "/scopes").filter_map(Value::as_str).map(|name| Self {
            name: name.to_owned(),
            operator: "Exists".to_owned(),
            names: Some(LabelSelector::default()),
        });
        simple.chain(items(spec, "/scopeSelector/matchExpressions").map(Self::read)).collect()
    }

    fn read(expression: &Value) -> Self {
        let name = text(expression, "/scopeName");
        let selector = json!({"matchExpressions": [{
            "key": name, "operator": expression.get("operator"), "values": expression.get("values"),
        }]});
        Self {
            name: name.to_owned(),
            operator: text(expression, "/operator").to_owned(),
            names: LabelSelector::from_object(&selector).ok(),
        }
    }

    /// Whether an object matches this scope.
    pub(super) fn covers(&self, attributes: &ScopeAttributes) -> bool {
        match attributes {
            ScopeAttributes::None => false,
            ScopeAttributes::Pod {
                has_deadline,
                is_best_effort,
                priority_class,
                has_cross_namespace_affinity,
            } => match self.name.as_str() {
                "Terminating" => *has_deadline,
                "NotTerminating" => !has_deadline,
                "BestEffort" => *is_best_effort,
                "NotBestEffort" => !is_best_effort,
                "PriorityClass" => self.names(std::iter::once(priority_class.as_str())),
                "CrossNamespacePodAffinity" => *has_cross_namespace_affinity,
                _ => false,
            },
            ScopeAttributes::Claim { attribute_classes } => {
                self.name == "VolumeAttributesClass"
                    && self.names(attribute_classes.iter().map(String::as_str))
            }
        }
    }

    /// Whether the scope matches any of the class names in `names`. Empty names are ignored. If no name
    /// remains, the scope's selector is evaluated as if for a missing label.
    fn names<'a>(&self, names: impl Iterator<Item = &'a str>) -> bool {
        let mut names = names.filter(|name| !name.is_empty()).peekable();
        if self.operator == "Exists" {
            return names.peek().is_some();
        }
        let Some(selector) = &self.names else { return false };
        if names.peek().is_none() {
            return selector.matches_with(|_| None);
        }
        names.any(|name| selector.matches_with(|_| Some(name)))
    }
}
