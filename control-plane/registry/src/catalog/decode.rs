//! From a caller's tree to an object in its stored version: kind, types, unknown fields, defaults.
//!
//! Invariant C3: a field that the schema does not know is refused or named in a warning, as the caller wishes; it is
//! dropped without a word only for who asked for that.

use api::{
    GroupVersionKind, Status,
    schema::{self, TypeError},
};
use serde_json::Value;

use super::{Resource, Schema, conversion};
use crate::contract::FieldValidation;

/// Checks that a body is what `kind` says, and cleans it. Answers warnings.
pub(crate) fn check(
    kind: &GroupVersionKind,
    schema: Option<&Schema>,
    body: &mut Value,
    validation: FieldValidation,
) -> Result<Vec<String>, Status> {
    identify(kind, body)?;
    checked(schema, body, validation).map_err(|why| schema::cannot_be_handled(kind, &why.message))
}

/// The same for what a patch made of an object. An error is about the patch: `refuse` says it, given what is wrong.
pub(crate) fn check_patched(
    kind: &GroupVersionKind,
    schema: Option<&Schema>,
    patched: &mut Value,
    validation: FieldValidation,
    refuse: impl FnOnce(TypeError) -> Status,
) -> Result<Vec<String>, Status> {
    identify(kind, patched)?;
    checked(schema, patched, validation).map_err(refuse)
}

fn checked(
    schema: Option<&Schema>,
    body: &mut Value,
    validation: FieldValidation,
) -> Result<Vec<String>, TypeError> {
    let Some(schema) = schema else { return Ok(Vec::new()) };
    let unknown = schema::check(schema.table(), schema.ty, body, true)?;
    let outcome = match validation {
        FieldValidation::Strict => schema::strict_error(&unknown, &[])
            .map_or_else(|| Ok(Vec::new()), |message| Err(TypeError { restoring: message.clone(), message })),
        FieldValidation::Warn => Ok(unknown.iter().map(ToString::to_string).collect()),
        FieldValidation::Ignore => Ok(Vec::new()),
    };
    let is_silent = outcome.as_ref().is_ok_and(Vec::is_empty);
    assert!(
        unknown.is_empty() || !is_silent || matches!(validation, FieldValidation::Ignore),
        "C3: a field that was pruned is reported"
    );
    outcome
}

/// The same for a configuration that is applied. Its unknown fields stay for the apply itself to refuse.
pub(crate) fn check_applied(
    kind: &GroupVersionKind,
    schema: Option<&Schema>,
    body: &mut Value,
) -> Result<(), Status> {
    identify(kind, body)?;
    let Some(schema) = schema else { return Ok(()) };
    schema::check_applied(schema.table(), schema.ty, body, false)
        .map(drop)
        .map_err(|why| schema::cannot_be_handled(kind, &why.message))
}

fn identify(kind: &GroupVersionKind, body: &mut Value) -> Result<(), Status> {
    let fields = body.as_object_mut().ok_or_else(|| {
        Status::bad_request("the object provided is unrecognized: a JSON object is expected")
    })?;
    let expected = kind.api_version();
    let said = |fields: &serde_json::Map<String, Value>, key: &str| {
        fields.get(key).and_then(Value::as_str).filter(|s| !s.is_empty()).map(str::to_owned)
    };
    if let Some(version) = said(fields, "apiVersion").filter(|v| *v != expected) {
        return Err(Status::bad_request(format!(
            "the API version in the data ({version}) does not match the expected API version ({expected})"
        )));
    }
    if let Some(other) = said(fields, "kind").filter(|k| *k != kind.kind) {
        return Err(Status::bad_request(format!(
            "{other} in version {:?} cannot be handled as a {}: the object provided is of another kind",
            kind.version, kind.kind
        )));
    }
    fields.insert("apiVersion".into(), expected.into());
    fields.insert("kind".into(), kind.kind.clone().into());
    Ok(())
}

/// Makes an object of `row` that admission has changed what it would be if its author had sent it so: checked, without unknown
/// fields, with defaults.
pub(crate) fn again(row: &Resource, object: &mut Value) -> Result<(), Status> {
    check(&row.gvk(), row.schema.as_ref(), object, FieldValidation::Ignore)?;
    to_stored(row, object);
    Ok(())
}

/// Makes a checked object of `row` what the verbs work on, defaults included.
pub(crate) fn to_stored(row: &Resource, object: &mut Value) {
    if let Some(schema) = &row.schema {
        schema::apply_defaults(schema.table(), schema.ty, object);
    }
    conversion::to_stored(row, object);
    row.strategy.defaults(object);
}
