//! The reflector.
//!
//! The reflector, which keeps an informer's store up to date by listing and watching, and resumes with
//! backoff after failures.

use std::{sync::Arc, time::Duration};

use api::{
    Reason, Status,
    objects::{ListOptions, Objects, Scope, WatchEvent, WatchOptions, WatchStream},
    status::CauseType,
};
use bytes::Bytes;
use futures::StreamExt;
use k8s_openapi::api::core::v1::ObjectReference;
use serde::Deserialize;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use super::{
    Cached, ObjectKey, Selection, Shared,
    deferred::{Deferred, name_of},
    factory::LazyRecorder,
    managed_fields,
    store::{AnyChange, Store, Stored, share_unique},
};
use crate::{
    Error,
    error::chain,
    events::{EventType, Recorder},
    isolation::isolated,
    limits, object,
};

/// Decodes an object into the informer's object type.
pub(super) type Decode = fn(&[u8]) -> Result<Arc<dyn Stored>, Error>;

pub(super) fn decode_as<K: Cached>(body: &[u8]) -> Result<Arc<dyn Stored>, Error> {
    let mut object = object::decode::<K>(body)?;
    object.meta_mut().managed_fields = None;
    Ok(Arc::new(object.compacted()))
}

/// How an informer obtains its objects.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    ListAndWatch,
    /// The first watch also delivers the existing objects. After a failure, the informer lists them.
    WatchList,
    /// Relists at this interval instead of watching.
    Poll(Duration),
}

pub(super) struct Reflector {
    pub(super) objects: Arc<dyn Objects>,
    pub(super) scope: Scope,
    pub(super) selection: Selection,
    pub(super) informer: Arc<Shared>,
    pub(super) decoder: Decode,
    pub(super) recorder: Arc<LazyRecorder>,
    pub(super) mode: Mode,
    pub(super) is_standby: watch::Receiver<bool>,
}

/// A decoded watch event.
enum Update {
    Put(Arc<dyn Stored>),
    /// A deletion, and its resource version.
    Remove(ObjectKey, String),
    Bookmark(String),
}

impl Update {
    fn resource_version(&self) -> &str {
        match self {
            Self::Put(object) => object.stored_meta().resource_version.as_deref().unwrap_or_default(),
            Self::Remove(_, version) | Self::Bookmark(version) => version,
        }
    }

    fn apply(self, store: &mut Store) -> Option<AnyChange> {
        match self {
            Self::Put(object) => store.put(object),
            Self::Remove(key, version) => store.remove(&key, version.parse().unwrap_or(0)),
            Self::Bookmark(version) => {
                store.advance(version.parse().unwrap_or(0));
                None
            }
        }
    }
}

impl Reflector {
    /// Lists and watches the resource until shutdown or until the informer is stopped.
    pub(super) async fn run(&self, shutdown: CancellationToken) {
        let follow = Box::pin(self.follow());
        if shutdown.run_until_cancelled(self.informer.stop.run_until_cancelled(follow)).await.is_some() {
            // Unblock callers that are waiting for the initial sync.
            self.informer.mark_absent();
        }
    }

    async fn follow(&self) {
        let resource = self.scope.resource.group_resource();
        let mut position: Option<String> = None;
        let mut failures = 0;
        loop {
            let status = match self.step(&mut position, &mut failures).await {
                Ok(()) => continue,
                Err(status) => status,
            };
            if is_absent(&status) {
                self.informer.mark_absent();
                *self.informer.denial.lock() = None;
            } else if status.is(Reason::Forbidden) || status.is(Reason::BadRequest) {
                *self.informer.denial.lock() = Some(status.message.clone());
            }
            if needs_list(&status) {
                debug!(%resource, "the watch expired; listing again");
                position = None;
            }
            failures += 1;
            let absent_max = *self.informer.absent_retry_max.lock();
            let is_logged = is_logged(&status, failures, absent_max.is_some());
            if is_logged && status.is(Reason::Forbidden) {
                warn!(%resource, error = %status, "an informer lacks a permission; still trying");
            } else if is_logged {
                info!(%resource, error = %status, "failed to list or watch the resource; retrying");
            }
            let delay = retry_delay(&status, failures, absent_max);
            tokio::select! {
                biased;
                _ = tokio::time::timeout(delay, self.informer.barrier_raised()) => {}
                () = self.informer.maybe_installed.notified(), if is_absent(&status) => failures = 0,
            }
        }
    }

    /// Lists if there is no resource version to resume from, then watches until the stream ends.
    async fn step(&self, position: &mut Option<String>, failures: &mut u32) -> Result<(), Status> {
        let streams_list = self.mode == Mode::WatchList && position.is_none() && *failures == 0;
        let from = match position {
            Some(from) => from.clone(),
            None if streams_list => String::new(),
            None => {
                let from = self.list().await?;
                *failures = 0;
                position.insert(from).clone()
            }
        };
        if let Mode::Poll(period) = self.mode {
            *position = None;
            *self.informer.denial.lock() = None;
            tokio::time::sleep(period).await;
            return Ok(());
        }
        let options = WatchOptions {
            metadata_only: false,
            label_selector: self.selection.labels.clone(),
            field_selector: self.selection.fields.clone(),
            resource_version: from,
            bookmarks: true,
            send_initial_events: streams_list,
        };
        let mut events = self.objects.watch(&self.scope, &options).await?;
        if streams_list {
            let mut objects = Vec::new();
            let listed = initial_events(&mut events, |body| objects.extend(self.decode(body))).await?;
            self.replace(objects, &listed);
            *position = Some(listed);
        }
        Err(self.consume(events, position, failures).await)
    }

