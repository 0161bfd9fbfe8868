//! What is posted to an object and not stored: a binding, an eviction, the wish to connect. Admission judges it as such; the write that may follow
//! from it is not judged again.

use api::Status;
use serde_json::{Value, json};

use super::Call;
use crate::{
    Resource,
    admission::{self, Operation, Request, Warnings},
    contract::Written,
    storage::codec,
};

/// Asks admission about a body. Answers what it made of it, and adds what it has to say.
pub(super) async fn admit(
    call: Call<'_>,
    row: &Resource,
    operation: Operation,
    body: Value,
    warnings: &mut Vec<String>,
) -> Result<Value, Status> {
    let Call { core, caller, target, options } = call;
    let said = Warnings::default();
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
        is_judged: false,
        is_posted: true,
        has_partial_spec: false,
        rounds: Default::default(),
        webhooks: core.webhooks.get().map(|webhooks| &**webhooks),
        warnings: &said,
        authorizer: core.authorizer(),
    };
    let body = admission::admit(&request, body).await?;
    warnings.extend(said.take());
    Ok(body)
}

/// The answer when what was posted has been done.
pub(super) fn done(warnings: Vec<String>) -> Result<Written, Status> {
    let answer =
        json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201});
    Ok(Written { json: codec::unstored(&answer)?, warnings, created: true })
}

/// See [`crate::Registry::admit_connect`].
pub(crate) async fn connect(call: Call<'_>, options: Value) -> Result<(), Status> {
    let row = call.core.row(&call.target.scope)?;
    admit(call, &row, Operation::Connect, options, &mut Vec::new()).await.map(drop)
}
