//! Standalone PodTemplate objects.

use api::status::Cause;
use serde_json::Value;

use super::{Strategy, pod_rules, pod_spec, warnings};

/// The PodTemplate strategy.
pub(crate) struct PodTemplate;

impl Strategy for PodTemplate {
    fn defaults(&self, object: &mut Value) {
        if let Some(template) = object.get_mut("template").filter(|template| template.is_object()) {
            pod_spec::template_defaults(template);
        }
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        pod_rules::validate_template("template", &object["template"], causes);
    }

    fn warnings(&self, old: Option<&Value>, new: &Value) -> Vec<String> {
        if old.is_some_and(|old| old["template"] == new["template"]) {
            return Vec::new();
        }
        warnings::of_pod("template.", &new["template"])
    }
}
