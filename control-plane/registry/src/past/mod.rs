//! Cluster history: point-in-time reads and the change log.
//!
//! The store retains the history. Each write transaction carries an author and a time, and
//! [`Options::store_retention`] configures how long each resource's old values are kept. History therefore
//! needs no extra writes or background work. This module resolves points in time to revisions, and decodes
//! stored values into objects and changes. Encrypted values stay encrypted in the history.
//!
//! An external store offers only the etcd API. It can be read at uncompacted revisions, but has no timestamps
//! or change log.
//!
//! This module does not authorize requests. The transport layer requires [`VERB`] in addition to `get`,
//! `list` or `watch`.

mod changes;
mod layout;
pub(crate) mod objects;
mod options;
mod point_in_time;
mod purge;
mod read;
mod timeline;

use std::sync::Arc;

use api::{GroupResource, Reason, Status, objects::Scope};
use async_recursion::async_recursion as boxed;
use tokio::time::Instant;

pub use self::{
    changes::{Action, Change, Changes, Page},
    options::Options,
    point_in_time::{Point, PointInTime},
    purge::Purged,
};
pub use crate::past_state::FIELD_MANAGER;
use crate::{ListOptions, Listed, Registry, limits, past_state::View};

/// The URL prefix of the historical API, followed by a [`PointInTime`].
pub const PREFIX: &str = "/kontiki/v1/at/";

/// The additional authorization verb required for historical reads.
pub const VERB: &str = "history";

/// An object that existed at the requested revision, but whose value is unavailable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unreadable {
    /// The object's namespace, or empty.
    pub namespace: String,
    /// The object's name.
    pub name: String,
    /// Why the object is unreadable: it was purged, or its encryption key is no longer available.
    pub why: String,
}

impl Registry {
    /// Resolves a point in time to a revision and timestamp. If it is no longer retained, fails with
    /// `Expired` and reports the oldest available point.
    #[boxed]
    pub async fn resolve(&self, moment: PointInTime) -> Result<Point, Status> {
        timeline::resolve(&self.core, moment).await
    }

    /// Returns the oldest point in time at which `resource`, or any resource if `None`, can be read.
    #[boxed]
    pub async fn oldest(&self, resource: Option<&GroupResource>) -> Result<Point, Status> {
        timeline::oldest(&self.core, resource, "").await
    }

    /// Returns the oldest point in time at which a resource can be read in a namespace. Every later change is
    /// retained.
    #[boxed]
    pub async fn oldest_in(&self, resource: &GroupResource, namespace: &str) -> Result<Point, Status> {
        timeline::oldest(&self.core, Some(resource), namespace).await
    }

    /// Whether [`Registry::changes`] includes the changes of a resource.
    pub fn lists_changes(&self, resource: &GroupResource) -> bool {
        self.core.options.history.lists_changes(resource)
    }

    /// Returns the creation revision of the current namespace with this name, if it exists.
    #[boxed]
    pub async fn namespace_created(&self, name: &str) -> Result<Option<i64>, Status> {
        let key = format!("{}{name}", crate::catalog::prefix("", "namespaces"));
        Ok(read::current_value(&self.core, &key).await?.0.map(|kv| kv.create_revision.0))
    }

    /// Fails with `Expired` if `revision` predates the current namespace with this name. An earlier namespace
    /// may have belonged to another tenant, so the transport layer checks this for callers with only
    /// namespace-scoped permissions.
    #[boxed]
    pub async fn check_same_namespace(&self, name: &str, revision: i64) -> Result<(), Status> {
        let why = match self.namespace_created(name).await? {
            Some(created) if created <= revision => return Ok(()),
            Some(created) => {
                format!("the oldest available is {}", self.resolve(PointInTime::Revision(created)).await?)
            }
            None => "it does not exist".to_owned(),
        };
        Err(Status::expired(format!(
            "the requested point in time is too old for the namespace {name:?}: {why}. Reading the \
             history of an earlier namespace requires cluster-wide permissions"
        )))
    }

    /// Returns a read-only registry whose catalog, `get`, `list` and `watch` reflect the given point in time.
    #[boxed]
    pub async fn at(&self, moment: PointInTime) -> Result<Self, Status> {
        let revision = self.resolve(moment).await?.revision;
        // The lock serializes catalog compilation, so callers for the same revision share one catalog.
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

    /// Returns the revision of a historical view created by [`Registry::at`], or `None` for the live
    /// registry.
    pub fn revision(&self) -> Option<i64> {
        self.view.as_ref().map(|view| view.revision)
    }

    /// Like [`Registry::list`], but also returns the unreadable objects that a historical list omits.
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

    /// Returns one page of changes, newest first. Some resources are excluded; see [`Options::resources`].
    #[boxed]
    pub async fn changes(&self, query: &Changes) -> Result<Page, Status> {
        changes::page(&self.core, query).await
    }

    /// Makes all past values of a secret-bearing object unreadable, including those of its copies in cluster
    /// set Work objects. Current values, authors and timestamps are kept.
    #[boxed]
    pub async fn purge(
        &self,
        resource: &GroupResource,
        namespace: &str,
        name: &str,
    ) -> Result<Purged, Status> {
        purge::run(&self.core, resource, namespace, name).await
    }

    /// Periodically evicts unused historical catalogs. Never returns.
    #[boxed]
    pub async fn evict_past_views(&self) {
        loop {
            tokio::time::sleep(limits::PAST_UPKEEP_INTERVAL).await;
            if let Ok(mut views) = self.core.past.views.try_lock() {
                views.retain(|(_, used)| used.elapsed() < limits::PAST_VIEW_IDLE_MAX);
            }
        }
    }

    /// Fails if this registry is a read-only historical view.
    pub(crate) fn check_present(&self) -> Result<(), Status> {
        if self.view.is_some() { Err(read_only()) } else { Ok(()) }
    }
}

/// Returns the error for a write or connect request to a historical view.
pub fn read_only() -> Status {
    let message = "history is read-only: only get, list and watch of stored objects are supported";
    Status::failure(Reason::MethodNotAllowed, message)
}
