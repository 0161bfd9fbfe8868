//! Matching of typed label selectors.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

/// Whether `labels` satisfy a selector. A missing selector matches nothing, and an empty one matches
/// everything.
pub fn labels_match(selector: Option<&LabelSelector>, labels: &BTreeMap<String, String>) -> bool {
    selector.is_some_and(|selector| client::labels::matches(selector, Some(labels)))
}
