//! The REST write verbs: create, update, patch, delete and deletecollection.

use api::{GroupVersionKind, Reason, Status, status::Cause};
use bytes::Bytes;
use registry::{FieldValidation, PatchBody, Resource, ServedBy, WriteOptions};
use serde_json::Value;
use tonic::body::Body as RequestBody;

use super::{Handler, body, list, negotiate::Representation, object, options};
use crate::{
    context::Context,
    execute::{Authorized, Write},
    reply::Reply,
};

/// Serves a write to one object or subresource.
pub async fn write(
    handler: &Handler,
    authorized: &Authorized<'_>,
    context: &Context,
    wanted: Representation,
    incoming: RequestBody,
) -> Reply {
    let (row, verb) = (authorized.row(), context.what.verb.as_str());
    let kind = match verb {
        "create" => "CreateOptions",
        "update" => "UpdateOptions",
        "patch" => "PatchOptions",
        "delete" => "DeleteOptions",
        _ => return Err(Status::method_not_allowed(&row.group_resource(), verb)),
    };
    let mut options = options::write(&context.query, &context.headers, kind)?;
    let bytes = body::read(&handler.inflight, &context.requester, incoming).await?;
    let (write, warnings) = match verb {
        "create" => {
            decode(context, row, bytes, &mut options).map(|d| (Write::Create(d.value), d.warnings))?
        }
        "update" => {
            let decoded = decode(context, row, bytes, &mut options)?;
            require_name(&context.what.name, &decoded.value)?;
            (Write::Update(decoded.value), decoded.warnings)
        }
        "patch" => {
            let media = body::media(&context.headers);
            let (media, bytes) = body::without_cbor(&media, bytes)?;
            let (patch, warnings) = read_patch(context, row, media, &bytes, &mut options)?;
            (Write::Patch(patch), warnings)
        }
        _ => (Write::Delete(delete_options(context, &bytes)?), Vec::new()),
    };
    context.warnings.lock().extend(warnings);
    let collected = options.warnings.get_or_insert_default().clone();
    let written = authorized.write(write, options).await.map_err(|why| {
        context.warnings.lock().append(&mut collected.lock());
        patched_uid(context, row, why)
    })?;
    context.warnings.lock().extend(written.warnings);
    object::respond(context, authorized, wanted, written.code, written.json)
}

/// Rejects an update whose body has no name. Only gRPC clients may leave the name to the request's target.
fn require_name(name: &str, object: &Value) -> Result<(), Status> {
    if api::meta::name(object).is_empty() {
        return Err(Status::bad_request(format!(
            "the name of the object ({name} based on URL) was undeterminable: name must be provided"
        )));
    }
    Ok(())
}

/// Rejects an applied configuration without `apiVersion` or `kind`, which only gRPC clients may omit.
fn require_type(object: &Value) -> Result<(), Status> {
    let [version, kind] = ["apiVersion", "kind"].map(|key| object[key].as_str().unwrap_or_default());
    if version.is_empty() || kind.is_empty() {
        let slash = if version.contains('/') { "" } else { "/" };
        return Err(Status::bad_request(format!("invalid object type: {slash}{version}, Kind={kind}")));
    }
    Ok(())
}

/// Reports a patch with another UID as invalid, as Kubernetes does. The registry treats the UID as a
/// precondition, on which gRPC clients rely.
fn patched_uid(context: &Context, row: &Resource, refusal: Status) -> Status {
    let what = &context.what;
    let is_patch = refusal.is(Reason::Conflict) && what.verb == "patch" && what.subresource != "scale";
    let mut causes = refusal.details.iter().flat_map(|details| &details.causes);
    let cause = causes.find(|cause| is_patch && cause.field == "metadata.uid").cloned();
    cause.map_or(refusal, |cause| Status::invalid(&row.group, &row.kind, &what.name, vec![cause]))
}

/// Deletes all objects that match the selectors.
pub async fn delete_collection(
    handler: &Handler,
    authorized: &Authorized<'_>,
    context: &Context,
    wanted: Representation,
    incoming: RequestBody,
) -> Reply {
    let mut options = options::write(&context.query, &context.headers, "DeleteOptions")?;
    let body = delete_options(context, &body::read(&handler.inflight, &context.requester, incoming).await?)?;
    let (row, selection) = (authorized.row(), options::list(&context.query)?);
    let collected = options.warnings.get_or_insert_default().clone();
    let deleted = authorized.delete_collection(&selection, body, options).await;
    if let Some(deleted) = deleted.inspect_err(|_| context.warnings.lock().append(&mut collected.lock()))? {
        return list::respond(context, authorized, wanted, deleted).await;
    }
    // The API also allows a `Status` instead of the deleted objects.
    let done = Status::success(&row.group_resource(), "", "");
    object::write(200, wanted.encoding, &serde_json::to_vec(&done).map_err(Status::internal)?)
}

