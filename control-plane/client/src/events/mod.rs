//! Records Kubernetes Events, as shown by `kubectl describe`.
//!
//! Recording never blocks or fails: if the queue is full, the event is dropped and counted. Repeated events
//! increment a count, similar events are combined, and each object is rate limited. This module must not
//! depend on any component that records events.

mod correlate;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use api::objects::Write;
use async_recursion::async_recursion as boxed;
use futures::future::join_all;
use k8s_openapi::api::core::v1::{Event, ObjectReference};
use serde_json::json;
use tokio::{sync::mpsc, time::Instant};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use self::correlate::{Correlator, Outcome};
use crate::{
    Client, clock,
    error::chain,
    limits, refs,
    typed::{Object, encode, target_of},
};

/// The `type` of an Event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EventType {
    /// An informational event.
    Normal,
    /// A problem that may need attention.
    Warning,
}

impl EventType {
    /// Returns the value of the Event's `type` field.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Normal => "Normal",
            Self::Warning => "Warning",
        }
    }
}

#[derive(Clone, Debug)]
struct Report {
    about: ObjectReference,
    kind: EventType,
    reason: String,
    message: String,
    annotations: BTreeMap<String, String>,
    action: Option<&'static str>,
    related: Option<Box<ObjectReference>>,
}

/// A handle for recording events. Cheap to clone.
///
/// Events are written in the background and can be dropped, so recording never blocks or fails.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use k8s_openapi::api::core::v1::{ConfigMap, Event};
/// # let server = std::sync::Arc::new(kontiki_client::fake::Objects::new());
/// # let context = kontiki_client::Context::new(server.clone(), "test", Default::default());
/// # let map: ConfigMap = serde_json::from_str(r#"{"metadata": {"namespace": "shop", "name": "prices"}}"#)?;
/// let recorder = context.recorder("pricing");
/// recorder.warning(&map, "NoPrices", "The price list is empty");
/// let events = context.client.namespaced::<Event>("shop");
/// let event = server.wait_for(async |_| events.list().await.ok()?.pop()).await;
/// assert_eq!(event.reason.as_deref(), Some("NoPrices"));
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Recorder {
    sender: mpsc::Sender<Box<Report>>,
    dropped: Arc<AtomicU64>,
}

/// Sends recorded events to the API server.
#[doc(hidden)]
pub struct Writer {
    reports: mpsc::Receiver<Box<Report>>,
    client: Client,
    correlator: Correlator,
    linger: Duration,
}

impl Recorder {
    /// Creates a recorder for a component, such as `deployment-controller`. `host` may be empty. The caller
    /// must run the returned writer.
    #[doc(hidden)]
    pub fn new(client: Client, component: &str, host: &str) -> (Self, Writer) {
        let (sender, reports) = mpsc::channel(limits::EVENTS_PENDING_MAX);
        let writer =
            Writer { reports, client, correlator: Correlator::new(component, host), linger: Duration::ZERO };
        (Self { sender, dropped: Arc::default() }, writer)
    }

    /// Records an event about the referenced object.
    pub fn event(&self, about: &ObjectReference, kind: EventType, reason: &str, message: impl Into<String>) {
        self.annotated_event(about, kind, reason, message, BTreeMap::new());
    }

    /// Records an event with annotations, which give programs the details of its message.
    pub fn annotated_event(
        &self,
        about: &ObjectReference,
        kind: EventType,
        reason: &str,
        message: impl Into<String>,
        annotations: BTreeMap<String, String>,
    ) {
        let (about, reason, message) = (about.clone(), reason.to_owned(), message.into());
        self.send(Report { about, kind, reason, message, annotations, action: None, related: None });
    }

    /// Records an event that names the action taken, and optionally a second object that it involves.
    #[doc(hidden)]
    pub fn action_event(
        &self,
        about: ObjectReference,
        kind: EventType,
        reason: &str,
        message: String,
        action: &'static str,
        related: Option<ObjectReference>,
    ) {
        let (reason, action, related) = (reason.to_owned(), Some(action), related.map(Box::new));
        self.send(Report { about, kind, reason, message, annotations: BTreeMap::new(), action, related });
    }

    fn send(&self, report: Report) {
        // Boxed because each channel preallocates 32 slots, and a node has dozens of recorders.
        if self.sender.try_send(Box::new(report)).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Records an event of type `Normal`.
    pub fn normal<K: Object>(&self, about: &K, reason: &str, message: impl Into<String>) {
        self.event(&refs::object_reference(about), EventType::Normal, reason, message);
    }

    /// Records an event of type `Warning`.
    pub fn warning<K: Object>(&self, about: &K, reason: &str, message: impl Into<String>) {
        self.event(&refs::object_reference(about), EventType::Warning, reason, message);
    }

    /// Returns the number of events dropped because the queue was full.
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }
}

/// Maximum number of write attempts per event.
const TRIES_MAX: u32 = 4;

