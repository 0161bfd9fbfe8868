//! Decodes a request body into its storage version: checks the kind, field types and unknown fields, and
//! applies defaults.
//!
//! Invariant C3: an unknown field causes an error or a warning, depending on `fieldValidation`. It is dropped
//! silently only with `Ignore`.

use api::{
    GroupVersionKind, Status,
    schema::{self, TypeError},
    status::Cause,
};
use serde_json::Value;

use super::{Resource, Schema, conversion};
use crate::contract::{FieldValidation, WriteOptions};

/// Checks a body against `kind` and its schema, and prunes unknown fields. Returns warnings.
pub(crate) fn check(
    kind: &GroupVersionKind,
    schema: Option<&Schema>,
    body: &mut Value,
    validation: FieldValidation,
) -> Result<Vec<String>, Status> {
    require_custom_kind(kind, schema, body)?;
    identify(kind, body)?;
    check_types(kind, schema, body, validation, &[])
        .map_err(|why| schema::cannot_be_handled(kind, &why.message))
}

impl Resource {
    /// Checks the kind and the field types of a body that is not stored, such as a review, and prunes unknown
    /// fields. Returns warnings.
    #[doc(hidden)]
    pub fn check_body(&self, body: &mut Value, validation: FieldValidation) -> Result<Vec<String>, Status> {
        check(&self.gvk(), self.schema.as_ref(), body, validation)
    }
}

/// Like `check`, for the result of a patch. `refuse` converts a type error into an error about the patch.
pub(crate) fn check_patched(
    kind: &GroupVersionKind,
    schema: Option<&Schema>,
    patched: &mut Value,
    options: &WriteOptions,
    refuse: impl FnOnce(TypeError) -> Status,
) -> Result<Vec<String>, Status> {
    require_custom_kind(kind, schema, patched)?;
    let is_builtin = patched.is_object() && schema.is_some_and(|schema| !schema.table().is_custom());
    if is_builtin && patched["apiVersion"].is_null() {
        return Err(Status::bad_request("a patch may not remove the apiVersion"));
    }
    match identify(kind, patched) {
        Err(Status { message, .. }) if is_builtin => {
            return Err(refuse(TypeError { restoring: message.clone(), message }));
        }
        identified => identified?,
    }
    check_types(kind, schema, patched, options.field_validation, &options.patch_errors).map_err(refuse)
}

fn check_types(
    kind: &GroupVersionKind,
    schema: Option<&Schema>,
    body: &mut Value,
    validation: FieldValidation,
    earlier: &[String],
) -> Result<Vec<String>, TypeError> {
    let Some(schema) = schema else { return Ok(Vec::new()) };
    let unknown = schema::check(schema.table(), schema.ty, body, true)?;
    conversion::check_carried_field(kind, body)?;
    let outcome = match validation {
        FieldValidation::Strict => schema::strict_error(&unknown, earlier)
            .map_or_else(|| Ok(Vec::new()), |message| Err(TypeError { restoring: message.clone(), message })),
        FieldValidation::Warn => {
            Ok(earlier.iter().cloned().chain(unknown.iter().map(ToString::to_string)).collect())
        }
        FieldValidation::Ignore => Ok(Vec::new()),
    };
    let is_silent = outcome.as_ref().is_ok_and(Vec::is_empty);
    assert!(
        unknown.is_empty() || !is_silent || matches!(validation, FieldValidation::Ignore),
        "C3: a field that was pruned is reported"
    );
    outcome
}

/// Like `check`, for an apply configuration. Unknown fields are kept so that server-side apply can reject
/// them.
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

/// For a custom resource, another kind is a validation error rather than a decoding error.
fn require_custom_kind(kind: &GroupVersionKind, schema: Option<&Schema>, body: &Value) -> Result<(), Status> {
    let other = body["kind"].as_str().filter(|other| !other.is_empty() && *other != kind.kind);
    let is_custom = schema.is_some_and(|schema| schema.table().is_custom());
    let Some(other) = other.filter(|_| is_custom && body["apiVersion"] == kind.api_version()) else {
        return Ok(());
    };
    let cause = Cause::invalid("kind", &other.into(), &format!("must be {}", kind.kind));
    Err(Status::invalid(&kind.group, other, api::meta::name(body), vec![cause]))
}

fn identify(kind: &GroupVersionKind, body: &mut Value) -> Result<(), Status> {
    let fields = body.as_object_mut().ok_or_else(|| {
        Status::bad_request("the object provided is unrecognized: a JSON object is expected")
    })?;
    let expected = kind.api_version();
    let declared = |fields: &serde_json::Map<String, Value>, key: &str| {
        fields.get(key).and_then(Value::as_str).filter(|s| !s.is_empty()).map(str::to_owned)
    };
    // The core group may be spelled out as an empty one, as in `/v1`.
    let is_other =
        |version: &String| *version != expected && *version != format!("{}/{}", kind.group, kind.version);
    if let Some(version) = declared(fields, "apiVersion").filter(is_other) {
        return Err(Status::bad_request(format!(
            "the API version in the data ({version}) does not match the expected API version ({expected})"
        )));
    }
    if let Some(other) = declared(fields, "kind").filter(|k| *k != kind.kind) {
        return Err(Status::bad_request(format!(
            "{other} in version {:?} cannot be handled as a {}: the object provided is of another kind",
            kind.version, kind.kind
        )));
    }
    fields.insert("apiVersion".into(), expected.into());
    fields.insert("kind".into(), kind.kind.clone().into());
    Ok(())
}

/// Decodes an object again after admission mutated it: checks types and applies defaults. Unknown fields are
/// pruned, except in a custom resource, which keeps them until the end of the mutating phase.
pub(crate) fn after_mutation(row: &Resource, object: &mut Value) -> Result<(), Status> {
    let kind = row.gvk();
    if let Some(schema) = row.schema.as_ref().filter(|schema| schema.table().is_custom()) {
        require_custom_kind(&kind, Some(schema), object)?;
        identify(&kind, object)?;
        schema::check(schema.table(), schema.ty, object, false)
            .map_err(|why| schema::cannot_be_handled(&kind, &why.message))?;
    } else {
        check(&kind, row.schema.as_ref(), object, FieldValidation::Ignore)?;
    }
    to_stored(row, object);
    Ok(())
}

/// Applies defaults to a checked object and converts it to the version that the request handlers operate on.
pub(crate) fn to_stored(row: &Resource, object: &mut Value) {
    if let Some(schema) = &row.schema {
        schema::apply_defaults(schema.table(), schema.ty, object);
    }
    conversion::to_stored(row, object);
    row.strategy.defaults(object);
    row.strategy.status_defaults(object);
}
