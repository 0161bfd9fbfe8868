//! What is posted to an object and not stored: a binding, an eviction, the wish to connect. Admission judges it as such; the write that may follow
//! from it is not judged again.

use api::{Status, objects::Target};
use serde_json::{Value, json};

use super::Core;
use crate::{
    AuditAnnotations, Resource,
    admission::{self, Operation, Request, Warnings},
    contract::{Caller, WriteOptions, Written},
    storage::codec,
};

/// Asks admission about a body. Answers what it made of it, and adds what it has to say.
pub(super) async fn admit(
    core: &Core,
    caller: &Caller,
    (row, target): (&Resource, &Target),
    operation: Operation,
    body: Value,
    options: &WriteOptions,
    warnings: &mut Vec<String>,
) -> Result<Value, Status> {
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
pub(crate) async fn connect(
    core: &Core,
    caller: &Caller,
    target: &Target,
    options: Value,
    audit: AuditAnnotations,
) -> Result<(), Status> {
    let row = core.row(&target.scope)?;
    let write = WriteOptions { audit, ..WriteOptions::default() };
    let admitted =
        admit(core, caller, (&row, target), Operation::Connect, options, &write, &mut Vec::new()).await;
    admitted.map(drop)
}
