//! The gRPC write verbs: create, update, patch, delete, deletecollection, and batches of the first four.

use api::Status;
use bytes::Bytes;
use futures::{StreamExt, stream};
use proto::objects::{self as wire, patch_request::Type};
use registry::{ListOptions, PatchBody, WriteOptions};

use super::{Call, aggregated, convert, resource};
use crate::{
    execute::{Output, Route, Write},
    limits,
    reply::status_json,
    request::Attributes,
};

/// Creates an object, posts to a subresource, evaluates a review, or issues a token.
pub async fn create(call: &Call, request: wire::CreateRequest) -> Result<Bytes, Status> {
    let wire::CreateRequest { resource, namespace, name, subresource, body, dry_run, field_manager, fence } =
        request;
    // A new object takes its name from the body.
    let name = if subresource.is_empty() { String::new() } else { name };
    let what = Attributes::of("create", &convert::target(resource, namespace, name, subresource)?);
    let options =
        convert::options("CreateOptions", dry_run, field_manager, fence, &call.requester.caller.user);
    write(call, &what, None, &body, options).await
}

/// Replaces an object or a subresource.
pub async fn update(call: &Call, request: wire::UpdateRequest) -> Result<Bytes, Status> {
    let wire::UpdateRequest { resource, namespace, name, subresource, body, dry_run, field_manager, fence } =
        request;
    let what = Attributes::of("update", &convert::target(resource, namespace, name, subresource)?);
    let options =
        convert::options("UpdateOptions", dry_run, field_manager, fence, &call.requester.caller.user);
    write(call, &what, None, &body, options).await
}

/// Patches an object or a subresource.
pub async fn patch(call: &Call, request: wire::PatchRequest) -> Result<Bytes, Status> {
    let (patch, user) = ((request.r#type(), request.force), &call.requester.caller.user);
    let target = convert::target(request.resource, request.namespace, request.name, request.subresource)?;
    let options =
        convert::options("PatchOptions", request.dry_run, request.field_manager, request.fence, user);
    write(call, &Attributes::of("patch", &target), Some(patch), &request.body, options).await
}

/// Deletes one object.
pub async fn delete(call: &Call, request: wire::DeleteRequest) -> Result<Bytes, Status> {
    let wire::DeleteRequest { resource, namespace, name, options: body, fence } = request;
    let what = Attributes::of("delete", &convert::target(resource, namespace, name, String::new())?);
    let options = convert::options("DeleteOptions", false, String::new(), fence, &call.requester.caller.user);
    write(call, &what, None, &body, options).await
}

/// Deletes all objects that match the selectors.
pub async fn delete_collection(call: &Call, request: wire::DeleteCollectionRequest) -> Result<Bytes, Status> {
    let (scope, user) = (convert::scope(request.resource, request.namespace)?, &call.requester.caller.user);
    let what =
        Attributes::of_many("deletecollection", &scope, &request.field_selector, &request.label_selector);
    let options = convert::options("DeleteOptions", false, String::new(), request.fence, user);
    write(call, &what, None, &request.options, options).await
}

/// Executes a write. `patch` holds the patch type and the force flag. Invalid options are reported after
/// authorization, like an invalid body.
async fn write(
    call: &Call,
    what: &Attributes,
    patch: Option<(Type, bool)>,
    body: &Bytes,
    options: Result<WriteOptions, Status>,
) -> Result<Bytes, Status> {
    let write = |route| async move {
        registry::offload::report_size(body.len()).await;
        let options = options?;
        let authorized = match route {
            Route::Extension(server) => {
                let json = aggregated::write(call, server, what, patch, body, &options).await?;
                return Ok(Output::new(if what.verb == "create" { 201 } else { 200 }, json));
            }
            route => resource(route, what)?,
        };
        let write = match (what.verb.as_str(), patch) {
            (_, Some((kind, force))) => Write::Patch(read_patch(kind, force, body)?),
            ("create", _) => Write::Create(convert::body(body)?),
            ("update", _) => Write::Update(convert::body(body)?),
            ("delete", _) => Write::Delete(convert::delete_options(body)?),
            _ => {
                let selection = ListOptions {
                    label_selector: what.label_selector.clone(),
                    field_selector: what.field_selector.clone(),
                    ..ListOptions::default()
                };
                authorized.delete_collection(&selection, convert::delete_options(body)?, options).await?;
                let done = Status::success(&authorized.row().group_resource(), "", "");
                return Ok(Output::new(200, status_json(&done).into()));
            }
        };
        let written = authorized.write(write, options).await?;
        Ok(Output::new(written.code, written.json))
    };
    Ok(call.execute(what, write).await?.0)
}

fn read_patch(kind: Type, force: bool, body: &Bytes) -> Result<PatchBody, Status> {
    let value = || convert::tree(body);
    Ok(match kind {
        Type::Json => PatchBody::Json(value()?),
        Type::Merge => PatchBody::Merge(value()?),
        Type::Strategic => PatchBody::Strategic(value()?),
        Type::Apply => PatchBody::Apply { object: value()?, force },
        Type::Unspecified => return Err(Status::bad_request("the request does not specify a patch type")),
    })
}

/// Runs a batch of writes concurrently, so that the store can commit them together. Results are in request
/// order.
pub async fn batch(call: &Call, request: wire::BatchRequest) -> Result<wire::BatchResponse, Status> {
    if request.writes.len() > limits::GRPC_BATCH_WRITES_MAX {
        return Err(Status::bad_request(format!(
            "a batch must have at most {} writes",
            limits::GRPC_BATCH_WRITES_MAX
        )));
    }
    let outcomes = stream::iter(request.writes)
        .map(|write| execute_write(call, write))
        .buffered(limits::GRPC_BATCH_PARALLEL);
    Ok(wire::BatchResponse { outcomes: outcomes.collect().await })
}

async fn execute_write(call: &Call, write: wire::Write) -> wire::Outcome {
    use wire::{outcome::Result as Outcome, write::Request};
    let outcome = match write.request {
        Some(Request::Create(request)) => create(call, request).await,
        Some(Request::Update(request)) => update(call, request).await,
        Some(Request::Patch(request)) => patch(call, request).await,
        Some(Request::Delete(request)) => delete(call, request).await,
        None => Err(Status::bad_request("the write has no request")),
    };
    let result = match outcome {
        Ok(json) => Outcome::Object(json),
        Err(status) => Outcome::Status(status_json(&status).into()),
    };
    wire::Outcome { result: Some(result) }
}
