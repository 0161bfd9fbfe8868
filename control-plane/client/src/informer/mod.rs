//! Informers: local caches of a resource, kept up to date by list and watch.
//!
//! This module watches and indexes a resource, independent of its consumers. A broken watch resumes from the
//! last resource version, and only an expired watch relists. Handlers run on the informer's task, in order,
//! after the store is updated. They must not block, and typically enqueue keys.
//!
//! Each object is stored once in an `Arc`, without managed fields. [`Informer`] is a typed wrapper around a
//! type-erased core that is compiled once for all kinds.
//!
//! A bad object does not affect other objects (invariant C5). An undecodable object is logged, reported in an
//! event, and treated as deleted until it can be decoded. If a handler or an index function panics on one
//! object, processing continues with the next.

mod deferred;
mod factory;
mod interner;
pub(crate) mod managed_fields;
mod reflect;
mod store;
mod term;
#[cfg(test)]
mod tests;

use std::{
    any::{Any, TypeId},
    collections::BTreeSet,
    fmt,
    marker::PhantomData,
    sync::{Arc, Weak},
    time::Duration,
};

use k8s_openapi::{ClusterResourceScope, apimachinery::pkg::apis::meta::v1::ObjectMeta};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, de::DeserializeOwned};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

pub use self::{
    factory::{Informers, Selection},
    interner::Interner,
};
use self::{
    store::{AnyChange, Store, Stored},
    term::Barrier,
};
use crate::{isolation::isolated, limits, object::Object, refs};

/// The namespace and name of an object.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectKey {
    /// Empty for cluster-scoped resources.
    pub namespace: String,
    /// The object's name.
    pub name: String,
}

impl ObjectKey {
    /// Creates the key of a cluster-scoped object.
    pub fn cluster(name: &str) -> Self {
        Self::new("", name)
    }

    /// Creates the key of a namespaced object.
    pub fn new(namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.to_owned(), name: name.to_owned() }
    }

    /// Returns the key of the object with this metadata.
    pub fn of(meta: &ObjectMeta) -> Self {
        Self::new(meta.namespace.as_deref().unwrap_or(""), meta.name.as_deref().unwrap_or(""))
    }
}

impl fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.namespace.is_empty() {
            f.write_str(&self.name)
        } else {
            write!(f, "{}/{}", self.namespace, self.name)
        }
    }
}

impl fmt::Debug for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A type that an informer can cache.
pub trait Cached: DeserializeOwned + Send + Sync + 'static {
    /// Returns the object's metadata.
    fn meta(&self) -> &ObjectMeta;
    /// Returns mutable metadata, so that the informer can strip unneeded fields.
    fn meta_mut(&mut self) -> &mut ObjectMeta;
    /// Releases spare capacity before the object is cached.
    fn compacted(self) -> Self {
        self
    }
}

impl<K: Object> Cached for K {
    fn meta(&self) -> &ObjectMeta {
        self.metadata()
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        self.metadata_mut()
    }

    /// Clones the object to release spare capacity. A decoded `Vec` has room for at least four items, which
    /// wastes kilobytes for each unused volume or container slot.
    fn compacted(self) -> Self {
        self.clone()
    }
}

/// The metadata of an object of any kind.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PartialObject {
    /// Group and version; may be missing in list items.
    pub api_version: String,
    /// Kind; may be missing in list items.
    pub kind: String,
    /// The metadata.
    pub metadata: ObjectMeta,
}

impl Cached for PartialObject {
    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

/// A change to one cached object.
#[derive(Debug)]
pub struct Change<K> {
    /// The previous state, or `None` if the object was added.
    pub old: Option<Arc<K>>,
    /// The new state, or `None` if the object was deleted.
    pub new: Option<Arc<K>>,
}

impl<K: Cached> Change<K> {
    /// Returns the new state, or the last known state of a deleted object.
    pub fn object(&self) -> &Arc<K> {
        self.new.as_ref().or(self.old.as_ref()).expect("a change has an old or a new state")
    }

    /// Returns the object's key.
    pub fn key(&self) -> ObjectKey {
        ObjectKey::of(self.object().meta())
    }

