//! The gRPC write verbs: create, update, patch, delete, deletecollection, and batches of the first four.

use api::{Status, objects::Target};
use bytes::Bytes;
use futures::{StreamExt, stream};
use proto::objects as wire;
use registry::{Deleted, ListOptions, PatchBody, WriteOptions};

use super::{Call, aggregated, convert};
use crate::{
    authz::{escalation, upsert},
    inflight, limits,
    request::Attributes,
    rest::review,
    token_request,
};

/// Creates an object, posts to a subresource, evaluates a review, or issues a token.
pub async fn create(call: &Call, request: wire::CreateRequest) -> Result<Bytes, Status> {
    let wire::CreateRequest { resource, namespace, name, subresource, body, dry_run, field_manager, fence } =
        request;
    // A new object takes its name from the body.
    let name = if subresource.is_empty() { String::new() } else { name };
    let what = Attributes::of("create", &convert::target(resource, namespace, name, subresource)?);
    let target = what.target();
    let options = convert::options(dry_run, field_manager, fence, &call.requester.caller.user);
    let handler = &call.handler;
    call.exchange(&what, &body, |audit, server| async {
        if let Some(server) = server {
            return aggregated::write(call, server, &what, None, &body, &options).await;
        }
        let guard = escalation::guard(&handler.authorizer, &call.requester, &target);
        let options = WriteOptions { audit, guard, ..options };
        let body = convert::body(&body)?;
        if what.is_token_request() {
            return token(call, &target, body, &options).await;
        }
        let row = handler.registry.catalog().get(&target.scope.resource).cloned();
        if let Some(row) = row.filter(|row| review::is_review(row) && target.subresource.is_empty()) {
            let response = review::evaluate(
                &handler.authenticator,
                &handler.authorizer,
                &call.requester,
                &target.scope.namespace,
                &row,
                body,
            )
            .await?;
            return serde_json::to_vec(&response).map(Bytes::from).map_err(Status::internal);
        }
        let remote = call.sent.origin.remote.map(|remote| remote.ip());
        let node = call.requester.with_source_address(&what.resource, remote);
        let requester = node.as_ref().unwrap_or(&call.requester);
        Ok(handler.registry.create(&requester.caller, &target, body, &options).await?.json)
    })
    .await
}

async fn token(
    call: &Call,
    target: &Target,
    body: serde_json::Value,
    options: &WriteOptions,
) -> Result<Bytes, Status> {
    let issuer = call.handler.authenticator.issuer().ok_or_else(Status::no_such_resource)?;
    let (response, _warnings) = token_request::issue(
        &call.handler.registry,
        &call.handler.authorizer,
        issuer,
        &call.requester,
        target,
        body,
        options,
    )
    .await?;
    serde_json::to_vec(&response).map(Bytes::from).map_err(Status::internal)
}

/// Replaces an object or a subresource.
pub async fn update(call: &Call, request: wire::UpdateRequest) -> Result<Bytes, Status> {
    let wire::UpdateRequest { resource, namespace, name, subresource, body, dry_run, field_manager, fence } =
        request;
    let what = Attributes::of("update", &convert::target(resource, namespace, name, subresource)?);
    let target = what.target();
    let options = convert::options(dry_run, field_manager, fence, &call.requester.caller.user);
    let handler = &call.handler;
    call.exchange(&what, &body, |audit, server| async {
        if let Some(server) = server {
            return aggregated::write(call, server, &what, None, &body, &options).await;
        }
        let guard = escalation::guard(&handler.authorizer, &call.requester, &target);
        let options = WriteOptions { audit, guard, ..options };
        let row = handler.registry.catalog().get(&target.scope.resource).cloned();
        if row.is_some_and(|row| row.create_on_update()) {
            upsert::check(&handler.authorizer, &call.requester, &target).await?;
        }
        let body = convert::body(&body)?;
        Ok(handler.registry.update(&call.requester.caller, &target, body, &options).await?.json)
    })
    .await
}

