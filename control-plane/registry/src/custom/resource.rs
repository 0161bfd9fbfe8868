//! The strategy for one version of a custom resource, which validates objects against the CRD schema.

use api::{meta, schema::Validator, status::Cause};
use expressions::{Budget, rules::Rules};
use serde_json::Value;

use crate::{
    catalog::ScalePaths,
    strategy::{Strategy, definition::Embedded},
};

/// The strategy for one version of a custom resource.
pub(super) struct CustomResource {
    pub(super) validator: Validator,
    /// The compiled `x-kubernetes-validations` rules.
    pub(super) rules: Rules,
    pub(super) embedded: Option<Embedded>,
    pub(super) scale: Option<ScalePaths>,
    /// Whether the CRD is being deleted.
    pub(super) terminating: bool,
}

impl Strategy for CustomResource {
    fn is_definition_terminating(&self) -> bool {
        self.terminating
    }

    fn warnings(&self, old: Option<&Value>, new: &Value) -> Vec<String> {
        let known: Vec<&str> = old.into_iter().flat_map(meta::finalizers).collect();
        let mut added: Vec<&str> = meta::finalizers(new).filter(|name| !known.contains(name)).collect();
        added.sort_unstable();
        added.into_iter().filter_map(finalizer_warning).collect()
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        if let Some(embedded) = &self.embedded {
            embedded.validate("", object, causes);
        }
    }

    fn validate_declared(
        &self,
        old: Option<&Value>,
        new: &Value,
        of_status: bool,
        causes: &mut Vec<Cause>,
    ) -> Vec<String> {
        let before = causes.len();
        if of_status {
            causes.extend(self.validator.validate_status(new, old));
        } else {
            causes.extend(self.validator.validate(new, old));
        }
        if let Some(scale) = &self.scale {
            if !of_status {
                count(&scale.wanted, new, causes);
            }
            count(&scale.running, new, causes);
            selector(&scale.selector, new, causes);
        }
        if self.rules.is_empty() {
            return Vec::new();
        }
        if api::schema::blocks_rules(&causes[before..]) {
            let why = "some validation rules were not checked because the object was invalid; correct the existing errors to complete validation";
            causes.push(Cause::invalid("<nil>", &Value::Null, why));
            return Vec::new();
        }
        let outcome = self.rules.check(new, old, &mut Budget::new(Budget::OBJECT));
        causes.extend(outcome.causes);
        outcome.warnings
    }
}

/// Warns about an unqualified finalizer name, which two controllers might both use and remove.
fn finalizer_warning(name: &str) -> Option<String> {
    const KNOWN: [&str; 3] = ["orphan", "foregroundDeletion", "kubernetes"];
    if name.contains('/') || KNOWN.contains(&name) {
        return None;
    }
    let path = if name.contains('.') { " including a path (/)" } else { "" };
    Some(format!(
        "metadata.finalizers: {name:?}: prefer a domain-qualified finalizer name{path} to avoid accidental conflicts with other finalizer writers"
    ))
}

/// Returns the value at one of the field paths configured for the `scale` subresource. Fails if an
/// intermediate value is not an object.
fn scale_field<'v>(path: &[String], object: &'v Value) -> Result<Option<&'v Value>, String> {
    let mut at = object;
    for (depth, key) in path.iter().enumerate() {
        match at {
            Value::Object(fields) => match fields.get(key) {
                Some(value) => at = value,
                None => return Ok(None),
            },
            Value::Null => return Ok(None),
            other => return Err(type_error(&path[..=depth], other, "map[string]interface{}")),
        }
    }
    Ok(Some(at))
}

/// Formats a type error like Go's `unstructured` accessors.
fn type_error(path: &[String], value: &Value, expected: &str) -> String {
    let (bad_value, found) = match value {
        Value::Null => ("<nil>".to_owned(), "<nil>"),
        Value::Bool(_) => (value.to_string(), "bool"),
        Value::Number(number) => (value.to_string(), if number.is_i64() { "int64" } else { "float64" }),
        Value::String(text) => (text.clone(), "string"),
        Value::Array(_) => (value.to_string(), "[]interface {}"),
        Value::Object(_) => (value.to_string(), "map[string]interface {}"),
    };
    format!(".{} accessor error: {bad_value} is of the type {found}, expected {expected}", path.join("."))
}

