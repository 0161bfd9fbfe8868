//! The past: reading the cluster as it was, and who changed what.
//!
//! The store does the keeping. A write hands it an author and a time with its transaction, and [`Options::store_retention`] tells it for how
//! long the old values of each resource stay. So nothing is written twice, and nothing runs while nobody asks. This module turns moments
//! into revisions, and what the store has into objects and changes. Old values are as they were stored: what is encrypted stays encrypted.
//!
//! An external store has only etcd's API. It is read at the revisions that it has not compacted, and has no times and no changes.
//!
//! Nothing here authorizes. A transport requires [`VERB`] beside `get`, `list` or `watch`.

mod changes;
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
    purge::Purged,
};
pub use crate::past_state::FIELD_MANAGER;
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
        timeline::oldest(&self.core, resource, "").await
    }

    /// The oldest moment at which a resource can be read in one namespace. Every later change is retained.
    #[boxed]
    pub async fn oldest_in(&self, resource: &GroupResource, namespace: &str) -> Result<Point, Status> {
        timeline::oldest(&self.core, Some(resource), namespace).await
    }

    /// Whether [`Registry::changes`] includes the changes of a resource.
    pub fn lists_changes(&self, resource: &GroupResource) -> bool {
        self.core.options.history.lists_changes(resource)
    }

    /// The revision at which the present namespace of this name was created, if there is one.
    #[boxed]
    pub async fn namespace_created(&self, name: &str) -> Result<Option<i64>, Status> {
        let key = format!("{}{name}", crate::catalog::prefix("", "namespaces"));
        Ok(read::one(&self.core, &key).await?.0.map(|kv| kv.create_revision.0))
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

    /// One page of changes, the newest first. Some resources have none, see [`Options::resources`].
    #[boxed]
    pub async fn changes(&self, asked: &Changes) -> Result<Page, Status> {
        changes::page(&self.core, asked).await
    }

    /// Makes all values of a secret object and of its copies unreadable, except the current ones. Authors and times remain.
    #[boxed]
    pub async fn purge(
        &self,
        resource: &GroupResource,
        namespace: &str,
        name: &str,
    ) -> Result<Purged, Status> {
        purge::run(&self.core, resource, namespace, name).await
    }

    /// Periodically drops unused catalogs of the past. Never returns.
    #[boxed]
    pub async fn tidy_past(&self) {
        loop {
            tokio::time::sleep(limits::PAST_UPKEEP_INTERVAL).await;
            if let Ok(mut views) = self.core.past.views.try_lock() {
                views.retain(|(_, used)| used.elapsed() < limits::PAST_VIEW_IDLE_MAX);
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
