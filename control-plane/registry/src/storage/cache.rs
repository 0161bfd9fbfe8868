//! The watch cache of one resource: its objects, recent changes and watchers.
//!
//! One short-held lock makes taking a snapshot, registering a watcher and applying a batch of changes
//! mutually atomic, so no watcher misses a change or sees it twice (invariant S3).

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use api::{Status, schema};
use parking_lot::Mutex;
use store_client::{Change as StoreChange, ChangeKind, KeyValue};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};

use super::{
    backfill, codec,
    compression::{Compressor, compress_deleted},
    encryption::is_sealed,
    error,
    history::{Change, History},
    objects::Objects,
    selection::Selection,
    snapshot::{Snapshot, key},
    watchers::{Queued, Watchers},
};
use crate::{catalog::StorageLocation, contract::Encoded, limits};

/// The watch cache of one storage location.
pub(crate) struct Cache {
    pub(crate) location: StorageLocation,
    state: Mutex<State>,
    filled: watch::Sender<bool>,
    /// Whether the cache was replaced or removed, and will never be loaded again.
    retired: AtomicBool,
    /// The results of earlier attempts to backfill the watch history. Locked for the duration of a backfill,
    /// so only one runs at a time.
    pub(super) backfill_limit: tokio::sync::Mutex<backfill::Limit>,
    /// Whether loading has been requested.
    pub(super) is_wanted: AtomicBool,
}

#[derive(Default)]
struct State {
    objects: Objects,
    compressor: Compressor,
    /// The revision of the last applied change, or of the initial load.
    revision: i64,
    /// The revision of the initial load, which includes all earlier changes.
    filled: i64,
    history: History,
    watchers: Watchers,
    pins: VecDeque<Pin>,
    /// Changes received during a load. `None` when not loading.
    buffer: Option<Vec<StoreChange>>,
    overflowed: bool,
    /// Whether `objects` is complete and changes are applied to it.
    ready: bool,
    /// Identifies the current load attempt.
    ticket: u64,
}

/// The outcome of loading a cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LoadOutcome {
    /// The cache is ready to serve.
    Done,
    /// The change buffer overflowed, so the load must be retried.
    Overflowed,
    /// A newer load has replaced this one.
    Superseded,
}

/// A snapshot retained for a paginated list.
struct Pin {
    at: Instant,
    snapshot: Snapshot,
}

/// The initial state and change queue of a new watcher.
pub(crate) struct Subscription {
    /// The current objects, if requested.
    pub(crate) snapshot: Option<Snapshot>,
    /// Past changes to deliver first.
    pub(crate) past: VecDeque<Arc<Change>>,
    /// Receives future changes.
    pub(crate) queue: mpsc::Receiver<Arc<Queued>>,
    /// The revision at which the watcher was registered.
    pub(crate) revision: i64,
}

/// The starting point of a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WatchStart {
    /// Start with the current objects.
    Present,
    /// Start after this revision.
    After(i64),
}

impl Cache {
    pub(crate) fn new(location: StorageLocation) -> Self {
        Self {
            location,
            state: Mutex::default(),
            filled: watch::Sender::new(false),
            retired: AtomicBool::new(false),
            backfill_limit: tokio::sync::Mutex::default(),
            is_wanted: AtomicBool::new(false),
        }
    }

    /// Whether the cache is loaded.
    pub(crate) fn is_filled(&self) -> bool {
        *self.filled.borrow()
    }

    /// Whether the cache is loaded or loading.
    pub(crate) fn is_wanted(&self) -> bool {
        self.is_wanted.load(Ordering::Relaxed)
    }

    /// Waits until the cache is loaded. Fails with 429 on timeout or if the cache was replaced.
    pub(crate) async fn wait_filled(&self, max_wait: Duration) -> Result<(), Status> {
        if self.is_filled() {
            return Ok(());
        }
        let mut filled = self.filled.subscribe();
        let is_retired = || self.retired.load(Ordering::SeqCst);
        match tokio::time::timeout(max_wait, filled.wait_for(|filled| *filled || is_retired())).await {
            Ok(Ok(filled)) if *filled => Ok(()),
            Ok(Ok(_)) => Err(error::replaced()),
            Ok(Err(_)) => Err(Status::unavailable("shutting down")),
            Err(_) => Err(Status::too_many_requests("storage is (re)initializing", 1)),
        }
    }

