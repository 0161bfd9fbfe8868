//! The storage handle: watch caches, their loading, and consistent reads.

use std::sync::{Arc, OnceLock, atomic::Ordering};

use api::Status;
use bytes::Bytes;
use futures::future::poll_immediate;
use serde_json::Value;
use store_client::{Error, KeyRange, KeyValue, Kv, Op, Range, Revision, Txn};
use tasks::TaskSet;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{
    cache::{Cache, LoadOutcome},
    compression::Compressor,
    encryption::{Encrypted, Encryption},
    error,
    feed::{Caches, Feed},
    freshness::Freshness,
    horizon::Horizon,
    objects::Objects,
    snapshot::{Snapshot, key},
};
use crate::{catalog::StorageLocation, contract::Encoded, limits};

/// The storage layer used by the request handlers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Storage {
    /// The store, with transparent encryption and decryption.
    pub(crate) kv: Arc<dyn Kv>,
    /// The concrete type behind `kv`, for encryption-specific operations.
    pub(crate) encrypted: Arc<Encrypted>,
    caches: Arc<Caches>,
    reached: watch::Receiver<i64>,
    /// The revision at which the shared store watch first started.
    pub(crate) first_revision: Arc<OnceLock<i64>>,
    /// Background tasks, which stop when the server shuts down.
    pub(crate) tasks: TaskSet,
    /// Tracks the oldest revision at which a paginated list can be continued.
    pub(crate) horizon: Arc<Horizon>,
    /// Tracks whether the caches are current.
    pub(crate) freshness: Arc<Freshness>,
}

impl Storage {
    /// Starts watching the store.
    pub(crate) fn start(kv: Arc<dyn Kv>, encryption: Encryption, shutdown: CancellationToken) -> Self {
        let encrypted = Arc::new(Encrypted::new(kv, encryption.clone()));
        let kv: Arc<dyn Kv> = Arc::clone(&encrypted) as _;
        let caches = Arc::new(Caches::default());
        let (reached_sender, reached) = watch::channel(0);
        let (refill, mut refills) = tokio::sync::mpsc::channel(1);
        let tasks = TaskSet::stopped_by(shutdown.clone());
        let freshness = Arc::new(Freshness::default());
        let feed =
            Feed::new(Arc::clone(&kv), Arc::clone(&caches), reached_sender, refill, Arc::clone(&freshness));
        tasks.spawn("store watch", feed.run(shutdown.clone()));
        let horizon = Arc::new(Horizon::default());
        tasks.spawn("encryption reload", encryption.follow(shutdown));
        let storage = Self {
            kv,
            encrypted,
            caches,
            reached,
            first_revision: Arc::default(),
            tasks: tasks.clone(),
            horizon,
            freshness: Arc::clone(&freshness),
        };
        tasks.spawn_until_stopped(
            "cache freshness",
            freshness.monitor(Arc::clone(&storage.kv), storage.reached.clone()),
        );
        tasks.spawn_until_stopped("history expiry", Arc::clone(&storage.caches).expire());
        let refiller = storage.clone();
        tasks.spawn_until_stopped("cache reload", async move {
            while refills.recv().await.is_some() {
                let all: Vec<_> = refiller.caches.by_prefix.read().values().cloned().collect();
                let empty = all.into_iter().filter(|cache| !cache.is_filled() && cache.is_wanted());
                empty.for_each(|cache| refiller.spawn_filling(cache));
            }
        });
        storage
    }

    /// Returns the cache for a storage location. It is loaded on first use, and again when its CRD changes.
    pub(crate) fn cache(&self, location: &StorageLocation) -> Arc<Cache> {
        let cache = self.cache_without_loading(location);
        if !cache.is_wanted() && !cache.is_wanted.swap(true, Ordering::Relaxed) {
            self.spawn_filling(Arc::clone(&cache));
        }
        cache
    }

    /// Returns the cache for a storage location without starting to load it.
    pub(crate) fn cache_without_loading(&self, location: &StorageLocation) -> Arc<Cache> {
        let fits = |cache: &&Arc<Cache>| cache.location.declared_at >= location.declared_at;
        if let Some(cache) = self.caches.by_prefix.read().get(location.prefix.as_bytes()).filter(fits) {
            return Arc::clone(cache);
        }
        let mut caches = self.caches.by_prefix.write();
        if let Some(cache) = caches.get(location.prefix.as_bytes()).filter(fits) {
            return Arc::clone(cache);
        }
        let cache = Arc::new(Cache::new(location.clone()));
        let before = caches.insert(location.prefix.as_bytes().into(), Arc::clone(&cache));
        // Retire the replaced cache while holding the lock. Otherwise the store watch could advance without
        // updating that cache, and readers would take it to be current.
        if let Some(before) = before {
            before.retire();
        }
        drop(caches);
        cache
    }