    /// Returns the keys of the object's controlling owner before and after the change, if that owner has kind
    /// `O`. Other owner references are ignored, so that an object with many owners cannot flood a work queue
    /// (invariant C5).
    pub fn owners<O: Object>(&self) -> Vec<ObjectKey> {
        let is_cluster_scoped = TypeId::of::<O::Scope>() == TypeId::of::<ClusterResourceScope>();
        let namespace = self.object().meta().namespace.as_deref().filter(|_| !is_cluster_scoped);
        let (kind, states) = (O::kind(&()), self.old.as_deref().into_iter().chain(self.new.as_deref()));
        let mut keys: Vec<ObjectKey> = states
            .filter_map(|state| refs::controller_of(state.meta()))
            .filter(|owner| owner.kind == kind)
            .map(|owner| ObjectKey::new(namespace.unwrap_or(""), &owner.name))
            .collect();
        keys.dedup();
        keys
    }
}

type Handler<C> = Box<dyn Fn(&C) + Send + Sync>;

struct Listener {
    handler: Handler<AnyChange>,
    /// The `Changes` subscription that this listener feeds, if any. The listener is removed when the
    /// subscription is dropped.
    alive: Option<Weak<Pending>>,
    /// The listener expires when this leadership term ends.
    term: Option<CancellationToken>,
}

impl Listener {
    fn is_alive(&self) -> bool {
        self.alive.as_ref().is_none_or(|alive| alive.strong_count() > 0)
            && self.term.as_ref().is_none_or(|term| !term.is_cancelled())
    }

    fn notify(&self, change: &AnyChange) {
        isolated("running an informer event handler", || (self.handler)(change));
    }
}

#[derive(Default)]
struct Shared {
    store: RwLock<Store>,
    listeners: Mutex<Vec<Listener>>,
    synced: watch::Sender<bool>,
    barrier: Barrier,
    /// The maximum backoff while the resource is not installed, if it differs from that of other errors.
    absent_retry_max: Mutex<Option<Duration>>,
    /// Interrupts the retry backoff when a missing resource may have been installed.
    maybe_installed: tokio::sync::Notify,
    /// The server's error message, set while list or watch requests are forbidden or invalid.
    denial: Mutex<Option<String>>,
    /// Stops only this informer.
    stop: CancellationToken,
}

/// A local cache of one resource. Clones are cheap and share the cache.
///
/// Reads never fail, but can be stale. The informer retries failed requests with backoff, so
/// [`wait_synced`](Self::wait_synced) does not complete while the server is unreachable or denies access.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use k8s_openapi::api::core::v1::ConfigMap;
/// # use kontiki_client::informer::Selection;
/// # let server = std::sync::Arc::new(kontiki_client::fake::Objects::new());
/// # let context = kontiki_client::Context::new(server.clone(), "test", Default::default());
/// # let map: ConfigMap = serde_json::from_str(r#"{"metadata": {"namespace": "shop", "name": "prices"}}"#)?;
/// let maps = context.informers.select::<ConfigMap>(Selection::default().within("shop"));
/// let mut changes = maps.changes();
/// context.client.create(&map).await?;
/// assert_eq!(changes.next().await.name, "prices");
/// assert!(maps.find("shop", "prices").is_some());
/// # Ok(()) }
/// ```
pub struct Informer<K> {
    shared: Arc<Shared>,
    /// Handlers registered through this handle are removed when this leadership term ends.
    term: Option<CancellationToken>,
    kind: PhantomData<fn() -> K>,
}

impl<K> Clone for Informer<K> {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone(), term: self.term.clone(), kind: PhantomData }
    }
}

impl<K: Cached> Informer<K> {
    /// Looks up an object by key.
    pub fn get(&self, key: &ObjectKey) -> Option<Arc<K>> {
        self.shared.store.read().get(key).map(typed)
    }

    /// Looks up a cluster-scoped object.
    pub fn by_name(&self, name: &str) -> Option<Arc<K>> {
        self.find("", name)
    }

    /// Looks up an object by namespace and name.
    pub fn find(&self, namespace: &str, name: &str) -> Option<Arc<K>> {
        self.shared.store.read().find(namespace, name).map(typed)
    }

    /// Returns all objects, sorted by namespace and name.
    pub fn list(&self) -> Vec<Arc<K>> {
        all_typed(self.shared.store.read().all())
    }

