//! DeleteCollection: deletes all matching objects.

use std::sync::Arc;

use api::{
    Reason, Status,
    objects::{Scope, Target},
    status::Cause,
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::Value;

use super::{Call, Core, delete, list, unsafe_delete};
use crate::{
    Resource,
    admission::Warnings,
    contract::{Caller, ListOptions, Listed, WriteOptions},
    limits,
    strategy::rules::items,
};

/// See [`crate::Registry::delete_collection`]. Deletions run concurrently, so that the store batches their
/// commits.
pub(crate) async fn delete_collection(
    core: &Core,
    caller: &Caller,
    scope: &Scope,
    options: &ListOptions,
    delete_options: Value,
    write: &WriteOptions,
) -> Result<(Listed, Vec<String>), Status> {
    delete_all_of(core, caller, core.row(scope)?, scope, options, delete_options, write).await
}

/// Like [`delete_collection`], for a resource that need not be in the catalog.
pub(crate) async fn delete_all_of(
    core: &Core,
    caller: &Caller,
    row: Arc<Resource>,
    scope: &Scope,
    options: &ListOptions,
    delete_options: Value,
    write: &WriteOptions,
) -> Result<(Listed, Vec<String>), Status> {
    row.require_verb("deletecollection")?;
    let mut parsed_options = delete::ParsedOptions::parse(&delete_options)?;
    parsed_options.is_collection = true;
    if delete_options[unsafe_delete::OPTION] == true {
        let cause = Cause::invalid(unsafe_delete::OPTION, &true.into(), "is not allowed for a collection");
        return Err(Status::invalid("meta.k8s.io", "DeleteOptions", "", vec![cause]));
    }
    let mut write = write.clone();
    write.dry_run |= items(delete_options.get("dryRun")).any(|stage| stage == "All");
    let listed = list::list_of(core, Arc::clone(&row), scope, options).await?;
    // Acquire the concurrency permit for large requests now. Waiting for it later would suspend in-flight
    // deletions while they hold locks, and their webhook calls could time out.
    crate::offload::report_size(listed.items.iter().map(|object| object.json.len()).max().unwrap_or(0)).await;
    let (row, parsed_options, write, warnings) = (&row, &parsed_options, &write, &Warnings::default());
    stream::iter(listed.items.iter().cloned())
        .map(|object| async move {
            let target = Target::new(scope.resource.clone(), &object.namespace, &object.name);
            let call = Call { core, caller, target: &target, options: write };
            match delete::delete_object(call, row, parsed_options).await {
                Ok(deletion) => deletion.warnings.into_iter().for_each(|warning| warnings.record(warning)),
                Err(status) if status.is(Reason::NotFound) => {}
                Err(status) => return Err(status),
            }
            Ok(())
        })
        .buffer_unordered(limits::DELETE_BATCH)
        .try_collect::<()>()
        .await?;
    Ok((listed, warnings.take()))
}