/// Patches an object or a subresource.
pub async fn patch(call: &Call, request: wire::PatchRequest) -> Result<Bytes, Status> {
    let (kind, force) = (request.r#type(), request.force);
    let wire::PatchRequest {
        resource,
        namespace,
        name,
        subresource,
        dry_run,
        field_manager,
        fence,
        body,
        ..
    } = request;
    let what = Attributes::of("patch", &convert::target(resource, namespace, name, subresource)?);
    let target = what.target();
    let options = convert::options(dry_run, field_manager, fence, &call.requester.caller.user);
    let handler = &call.handler;
    call.exchange(&what, &body, |audit, server| async {
        if let Some(server) = server {
            return aggregated::write(call, server, &what, Some((kind, force)), &body, &options).await;
        }
        let guard = escalation::guard(&handler.authorizer, &call.requester, &target);
        let options = WriteOptions { audit, guard, ..options };
        let patch = read_patch(kind, force, &body)?;
        if matches!(patch, PatchBody::Apply { .. }) {
            upsert::check(&handler.authorizer, &call.requester, &target).await?;
        }
        Ok(handler.registry.patch(&call.requester.caller, &target, patch, &options).await?.json)
    })
    .await
}

fn read_patch(kind: wire::patch_request::Type, force: bool, body: &Bytes) -> Result<PatchBody, Status> {
    use wire::patch_request::Type;
    let value = || convert::tree(body);
    if body.len() > limits::BODY_BYTES_MAX {
        convert::body(body)?;
    }
    Ok(match kind {
        Type::Json => PatchBody::Json(value()?),
        Type::Merge => PatchBody::Merge(value()?),
        Type::Strategic => PatchBody::Strategic(value()?),
        Type::Apply => PatchBody::Apply { object: value()?, force },
        Type::Unspecified => return Err(Status::bad_request("the request does not specify a patch type")),
    })
}

/// Deletes one object.
pub async fn delete(call: &Call, request: wire::DeleteRequest) -> Result<Bytes, Status> {
    let wire::DeleteRequest { resource, namespace, name, options: body, fence } = request;
    let what = Attributes::of("delete", &convert::target(resource, namespace, name, String::new())?);
    let target = what.target();
    let options = convert::options(false, String::new(), fence, &call.requester.caller.user);
    call.exchange(&what, &body, |audit, server| async {
        if let Some(server) = server {
            return aggregated::write(call, server, &what, None, &body, &options).await;
        }
        let options = WriteOptions { audit, ..options };
        let delete_options = convert::delete_options(&body)?;
        let registry = &call.handler.registry;
        match registry.delete(&call.requester.caller, &target, delete_options, &options).await?.deleted {
            Deleted::Gone(status) => Ok(convert::json(&status).into()),
            Deleted::Removed(json) | Deleted::Terminating(json) => Ok(json),
        }
    })
    .await
}

/// Deletes all objects that match the selectors.
pub async fn delete_collection(call: &Call, request: wire::DeleteCollectionRequest) -> Result<Bytes, Status> {
    let requested = convert::scope(request.resource, request.namespace)?;
    let what =
        Attributes::of_many("deletecollection", &requested, &request.field_selector, &request.label_selector);
    let scope = what.scope();
    let options = convert::options(false, String::new(), request.fence, &call.requester.caller.user);
    let selection = ListOptions {
        label_selector: request.label_selector,
        field_selector: request.field_selector,
        ..ListOptions::default()
    };
    call.exchange(&what, &request.options, |audit, server| async {
        if let Some(server) = server {
            return aggregated::write(call, server, &what, None, &request.options, &options).await;
        }
        let options = WriteOptions { audit, ..options };
        let body = convert::delete_options(&request.options)?;
        let registry = &call.handler.registry;
        let converter = inflight::converter(registry, &scope);
        let _reading = call.handler.inflight.enter_list(&call.requester, &selection, converter).await?;
        registry.delete_collection(&call.requester.caller, &scope, &selection, body, &options).await?;
        let done = Status::success(&scope.resource.group_resource(), "", "");
        Ok(convert::json(&done).into())
    })
    .await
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
        Err(status) => Outcome::Status(convert::json(&status).into()),
    };
    wire::Outcome { result: Some(result) }
}