    /// Returns `read`, a value just read from the cache. Fails if the cache has been reset, because the read
    /// may then have missed existing objects.
    pub(crate) fn checked<T>(&self, read: T) -> Result<T, Status> {
        if self.is_filled() { Ok(read) } else { Err(error::replaced()) }
    }

    /// Returns a current snapshot. `reached` is the revision up to which the shared store watch has delivered
    /// changes to all caches.
    pub(crate) fn snapshot(&self, reached: i64) -> Snapshot {
        let state = self.state.lock();
        state.snapshot(reached)
    }

    /// Returns a snapshot at the revision of this cache's last change, or `None` while loading.
    pub(crate) fn present(&self) -> Option<Snapshot> {
        let state = self.state.lock();
        state.ready.then(|| state.snapshot(0))
    }

    /// Returns the current version of an object.
    pub(crate) fn get(&self, namespace: &str, name: &str) -> Option<Arc<Encoded>> {
        self.state.lock().objects.by_key.get(key(namespace, name).as_str()).cloned()
    }

    /// Pins a snapshot, so that the next page of a paginated list can be served from it.
    pub(crate) fn pin(&self, snapshot: &Snapshot) {
        let mut state = self.state.lock();
        let now = Instant::now();
        state.forget_old_pins(now);
        if state.pins.iter().any(|pin| pin.snapshot.revision == snapshot.revision) {
            return;
        }
        if state.pins.len() == limits::PINNED_SNAPSHOTS_MAX {
            state.pins.pop_front();
        }
        state.pins.push_back(Pin { at: now, snapshot: snapshot.clone() });
    }

    /// Returns the snapshot at exactly this revision, if it is still available.
    pub(crate) fn pinned(&self, revision: i64, reached: i64) -> Option<Snapshot> {
        let mut state = self.state.lock();
        state.forget_old_pins(Instant::now());
        let present = state.snapshot(reached);
        // The resource has not changed since that revision, so the current snapshot is valid for it.
        if state.revision <= revision && revision <= present.revision {
            return Some(Snapshot { revision, ..present });
        }
        state.pins.iter().find(|pin| pin.snapshot.revision == revision).map(|pin| pin.snapshot.clone())
    }

    /// Registers a watcher.
    pub(crate) fn subscribe(
        &self,
        selection: &Selection,
        begin: WatchStart,
        reached: i64,
    ) -> Result<Subscription, Status> {
        let mut state = self.state.lock();
        if !state.ready {
            return Err(error::replaced());
        }
        let past = match begin {
            WatchStart::Present => VecDeque::new(),
            WatchStart::After(revision) => match state.history.since(revision, selection) {
                Ok(changes) => changes.filter(|change| selection.event(change).is_some()).cloned().collect(),
                Err(floor) => return Err(too_old(revision, floor)),
            },
        };
        let queue = state.watchers.add(selection);
        let snapshot = state.snapshot(reached);
        let revision = snapshot.revision;
        let snapshot = (begin == WatchStart::Present).then_some(snapshot);
        Ok(Subscription { snapshot, past, queue, revision })
    }

    /// Ends the watches of a namespace after the changes that were already applied.
    pub(super) fn end_watches(&self, namespace: &str) {
        self.state.lock().watchers.cut_namespace(namespace);
    }

    /// Whether the history has a change in a namespace strictly between two revisions.
    pub(crate) fn has_changes(&self, namespace: &str, after: i64, before: i64) -> bool {
        self.state.lock().history.has_changes(namespace, after, before)
    }

    /// Returns the revision up to which older changes must be loaded from the store into the watch history,
    /// if that would let a watch with these selectors resume from `revision`.
    pub(super) fn extensible_floor(&self, revision: i64, selection: &Selection) -> Option<i64> {
        self.state.lock().history.extensible_floor(revision, selection)
    }

    /// Prepends older changes to the history, if it still starts at `floor`.
    pub(super) fn extend_history(&self, floor: i64, older: History) {
        self.state.lock().history.prepend(floor, older);
    }

    /// Frees old changes and pinned snapshots. Called every [`limits::HISTORY_EXPIRY_PERIOD`].
    pub(super) fn expire(&self) {
        let mut state = self.state.lock();
        state.forget_old_pins(Instant::now());
        let expired = state.history.expire(limits::HISTORY_CHANGES_MIN);
        // Freeing thousands of objects must not delay readers.
        drop(state);
        drop(expired);
    }

