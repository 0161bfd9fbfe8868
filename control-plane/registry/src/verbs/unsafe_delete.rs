//! Unsafe deletion: removes an object that cannot be processed, without decrypting, decoding or converting it.
//!
//! The option and the verb are upstream's (KEP-3926). Upstream accepts them only for unreadable objects, but
//! an object that crashes a controller is readable, and reading it may be the step that fails.

use api::{Status, status::Cause};
use serde_json::Value;
use store_client::{KeyRange, Range};

use super::{Call, fence};
use crate::{
    Resource,
    admission::{Operation, Warnings},
    contract::{Deleted, Deletion},
    storage::Outcome,
};

/// The field of `DeleteOptions` that requests an unsafe deletion.
pub(super) const OPTION: &str = "ignoreStoreReadErrorWithClusterBreakingPotential";
/// The verb that the user needs in addition to `delete`.
const VERB: &str = "unsafe-delete-ignore-read-errors";
/// The options that cannot be honored without reading the object.
const INCOMPATIBLE: [&str; 4] =
    ["gracePeriodSeconds", "orphanDependents", "preconditions", "propagationPolicy"];

/// Removes the object immediately, regardless of admission and finalizers.
pub(super) async fn delete(
    call: Call<'_>,
    row: &Resource,
    delete_options: &Value,
) -> Result<Deletion, Status> {
    let Call { core, caller, target, options } = call;
    authorize(call, row)?;
    if let Some(field) = INCOMPATIBLE.iter().find(|field| !delete_options[**field].is_null()) {
        let cause = Cause::invalid(OPTION, &true.into(), &format!("cannot be set together with .{field}"));
        return Err(Status::invalid("meta.k8s.io", "DeleteOptions", "", vec![cause]));
    }
    let (resource, name) = (row.group_resource(), &target.name);
    let location = row.location.as_ref().ok_or_else(Status::no_such_resource)?;
    let key = core.storage.key(location, &target.scope.namespace, name);
    let read = Range::new(KeyRange::Key(key.clone())).configure(|it| it.keys_only = true);
    let found = core.storage.query(core.storage.kv.range(read)).await?;
    let revision = found.kvs.first().ok_or_else(|| Status::not_found(&resource, name))?.mod_revision.0;
    let side = fence::txn_extras(core, options.fence.as_ref(), true).await?;
    match core.writer(caller, options.dry_run, false).delete(key, revision, side).await? {
        Outcome::Done { .. } => Ok(Deletion {
            deleted: Deleted::Gone(Status::success(&resource, name, "")),
            warnings: Vec::new(),
        }),
        Outcome::Conflict(_) | Outcome::SideConflict => Err(Status::modified(&resource, name)),
    }
}

/// Requires the verb on all resources. A role with all verbs on one resource must not bypass admission or
/// the protected data table (invariant C8).
fn authorize(call: Call<'_>, row: &Resource) -> Result<(), Status> {
    let warnings = Warnings::default();
    let write = call.write(row, "", &warnings);
    let request = write.request(Operation::Delete, None);
    request.annotate("apiserver.k8s.io/unsafe-delete-ignore-read-error", "");
    if request.is_allowed(VERB, "*", "*", "", "") {
        return Ok(());
    }
    Err(request.forbid(&format!("{OPTION} requires the verb {VERB:?} on all resources at the cluster scope")))
}
