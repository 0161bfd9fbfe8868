//! Undelete and rollback: resolves the restore point, loads the past and current objects, builds a plan and
//! applies it as the requesting user.

mod apply;
mod content;
mod credentials;
mod effects;
mod load;
mod plan;
#[cfg(test)]
mod tests;
mod volumes;

use api::{GroupResource, Reason, Status};
use apiserver::endpoint::{Access, Call};
use registry::{
    Registry,
    past::{Changes, PointInTime},
};
use tokio::time::Instant;

pub use self::content::{controller, is_claims, unbound};
use self::{
    apply::Writer,
    load::Loader,
    plan::{Intent, Key},
};
use crate::{
    limits,
    permissions::Permissions,
    selection::{self, Selection, is_namespaces},
    timeline::Write,
    wire::{Action, Report},
};

/// The kind of restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Recreate missing objects.
    Undelete,
    /// Recreate missing objects and revert existing ones.
    Rollback,
}

pub async fn run(access: &Access, call: &Call, mode: Mode) -> Result<Report, Status> {
    let (registry, query) = (access.registry(), &call.query);
    let deadline = Instant::now() + limits::RESTORE_TIME_MAX;
    let Selection { resource, namespace, name } = Selection::of(query, &registry.catalog())?;
    let is_namespace = resource.is_none();
    let root = match resource {
        Some(resource) if !name.is_empty() => Key { resource, namespace, name },
        None if !namespace.is_empty() => Key::new(selection::resource("", "namespaces"), "", &namespace),
        _ => return Err(Status::bad_request("specify one object or one namespace")),
    };
    let mut permissions = Permissions::new(access, &call.caller);
    permissions.read(&root.resource, &root.namespace, &root.name).await?;
    let moment = match (selection::parse_point_in_time(query, "to")?, selection::before(query)?) {
        (Some(_), Some(_)) => return Err(Status::bad_request("specify either to or before, not both")),
        (Some(moment), None) => moment,
        (None, Some(revision)) => PointInTime::Revision(revision),
        (None, None) if mode == Mode::Rollback && is_namespace => {
            return Err(Status::bad_request("a namespace rollback requires a time or revision"));
        }
        (None, None) => Box::pin(before_last(registry, &mut permissions, &root, mode)).await?,
    };
    let point = registry.resolve(moment).await?;
    let since = selection::revision(query, "unchangedSince")?;
    let oldest = since.map_or(point.revision, |since| since.min(point.revision));
    permissions.read_at(&root.resource, &root.namespace, &root.name, oldest).await?;
    let past = registry.at(PointInTime::Revision(point.revision)).await?;
    let newest = registry.resolve(PointInTime::Revision(0)).await?;
    let planned_at = newest.revision;
    let mut loader = Loader::new(access, &past, mode);
    Box::pin(loader.load(&root, is_namespace)).await?;
    let (items, gaps) = (std::mem::take(&mut loader.items), std::mem::take(&mut loader.gaps));

    let intent = Intent { mode, prune: query.flag("prune"), root: &root };
    let tasks = plan::plan(&items, intent);
    if let Some(key) = plan::blocking_deletion(&items, &tasks) {
        let may_list = permissions.require("list", &key.resource, &key.namespace, "").await.is_ok();
        let name = if may_list { key.to_string() } else { "a dependent".to_owned() };
        let why = format!(
            "{name} is still being deleted: try again when it is gone. If it only awaits the garbage collector, \
             you can remove its ownerReferences instead"
        );
        return Err(Status::failure(Reason::Conflict, why));
    }
    let present = Box::pin(loader.load_affected(&tasks)).await?;
    let tasks = effects::review(tasks, &items, &present);
    let dry_run = query.flag("dryRun");
    let mut writer = Writer::new(access, &call.caller, permissions, &root, oldest, newest.time, dry_run);
    if let Some(since) = since {
        Box::pin(writer.check_unchanged(&tasks, since)).await?;
    }
    let steps = Box::pin(writer.apply(tasks, gaps, deadline)).await?;
    let complete = steps.iter().all(|step| step.error.is_none());
    Ok(Report { time: point.time, revision: point.revision, planned_at, dry_run, complete, steps })
}

/// Returns the revision before the object's last deletion or, for a rollback, before its last change.
async fn before_last(
    registry: &Registry,
    permissions: &mut Permissions<'_>,
    root: &Key,
    mode: Mode,
) -> Result<PointInTime, Status> {
    let Key { resource, namespace, name } = root.clone();
    let mut changes_query = Changes { resource: Some(resource), namespace, name, ..Changes::default() };
    let deadline = Instant::now() + limits::DIFF_SCAN_MAX;
    'pages: loop {
        let page = registry.changes(&changes_query).await?;
        for change in page.changes {
            if !permissions.reaches(&root.resource, &root.namespace, &root.name, change.revision).await? {
                break 'pages;
            }
            let write = Write::new(change);
            if write.meaning().is_some_and(|action| mode == Mode::Rollback || action == Action::Deleted) {
                return Ok(PointInTime::Revision(write.change.revision - 1));
            }
        }
        match page.next.filter(|_| Instant::now() < deadline) {
            Some(until) => changes_query.until = until,
            None => break,
        }
    }
    let what = if mode == Mode::Undelete { "deletion" } else { "change" };
    let oldest = registry.oldest_in(&root.resource, &root.namespace).await?.time;
    Err(Status::failure(
        Reason::NotFound,
        format!("no {what} of {root} was found; its history goes back to {oldest:.0}"),
    ))
}

fn is_definitions(resource: &GroupResource) -> bool {
    resource.group == "apiextensions.k8s.io" && resource.resource == "customresourcedefinitions"
}

/// Returns whether the resource is namespaces or CRDs, which other objects need in order to exist.
fn is_container(resource: &GroupResource) -> bool {
    is_namespaces(resource) || is_definitions(resource)
}