    /// Applies store changes in order. If any change could not be decrypted, applies nothing and returns
    /// `false`.
    pub(super) fn apply(&self, changes: Vec<StoreChange>) -> bool {
        let is_readable = !changes.iter().any(|change| is_sealed(&change.kv.value));
        let mut guard = self.state.lock();
        if let Some(buffer) = &mut guard.buffer {
            if !is_readable || buffer.len() + changes.len() > limits::FILL_BUFFER_MAX {
                buffer.clear();
                guard.overflowed = true;
            } else {
                buffer.extend(changes);
            }
            return true;
        }
        if !guard.ready {
            return true;
        }
        drop(guard);
        if !is_readable {
            return false;
        }
        // Only the task that runs the shared store watch applies changes, so decoding outside the lock cannot
        // reorder them.
        let decoded: Vec<_> = changes.into_iter().map(|change| self.decode(change)).collect();
        let mut state = self.state.lock();
        // Pinned snapshots keep replaced objects alive. Expire them here, because there may be no further
        // list request.
        if !state.pins.is_empty() {
            state.forget_old_pins(Instant::now());
        }
        for change in decoded {
            state.apply(change);
        }
        true
    }

    fn decode(&self, change: StoreChange) -> Decoded {
        let revision = change.kv.mod_revision.0;
        let name = self.name_of(&change.kv.key);
        match change.kind {
            ChangeKind::Delete => Decoded { name, revision, object: None },
            ChangeKind::Put => Decoded { name, revision, object: self.object(&change.kv) },
        }
    }

    /// Decodes a stored object. An invalid value is logged and treated as absent, so that other objects can
    /// still be served.
    pub(crate) fn object(&self, kv: &KeyValue) -> Option<Arc<Encoded>> {
        let decoded = codec::decode(&kv.value, kv.mod_revision.0, &self.location.selectable);
        match decoded.and_then(|object| self.complete(object)) {
            Ok(object) => Some(object),
            Err(why) => {
                tracing::error!(key = %String::from_utf8_lossy(&kv.key), %why, "a stored object cannot be read");
                None
            }
        }
    }

    /// Prunes and defaults a custom resource once for all readers. Uses the current schema of the version in
    /// which the object is stored, because a field may have a different meaning in another version.
    fn complete(&self, object: Arc<Encoded>) -> Result<Arc<Encoded>, codec::Error> {
        if self.location.declared.is_empty() {
            return Ok(object);
        }
        let failed = |why: Status| codec::Error::Complete(why.message);
        let (mut tree, unparsed) = super::split::split(&object.json.bytes(), &[]).map_err(failed)?;
        let version = tree["apiVersion"].as_str().unwrap_or_default();
        let Some(schema) = self.location.declared.get(version) else { return Ok(object) };
        // A later object may have been written under a schema that this server has not compiled yet.
        let is_pruned = object.revision < self.location.declared_at && self.location.prune(&mut tree);
        if schema::apply_defaults(schema.table(), schema.ty, &mut tree) == 0 && !is_pruned {
            return Ok(object);
        }
        // Re-encode canonically, because deletion events expect the resource version first in the metadata.
        let encoded = codec::encode_with(&tree, &unparsed).map_err(failed)?;
        codec::decode(&encoded, object.revision, &self.location.selectable)
    }

    /// Strips the resource prefix from a store key.
    pub(crate) fn name_of(&self, key: &[u8]) -> Arc<str> {
        let rest = key.get(self.location.prefix.len()..).unwrap_or_default();
        String::from_utf8_lossy(rest).into()
    }

    /// Starts buffering changes and returns a ticket that identifies this load attempt. Call this before
    /// reading the store.
    pub(super) fn begin_filling(&self) -> u64 {
        let mut state = self.state.lock();
        state.buffer = Some(Vec::new());
        state.overflowed = false;
        state.ticket += 1;
        state.ticket
    }

    /// Completes the load attempt identified by `ticket`, with the objects read at `revision`.
    pub(super) fn fill(&self, ticket: u64, objects: Objects, revision: i64) -> LoadOutcome {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        if state.ticket != ticket || self.retired.load(Ordering::SeqCst) {
            return LoadOutcome::Superseded;
        }
        if state.overflowed {
            return LoadOutcome::Overflowed;
        }
        state.ready = true;
        state.objects = objects;
        state.compressor = Compressor::new(&self.location);
        state.revision = revision;
        state.filled = revision;
        state.history.begin(revision);
        state.pins.clear();
        for change in state.buffer.take().unwrap_or_default() {
            if change.kv.mod_revision.0 > revision {
                let change = self.decode(change);
                state.apply(change);
            }
        }
        self.filled.send_replace(true);
        LoadOutcome::Done
    }

