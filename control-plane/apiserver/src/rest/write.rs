//! The REST write verbs: create, update, patch, delete and deletecollection.

use api::{GroupVersionKind, Status, meta, status::Cause};
use registry::{Deleted, FieldValidation, PatchBody, Resource, WriteOptions, Written};
use serde_json::Value;
use tonic::body::Body as RequestBody;

use super::{Handler, body, list, object, options, review};
use crate::{
    authz::{escalation, upsert},
    context::Context,
    inflight,
    reply::{self, Reply},
};

/// Creates an object, posts to a subresource, or evaluates a review.
pub async fn create(handler: &Handler, context: &Context, row: &Resource, incoming: RequestBody) -> Reply {
    let wanted = object::negotiate_representation(context, row)?;
    let mut options = write_options(context, "CreateOptions")?;
    let decoded = decode(handler, context, row, incoming, &mut options).await?;
    if review::is_review(row) {
        let response = review::evaluate(
            &handler.authenticator,
            &handler.authorizer,
            &context.requester,
            &context.what.namespace,
            row,
            decoded.value,
        )
        .await?;
        record(context, &response);
        return object::encode(201, wanted.encoding, &response);
    }
    if context.what.is_token_request() {
        let (issued, warnings) = review::token(handler, context, decoded.value, &options).await?;
        record(context, &issued);
        let mut response = object::encode(201, wanted.encoding, &issued)?;
        reply::warn(&mut response, &[decoded.warnings, warnings].concat());
        return Ok(response);
    }
    let target = context.what.target();
    options.guard = escalation::guard(&handler.authorizer, &context.requester, &target);
    let registry = &context.registry;
    let written = registry.create(&context.requester.caller, &target, decoded.value, &options).await?;
    finish(context, row, wanted, 201, written, decoded.warnings)
}

/// Replaces an object or a subresource.
pub async fn update(handler: &Handler, context: &Context, row: &Resource, incoming: RequestBody) -> Reply {
    let wanted = object::negotiate_representation(context, row)?;
    let mut options = write_options(context, "UpdateOptions")?;
    let decoded = decode(handler, context, row, incoming, &mut options).await?;
    let target = context.what.target();
    let named = meta::name(&decoded.value);
    if !named.is_empty() && named != target.name {
        let message =
            format!("the name of the object ({named}) does not match the name on the URL ({})", target.name);
        return Err(Status::bad_request(message));
    }
    let authorizer = &handler.authorizer;
    if row.create_on_update() {
        upsert::check(authorizer, &context.requester, &target).await?;
    }
    options.guard = escalation::guard(authorizer, &context.requester, &target);
    let written =
        context.registry.update(&context.requester.caller, &target, decoded.value, &options).await?;
    let code = if written.created { 201 } else { 200 };
    finish(context, row, wanted, code, written, decoded.warnings)
}

/// Patches an object or a subresource.
pub async fn patch(handler: &Handler, context: &Context, row: &Resource, incoming: RequestBody) -> Reply {
    let wanted = object::negotiate_representation(context, row)?;
    let mut options = write_options(context, "PatchOptions")?;
    let media = body::media(&context.headers);
    let (media, bytes) =
        body::without_cbor(&media, body::read(&handler.inflight, &context.requester, incoming).await?)?;
    context.audit.record_patch(&bytes);
    let (patch, warnings) = read_patch(context, row, media, &bytes, &options)?;
    let target = context.what.target();
    let authorizer = &handler.authorizer;
    if matches!(patch, PatchBody::Apply { .. }) {
        upsert::check(authorizer, &context.requester, &target).await?;
    }
    options.guard = escalation::guard(authorizer, &context.requester, &target);
    let written = context.registry.patch(&context.requester.caller, &target, patch, &options).await?;
    let code = if written.created { 201 } else { 200 };
    finish(context, row, wanted, code, written, warnings)
}

fn write_options(context: &Context, kind: &str) -> Result<WriteOptions, Status> {
    let requested = options::write(&context.query, &context.headers, kind)?;
    Ok(WriteOptions { audit: context.audit.annotations(), ..requested })
}

fn read_patch(
    context: &Context,
    row: &Resource,
    media: &str,
    bytes: &[u8],
    options: &WriteOptions,
) -> Result<(PatchBody, Vec<String>), Status> {
    let force = context.query.get("force").is_some().then(|| context.query.flag("force"));
    let apply = media == "application/apply-patch+yaml";
    if force.is_some() && !apply {
        return Err(invalid_options(Cause::forbidden("force", "may not be specified for non-apply patch")));
    }
    let json = || body::json_patch(bytes, options.field_validation);
    Ok(match media {
        "application/json-patch+json" => json().map(|d| (PatchBody::Json(d.value), d.warnings))?,
        "application/merge-patch+json" => json().map(|d| (PatchBody::Merge(d.value), d.warnings))?,
        "application/strategic-merge-patch+json" => {
            json().map(|d| (PatchBody::Strategic(d.value), d.warnings))?
        }
        "application/apply-patch+yaml" => {
            if context.query.get("fieldManager").unwrap_or_default().is_empty() {
                return Err(invalid_options(Cause::required("fieldManager", "is required for apply patch")));
            }
            let decoded = body::apply_patch(bytes, options.field_validation)?;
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
            return Err(Status::failure(api::Reason::UnsupportedMediaType, message));
        }
    })
}

