//! Informers.
//!
//! A local copy of one resource, kept current by list and watch.
//!
//! Knows how to follow a resource and index it; must not know who listens. A watch that breaks resumes after
//! the last resource version seen; only an expired one lists again. Handlers run on the informer's task in
//! the order of the changes, after the store has them, and must not block: they put keys into queues.
//! Memory is one `Arc` per object, without managed fields. [`Informer`] is a typed shell: what is behind it holds trait objects and is
//! compiled once for all kinds.
//!
//! Invariant C5: an object that cannot be decoded is treated as deleted until it can, with a log line and an event. A
//! handler or an index that panics over one object goes on with the next.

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
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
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
use crate::{isolation::isolated, refs, typed::Object};

/// Names an object of a known resource.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectKey {
    /// Empty for cluster-scoped resources.
    pub namespace: String,
    /// Its name.
    pub name: String,
}

impl ObjectKey {
    /// Names an object.
    pub fn new(namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.to_owned(), name: name.to_owned() }
    }

    /// The name an object's metadata gives it.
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

/// What an informer can hold: anything with metadata.
pub trait Cached: DeserializeOwned + Send + Sync + 'static {
    /// Its metadata.
    fn meta(&self) -> &ObjectMeta;
    /// Its metadata, to strip what is not needed.
    fn meta_mut(&mut self) -> &mut ObjectMeta;
    /// The same in no more memory than it needs.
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

    /// A list that was decoded has room for at least four items, and a volume or a container takes kilobytes. Those of a clone have no spare room.
    fn compacted(self) -> Self {
        self.clone()
    }
}

/// Only the metadata, of any kind.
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

/// What happened to one object.
#[derive(Debug)]
pub struct Change<K> {
    /// Before; `None` if it is new.
    pub old: Option<Arc<K>>,
    /// After; `None` if it is gone.
    pub new: Option<Arc<K>>,
}

impl<K: Cached> Change<K> {
    /// The newest state known: after, or else before.
    pub fn object(&self) -> &Arc<K> {
        self.new.as_ref().or(self.old.as_ref()).expect("a change has a before or an after")
    }

    /// Which object.
    pub fn key(&self) -> ObjectKey {
        ObjectKey::of(self.object().meta())
    }

    /// The keys of the object's controlling owner before and after the change, if it is of kind `O`. Other owner references are
    /// ignored, so one object cannot fill a queue (invariant C5).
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
    /// Dead once its subscriber is dropped; `None` lives as long as the informer.
    alive: Option<Weak<Pending>>,
    /// Dead once this term of leadership has ended.
    term: Option<CancellationToken>,
}

impl Listener {
    fn is_alive(&self) -> bool {
        self.alive.as_ref().is_none_or(|alive| alive.strong_count() > 0)
            && self.term.as_ref().is_none_or(|term| !term.is_cancelled())
    }

    fn notify(&self, change: &AnyChange) {
        isolated("handling the change of an object", || (self.handler)(change));
    }
}

#[derive(Default)]
struct Shared {
    store: RwLock<Store>,
    listeners: Mutex<Vec<Listener>>,
    synced: watch::Sender<bool>,
    barrier: Barrier,
    is_usually_absent: AtomicBool,
    /// Ends the backoff for a resource that is not installed.
    maybe_installed: tokio::sync::Notify,
    /// The server's message while it forbids the list or the watch.
    denial: Mutex<Option<String>>,
    /// Ends this informer alone.
    stop: CancellationToken,
}

/// A local copy of one resource. Cheap to clone; clones share it.
pub struct Informer<K> {
    shared: Arc<Shared>,
    /// The term of leadership with which the handlers registered through this copy end.
    term: Option<CancellationToken>,
    kind: PhantomData<fn() -> K>,
}

impl<K> Clone for Informer<K> {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone(), term: self.term.clone(), kind: PhantomData }
    }
}

impl<K: Cached> Informer<K> {
    /// One object.
    pub fn get(&self, key: &ObjectKey) -> Option<Arc<K>> {
        self.shared.store.read().get(key).map(typed)
    }

    /// One object.
    pub fn find(&self, namespace: &str, name: &str) -> Option<Arc<K>> {
        self.shared.store.read().find(namespace, name).map(typed)
    }

    /// All objects, by namespace and name.
    pub fn list(&self) -> Vec<Arc<K>> {
        all_typed(self.shared.store.read().all())
    }

    /// All objects of a namespace, by name.
    pub fn in_namespace(&self, namespace: &str) -> Vec<Arc<K>> {
        all_typed(self.shared.store.read().in_namespace(namespace))
    }

    /// All objects that name this UID among their owners.
    pub fn owned_by(&self, uid: &str) -> Vec<Arc<K>> {
        all_typed(self.shared.store.read().owned_by(uid))
    }