    /// Clears the cache permanently, and wakes waiters so that they retry on its replacement.
    pub(super) fn retire(&self) {
        self.retired.store(true, Ordering::SeqCst);
        self.reset();
    }

    /// Clears the cache and closes its watchers, after a gap in the changes from the store.
    pub(super) fn reset(&self) {
        let mut state = self.state.lock();
        let ticket = state.ticket + 1;
        state.watchers.cut_all();
        *state = State { ticket, ..State::default() };
        self.filled.send_replace(false);
    }
}

struct Decoded {
    name: Arc<str>,
    revision: i64,
    object: Option<Arc<Encoded>>,
}

impl State {
    fn snapshot(&self, reached: i64) -> Snapshot {
        Snapshot { revision: self.revision.max(reached), objects: self.objects.clone() }
    }

    fn forget_old_pins(&mut self, now: Instant) {
        while self
            .pins
            .front()
            .is_some_and(|pin| now.duration_since(pin.at) > limits::PINNED_SNAPSHOT_AGE_MAX)
        {
            self.pins.pop_front();
        }
    }

    fn apply(&mut self, change: Decoded) {
        let Decoded { name, revision, object } = change;
        // Skip changes that the initial load already includes; the store watch may lag behind that load.
        // Replaying them would briefly resurrect deleted objects and expose them to lists.
        if revision <= self.filled {
            return;
        }
        if revision <= self.revision && self.objects.by_key.get(&name).is_some_and(|o| o.revision >= revision)
        {
            return;
        }
        self.revision = self.revision.max(revision);
        let (change, compressed) = match object {
            Some(object) => {
                let compressed = self.compressor.compress(&self.objects, &name, &object);
                let before = self.objects.insert(name, Arc::clone(&compressed));
                (Change { revision, object, before, deleted: false }, compressed)
            }
            None => {
                let Some(before) = self.objects.remove(&name) else { return };
                let object = codec::at_revision(&before, revision);
                let compressed = compress_deleted(&object, &before);
                (Change { revision, object, before: Some(before), deleted: true }, compressed)
            }
        };
        // Keep the compressed object in the watch history. Current watchers share the uncompressed JSON,
        // which is freed once they have sent it.
        self.history.push(Arc::new(Change { object: compressed, before: change.before.clone(), ..change }));
        self.watchers.notify(&Arc::new(change));
    }
}

/// Returns upstream's error for an expired resource version.
pub(crate) fn too_old(revision: i64, floor: i64) -> Status {
    Status::expired(format!("too old resource version: {revision} ({floor})"))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn changes_older_than_the_initial_load_are_ignored() {
        let mut state = State { revision: 10, filled: 10, ..State::default() };
        let mut apply = |revision, is_there: bool| {
            let json = Bytes::from_static(br#"{"metadata":{"name":"a"}}"#);
            let object = is_there.then(|| codec::with_facts(json, revision, &[].into()).unwrap());
            state.apply(Decoded { name: "a".into(), revision, object });
            state.objects.by_key.len()
        };
        // The store watch delivers changes that are older than the initial load. The cache must ignore them.
        assert_eq!(apply(5, true), 0);
        assert_eq!(apply(8, false), 0);
        assert_eq!(apply(11, true), 1);
    }

    #[test]
    fn the_history_keeps_objects_compressed() {
        let (mut state, last) = (State::default(), limits::DELTA_OBJECTS_MIN as i64 + 2);
        let pod = serde_json::json!({"metadata": {"name": "a"}, "spec": (0..500).collect::<Vec<_>>()});
        let at = |revision| codec::decode(&codec::encode(&pod).unwrap(), revision, &[].into()).unwrap();
        for revision in 1..=last {
            state.apply(Decoded { name: revision.to_string().into(), revision, object: Some(at(revision)) });
        }
        state.apply(Decoded { name: last.to_string().into(), revision: last + 1, object: None });
        let catalog = crate::Catalog::builtin();
        let pods = catalog.get(&api::GroupVersionResource::new("", "v1", "pods")).unwrap();
        let all = Selection::parse(pods, "", "", "").unwrap();
        let changes: Vec<_> = state.history.since(last - 1, &all).unwrap().collect();
        assert_eq!(changes.len(), 2);
        for change in changes {
            assert_eq!(change.object.json.bytes(), at(change.revision).json.bytes());
            assert!(change.object.json.own_len() < 100);
        }
    }
}