    /// Returns the objects in a namespace, sorted by name.
    pub fn in_namespace(&self, namespace: &str) -> Vec<Arc<K>> {
        all_typed(self.shared.store.read().in_namespace(namespace))
    }

    /// Returns the objects with an owner reference to `uid`.
    pub fn owned_by(&self, uid: &str) -> Vec<Arc<K>> {
        all_typed(self.shared.store.read().owned_by(uid))
    }

    /// Adds a named index. `values` returns an object's index values. Idempotent.
    pub fn add_index(&self, index: &'static str, values: fn(&K) -> Vec<String>) {
        let values = move |object: &dyn Stored| values(typed_ref(object));
        self.shared.store.write().add_index(index, Box::new(values));
    }

    /// Returns all objects indexed under `value`, or an empty list if the index does not exist.
    pub fn by_index(&self, index: &'static str, value: &str) -> Vec<Arc<K>> {
        all_typed(self.shared.store.read().by_index(index, value))
    }

    /// Returns the number of objects indexed under `value`.
    pub fn index_len(&self, index: &'static str, value: &str) -> usize {
        self.shared.store.read().index_len(index, value)
    }

    /// Returns all values in the index.
    pub fn index_values(&self, index: &'static str) -> BTreeSet<String> {
        self.shared.store.read().index_values(index)
    }

    /// Sets a deduplication hook. `share` is called for each incoming object with its previous state and with
    /// each neighbor in name order. It saves memory by making the first argument reuse equal parts of the
    /// second.
    pub fn share_with(&self, share: impl Fn(&mut K, &K) + Send + Sync + 'static) {
        let share = move |object: &mut dyn Stored, other: &dyn Stored| {
            let object: &mut dyn Any = object;
            share(object.downcast_mut().expect(ONE_TYPE), typed_ref(other));
        };
        self.shared.store.write().share = Some(Arc::new(share));
    }

    /// Sets a fast-path decoder, which receives an object's JSON and the cached object with the same name.
    /// The decoder must return the same result as regular deserialization, or `None` to fall back to regular
    /// deserialization.
    pub fn decode_with(&self, decode: impl Fn(&str, Option<&K>) -> Option<K> + Send + Sync + 'static) {
        let decode = move |json: &str, previous: Option<Arc<dyn Stored>>| -> Option<Arc<dyn Stored>> {
            let object = decode(json, previous.as_ref().map(|previous| typed_ref::<K>(&**previous)))?;
            Some(Arc::new(object.compacted()))
        };
        self.shared.store.write().fast_decode = Some(Arc::new(decode));
    }

    /// Uses a longer retry backoff while the resource is not installed. Intended for custom resources that
    /// every node watches but most clusters lack.
    pub fn usually_absent(self) -> Self {
        *self.shared.absent_retry_max.lock() = Some(limits::ABSENT_RETRY_MAX);
        self
    }

    /// Polls only rarely while the resource is not installed. Call the returned function whenever CRDs change:
    /// if the resource was missing, it retries immediately and resets the backoff.
    pub fn retry_on_demand(&self) -> Box<dyn Fn() + Send + Sync> {
        let shared = self.shared.clone();
        *shared.absent_retry_max.lock() = Some(limits::ON_DEMAND_RETRY_MAX);
        Box::new(move || shared.maybe_installed.notify_one())
    }

    /// Returns the number of cached objects.
    pub fn len(&self) -> usize {
        self.shared.store.read().len()
    }

    /// Whether the cache is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether [`Informers::stop`] has stopped this informer. Its cache remains readable but is no longer
    /// updated.
    pub fn is_stopped(&self) -> bool {
        self.shared.stop.is_cancelled()
    }

    /// Returns the revision up to which the cache is current.
    pub fn revision(&self) -> u64 {
        self.shared.store.read().revision()
    }

    /// Calls `handler` for every existing object, as an addition, and then for every change in order, until
    /// the informer stops or the leadership term ends. The handler must not block or register other handlers.
    pub fn on_change(&self, handler: impl Fn(&Change<K>) + Send + Sync + 'static) {
        self.listen(Box::new(handler), true);
    }