fn invalid_options(cause: Cause) -> Status {
    Status::invalid("meta.k8s.io", "PatchOptions", "", vec![cause])
}

/// Deletes one object.
pub async fn delete(handler: &Handler, context: &Context, row: &Resource, incoming: RequestBody) -> Reply {
    let wanted = object::negotiate_representation(context, row)?;
    let (delete_options, options) = delete_options(handler, context, incoming).await?;
    // For compatibility with old clients, upstream returns 202 only if the deletion waits for dependents.
    let waits = delete_options.get("propagationPolicy").is_some_and(|policy| policy == "Foreground")
        || delete_options.get("orphanDependents") == Some(&Value::Bool(false));
    let registry = &context.registry;
    let target = context.what.target();
    let deletion = registry.delete(&context.requester.caller, &target, delete_options, &options).await?;
    let mut response = match deletion.deleted {
        Deleted::Gone(status) => {
            object::write(200, wanted.encoding, &serde_json::to_vec(&status).map_err(Status::internal)?)
        }
        Deleted::Removed(json) => object::respond(context, row, wanted, 200, json),
        Deleted::Terminating(json) => {
            object::respond(context, row, wanted, if waits { 202 } else { 200 }, json)
        }
    }?;
    reply::warn(&mut response, &deletion.warnings);
    Ok(response)
}

/// Deletes all objects that match the selectors.
pub async fn delete_collection(
    handler: &Handler,
    context: &Context,
    row: &Resource,
    incoming: RequestBody,
) -> Reply {
    let wanted = object::negotiate_representation(context, row)?;
    let (delete_options, options) = delete_options(handler, context, incoming).await?;
    let selection = options::list(&context.query)?;
    let (registry, scope) = (&context.registry, context.what.scope());
    let caller = &context.requester.caller;
    let converter = inflight::converter(registry, &scope);
    let reading = handler.inflight.enter_list(&context.requester, &selection, converter).await?;
    let deleted = registry.delete_collection(caller, &scope, &selection, delete_options, &options).await?;
    let bytes = deleted.items.iter().map(|item| item.json.len()).sum();
    let Ok(memory) = handler.inflight.hold_list(&context.requester, bytes) else {
        // The objects are already deleted, so the request cannot be refused. The API also allows a `Status`.
        let done = Status::success(&row.group_resource(), "", "");
        return object::write(200, wanted.encoding, &serde_json::to_vec(&done).map_err(Status::internal)?);
    };
    drop(reading);
    let response = list::respond(context, row, wanted, deleted).await?;
    Ok(match memory {
        Some(memory) => reply::holding(response, memory),
        None => response,
    })
}

async fn delete_options(
    handler: &Handler,
    context: &Context,
    incoming: RequestBody,
) -> Result<(Value, WriteOptions), Status> {
    let mut write = write_options(context, "DeleteOptions")?;
    let bytes = body::read(&handler.inflight, &context.requester, incoming).await?;
    let body = match bytes.is_empty() {
        true => None,
        false => {
            let kind = GroupVersionKind::new("", "v1", "DeleteOptions");
            Some(body::decode(&context.headers, &kind, &bytes, FieldValidation::Ignore)?.value)
        }
    };
    if let Some(body) = &body {
        context.audit.record_request(body);
        let kind = body.get("kind").and_then(Value::as_str).unwrap_or("DeleteOptions");
        if !body.is_object() || kind != "DeleteOptions" {
            return Err(Status::bad_request(format!(
                "decoded object cannot be converted to DeleteOptions: {kind}"
            )));
        }
        let dry = body.get("dryRun").and_then(Value::as_array).is_some_and(|d| d.iter().any(|v| v == "All"));
        write.dry_run |= dry;
    }
    Ok((options::delete(&context.query, body)?, write))
}

async fn decode(
    handler: &Handler,
    context: &Context,
    row: &Resource,
    incoming: RequestBody,
    options: &mut WriteOptions,
) -> Result<body::Decoded, Status> {
    let bytes = body::read(&handler.inflight, &context.requester, incoming).await?;
    let kind = row.subresource(&context.what.subresource).map_or_else(|| row.gvk(), |sub| sub.kind.clone());
    let decoded = if bytes.is_empty() && (review::is_review(row) || context.what.is_token_request()) {
        serde_json::json!({}).into()
    } else {
        let decoded = body::decode(&context.headers, &kind, &bytes, options.field_validation)?;
        body::is_kind(&kind, &decoded.value)?;
        decoded
    };
    if decoded.is_checked {
        options.field_validation = FieldValidation::Ignore;
    }
    if !decoded.value.is_object() {
        return Err(body::decode_error(&kind, "a JSON object is expected", &bytes));
    }
    context.audit.record_request(&decoded.value);
    Ok(decoded)
}

/// Adds a review or token response to the audit event.
fn record(context: &Context, response: &Value) {
    if context.audit.records_response() {
        context.audit.record_response_value(response.clone());
    }
}

fn finish(
    context: &Context,
    row: &Resource,
    wanted: super::negotiate::Representation,
    code: u16,
    written: Written,
    mut warnings: Vec<String>,
) -> Reply {
    let mut response = object::respond(context, row, wanted, code, written.json)?;
    warnings.extend(written.warnings);
    reply::warn(&mut response, &warnings);
    Ok(response)
}
