//! The watch cache of one resource: every object, the recent past, the watchers.
//!
//! State changes only under one short lock: a snapshot, the registration of a watcher and the application of
//! the changes of a message are atomic with respect to one another, so no watcher misses or doubles a change
//! (invariant S3).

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
use serde_json::Value;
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
    watchers::Watchers,
};
use crate::{catalog::StorageLocation, contract::Encoded, limits};

/// The cache of one place.
pub(crate) struct Cache {
    pub(crate) location: StorageLocation,
    state: Mutex<State>,
    filled: watch::Sender<bool>,
    /// Another cache has taken its place, or none: it will never be filled again.
    retired: AtomicBool,
    /// How far back the history can be extended, and when. Locked while it is being extended.
    pub(super) backfill_limit: tokio::sync::Mutex<backfill::Limit>,
    /// Whether anybody has asked for it to be filled.
    pub(super) is_wanted: AtomicBool,
}

#[derive(Default)]
struct State {
    objects: Objects,
    compressor: Compressor,
    /// Revision of the last change applied here, or of the filling.
    revision: i64,
    /// Revision of the filling: what comes of before is part of it.
    filled: i64,
    history: History,
    watchers: Watchers,
    pins: VecDeque<Pin>,
    /// Changes that arrived while the cache is being filled; `None` when it is not.
    buffer: Option<Vec<StoreChange>>,
    overflowed: bool,
    /// Whether `objects` is complete and changes are applied to it.
    ready: bool,
    /// Which filling is under way.
    ticket: u64,
}

/// How a filling ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Filling {
    /// The cache serves.
    Done,
    /// Too much happened meanwhile: read again.
    Overflowed,
    /// Another filling has taken over.
    Superseded,
}

/// A snapshot kept for somebody who reads page by page.
struct Pin {
    at: Instant,
    snapshot: Snapshot,
}

/// What a new watcher starts from.
pub(crate) struct Subscription {
    /// The present, when it was asked for.
    pub(crate) snapshot: Option<Snapshot>,
    /// Past changes to deliver first.
    pub(crate) past: VecDeque<Arc<Change>>,
    /// Changes to come.
    pub(crate) queue: mpsc::Receiver<Arc<Change>>,
    /// The revision of the registration.
    pub(crate) revision: i64,
}

