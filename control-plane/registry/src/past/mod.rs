//! The past: reading the cluster as it was, and who changed what.
//!
//! ```text
//!   write --one txn--> /registry/...    the object      \  the store keeps every revision
//!                      /history/author  user and time   /  of both for its window: minutes
//!                             |
//!                         archiver      a few seconds later, in batches, for the resources that are kept longer
//!                             v
//!                      /archive/...     versions by object, and a log of them by revision <-- expiry, by age and size
//! ```
//!
//! Every write puts its author under one key, in the same transaction. The revisions of that key are the journal: they tell who made a
//! revision and when, and a binary search over them turns a time into a revision. All of it is ordinary keys, so it is replicated, backed up
//! and restored with the objects, and works with any store.
//!
//! A read asks the store for the revision, and the archive if the store has compacted it. Values are archived as they are stored, so what
//! is encrypted stays encrypted.
//!
//! If the store compacts what was not archived yet, as after a restore or when all servers were stopped for longer than its window, the
//! archiver copies the state that is left. The older past stays readable; only the steps within the gap and their authors are lost.
//!
//! Nothing here authorizes. A transport requires [`VERB`] beside `get`, `list` or `watch`.

mod archiver;
mod changes;
mod expiry;
mod layout;
mod moment;
pub(crate) mod objects;
mod options;
mod purge;
mod read;
mod timeline;

use std::sync::Arc;

use api::{GroupResource, Reason, Status, objects::Scope};
use async_recursion::async_recursion as boxed;
use tokio::time::Instant;

pub use self::{
    changes::{Action, Change, Changes, Page},
    moment::{Moment, Point},
    options::{Options, parse_duration},
};
use crate::{ListOptions, Listed, Registry, limits, past_state::View};

/// The API as it was is served below this path and a [`Moment`].
pub const PREFIX: &str = "/kontiki/v1/at/";

/// The verb that a read of the past requires, beside its own.
pub const VERB: &str = "history";

/// An object that existed at a moment, and whose value cannot be shown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unreadable {
    /// Its namespace, or empty.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// The reason: it was purged, or its encryption key is gone.
    pub why: String,
}

impl Registry {
    /// The revision and the time of a moment. Fails with `Expired`, which names the oldest moment, if it is no longer kept.
    #[boxed]
    pub async fn resolve(&self, moment: Moment) -> Result<Point, Status> {
        timeline::resolve(&self.core, moment).await
    }

    /// The oldest moment at which a resource can be read; without one, at which any can.
    #[boxed]
    pub async fn oldest(&self, resource: Option<&GroupResource>) -> Result<Point, Status> {
        let state = timeline::state(&self.core).await?;
        let Some(resource) = resource else { return Ok(state.floor) };
        timeline::oldest(&self.core, &state, &resource.to_string()).await
    }

    /// The revision at which the present namespace of this name was created, if there is one.
    #[boxed]
    pub async fn namespace_created(&self, name: &str) -> Result<Option<i64>, Status> {
        let key = format!("{}{name}", crate::catalog::prefix("", "namespaces"));
        Ok(read::one(&self.core, &key, 0).await?.0.map(|kv| kv.create_revision.0))
    }

    /// Fails with `Expired` if a revision is from before the present namespace of this name. What was there may have been another
    /// tenant's, so a transport checks this for every caller whose rights hold only in the namespace.
    #[boxed]
    pub async fn check_same_namespace(&self, name: &str, revision: i64) -> Result<(), Status> {
        let why = match self.namespace_created(name).await? {
            Some(created) if created <= revision => return Ok(()),
            Some(created) => {
                format!("the oldest that can be read is {}", self.resolve(Moment::Revision(created)).await?)
            }
            None => "it does not exist".to_owned(),
        };
        Err(Status::expired(format!(
            "that moment is too old for the namespace {name:?}: {why}. The past of an earlier namespace takes cluster-wide rights"
        )))
    }