    /// Keeps an index under a name: `values` says which entries an object has in it. Idempotent.
    pub fn add_index(&self, index: &'static str, values: fn(&K) -> Vec<String>) {
        let values = move |object: &dyn Stored| values(typed_ref(object));
        self.shared.store.write().add_index(index, Box::new(values));
    }

    /// All objects with this value in the index; none if there is no such index.
    pub fn by_index(&self, index: &'static str, value: &str) -> Vec<Arc<K>> {
        all_typed(self.shared.store.read().by_index(index, value))
    }

    /// How many objects have this value in the index.
    pub fn index_len(&self, index: &'static str, value: &str) -> usize {
        self.shared.store.read().index_len(index, value)
    }

    /// All values that some object has in the index.
    pub fn index_values(&self, index: &'static str) -> BTreeSet<String> {
        self.shared.store.read().index_values(index)
    }

    /// From now on, each object that arrives is passed to `share` together with its earlier state and its neighbours by
    /// name, one at a time. `share` saves memory by letting the first use the second's copy of equal parts.
    pub fn share_with(&self, share: impl Fn(&mut K, &K) + Send + Sync + 'static) {
        let share = move |object: &mut dyn Stored, other: &dyn Stored| {
            let object: &mut dyn Any = object;
            share(object.downcast_mut().expect(ONE_TYPE), typed_ref(other));
        };
        self.shared.store.write().share = Some(Arc::new(share));
    }

    /// Sets a faster decoder, which receives the JSON of an object and the cached object of the same name. It must return the same
    /// result as deserialization, or `None` to fall back to it.
    pub fn decode_with(&self, decode: impl Fn(&str, Option<&K>) -> Option<K> + Send + Sync + 'static) {
        let decode = move |json: &str, previous: Option<Arc<dyn Stored>>| -> Option<Arc<dyn Stored>> {
            let object = decode(json, previous.as_ref().map(|previous| typed_ref::<K>(&**previous)))?;
            Some(Arc::new(object.compacted()))
        };
        self.shared.store.write().fast_decode = Some(Arc::new(decode));
    }

    /// For a custom resource that most clusters lack and every node follows: while it is not installed, it is asked for less often.
    pub fn usually_absent(self) -> Self {
        self.shared.is_usually_absent.store(true, Ordering::Relaxed);
        self
    }

    /// If the resource was not installed, asks for it again now and resets the backoff. Call it when definitions change.
    pub fn retry_if_absent(&self) {
        self.shared.maybe_installed.notify_one();
    }

    /// How many objects there are.
    pub fn len(&self) -> usize {
        self.shared.store.read().len()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether [`Informers::stop`] has ended it. It keeps what it has, and learns nothing new.
    pub fn is_stopped(&self) -> bool {
        self.shared.stop.is_cancelled()
    }

    /// Everything up to this resource version is in the store.
    pub fn revision(&self) -> u64 {
        self.shared.store.read().revision()
    }

    /// Calls the handler for every object present (as new) and then for every change, in order, as long as the
    /// informer runs and the term of leadership lasts, if there is one. The handler must not block, nor register handlers itself.
    pub fn on_change(&self, handler: impl Fn(&Change<K>) + Send + Sync + 'static) {
        self.listen(Box::new(handler), true);
    }

    /// The same without the objects present.
    pub fn on_later_change(&self, handler: impl Fn(&Change<K>) + Send + Sync + 'static) {
        self.listen(Box::new(handler), false);
    }

    /// The keys that change from now on, beginning with those present. Changes of one key that are not
    /// collected in time count once, so what waits is bounded by the number of objects.
    pub fn changes(&self) -> Changes {
        self.shared.collect_changes(self.term.clone(), true)
    }

    /// The same without the keys present, for a subscriber that reads all objects next.
    pub fn later_changes(&self) -> Changes {
        self.shared.collect_changes(self.term.clone(), false)
    }

    /// Waits until the first list is in the store and its handlers have been called; in a term of leadership also until the store has
    /// reached the revision of the election.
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

    /// Changes the store and tells everyone. The listeners' lock orders changes and registrations.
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

/// The keys of one resource that changed. Dropping it ends the subscription.
pub struct Changes {
    pending: Arc<Pending>,
}

impl Changes {
    /// The next changed key. Cancel-safe.
    pub async fn next(&mut self) -> ObjectKey {
        loop {
            let changed = self.pending.changed.notified();
            if let Some(key) = self.pending.keys.lock().pop_first() {
                return key;
            }
            changed.await;
        }
    }

    /// All keys changed so far; at least one.
    pub async fn next_batch(&mut self) -> BTreeSet<ObjectKey> {
        let first = self.next().await;
        let mut keys = std::mem::take(&mut *self.pending.keys.lock());
        keys.insert(first);
        keys
    }
}