/// Validates that the replica count at `path` is a non-negative 32-bit integer.
fn count(path: &[String], object: &Value, causes: &mut Vec<Cause>) {
    let mut invalid = |bad_value: i64, why: &str| {
        causes.push(Cause::invalid(format!(".{}", path.join(".")), &bad_value.into(), why));
    };
    let value = match scale_field(path, object) {
        Ok(None) => return,
        Ok(Some(value)) => value.as_i64().ok_or_else(|| type_error(path, value, "int64")),
        Err(why) => Err(why),
    };
    match value {
        Err(why) => invalid(0, &why),
        Ok(n) if n < 0 => invalid(n, "should be a non-negative integer"),
        Ok(n) if n > i64::from(i32::MAX) => {
            invalid(n, &format!("should be less than or equal to {}", i32::MAX));
        }
        Ok(_) => {}
    }
}

/// Validates that the label selector at `path` is a string.
fn selector(path: &[String], object: &Value, causes: &mut Vec<Cause>) {
    let found = match scale_field(path, object) {
        _ if path.is_empty() => return,
        Ok(None | Some(Value::String(_))) => return,
        Ok(Some(value)) => type_error(path, value, "string"),
        Err(why) => why,
    };
    causes.push(Cause::invalid(format!(".{}", path.join(".")), &"".into(), &found));
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn resource(schema: &Value) -> CustomResource {
        let path = |path: &str| path.split('.').map(str::to_owned).collect();
        let scale =
            ScalePaths { wanted: path("spec.n"), running: path("status.n"), selector: path("status.pods") };
        CustomResource {
            validator: Validator::new(schema).unwrap(),
            rules: Rules::compile(schema).unwrap(),
            embedded: None,
            scale: Some(scale),
            terminating: false,
        }
    }

    #[test]
    fn a_rule_that_was_broken_before_warns_and_does_not_refuse() {
        let resource = resource(&json!({"type": "object", "properties": {
            "spec": {"type": "object", "properties": {
                "a": {"type": "integer", "x-kubernetes-validations": [{"rule": "self > 1", "message": "too small"}]},
                "b": {"type": "integer"}}}}}));
        let object = |a: i64, b: i64| json!({"spec": {"a": a, "b": b}});
        let check = |old: &Value, new: &Value| {
            let mut causes = Vec::new();
            let warnings = resource.validate_declared(Some(old), new, false, &mut causes);
            (causes.len(), warnings)
        };
        let reported = vec!["spec.a: Invalid value: 1: too small".to_owned()];
        assert_eq!(check(&object(1, 1), &object(1, 2)), (0, reported));
        assert_eq!(check(&object(1, 1), &object(0, 1)), (1, vec![]));
        assert_eq!(check(&object(2, 1), &object(2, 2)), (0, vec![]));
    }

    #[test]
    fn invalid_scale_fields_get_upstream_errors() {
        let any = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
        let resource = resource(&any);
        for (object, faults) in [
            (json!({"spec": {"n": 1}}), vec![]),
            (
                json!({"spec": {"n": -1}}),
                vec![".spec.n: Invalid value: -1: should be a non-negative integer"],
            ),
            (
                json!({"spec": {"n": "x"}}),
                vec![
                    ".spec.n: Invalid value: 0: .spec.n accessor error: x is of the type string, expected int64",
                ],
            ),
            (
                json!({"status": {"pods": 1}}),
                vec![
                    ".status.pods: Invalid value: \"\": .status.pods accessor error: 1 is of the type int64, expected string",
                ],
            ),
        ] {
            let mut causes = Vec::new();
            resource.validate_declared(None, &object, false, &mut causes);
            let reported: Vec<String> =
                causes.iter().map(|c| format!("{}: {}", c.field, c.message)).collect();
            assert_eq!(reported, faults, "{object}");
        }
    }

    #[test]
    fn a_finalizer_should_name_its_domain() {
        let object = |names: &[&str]| json!({"metadata": {"finalizers": names}});
        let resource = resource(&json!({"type": "object"}));
        let warnings = |old: &[&str], new: &[&str]| resource.warnings(Some(&object(old)), &object(new)).len();
        assert_eq!(warnings(&[], &["a", "b.c", "b.c/d", "orphan"]), 2);
        assert_eq!(warnings(&["a"], &["a"]), 0);
    }
}