impl Writer {
    /// Sets how long to wait for more events before sending a batch that is not full.
    #[must_use]
    pub fn lingering(self, linger: Duration) -> Self {
        Self { linger, ..self }
    }

    /// Writes events until shutdown or until all recorders are dropped. At shutdown, flushes pending events
    /// for up to [`limits::EVENT_FLUSH_TIMEOUT`].
    #[boxed]
    pub async fn run(mut self, shutdown: CancellationToken) {
        let work = async {
            loop {
                let report = tokio::select! {
                    biased;
                    report = self.reports.recv() => report,
                    () = shutdown.cancelled() => None,
                };
                let Some(report) = report else { break };
                let mut batch = Vec::new();
                self.observe(&report, &mut batch);
                let until = Instant::now() + self.linger;
                for _ in 1..limits::EVENT_BATCH_MAX {
                    if self.linger.is_zero() && self.reports.is_empty() {
                        break;
                    }
                    let report = tokio::select! {
                        biased;
                        Some(report) = self.reports.recv() => report,
                        () = shutdown.cancelled() => break,
                        () = tokio::time::sleep_until(until) => break,
                    };
                    self.observe(&report, &mut batch);
                }
                Box::pin(self.write_batch(batch)).await;
            }
        };
        let overdue = async {
            shutdown.cancelled().await;
            tokio::time::sleep(limits::EVENT_FLUSH_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            () = work => {}
            () = overdue => {}
        }
    }

    /// Adds a report to a batch. If the event is already in the batch, only its count is updated.
    fn observe(&mut self, report: &Report, batch: &mut Vec<Outcome>) {
        let outcome = self.correlator.observe(report, clock::now());
        if let Outcome::Repeat(newer) = &outcome {
            for earlier in batch.iter_mut() {
                if let Outcome::Create(event) | Outcome::Repeat(event) = earlier
                    && event.metadata == newer.metadata
                {
                    return event.clone_from(newer);
                }
            }
        }
        batch.push(outcome);
    }

    /// Creates new events in one batch call. Repeats are written individually, but concurrently. Failed writes
    /// are retried one at a time, so that a failing server does not receive more requests than a healthy one.
    async fn write_batch(&self, batch: Vec<Outcome>) {
        let (mut writes, mut batched, mut rest) = (Vec::new(), Vec::new(), Vec::new());
        for outcome in batch {
            if let Outcome::Create(event) = &outcome
                && let Ok(body) = encode(event)
            {
                writes.push(Write::Create(target_of(event), body));
                batched.push(outcome);
            } else {
                rest.push(outcome);
            }
        }
        if !writes.is_empty() {
            let results = self.client.objects().batch(writes, self.client.write_options()).await;
            let mut results = results.unwrap_or_default().into_iter();
            batched.retain(|_| match results.next() {
                Some(Ok(_)) => false,
                Some(Err(status)) if is_refusal(status.code) => {
                    debug!(error = %status, "event rejected");
                    false
                }
                Some(Err(_)) | None => true,
            });
        }
        // A batch has each event only once, so these writes do not conflict.
        let repeated = join_all(rest.into_iter().map(|outcome| self.write(outcome))).await;
        batched.extend(repeated.into_iter().flatten());
        if !batched.is_empty() {
            tokio::time::sleep(retry::REQUEST.delay(1)).await;
        }
        for outcome in batched {
            self.write_with_retries(outcome).await;
        }
    }

    async fn write_with_retries(&self, mut outcome: Outcome) {
        for attempt in 1..=TRIES_MAX {
            let Some(failed) = self.write(outcome).await else { return };
            outcome = failed;
            if attempt < TRIES_MAX {
                tokio::time::sleep(retry::REQUEST.delay(attempt)).await;
            }
        }
        debug!("event dropped after repeated failures");
    }

    /// Makes one attempt, and returns the outcome if a retry may succeed.
    async fn write(&self, outcome: Outcome) -> Option<Outcome> {
        let result = match &outcome {
            Outcome::Suppressed => return None,
            Outcome::Create(event) => self.client.create::<Event>(event).await.map(|_| ()),
            Outcome::Repeat(event) => self.bump(event).await,
        };
        let error = result.err()?;
        debug!(error = chain(&error), "failed to write an event");
        let is_refused = error.status().is_some_and(|status| is_refusal(status.code));
        (!is_refused).then_some(outcome)
    }

    async fn bump(&self, event: &Event) -> Result<(), crate::Error> {
        let patch =
            json!({"count": event.count, "lastTimestamp": event.last_timestamp, "message": event.message});
        let meta = &event.metadata;
        let (namespace, name) = (meta.namespace.as_deref().unwrap_or(""), meta.name.as_deref().unwrap_or(""));
        match self.client.namespaced::<Event>(namespace).merge(name, &patch).await {
            // The existing Event has expired, so recreate it.
            Err(error) if error.is_not_found() => self.client.create(event).await.map(|_| ()),
            other => other.map(|_| ()),
        }
    }
}

/// Whether the failure is permanent, as for an invalid event or a terminating namespace.
fn is_refusal(code: u16) -> bool {
    (400..429).contains(&code)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;

    use super::*;
    use crate::fake;

    #[tokio::test(start_paused = true)]
    async fn repeats_raise_the_count_of_one_event() {
        let objects = fake::Objects::new();
        let client = Client::new(Arc::new(objects.clone()));
        let (recorder, writer) = Recorder::new(client.clone(), "tester", "");
        let shutdown = CancellationToken::new();
        tokio::spawn(writer.run(shutdown.clone()));
        let pod: Pod =
            serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "ns", "uid": "u"}}))
                .unwrap();
        for _ in 0..3 {
            recorder.normal(&pod, "Pulled", "image there");
        }
        let event = objects
            .wait_for(async |_| {
                let events = client.namespaced::<Event>("ns").list().await.unwrap();
                events.into_iter().find(|e| e.count == Some(3))
            })
            .await;
        assert_eq!(event.reason.as_deref(), Some("Pulled"));
        assert_eq!(event.source.unwrap().component.as_deref(), Some("tester"));
        assert_eq!(client.all::<Event>().list().await.unwrap().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn events_are_batched_and_failures_retried() {
        let objects = fake::Objects::new();
        let client = Client::new(Arc::new(objects.clone()));
        let (recorder, writer) = Recorder::new(client.clone(), "tester", "");
        tokio::spawn(writer.lingering(Duration::from_secs(1)).run(CancellationToken::new()));
        let pod: Pod =
            serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "ns", "uid": "u"}}))
                .unwrap();
        let before = objects.revision();
        objects.fail_writes(1, api::Status::unavailable("busy"));
        for reason in ["Pulled", "Created", "Pulled", "Started"] {
            recorder.normal(&pod, reason, "text");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(objects.revision(), before);
        tokio::time::sleep(Duration::from_secs(10)).await;
        let events = client.namespaced::<Event>("ns").list().await.unwrap();
        assert_eq!(events.iter().filter_map(|event| event.count).sum::<i32>(), 4);
        assert_eq!((events.len(), objects.revision() - before), (3, 3));
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_batch_does_not_linger() {
        let client = Client::new(Arc::new(fake::Objects::new()));
        let (recorder, writer) = Recorder::new(client.clone(), "tester", "");
        tokio::spawn(writer.lingering(Duration::from_secs(60)).run(CancellationToken::new()));
        for number in 0..limits::EVENT_BATCH_MAX {
            let pod = json!({"metadata": {"name": format!("p{number}"), "namespace": "ns"}});
            recorder.normal(&serde_json::from_value::<Pod>(pod).unwrap(), "Scheduled", "text");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert_eq!(client.namespaced::<Event>("ns").list().await.unwrap().len(), limits::EVENT_BATCH_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_batch_is_retried_one_event_at_a_time() {
        let objects = fake::Objects::new();
        let client = Client::new(Arc::new(objects.clone()));
        let (recorder, writer) = Recorder::new(client.clone(), "tester", "");
        objects.fail_writes(u32::MAX, api::Status::unavailable("busy"));
        for number in 0..limits::EVENT_BATCH_MAX {
            let pod = json!({"metadata": {"name": format!("p{number}"), "namespace": "ns"}});
            recorder.normal(&serde_json::from_value::<Pod>(pod).unwrap(), "Scheduled", "text");
        }
        tokio::spawn(writer.run(CancellationToken::new()));
        // This outlasts the retries of one or two events.
        tokio::time::sleep(Duration::from_secs(2)).await;
        objects.fail_writes(0, api::Status::unavailable("busy"));
        tokio::time::sleep(Duration::from_secs(10)).await;
        let written = client.namespaced::<Event>("ns").list().await.unwrap().len();
        assert!(written >= limits::EVENT_BATCH_MAX - 2, "{written}");
    }

    #[tokio::test(start_paused = true)]
    async fn shutdown_flushes_pending_events_with_a_timeout() {
        for (failures, written) in [(0, 2), (100, 0)] {
            let objects = fake::Objects::new();
            let client = Client::new(Arc::new(objects.clone()));
            let (recorder, writer) = Recorder::new(client.clone(), "tester", "");
            let shutdown = CancellationToken::new();
            let task = tokio::spawn(writer.lingering(Duration::from_secs(60)).run(shutdown.clone()));
            let pod: Pod =
                serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "ns", "uid": "u"}}))
                    .unwrap();
            objects.fail_writes(failures, api::Status::unavailable("busy"));
            recorder.normal(&pod, "Pulled", "text");
            tokio::time::sleep(Duration::from_millis(10)).await;
            recorder.normal(&pod, "Started", "text");
            shutdown.cancel();
            tokio::time::timeout(limits::EVENT_FLUSH_TIMEOUT * 2, task).await.unwrap().unwrap();
            assert_eq!(client.namespaced::<Event>("ns").list().await.unwrap().len(), written);
        }
    }
}
