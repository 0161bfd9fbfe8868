//! An in-memory fake API server for plugin tests.
//!
//! It implements the behavior that controllers observe: resource versions, conflicts, preconditions, fences,
//! generations, the status and scale subresources, finalizers, graceful deletion of bound pods, binding,
//! eviction, namespace finalization, and watches with history and bookmarks.
//!
//! There is no defaulting, validation, authorization or garbage collection. Strategic merge and apply patches
//! are treated as merge patches, and JSON patches are rejected.

mod discovery;
mod select;
mod state;
#[cfg(test)]
mod tests;
mod write;

use std::{collections::BTreeMap, sync::Arc};

use api::{
    GroupVersionResource, Reason, Status,
    discovery::{ApiResource, Discovery, FailedGroup},
    objects::{
        List, ListOptions, PatchType, Scope, Target, WatchEvent, WatchOptions, WatchStream, Write,
        WriteOptions,
    },
};
use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::watch;

use self::{select::Selectors, state::State};

/// An in-memory API server. Clones share its state. The [crate documentation](crate) has an example.
#[derive(Clone)]
pub struct Objects {
    shared: Arc<Shared>,
}

struct Shared {
    state: Mutex<State>,
    /// Canned responses for raw reads, by path.
    responses: Mutex<BTreeMap<String, Value>>,
    revision: watch::Sender<u64>,
}

impl Default for Objects {
    fn default() -> Self {
        Self::new()
    }
}

impl Objects {
    /// Creates an empty server.
    pub fn new() -> Self {
        let (state, responses) = (Mutex::default(), Mutex::default());
        Self { shared: Arc::new(Shared { state, responses, revision: watch::Sender::new(0) }) }
    }

    /// Sets the response for raw reads of `path`. The query string is ignored.
    #[doc(hidden)]
    pub fn set_response(&self, path: &str, response: Value) {
        self.shared.responses.lock().insert(path.to_owned(), response);
    }

    /// Adds a resource to discovery. By default, discovery lists common built-in kinds and the stored
    /// CustomResourceDefinitions.
    #[doc(hidden)]
    pub fn serve(&self, resource: ApiResource) {
        self.shared.state.lock().served.push(resource);
    }

    /// Sets whether discovery of a group version fails, as if its aggregated API server were down.
    #[doc(hidden)]
    pub fn fail_discovery(&self, group: &str, version: &str, fail: bool) {
        let failed = &mut self.shared.state.lock().failed;
        failed.retain(|one| one.group != group || one.version != version);
        failed.extend(fail.then(|| FailedGroup::new(group, version, "the server does not answer")));
    }

    /// Makes the next `count` writes fail with `status`.
    pub fn fail_writes(&self, count: u32, status: Status) {
        self.shared.state.lock().failing = Some((count, status));
    }

    /// Discards the history, so that watches resuming from an older revision get a 410.
    pub fn compact(&self) {
        self.shared.state.lock().compact();
    }

    /// Terminates all open watches, as if the server had crashed.
    pub fn break_watches(&self) {
        self.shared.state.lock().epoch += 1;
        self.shared.revision.send_modify(|_| {});
    }

    /// Sets whether new watches fail with 503.
    #[doc(hidden)]
    pub fn refuse_watches(&self, refuse: bool) {
        self.shared.state.lock().refuses_watches = refuse;
    }

    /// Sets whether new watches fail with 403.
    #[doc(hidden)]
    pub fn forbid_watches(&self, forbid: bool) {
        self.shared.state.lock().forbids_watches = forbid;
    }

    /// Sets whether non-empty lists of a resource fail, as if its conversion webhook were down.
    #[doc(hidden)]
    pub fn fail_conversion(&self, resource: &GroupVersionResource, fail: bool) {
        let unconvertible = &mut self.shared.state.lock().unconvertible;
        unconvertible.remove(resource);
        unconvertible.extend(fail.then(|| resource.clone()));
    }

    /// Returns the current revision, which counts successful writes.
    pub fn revision(&self) -> u64 {
        *self.shared.revision.borrow()
    }

    /// Subscribes to revision changes.
    #[doc(hidden)]
    pub fn revisions(&self) -> watch::Receiver<u64> {
        self.shared.revision.subscribe()
    }

    /// Runs `check` now and after each write until it returns `Some`.
    pub async fn wait_for<T>(&self, mut check: impl AsyncFnMut(&Self) -> Option<T>) -> T {
        let mut revisions = self.shared.revision.subscribe();
        loop {
            revisions.borrow_and_update();
            if let Some(found) = check(self).await {
                return found;
            }
            revisions.changed().await.expect("the sender lives as long as self");
        }
    }

    fn write<T>(&self, write: impl FnOnce(&mut State) -> Result<T, Status>) -> Result<T, Status> {
        let mut state = self.shared.state.lock();
        let result = write(&mut state);
        let revision = state.revision;
        drop(state);
        self.shared.revision.send_if_modified(|seen| std::mem::replace(seen, revision) != revision);
        result
    }

    fn perform(&self, write: Write, options: &WriteOptions) -> Result<Bytes, Status> {
        self.write(|state| state.perform(write, options)).map(|object| encode(&object))
    }
}

fn encode(object: &Value) -> Bytes {
    Bytes::from(object.to_string())
}

#[async_trait]
impl api::objects::Objects for Objects {
    async fn discover(&self) -> Result<Arc<Discovery>, Status> {
        Ok(Arc::new(discovery::discover(&self.shared.state.lock())))
    }

    async fn get(&self, target: &Target) -> Result<Bytes, Status> {
        let state = self.shared.state.lock();
        let object = state.get(target)?;
        Ok(match target.subresource.as_str() {
            "scale" => encode(&state::scale(object)),
            _ => encode(object),
        })
    }