fn read_patch(
    context: &Context,
    row: &Resource,
    media: &str,
    bytes: &[u8],
    options: &mut WriteOptions,
) -> Result<(PatchBody, Vec<String>), Status> {
    let invalid_options = |cause| options::invalid("PatchOptions", cause);
    let force = context.query.get("force").is_some().then(|| context.query.flag("force"));
    let apply = media == "application/apply-patch+yaml";
    if force.is_some() && !apply {
        return Err(invalid_options(Cause::forbidden("force", "may not be specified for non-apply patch")));
    }
    let mut json = |format: fn(Value) -> PatchBody| -> Result<_, Status> {
        let decoded = body::json_patch(bytes)?;
        options.patch_errors = decoded.warnings;
        Ok((format(decoded.value), Vec::new()))
    };
    Ok(match media {
        "application/json-patch+json" => json(PatchBody::Json)?,
        "application/merge-patch+json" => json(PatchBody::Merge)?,
        "application/strategic-merge-patch+json" => json(PatchBody::Strategic)?,
        "application/apply-patch+yaml" => {
            if context.query.get("fieldManager").unwrap_or_default().is_empty() {
                return Err(invalid_options(Cause::required("fieldManager", "is required for apply patch")));
            }
            let decoded = body::apply_patch(bytes, options.field_validation)?;
            require_type(&decoded.value)?;
            (PatchBody::Apply { object: decoded.value, force: force.unwrap_or(false) }, decoded.warnings)
        }
        _ => {
            // Strategic merge patch is supported only for built-in kinds, because only they define list merge
            // strategies.
            let strategic = match api::schema::Table::builtin().kind(&row.gvk()) {
                Some(_) => " application/strategic-merge-patch+json,",
                None => "",
            };
            let message = format!(
                "the body of the request was in an unknown format - accepted media types include: \
                application/json-patch+json, application/merge-patch+json,{strategic} application/apply-patch+yaml"
            );
            return Err(Status::failure(Reason::UnsupportedMediaType, message));
        }
    })
}

fn delete_options(context: &Context, bytes: &[u8]) -> Result<Value, Status> {
    if bytes.is_empty() {
        return options::delete(&context.query, None);
    }
    let kind = GroupVersionKind::new("", "v1", "DeleteOptions");
    let decoded = body::decode(&context.headers, &kind, bytes, FieldValidation::Ignore)?;
    if !decoded.value.is_object() && !decoded.value.is_null() {
        return Err(body::decode_error(&kind, "a JSON object is expected", bytes));
    }
    options::delete(&context.query, Some(decoded.value))
}

fn decode(
    context: &Context,
    row: &Resource,
    bytes: Bytes,
    options: &mut WriteOptions,
) -> Result<body::Decoded, Status> {
    if bytes.is_empty()
        && matches!(row.served_by(&context.what.subresource), ServedBy::Review(_) | ServedBy::TokenIssuer)
    {
        return Ok(serde_json::json!({}).into());
    }
    let kind = row.subresource(&context.what.subresource).map_or_else(|| row.gvk(), |sub| sub.kind.clone());
    let decode = |validation| body::decode(&context.headers, &kind, &bytes, validation);
    let decoded = decode(options.field_validation).map_err(|mut refusal| {
        // If only duplicate fields made the body fail, report its unknown fields too.
        if options.field_validation == FieldValidation::Strict
            && let Ok(body::Decoded { mut value, is_checked: false, .. }) = decode(FieldValidation::Warn)
            && let Ok(unknown) = row.check_body(&mut value, FieldValidation::Warn)
        {
            refusal.message.extend(unknown.iter().flat_map(|field| [", ", field.as_str()]));
        }
        refusal
    })?;
    body::is_kind(&kind, &decoded.value)?;
    if decoded.is_checked {
        options.field_validation = FieldValidation::Ignore;
    }
    if !decoded.value.is_object() {
        return Err(body::decode_error(&kind, "a JSON object is expected", &bytes));
    }
    Ok(decoded)
}