    /// Drops the cache of a resource that is no longer served.
    pub(crate) fn forget(&self, location: &StorageLocation) {
        let mut caches = self.caches.by_prefix.write();
        if let Some(cache) = caches.remove(location.prefix.as_bytes()) {
            cache.retire();
        }
    }

    /// Returns the revision up to which all changes have been applied to every cache.
    pub(crate) fn applied_revision(&self) -> i64 {
        *self.reached.borrow()
    }

    /// Waits until the caches have reached a revision.
    pub(crate) async fn wait_for(&self, revision: i64) -> Result<(), Status> {
        if self.applied_revision() >= revision {
            return Ok(());
        }
        let mut reached = self.reached.clone();
        match tokio::time::timeout(limits::CACHE_WAIT_MAX, reached.wait_for(|at| *at >= revision)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(Status::unavailable("shutting down")),
            Err(_) => Err(error::behind()),
        }
    }

    /// Waits until the cache holds every write that was acknowledged before the call (invariant S4).
    pub(crate) async fn wait_current(&self, cache: &Cache) -> Result<(), Status> {
        cache.wait_filled(limits::CACHE_FILL_MAX).await?;
        let revision = self.query(self.kv.read_revision()).await?;
        self.wait_at_revision(cache, revision.0).await
    }

    /// Waits until the cache has reached a revision.
    pub(crate) async fn wait_at_revision(&self, cache: &Cache, revision: i64) -> Result<(), Status> {
        loop {
            cache.wait_filled(limits::CACHE_FILL_MAX).await?;
            self.wait_for(revision).await?;
            // The cache may have been reset after a compaction. If so, wait for the reload.
            if cache.is_filled() {
                return Ok(());
            }
        }
    }

    /// Waits until the cache is at least as new as the requested resource version. `"0"` is treated as a
    /// consistent read: that is cheap here, and prevents a restarted client from seeing stale data
    /// (kubernetes#59848).
    pub(crate) async fn wait_not_older(&self, cache: &Cache, version: Option<i64>) -> Result<(), Status> {
        let Some(revision) = version.filter(|revision| *revision > 0) else {
            return self.wait_current(cache).await;
        };
        // No read may return a purged value (invariant C9). A value that is current in a lagging cache may
        // have been replaced and purged through another server, so catch up first.
        if cache.location.is_secret() {
            self.catch_up().await.map_err(|_| error::behind())?;
        }
        match self.wait_at_revision(cache, revision).await {
            Err(status) if status == error::behind() => {
                // Query the store to distinguish a lagging server from a client that requests a future
                // revision, as happens after a restore.
                let newest = self.query(self.kv.read_revision()).await.map_err(|_| error::behind())?.0;
                Err(if revision > newest { error::too_large(newest) } else { status })
            }
            outcome => outcome,
        }
    }

    /// Waits until the caches hold every write that was acknowledged before the call.
    pub(crate) async fn catch_up(&self) -> Result<(), Status> {
        let revision = self.query(self.kv.read_revision()).await?;
        self.wait_for(revision.0).await
    }

    /// Returns a snapshot that includes every acknowledged write.
    pub(crate) async fn current(&self, cache: &Cache) -> Result<Snapshot, Status> {
        self.wait_current(cache).await?;
        cache.checked(cache.snapshot(self.applied_revision()))
    }