    async fn read(&self, path: &str) -> Result<Bytes, Status> {
        let path = path.split('?').next().unwrap_or_default();
        self.shared.responses.lock().get(path).map(encode).ok_or_else(Status::no_such_resource)
    }

    async fn list(&self, scope: &Scope, options: &ListOptions) -> Result<List, Status> {
        let selectors = Selectors::parse(&options.label_selector, &options.field_selector)?;
        let state = self.shared.state.lock();
        if state.unconvertible.contains(&scope.resource) && state.list(scope).next().is_some() {
            return Err(Status::internal("the conversion webhook failed"));
        }
        let items = state.list(scope).filter(|o| selectors.select(o)).map(encode).collect();
        Ok(List { resource_version: state.revision.to_string(), continue_token: String::new(), items })
    }

    async fn watch(&self, scope: &Scope, options: &WatchOptions) -> Result<WatchStream, Status> {
        let selectors = Selectors::parse(&options.label_selector, &options.field_selector)?;
        let state = self.shared.state.lock();
        if state.refuses_watches {
            return Err(Status::unavailable("watches are refused"));
        }
        if state.forbids_watches {
            return Err(Status::forbidden(&scope.resource.group_resource(), "", "the user cannot watch it"));
        }
        let from_start = matches!(options.resource_version.as_str(), "" | "0") || options.send_initial_events;
        let mut first: Vec<Result<WatchEvent, Status>> = Vec::new();
        let position = if from_start {
            first.extend(
                state.list(scope).filter(|o| selectors.select(o)).map(|o| Ok(WatchEvent::Added(encode(o)))),
            );
            if options.send_initial_events {
                let resource_version = state.revision.to_string();
                first.push(Ok(WatchEvent::Bookmark { resource_version, initial_events_end: true }));
            }
            state.revision
        } else {
            let parse = |_| Status::bad_request("resourceVersion is not a number");
            let position = options.resource_version.parse().map_err(parse)?;
            state.check_position(position)?;
            position
        };
        let watcher = Watcher {
            objects: self.clone(),
            revisions: self.shared.revision.subscribe(),
            scope: scope.clone(),
            selectors,
            position,
            epoch: state.epoch,
            bookmarks: options.bookmarks,
        };
        let later = futures::stream::unfold(Some(watcher), Watcher::next).flat_map(futures::stream::iter);
        Ok(futures::stream::iter(first).chain(later).boxed())
    }

    async fn create(&self, target: &Target, body: Bytes, options: &WriteOptions) -> Result<Bytes, Status> {
        self.perform(Write::Create(target.clone(), body), options)
    }

    async fn update(&self, target: &Target, body: Bytes, options: &WriteOptions) -> Result<Bytes, Status> {
        self.perform(Write::Update(target.clone(), body), options)
    }

    async fn patch(
        &self,
        target: &Target,
        kind: PatchType,
        body: Bytes,
        options: &WriteOptions,
    ) -> Result<Bytes, Status> {
        self.perform(Write::Patch(target.clone(), kind, body), options)
    }

    async fn delete(&self, target: &Target, body: Bytes, options: &WriteOptions) -> Result<Bytes, Status> {
        self.perform(Write::Delete(target.clone(), body), options)
    }

    async fn delete_collection(
        &self,
        scope: &Scope,
        selectors: &ListOptions,
        body: Bytes,
        options: &WriteOptions,
    ) -> Result<(), Status> {
        let selectors = Selectors::parse(&selectors.label_selector, &selectors.field_selector)?;
        let to_delete: Vec<Target> = {
            let state = self.shared.state.lock();
            let target =
                |o: &Value| Target::new(scope.resource.clone(), api::meta::namespace(o), api::meta::name(o));
            state.list(scope).filter(|o| selectors.select(o)).map(target).collect()
        };
        for target in to_delete {
            match self.perform(Write::Delete(target, body.clone()), options) {
                Err(status) if !status.is(Reason::NotFound) => return Err(status),
                _ => {}
            }
        }
        Ok(())
    }

    async fn batch(
        &self,
        writes: Vec<Write>,
        options: &WriteOptions,
    ) -> Result<Vec<Result<Bytes, Status>>, Status> {
        Ok(writes.into_iter().map(|write| self.perform(write, options)).collect())
    }
}

struct Watcher {
    objects: Objects,
    revisions: watch::Receiver<u64>,
    scope: Scope,
    selectors: Selectors,
    position: u64,
    epoch: u64,
    bookmarks: bool,
}

impl Watcher {
    async fn next(this: Option<Self>) -> Option<(Vec<Result<WatchEvent, Status>>, Option<Self>)> {
        let mut this = this?;
        this.revisions.borrow_and_update();
        match this.collect() {
            Ok(events) if events.is_empty() => {
                this.revisions.changed().await.ok()?;
                Some((Vec::new(), Some(this)))
            }
            Ok(events) => Some((events.into_iter().map(Ok).collect(), Some(this))),
            Err(status) => Some((vec![Err(status)], None)),
        }
    }

    fn collect(&mut self) -> Result<Vec<WatchEvent>, Status> {
        let state = self.objects.shared.state.lock();
        if state.epoch != self.epoch {
            return Err(Status::unavailable("the server is going away"));
        }
        state.check_position(self.position)?;
        let changes = state.changes_after(self.position).filter(|c| state::in_scope(&c.key, &self.scope));
        let mut events: Vec<WatchEvent> =
            changes.filter_map(|change| change.event(&self.selectors)).collect();
        if self.bookmarks && events.is_empty() && state.revision > self.position {
            let resource_version = state.revision.to_string();
            events.push(WatchEvent::Bookmark { resource_version, initial_events_end: false });
        }
        self.position = state.revision;
        Ok(events)
    }
}