    /// Like [`Self::on_change`], but skips the existing objects.
    pub fn on_later_change(&self, handler: impl Fn(&Change<K>) + Send + Sync + 'static) {
        self.listen(Box::new(handler), false);
    }

    /// Subscribes to changed keys, starting with all existing ones. Pending changes to the same key are
    /// coalesced, so the backlog is bounded by the number of objects.
    pub fn changes(&self) -> Changes {
        self.shared.collect_changes(self.term.clone(), true)
    }

    /// Like [`Self::changes`], but skips the existing keys. For subscribers that list all objects afterward.
    pub fn later_changes(&self) -> Changes {
        self.shared.collect_changes(self.term.clone(), false)
    }

    /// Waits until the initial list is cached and the handlers have been called. During a leadership term,
    /// also waits until the cache reaches the revision at which the leader was elected.
    pub async fn wait_synced(&self) {
        self.shared.progress().wait().await;
    }

    fn listen(&self, handler: Handler<Change<K>>, replays: bool) {
        let handler = Box::new(move |change: &AnyChange| {
            handler(&Change { old: change.old.clone().map(typed), new: change.new.clone().map(typed) });
        });
        self.shared.listen(Listener { handler, alive: None, term: self.term.clone() }, replays);
    }
}

const ONE_TYPE: &str = "an informer holds objects of the type that it was started with";

fn typed<K: Cached>(object: Arc<dyn Stored>) -> Arc<K> {
    let object: Arc<dyn Any + Send + Sync> = object;
    object.downcast().expect(ONE_TYPE)
}

fn all_typed<K: Cached>(objects: Vec<Arc<dyn Stored>>) -> Vec<Arc<K>> {
    objects.into_iter().map(typed).collect()
}

fn typed_ref<K: Cached>(object: &dyn Stored) -> &K {
    let object: &dyn Any = object;
    object.downcast_ref().expect(ONE_TYPE)
}

impl Shared {
    fn collect_changes(&self, term: Option<CancellationToken>, replays: bool) -> Changes {
        let pending = Arc::new(Pending::default());
        let weak = Arc::downgrade(&pending);
        let alive = Some(weak.clone());
        let handler = Box::new(move |change: &AnyChange| {
            if let Some((pending, object)) = weak.upgrade().zip(change.new.as_ref().or(change.old.as_ref())) {
                pending.keys.lock().insert(ObjectKey::of(object.stored_meta()));
                pending.changed.notify_one();
            }
        });
        self.listen(Listener { handler, alive, term }, replays);
        Changes { pending }
    }

    fn listen(&self, listener: Listener, replays: bool) {
        let mut listeners = self.listeners.lock();
        if !listener.is_alive() || self.stop.is_cancelled() {
            return;
        }
        let present = if replays { self.store.read().all() } else { Vec::new() };
        for object in present {
            listener.notify(&AnyChange { old: None, new: Some(object) });
        }
        listeners.retain(Listener::is_alive);
        listeners.push(listener);
    }

    /// Updates the store and notifies the listeners. The listeners' lock serializes changes and
    /// registrations.
    fn apply(&self, change: impl FnOnce(&mut Store) -> Vec<AnyChange>) {
        let listeners = self.listeners.lock();
        let changes = change(&mut self.store.write());
        for change in &changes {
            for listener in listeners.iter() {
                listener.notify(change);
            }
        }
        let revision = self.store.read().revision();
        self.barrier.reached(revision);
    }
}

#[derive(Default)]
struct Pending {
    keys: Mutex<BTreeSet<ObjectKey>>,
    changed: Notify,
}

/// A subscription to the keys of changed objects in one resource. Drop it to unsubscribe.
pub struct Changes {
    pending: Arc<Pending>,
}

impl Changes {
    /// Waits for the next changed key. Cancel-safe.
    pub async fn next(&mut self) -> ObjectKey {
        loop {
            let changed = self.pending.changed.notified();
            if let Some(key) = self.pending.keys.lock().pop_first() {
                return key;
            }
            changed.await;
        }
    }

    /// Waits for at least one change and returns all pending keys.
    pub async fn next_batch(&mut self) -> BTreeSet<ObjectKey> {
        let first = self.next().await;
        let mut keys = std::mem::take(&mut *self.pending.keys.lock());
        keys.insert(first);
        keys
    }
}
