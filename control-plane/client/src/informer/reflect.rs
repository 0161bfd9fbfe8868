//! The reflector.
//!
//! The loop that keeps a store current: list, watch, resume, back off.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use api::{
    Reason, Status,
    objects::{ListOptions, Objects, Scope, WatchEvent, WatchOptions},
    status::CauseType,
};
use bytes::Bytes;
use futures::StreamExt;
use k8s_openapi::api::core::v1::ObjectReference;
use serde::Deserialize;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use super::{
    Cached, ObjectKey, Selection, Shared,
    factory::LazyRecorder,
    managed_fields,
    store::{Stored, share_unique},
};
use crate::{
    Error,
    backoff::Backoff,
    error::chain,
    events::{EventType, Recorder},
    isolation::isolated,
    limits, typed,
};

/// Decodes an object as the type of its informer.
pub(super) type Decode = fn(&[u8]) -> Result<Arc<dyn Stored>, Error>;

pub(super) fn decode_as<K: Cached>(body: &[u8]) -> Result<Arc<dyn Stored>, Error> {
    let mut object = typed::decode::<K>(body)?;
    object.meta_mut().managed_fields = None;
    Ok(Arc::new(object.compacted()))
}

pub(super) struct Reflector {
    pub(super) objects: Arc<dyn Objects>,
    pub(super) scope: Scope,
    pub(super) selection: Selection,
    pub(super) informer: Arc<Shared>,
    pub(super) decoder: Decode,
    pub(super) recorder: Arc<LazyRecorder>,
    pub(super) poll_period: Option<Duration>,
}

const BACKOFF: Backoff = Backoff { first: limits::WATCH_RETRY_FIRST, max: limits::WATCH_RETRY_MAX };

impl Reflector {
    /// Follows the resource until shutdown, or until the informer is stopped.
    pub(super) async fn run(self, shutdown: CancellationToken) {
        let follow = Box::pin(self.follow());
        if shutdown.run_until_cancelled(self.informer.stop.run_until_cancelled(follow)).await.is_some() {
            // Nobody shall wait for a list that will not come.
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
            } else if status.is(Reason::Forbidden) {
                *self.informer.denial.lock() = Some(status.message.clone());
            }
            if needs_list(&status) {
                debug!(%resource, "the watch expired; listing again");
                position = None;
            }
            failures += 1;
            // The first failure is usual: servers restart, watches end. Many in a row are worth a line.
            if failures == 5 && status.is(Reason::Forbidden) {
                warn!(%resource, error = %status, "an informer lacks a permission; still trying");
            } else if failures == 5 {
                info!(%resource, error = %status, "cannot follow the resource; still trying");
            }
            let is_usually_absent = self.informer.is_usually_absent.load(Ordering::Relaxed);
            let delay = retry_delay(&status, failures, is_usually_absent);
            tokio::select! {
                biased;
                _ = tokio::time::timeout(delay, self.informer.barrier_raised()) => {}
                () = self.informer.maybe_installed.notified(), if is_absent(&status) => failures = 0,
            }
        }
    }

    /// Lists if there is no position to resume from, then watches until the watch ends.
    async fn step(&self, position: &mut Option<String>, failures: &mut u32) -> Result<(), Status> {
        let from = match position {
            Some(from) => from.clone(),
            None => {
                let from = self.list().await?;
                *failures = 0;
                position.insert(from).clone()
            }
        };
        if let Some(period) = self.poll_period {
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
            send_initial_events: false,
        };
        let mut events = self.informer.until_behind(self.objects.watch(&self.scope, &options).await?);
        while let Some(event) = events.next().await {
            let event = event?;
            // Over gRPC a forbidden watch opens too, and then fails. An allowed one begins with a bookmark.
            *self.informer.denial.lock() = None;
            if let Some(seen) = self.take(event) {
                *position = Some(seen);
                *failures = 0;
            }
        }
        Err(Status::unavailable("the watch ended"))
    }

    async fn list(&self) -> Result<String, Status> {
        let mut options = ListOptions {
            label_selector: self.selection.labels.clone(),
            field_selector: self.selection.fields.clone(),
            limit: limits::LIST_PAGE,
            ..ListOptions::default()
        };
        // Page by page: the encoded objects of a large cluster take several times the memory of the decoded ones.
        let mut objects = Vec::new();
        let mut page = self.objects.list(&self.scope, &options).await?;
        while !page.continue_token.is_empty() {
            options.continue_token = std::mem::take(&mut page.continue_token);
            // The server prepares the next page meanwhile. The request goes out while decoding yields.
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
        let position = page.resource_version;
        let revision = position.parse().unwrap_or(0);
        self.informer.apply(|store| store.replace(objects, revision));
        self.informer.synced.send_replace(true);
        Ok(position)
    }

    fn decode_into(&self, objects: &mut Vec<Arc<dyn Stored>>, bodies: &[Bytes]) {
        let share = self.informer.store.read().share.clone();
        for mut object in bodies.iter().filter_map(|body| self.decode(body)) {
            if let Some((share, neighbour)) = share.as_ref().zip(objects.last()) {
                share_unique(share, &mut object, &**neighbour);
            }
            objects.push(object);
        }
    }

    /// Takes one event; answers the resource version to resume from.
    fn take(&self, event: WatchEvent) -> Option<String> {
        match event {
            WatchEvent::Added(body) | WatchEvent::Modified(body) => {
                // An earlier copy must not stand in for what cannot be decoded.
                let Some(object) = self.decode(&body) else { return self.remove(&body) };
                let seen = object.stored_meta().resource_version.clone();
                self.informer.apply(|store| store.put(object).into_iter().collect());
                seen
            }
            WatchEvent::Deleted(body) => self.remove(&body),
            WatchEvent::Bookmark { resource_version, .. } => {
                let revision = resource_version.parse().unwrap_or(0);
                self.informer.apply(|store| {
                    store.advance(revision);
                    Vec::new()
                });
                (!resource_version.is_empty()).then_some(resource_version)
            }
        }
    }

    fn remove(&self, body: &[u8]) -> Option<String> {
        let Identity { namespace, name, resource_version, .. } = Head::of(body).metadata;
        let key = ObjectKey { namespace: namespace.unwrap_or_default(), name: name? };
        let revision = resource_version.as_deref().and_then(|text| text.parse().ok()).unwrap_or(0);
        self.informer.apply(|store| store.remove(&key, revision).into_iter().collect());
        resource_version
    }

    /// An object that is not of its type is left out: it must not blind us to all others.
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
        let (mut namespace, mut name) = ("", "");
        api::scan::metadata(json, |key, text| match key {
            "namespace" => namespace = text.trim_matches('"'),
            "name" => name = text.trim_matches('"'),
            _ => {}
        })?;
        let previous = self.informer.store.read().find(namespace, name);
        decode(json, previous)
    }
}