    /// Applies events until the watch ends, and returns the reason.
    async fn consume(
        &self,
        events: WatchStream,
        position: &mut Option<String>,
        failures: &mut u32,
    ) -> Status {
        let mut events = self.informer.until_behind(events);
        let (mut deferred, mut is_standby) = (Deferred::default(), self.is_standby.clone());
        loop {
            let next = tokio::select! {
                biased;
                Ok(()) = is_standby.changed(), if !deferred.is_empty() => {
                    self.apply(deferred.take(), position).await;
                    continue;
                }
                next = events.next() => next.unwrap_or_else(|| Err(ended())),
            };
            let event = match next {
                Ok(event) => event,
                Err(status) => {
                    self.apply(deferred.take(), position).await;
                    return status;
                }
            };
            // Clear the authorization error only when an event arrives, because over gRPC even a forbidden
            // watch opens successfully before it fails. An authorized watch always starts with a bookmark
            // event.
            *self.informer.denial.lock() = None;
            *failures = 0;
            let due = if *is_standby.borrow_and_update() { deferred.push(event) } else { Some(event) };
            if let Some(event) = due {
                self.apply(deferred.take().chain([event]), position).await;
            }
        }
    }

    async fn list(&self) -> Result<String, Status> {
        let mut options = ListOptions {
            label_selector: self.selection.labels.clone(),
            field_selector: self.selection.fields.clone(),
            limit: limits::LIST_PAGE,
            ..ListOptions::default()
        };
        // Decode page by page, because encoded objects take several times the memory of decoded ones.
        let mut objects = Vec::new();
        let mut page = self.objects.list(&self.scope, &options).await?;
        while !page.continue_token.is_empty() {
            options.continue_token = std::mem::take(&mut page.continue_token);
            // Fetch the next page while decoding this one. The decoding loop yields to the runtime so that
            // the request can be sent.
            let decode = async {
                for bodies in page.items.chunks(limits::DECODE_OBJECTS) {
                    tokio::task::yield_now().await;
                    self.decode_into(&mut objects, bodies);
                }
            };
            let (next, ()) =
                Box::pin(futures::future::join(self.objects.list(&self.scope, &options), decode)).await;
            page = next?;
        }
        self.decode_into(&mut objects, &page.items);
        self.replace(objects, &page.resource_version);
        Ok(page.resource_version)
    }

    fn replace(&self, objects: Vec<Arc<dyn Stored>>, resource_version: &str) {
        self.informer.apply(|store| store.replace(objects, resource_version.parse().unwrap_or(0)));
        self.informer.synced.send_replace(true);
    }

    fn decode_into(&self, objects: &mut Vec<Arc<dyn Stored>>, bodies: &[Bytes]) {
        let share = self.informer.store.read().share.clone();
        for mut object in bodies.iter().filter_map(|body| self.decode(body)) {
            if let Some((share, neighbor)) = share.as_ref().zip(objects.last()) {
                share_unique(share, &mut object, &**neighbor);
            }
            objects.push(object);
        }
    }

    /// Applies events atomically, and advances `position`. Deferred events have gaps, so the store is complete
    /// only at the revision of the last one.
    async fn apply(&self, events: impl Iterator<Item = WatchEvent>, position: &mut Option<String>) {
        let mut updates = Vec::new();
        for (count, event) in (1_usize..).zip(events) {
            updates.extend(self.decode_event(event));
            if count.is_multiple_of(limits::DECODE_OBJECTS) {
                tokio::task::yield_now().await;
            }
        }
        let Some(last) = updates.last().map(Update::resource_version) else { return };
        if !last.is_empty() {
            *position = Some(last.to_owned());
        }
        self.informer.apply(|store| updates.into_iter().filter_map(|update| update.apply(store)).collect());
    }

    fn decode_event(&self, event: WatchEvent) -> Option<Update> {
        let remove = |body: &[u8]| {
            let Identity { namespace, name, resource_version, .. } = Head::of(body).metadata;
            let key = ObjectKey { namespace: namespace.unwrap_or_default(), name: name? };
            Some(Update::Remove(key, resource_version.unwrap_or_default()))
        };
        match event {
            // If the object cannot be decoded, do not keep its stale copy.
            WatchEvent::Added(body) | WatchEvent::Modified(body) => {
                self.decode(&body).map(Update::Put).or_else(|| remove(&body))
            }
            WatchEvent::Deleted(body) => remove(&body),
            WatchEvent::Bookmark { resource_version, .. } => Some(Update::Bookmark(resource_version)),
        }
    }

