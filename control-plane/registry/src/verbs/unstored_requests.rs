//! Requests whose body is not stored: bindings, evictions, token requests and connect options. Admission runs
//! on the body, and not again on any resulting write.

use api::Status;
use serde_json::{Value, json};

use super::{Call, metadata};
use crate::{
    Resource,
    admission::{self, Operation, Request, Warnings},
    catalog::{Schema, decode},
    contract::Written,
    storage::codec,
};

/// Runs admission on a body. Returns the mutated body and appends any warnings.
pub(super) async fn admit(
    call: Call<'_>,
    row: &Resource,
    operation: Operation,
    body: Value,
    warnings: &mut Vec<String>,
) -> Result<Value, Status> {
    let admission_warnings = Warnings::default();
    let write = call.write(row, "", &admission_warnings);
    let request = Request { is_admitted: false, is_posted: true, ..write.request(operation, None) };
    let body = admission::admit(&request, body).await?;
    warnings.extend(admission_warnings.take());
    Ok(body)
}

/// Builds the success response.
pub(super) fn done(warnings: Vec<String>) -> Result<Written, Status> {
    let response_body =
        json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201});
    Ok(Written { json: codec::unstored(&response_body)?, warnings, created: true })
}

/// See [`crate::Registry::admit_connect`].
pub(crate) async fn connect(call: Call<'_>, options: Value) -> Result<(Value, Vec<String>), Status> {
    let row = call.core.row(&call.target.scope)?;
    let mut warnings = Vec::new();
    let options = admit(call, &row, Operation::Connect, options, &mut warnings).await?;
    Ok((options, warnings))
}

/// See [`crate::Registry::admit_token_request`].
pub(crate) async fn token_request(call: Call<'_>, mut body: Value) -> Result<(Value, Vec<String>), Status> {
    let row = call.core.row(&call.target.scope)?;
    let kind = api::GroupVersionKind::new("authentication.k8s.io", "v1", "TokenRequest");
    let mut warnings =
        decode::check(&kind, Schema::builtin(&kind).as_ref(), &mut body, call.options.field_validation)?;
    metadata::identify(&row, call.target, &mut body)?;
    let body = admit(call, &row, Operation::Create, body, &mut warnings).await?;
    Ok((body, warnings))
}