fn is_absent(status: &Status) -> bool {
    status.is(Reason::NotFound) || status.is(Reason::MethodNotAllowed)
}

/// The wait after this many failures in a row, of which `status` is the last.
pub(super) fn retry_delay(status: &Status, failures: u32, is_usually_absent: bool) -> Duration {
    if is_usually_absent && is_absent(status) {
        return Backoff { max: limits::ABSENT_RETRY_MAX, ..BACKOFF }.jittered(failures);
    }
    // A 503 has this field too, but the next server may be ready, and during an outage the transport paces the attempts.
    let details = status.details.as_ref().filter(|_| status.is(Reason::TooManyRequests));
    let asked_s = details.and_then(|details| details.retry_after_seconds).unwrap_or(0);
    let asked = Duration::from_secs(asked_s.into()).min(limits::RETRY_AFTER_MAX);
    // All who were refused together were told the same time.
    asked.mul_f64(rand::random_range(1.0..2.0)).max(BACKOFF.jittered(failures))
}

/// Whether a watch cannot resume: its position is compacted, or lies in the future because the cluster was restored from a backup.
/// A server that is only behind says neither. The list that follows is linearizable, so it never leads back in time (kubernetes#59848).
fn needs_list(status: &Status) -> bool {
    let mut causes = status.details.iter().flat_map(|details| &details.causes);
    status.is(Reason::Expired)
        || status.is(Reason::Gone)
        || causes.any(|cause| cause.kind == CauseType::ResourceVersionTooLarge)
}

/// What names an object. It can be read whatever the rest of the object looks like.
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
        serde_json::from_slice(body).unwrap_or_default()
    }
}

fn report(recorder: &Recorder, body: &[u8], why: &str) {
    let Head { api_version, kind, metadata: Identity { namespace, name, uid, resource_version } } =
        Head::of(body);
    // The reason quotes the value that does not fit, which can be large.
    let why = &why[..why.floor_char_boundary(limits::EVENT_MESSAGE_BYTES_MAX / 2)];
    warn!(kind, namespace, name, why, "an object cannot be decoded and is ignored");
    let about =
        ObjectReference { api_version, kind, namespace, name, uid, resource_version, field_path: None };
    recorder.event(&about, EventType::Warning, "FailedDecode", format!("The object is ignored: {why}"));
}