/// Where a watch begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Begin {
    /// With the present objects.
    Present,
    /// After this revision.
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

    /// Whether there is something to read.
    pub(crate) fn is_filled(&self) -> bool {
        *self.filled.borrow()
    }

    /// Whether it is filled, or being filled.
    pub(crate) fn is_wanted(&self) -> bool {
        self.is_wanted.load(Ordering::Relaxed)
    }

    /// Waits until there is something to read.
    pub(crate) async fn wait_filled(&self, patience: Duration) -> Result<(), Status> {
        if self.is_filled() {
            return Ok(());
        }
        let mut filled = self.filled.subscribe();
        let is_retired = || self.retired.load(Ordering::SeqCst);
        match tokio::time::timeout(patience, filled.wait_for(|filled| *filled || is_retired())).await {
            Ok(Ok(filled)) if *filled => Ok(()),
            Ok(Ok(_)) => Err(error::replaced()),
            Ok(Err(_)) => Err(Status::unavailable("shutting down")),
            Err(_) => Err(Status::too_many_requests("storage is (re)initializing", 1)),
        }
    }

    /// Passes on what was just read, unless the cache was emptied meanwhile: then "not found" would be a lie.
    pub(crate) fn checked<T>(&self, read: T) -> Result<T, Status> {
        if self.is_filled() { Ok(read) } else { Err(error::replaced()) }
    }

    /// The present. `reached` is the revision that the feed has delivered to everyone.
    pub(crate) fn snapshot(&self, reached: i64) -> Snapshot {
        let state = self.state.lock();
        state.snapshot(reached)
    }

    /// The present, with the revision of the last change here; `None` while the cache is being filled.
    pub(crate) fn present(&self) -> Option<Snapshot> {
        let state = self.state.lock();
        state.ready.then(|| state.snapshot(0))
    }

    /// The present of one object.
    pub(crate) fn get(&self, namespace: &str, name: &str) -> Option<Arc<Encoded>> {
        self.state.lock().objects.by_key.get(key(namespace, name).as_str()).cloned()
    }

    /// Keeps a snapshot for the next page.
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

    /// The snapshot of exactly this revision, if it is still kept.
    pub(crate) fn pinned(&self, revision: i64, reached: i64) -> Option<Snapshot> {
        let mut state = self.state.lock();
        state.forget_old_pins(Instant::now());
        let present = state.snapshot(reached);
        // Nothing changed here since: the present is that moment, too.
        if state.revision <= revision && revision <= present.revision {
            return Some(Snapshot { revision, ..present });
        }
        state.pins.iter().find(|pin| pin.snapshot.revision == revision).map(|pin| pin.snapshot.clone())
    }

    /// Registers a watcher.
    pub(crate) fn subscribe(
        &self,
        selection: &Selection,
        begin: Begin,
        reached: i64,
    ) -> Result<Subscription, Status> {
        let mut state = self.state.lock();
        if !state.ready {
            return Err(error::replaced());
        }
        let past = match begin {
            Begin::Present => VecDeque::new(),
            Begin::After(revision) => match state.history.since(revision, selection) {
                Ok(changes) => changes.filter(|change| selection.event(change).is_some()).cloned().collect(),
                Err(floor) => return Err(too_old(revision, floor)),
            },
        };
        let Some(queue) = state.watchers.add(selection) else {
            return Err(Status::too_many_requests("too many watchers of this resource", 5));
        };
        let snapshot = state.snapshot(reached);
        let revision = snapshot.revision;
        let snapshot = (begin == Begin::Present).then_some(snapshot);
        Ok(Subscription { snapshot, past, queue, revision })
    }

    /// Whether the history has a change in a namespace strictly between two revisions.
    pub(crate) fn has_changes(&self, namespace: &str, after: i64, before: i64) -> bool {
        self.state.lock().history.has_changes(namespace, after, before)
    }

    /// The revision up to which the history lacks earlier changes, if they would let this watch resume from `revision`.
    pub(super) fn extensible_floor(&self, revision: i64, selection: &Selection) -> Option<i64> {
        self.state.lock().history.extensible_floor(revision, selection)
    }

    /// Adds the changes up to `floor` to the history, if it still begins there.
    pub(super) fn extend_history(&self, floor: i64, older: History) {
        self.state.lock().history.prepend(floor, older);
    }

    /// Takes in changes of the store, in order. Refuses them all if one is still encrypted: its key could not be had.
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
        // Only the feed applies, so nothing can slip in between decoding and the lock.
        let decoded: Vec<_> = changes.into_iter().map(|change| self.decode(change)).collect();
        let mut state = self.state.lock();
        // A snapshot keeps all that has changed since. Nobody may come for the next page, or list again.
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

    /// Decodes a stored object. A value that is not ours is logged and treated as absent: it must not stop the
    /// others from being served.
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

    /// Applies the current defaults of a custom resource, once for all readers. They are those of the version in which the object is
    /// stored, because a field may mean something else in another version.
    fn complete(&self, object: Arc<Encoded>) -> Result<Arc<Encoded>, codec::Error> {
        if self.location.declared.is_empty() {
            return Ok(object);
        }
        let stored: Value = serde_json::from_slice(&object.json.bytes())?;
        let version = stored["apiVersion"].as_str().unwrap_or_default();
        let Some(schema) = self.location.declared.get(version) else { return Ok(object) };
        let mut tree = stored.clone();
        schema::apply_defaults(schema.table(), schema.ty, &mut tree);
        if tree == stored {
            return Ok(object);
        }
        // Canonical again: the resource version comes first in the metadata, where a deletion replaces it.
        let encoded = codec::encode(&tree).map_err(|why| codec::Error::Complete(why.message))?;
        codec::decode(&encoded, object.revision, &self.location.selectable)
    }

    /// The key within the resource.
    pub(crate) fn name_of(&self, key: &[u8]) -> Arc<str> {
        let rest = key.get(self.location.prefix.len()..).unwrap_or_default();
        String::from_utf8_lossy(rest).into()
    }

    /// Begins to buffer changes, before the store is read.
    pub(super) fn begin_filling(&self) -> u64 {
        let mut state = self.state.lock();
        state.buffer = Some(Vec::new());
        state.overflowed = false;
        state.ticket += 1;
        state.ticket
    }

    /// Ends the filling `ticket` with what was read at `revision`.
    pub(super) fn fill(&self, ticket: u64, objects: Objects, revision: i64) -> Filling {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        if state.ticket != ticket || self.retired.load(Ordering::SeqCst) {
            return Filling::Superseded;
        }
        if state.overflowed {
            return Filling::Overflowed;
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
        Filling::Done
    }

    /// Forgets everything for good, and sends those who wait to the cache that takes its place.
    pub(super) fn retire(&self) {
        self.retired.store(true, Ordering::SeqCst);
        self.reset();
    }

    /// Forgets everything: the store lost the history between what we have and what comes.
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
        // The watch may be behind what was read. An object that was deleted in between would come back for a moment, and stay for whoever lists it then.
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
        // Current watchers share the whole text, which is freed once they have sent it.
        self.history.push(Arc::new(Change { object: compressed, before: change.before.clone(), ..change }));
        self.watchers.tell(&Arc::new(change));
    }
}

/// Upstream's words when the past asked for is gone.
pub(crate) fn too_old(revision: i64, floor: i64) -> Status {
    Status::expired(format!("too old resource version: {revision} ({floor})"))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn what_was_deleted_before_the_filling_does_not_come_back() {
        let mut state = State { revision: 10, filled: 10, ..State::default() };
        let mut apply = |revision, is_there: bool| {
            let json = Bytes::from_static(br#"{"metadata":{"name":"a"}}"#);
            let object = is_there.then(|| codec::with_facts(json, revision, &[].into()).unwrap());
            state.apply(Decoded { name: "a".into(), revision, object });
            state.objects.by_key.len()
        };
        // The watch is behind what was read.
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