    /// Decodes an object. Failures are reported and skipped, so that one bad object cannot block the
    /// informer.
    fn decode(&self, body: &[u8]) -> Option<Arc<dyn Stored>> {
        let decode = || {
            let body = managed_fields::cut(body);
            self.fast_decode(&body).map_or_else(|| (self.decoder)(&body), Ok)
        };
        let why = match isolated("decoding an object", decode) {
            Some(Ok(object)) => return Some(object),
            Some(Err(failure)) => chain(&failure),
            None => "an internal error".to_owned(),
        };
        report(self.recorder.get(), body, &why);
        None
    }

    fn fast_decode(&self, body: &[u8]) -> Option<Arc<dyn Stored>> {
        let decode = self.informer.store.read().fast_decode.clone()?;
        let json = std::str::from_utf8(body).ok()?;
        let (namespace, name) = name_of(json)?;
        let previous = self.informer.store.read().find(namespace, name);
        decode(json, previous)
    }
}

fn ended() -> Status {
    Status::unavailable("the watch ended")
}

fn is_absent(status: &Status) -> bool {
    status.is(Reason::NotFound) || status.is(Reason::MethodNotAllowed)
}

/// Whether to log the last of `failures` consecutive failures. Single failures are normal when servers restart,
/// and so is the absence of an optional resource.
pub(super) fn is_logged(status: &Status, failures: u32, is_optional: bool) -> bool {
    failures == 5 && !(is_optional && is_absent(status))
}

/// Returns the retry delay after `failures` consecutive failures, the last of which was `status`.
pub(super) fn retry_delay(status: &Status, failures: u32, absent_max: Option<Duration>) -> Duration {
    if let Some(max) = absent_max.filter(|_| is_absent(status)) {
        return retry::RECONNECT.up_to(max).delay(failures);
    }
    // Ignore `retryAfterSeconds` on a 503: the next server may be ready, and the transport paces attempts
    // during an outage.
    let details = status.details.as_ref().filter(|_| status.is(Reason::TooManyRequests));
    let retry_after_s = details.and_then(|details| details.retry_after_seconds).unwrap_or(0);
    let retry_after = Duration::from_secs(retry_after_s.into()).min(limits::RETRY_AFTER_MAX);
    // Add jitter, because clients throttled together receive the same delay.
    retry_after.mul_f64(rand::random_range(1.0..2.0)).max(retry::RECONNECT.delay(failures))
}

/// Whether the informer must relist because its resource version has been compacted, or is ahead of the
/// server's after a restore from backup. A server that is only lagging returns neither error. The relist is
/// linearizable, so the cache never goes back in time (kubernetes#59848).
fn needs_list(status: &Status) -> bool {
    let mut causes = status.details.iter().flat_map(|details| &details.causes);
    status.is(Reason::Expired)
        || status.is(Reason::Gone)
        || causes.any(|cause| cause.kind == CauseType::ResourceVersionTooLarge)
}

/// An object's identifying fields, which can be decoded even if the rest is invalid.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Head {
    api_version: Option<String>,
    kind: Option<String>,
    metadata: Identity,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Identity {
    namespace: Option<String>,
    name: Option<String>,
    uid: Option<String>,
    resource_version: Option<String>,
}

impl Head {
    fn of(body: &[u8]) -> Self {
        api::json::from_slice(body).unwrap_or_default()
    }
}

fn report(recorder: &Recorder, body: &[u8], why: &str) {
    let Head { api_version, kind, metadata: Identity { namespace, name, uid, resource_version } } =
        Head::of(body);
    // The error quotes the invalid value, which can be large.
    let why = &why[..why.floor_char_boundary(limits::EVENT_MESSAGE_BYTES_MAX / 2)];
    warn!(kind, namespace, name, why, "an object cannot be decoded and is ignored");
    let about =
        ObjectReference { api_version, kind, namespace, name, uid, resource_version, field_path: None };
    recorder.event(&about, EventType::Warning, "FailedDecode", format!("The object is ignored: {why}"));
}

/// Passes the initial objects of a watch to `add`, and returns their resource version. The timeout applies to
/// each event, because a large list can take minutes on a slow link.
pub(super) async fn initial_events(
    events: &mut WatchStream,
    mut add: impl FnMut(&[u8]) + Send,
) -> Result<String, Status> {
    loop {
        let next = tokio::time::timeout(limits::CALL_TIMEOUT, events.next()).await;
        let next = next.map_err(|_| Status::timeout("the watch stopped sending its initial events"))?;
        match next.ok_or_else(ended)?? {
            WatchEvent::Added(body) => add(&body),
            WatchEvent::Bookmark { resource_version, initial_events_end: true } => {
                return Ok(resource_version);
            }
            WatchEvent::Modified(_) | WatchEvent::Deleted(_) | WatchEvent::Bookmark { .. } => {
                return Err(Status::internal("the watch did not mark the end of its initial events"));
            }
        }
    }
}