    /// Reads one object linearizably from the store.
    pub(crate) async fn read(
        &self,
        cache: &Cache,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Encoded>>, Status> {
        let read = Range::new(KeyRange::Key(self.key(&cache.location, namespace, name)));
        let found = self.query(self.kv.range(read)).await?;
        let Some(kv) = found.kvs.first() else { return Ok(None) };
        let decoded = cache.get(namespace, name).filter(|cached| cached.revision == kv.mod_revision.0);
        Ok(decoded.or_else(|| cache.object(kv)))
    }

    /// Whether any key in the store has this prefix.
    pub(crate) async fn has_keys(&self, prefix: &str) -> Result<bool, Status> {
        let keys = KeyRange::prefix(Bytes::copy_from_slice(prefix.as_bytes()));
        let read = Range::new(keys).configure(|it| {
            it.limit = 1;
            it.keys_only = true;
        });
        Ok(!self.query(self.kv.range(read)).await?.kvs.is_empty())
    }

    /// Counts the keys with this prefix at a revision.
    pub(crate) async fn count_keys(&self, prefix: &str, revision: i64) -> Result<usize, Status> {
        let keys = KeyRange::prefix(Bytes::copy_from_slice(prefix.as_bytes()));
        let read = Range::new(keys).configure(|it| {
            it.revision = Revision(revision);
            it.count_only = true;
        });
        usize::try_from(self.query(self.kv.range(read)).await?.count).map_err(Status::internal)
    }

    /// Edits the objects under a prefix in place. There must be no concurrent writer. Undecodable objects are
    /// skipped, as in the caches.
    pub(crate) async fn edit(
        &self,
        prefix: &str,
        edit: &mut (dyn FnMut(&mut Value) + Send),
    ) -> Result<(), Status> {
        let mut changed = Vec::new();
        let each = |kv: &KeyValue| {
            let json = super::codec::wire(&kv.value, kv.mod_revision.0).unwrap_or_default();
            let Ok(old) = api::json::trusted::from_slice::<Value>(&json).map(super::without_nulls) else {
                return true;
            };
            let mut new = old.clone();
            edit(&mut new);
            changed.extend((new != old).then(|| (kv.key.clone(), new)));
            true
        };
        self.scan(prefix, "", Revision(0), each).await.map_err(|why| error::status(&why))?;
        for (key, object) in changed {
            let success = vec![Op::put(key, super::codec::encode(&object)?)];
            self.request(self.kv.txn(Txn { compare: Vec::new(), success, failure: Vec::new() })).await?;
        }
        self.catch_up().await
    }

    /// Returns an object's key in the store.
    pub(crate) fn key(&self, location: &StorageLocation, namespace: &str, name: &str) -> Bytes {
        let mut out = location.prefix.clone();
        out.push_str(&key(namespace, name));
        out.into()
    }

    /// Like [`request`](Self::request), for a read. The client may retry it even after a timeout.
    pub(crate) async fn query<T>(&self, read: impl Future<Output = Result<T, Error>>) -> Result<T, Status> {
        self.request(read).await.map_err(error::without_effect)
    }

    /// Runs a store request with a timeout.
    pub(crate) async fn request<T>(
        &self,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Status> {
        match tokio::time::timeout(limits::STORE_REQUEST_MAX, request).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(why)) => Err(error::status(&why)),
            Err(_) => Err(Status::timeout("the store did not respond in time")),
        }
    }

    /// Reads all keys under a prefix in chunks, starting at `start`, at a single revision.
    pub(crate) async fn scan(
        &self,
        prefix: &str,
        start: &str,
        revision: Revision,
        mut each: impl FnMut(&KeyValue) -> bool,
    ) -> Result<Revision, Error> {
        let KeyRange::Interval { end, .. } = KeyRange::prefix(prefix.to_owned()) else {
            return Err(Error::Invalid("a prefix must have an end".into()));
        };
        let page = |start: Bytes, revision: Revision| {
            let keys = KeyRange::Interval { start, end: end.clone() };
            self.kv.page(Range::new(keys).configure(|it| {
                it.revision = revision;
                it.limit = limits::RANGE_CHUNK;
            }))
        };
        let mut found = page(format!("{prefix}{start}").into(), revision).await?;
        let at = if revision.0 == 0 { found.revision } else { revision };
        while let Some(last) = found.kvs.last().filter(|_| found.more) {
            // Poll once to prefetch the next page while this one is decoded.
            let mut next = page([last.key.as_ref(), b"\0"].concat().into(), at);
            let early = poll_immediate(&mut next).await;
            if !found.kvs.iter().all(&mut each) {
                return Ok(at);
            }
            // Yield to other requests, because an in-process store may respond without suspending.
            tokio::task::yield_now().await;
            found = match early {
                Some(response) => response?,
                None => next.await?,
            };
        }
        _ = found.kvs.iter().all(each);
        Ok(at)
    }

    fn spawn_filling(&self, cache: Arc<Cache>) {
        let storage = self.clone();
        self.tasks.spawn_until_stopped("cache load", async move { storage.fill(&cache).await });
    }

    /// Loads a cache, retrying until it succeeds or is superseded.
    async fn fill(&self, cache: &Cache) {
        let mut backoff = retry::BRIEF.backoff();
        loop {
            // Wait until the store watch has started before loading the cache. The cache buffers the watch's
            // changes during the load, so none are missed.
            let mut reached = self.reached.clone();
            if reached.wait_for(|at| *at > 0).await.is_err() {
                return;
            }
            drop(reached);
            self.first_revision.get_or_init(|| self.applied_revision());
            let ticket = cache.begin_filling();
            let (mut objects, mut compressor) = (Objects::default(), Compressor::new(&cache.location));
            let read = self.scan(&cache.location.prefix, "", Revision(0), |kv| {
                if let Some(object) = cache.object(kv) {
                    compressor.insert(&mut objects, cache.name_of(&kv.key), &object);
                }
                true
            });
            match read.await {
                Ok(revision) => match cache.fill(ticket, objects, revision.0) {
                    LoadOutcome::Done | LoadOutcome::Superseded => return,
                    LoadOutcome::Overflowed => {
                        tracing::warn!(
                            prefix = cache.location.prefix,
                            "too many changes while loading the watch cache; retrying"
                        );
                    }
                },
                Err(why) => {
                    tracing::debug!(prefix = cache.location.prefix, %why, "cannot read the store yet")
                }
            }
            backoff.wait().await;
        }
    }
}
