//! Requests whose body is not stored: bindings, evictions and connect options. Admission runs on the body,
//! and not again on any resulting write.

use api::Status;
use serde_json::{Value, json};

use super::Call;
use crate::{
    Resource,
    admission::{self, Operation, Request, Warnings},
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
    let Call { core, caller, target, options } = call;
    let admission_warnings = Warnings::default();
    let request = Request {
        cluster: core,
        options: &core.options,
        caller,
        row,
        namespace: &target.scope.namespace,
        name: &target.name,
        subresource: &target.subresource,
        operation,
        old: None,
        write: options,
        deletion: None,
        is_admitted: false,
        is_posted: true,
        has_partial_spec: false,
        rounds: Default::default(),
        webhooks: core.webhooks.get().map(|webhooks| &**webhooks),
        warnings: &admission_warnings,
        authorizer: core.authorizer(),
    };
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
pub(crate) async fn connect(call: Call<'_>, options: Value) -> Result<(), Status> {
    let row = call.core.row(&call.target.scope)?;
    admit(call, &row, Operation::Connect, options, &mut Vec::new()).await.map(drop)
}