    /// The registry as it was. Its catalog, `get`, `list` and `watch` answer for that moment, and it refuses writes.
    #[boxed]
    pub async fn at(&self, moment: Moment) -> Result<Self, Status> {
        let revision = self.resolve(moment).await?.revision;
        // One catalog is compiled at a time, and once for all who ask for the same moment.
        let mut views = self.core.past.views.lock().await;
        let view = match views.iter().position(|(view, _)| view.revision == revision) {
            Some(at) => views.remove(at).0,
            None => Arc::new(View { revision, catalog: objects::catalog(&self.core, revision).await? }),
        };
        if views.len() >= limits::PAST_VIEWS_MAX {
            views.remove(0);
        }
        views.push((Arc::clone(&view), Instant::now()));
        Ok(Self { core: Arc::clone(&self.core), view: Some(view) })
    }

    /// The revision that a registry from [`Registry::at`] shows; `None` for the present.
    pub fn revision(&self) -> Option<i64> {
        self.view.as_ref().map(|view| view.revision)
    }

    /// As [`Registry::list`], and the objects that a list of the past leaves out.
    #[boxed]
    pub async fn list_past(
        &self,
        scope: &Scope,
        options: &ListOptions,
    ) -> Result<(Listed, Vec<Unreadable>), Status> {
        match &self.view {
            Some(view) => objects::list(&self.core, view, scope, options).await,
            None => Ok((self.list(scope, options).await?, Vec::new())),
        }
    }

    /// One page of changes, the newest first. Resources that are not archived have none.
    #[boxed]
    pub async fn changes(&self, asked: &Changes) -> Result<Page, Status> {
        changes::page(&self.core, asked).await
    }

    /// Makes all values of a Secret unreadable but the present one, and answers how many the archive had. Who changed it and when stays.
    #[boxed]
    pub async fn purge_secret(&self, namespace: &str, name: &str) -> Result<usize, Status> {
        purge::secret(&self.core, namespace, name).await
    }

    /// Archives all that was written before the call, and then removes from the archive what is too old or too much.
    #[boxed]
    pub async fn archive(&self) -> Result<(), Status> {
        self.archive_within(None).await
    }

    #[boxed]
    async fn archive_within(&self, free_bytes: Option<u64>) -> Result<(), Status> {
        let options = self.core.options.history.on_disk(free_bytes);
        let state = archiver::catch_up(&self.core).await?;
        expiry::sweep_if_due(&self.core, &options, state).await
    }

    /// Does [`Registry::archive`] every few seconds, and never returns. Any number of servers may run it. `free_bytes` tells the space
    /// on the disk of the store if that is known, and may block.
    #[boxed]
    pub async fn keep_history(&self, free_bytes: Arc<dyn Fn() -> Option<u64> + Send + Sync>) {
        let mut failures = 0_u32;
        loop {
            tokio::time::sleep(limits::ARCHIVE_INTERVAL).await;
            if let Ok(mut views) = self.core.past.views.try_lock() {
                views.retain(|(_, used)| used.elapsed() < limits::PAST_VIEW_IDLE_MAX);
            }
            let look = Arc::clone(&free_bytes);
            let free = tokio::task::spawn_blocking(move || look()).await.ok().flatten();
            match self.archive_within(free).await {
                Ok(()) => failures = 0,
                // Another server does it.
                Err(why) if why.is(Reason::Conflict) => {}
                Err(why) => {
                    failures = failures.saturating_add(1);
                    if failures == limits::ARCHIVE_FAILURES_BEFORE_WARNING {
                        tracing::warn!(%why, "history cannot be archived; it will have a gap if this lasts");
                    }
                }
            }
        }
    }

    /// Refuses a write to the past.
    pub(crate) fn check_present(&self) -> Result<(), Status> {
        if self.view.is_some() { Err(read_only()) } else { Ok(()) }
    }
}

/// The answer to a write or a connection that is addressed to the past.
pub fn read_only() -> Status {
    let message = "the past is read-only: only get, list and watch of stored objects are served at a moment";
    Status::failure(Reason::MethodNotAllowed, message)
}
