//! Limits the concurrent lists and watch requests for the objects that pods reference.
//!
//! A pod can reference hundreds of ConfigMaps, and all their watches reconnect when a server restarts. An
//! HTTP/2 server closes the connection once about a hundred small messages are waiting to be read, which
//! would abort all of the node's other requests.
//!
//! When an API server restarts, all its nodes lose their watches at the same time. To spread the load, each
//! node resumes its watches one by one. Requests for the node's Lease, Node and pods are not throttled.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::Poll,
};

use api::{
    Status,
    discovery::Discovery,
    objects::{
        List, ListOptions, Objects, PatchType, Scope, Target, WatchOptions, WatchStream, Write, WriteOptions,
    },
};
use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt as _;
use tokio::sync::{Mutex, MutexGuard, Semaphore};

use crate::limits;

/// An `Objects` wrapper that limits concurrent list and watch requests.
pub struct Throttled {
    objects: Arc<dyn Objects>,
    turns: Semaphore,
    pacer: Option<Arc<Pacer>>,
    /// Whether a watch has started since the last list. If so, the next watch request is a resumption.
    has_watched: AtomicBool,
    is_resuming: Arc<AtomicBool>,
}

/// Rate-limits watch resumption on this node.
#[derive(Default)]
pub struct Pacer {
    turn: Mutex<()>,
}

impl Pacer {
    /// Waits until the next watch may be resumed. The caller holds the guard until the API server responds,
    /// so a slow server reduces the rate.
    async fn wait_for_slot(self: &Arc<Self>) -> MutexGuard<'_, ()> {
        let turn = self.turn.lock().await;
        let watches = u32::try_from(Arc::strong_count(self)).unwrap_or(u32::MAX);
        let pause = (limits::REFERENCE_RESUME_SPREAD / watches).min(limits::REFERENCE_RESUME_PAUSE_MAX);
        tokio::time::sleep(retry::jitter(pause)).await;
        turn
    }
}

impl Throttled {
    /// Allows `at_once` concurrent list and watch requests.
    pub fn new(objects: Arc<dyn Objects>, at_once: usize) -> Self {
        Self {
            objects,
            turns: Semaphore::new(at_once),
            pacer: None,
            has_watched: AtomicBool::new(false),
            is_resuming: Arc::default(),
        }
    }

    /// Wraps the client of a single informer, whose resumed watches wait for `pacer`.
    pub fn paced(objects: Arc<dyn Objects>, pacer: Arc<Pacer>) -> Self {
        Self { pacer: Some(pacer), ..Self::new(objects, 1) }
    }

    /// Whether the informer's watch is interrupted, so that its cache may be stale.
    pub fn is_resuming(&self) -> bool {
        self.is_resuming.load(Ordering::Relaxed)
    }
}

#[async_trait]
impl Objects for Throttled {
    async fn list(&self, scope: &Scope, options: &ListOptions) -> Result<List, Status> {
        let _turn = self.turns.acquire().await;
        self.has_watched.store(false, Ordering::Relaxed);
        self.objects.list(scope, options).await
    }

    async fn watch(&self, scope: &Scope, options: &WatchOptions) -> Result<WatchStream, Status> {
        let _paced = match &self.pacer {
            Some(pacer) if self.has_watched.swap(true, Ordering::Relaxed) => {
                self.is_resuming.store(true, Ordering::Relaxed);
                Some(pacer.wait_for_slot().await)
            }
            _ => None,
        };
        let _turn = self.turns.acquire().await;
        let mut events = self.objects.watch(scope, options).await?;
        self.is_resuming.store(false, Ordering::Relaxed);
        if self.pacer.is_none() {
            return Ok(events);
        }
        // The informer backs off before it resumes. Over gRPC, even a forbidden watch opens before it fails.
        let is_resuming = Arc::clone(&self.is_resuming);
        Ok(Box::pin(futures::stream::poll_fn(move |context| {
            let next = events.poll_next_unpin(context);
            if matches!(next, Poll::Ready(None | Some(Err(_)))) {
                is_resuming.store(true, Ordering::Relaxed);
            }
            next
        })))
    }

    async fn discover(&self) -> Result<Arc<Discovery>, Status> {
        self.objects.discover().await
    }

    async fn get(&self, target: &Target) -> Result<Bytes, Status> {
        self.objects.get(target).await
    }

    async fn read(&self, path: &str) -> Result<Bytes, Status> {
        self.objects.read(path).await
    }

    async fn create(&self, target: &Target, body: Bytes, options: &WriteOptions) -> Result<Bytes, Status> {
        self.objects.create(target, body, options).await
    }

    async fn update(&self, target: &Target, body: Bytes, options: &WriteOptions) -> Result<Bytes, Status> {
        self.objects.update(target, body, options).await
    }

    async fn patch(
        &self,
        target: &Target,
        kind: PatchType,
        body: Bytes,
        options: &WriteOptions,
    ) -> Result<Bytes, Status> {
        self.objects.patch(target, kind, body, options).await
    }

    async fn delete(&self, target: &Target, body: Bytes, options: &WriteOptions) -> Result<Bytes, Status> {
        self.objects.delete(target, body, options).await
    }

    async fn delete_collection(
        &self,
        scope: &Scope,
        selectors: &ListOptions,
        body: Bytes,
        options: &WriteOptions,
    ) -> Result<(), Status> {
        self.objects.delete_collection(scope, selectors, body, options).await
    }

    async fn batch(
        &self,
        writes: Vec<Write>,
        options: &WriteOptions,
    ) -> Result<Vec<Result<Bytes, Status>>, Status> {
        self.objects.batch(writes, options).await
    }
}
