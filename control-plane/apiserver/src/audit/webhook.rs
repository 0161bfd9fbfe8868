//! The audit webhook backend.
//!
//! Sends events in batches to the endpoint in a kubeconfig, like upstream's webhook backend.
//!
//! The queue holds up to [`limits::AUDIT_QUEUE_EVENTS`] events and [`limits::AUDIT_QUEUE_BYTES`]. Several
//! batches are in flight at once, to tolerate high latency. A failed batch is retried a few times. Events
//! that overflow the queue or exhaust their retries are dropped and counted.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use prometheus_client::metrics::counter::Counter;
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
};

use crate::{limits, webhook::kubeconfig::Endpoint};

enum Message {
    Line(Bytes),
    /// A flush request, acknowledged once all earlier audit events have been sent or dropped.
    Flush(oneshot::Sender<()>),
}

/// A handle that queues events for the audit webhook.
pub struct Webhook {
    queue: mpsc::Sender<Message>,
    waiting: Arc<AtomicUsize>,
    lost: Counter,
}

/// The background task that batches and sends queued events.
pub struct BatchSender {
    events: mpsc::Receiver<Message>,
    courier: Arc<BatchClient>,
}

/// Delivers batches to the webhook, with retries.
struct BatchClient {
    service: Endpoint,
    waiting: Arc<AtomicUsize>,
    lost: Counter,
}

impl Webhook {
    /// Creates the webhook backend from a kubeconfig file. No events are sent until [`BatchSender::run`] is
    /// started.
    pub(crate) fn open(path: &Path, lost: Counter) -> Result<(Self, BatchSender), String> {
        let service = Endpoint::read(path)?;
        let (queue, events) = mpsc::channel(limits::AUDIT_QUEUE_EVENTS);
        let waiting = Arc::new(AtomicUsize::new(0));
        let courier = BatchClient { service, waiting: waiting.clone(), lost: lost.clone() };
        Ok((Self { queue, waiting, lost }, BatchSender { events, courier: Arc::new(courier) }))
    }

    /// Queues an event without blocking. If the queue is full, the event is dropped and counted.
    pub fn send(&self, line: Bytes) {
        let length = line.len();
        let is_full = self.waiting.fetch_add(length, Ordering::Relaxed) + length > limits::AUDIT_QUEUE_BYTES;
        if is_full || self.queue.try_send(Message::Line(line)).is_err() {
            self.waiting.fetch_sub(length, Ordering::Relaxed);
            self.lost.inc();
        }
    }

    /// Waits, with a timeout, until all queued events are sent.
    pub async fn flush(&self) {
        let (done, sent) = oneshot::channel();
        let flushed = async {
            if self.queue.send(Message::Flush(done)).await.is_ok() {
                _ = sent.await;
            }
        };
        _ = tokio::time::timeout(limits::AUDIT_FLUSH_TIMEOUT, flushed).await;
    }
}

impl BatchSender {
    /// Sends batches until the [`Webhook`] handle is dropped.
    pub async fn run(mut self) {
        let mut in_flight = JoinSet::new();
        while let Some((batch, flush)) = self.next().await {
            let courier = Arc::clone(&self.courier);
            in_flight.spawn(async move { courier.deliver(&batch).await });
            let rest = if flush.is_some() { 0 } else { limits::AUDIT_SENDS_PARALLEL - 1 };
            while in_flight.len() > rest {
                in_flight.join_next().await;
            }
            // Ignore a failed send: the task that requested the flush may have timed out.
            flush.map(|flush| flush.send(()));
        }
        in_flight.join_all().await;
    }

    /// Returns the next batch and the flush request that ended it, if any. Returns `None` once the queue is
    /// closed.
    async fn next(&mut self) -> Option<(Vec<Bytes>, Option<oneshot::Sender<()>>)> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        let mut next = self.events.recv().await?;
        let due = tokio::time::sleep(limits::AUDIT_BATCH_WAIT_MAX);
        tokio::pin!(due);
        loop {
            match next {
                Message::Flush(done) => return Some((batch, Some(done))),
                Message::Line(line) => {
                    bytes += line.len();
                    batch.push(line);
                }
            }
            if batch.len() >= limits::AUDIT_BATCH_EVENTS_MAX || bytes >= limits::AUDIT_BATCH_BYTES {
                return Some((batch, None));
            }
            next = tokio::select! {
                next = self.events.recv() => match next {
                    Some(next) => next,
                    None => return Some((batch, None)),
                },
                () = &mut due => return Some((batch, None)),
            };
        }
    }
}

impl BatchClient {
    async fn deliver(&self, batch: &[Bytes]) {
        if batch.is_empty() {
            return;
        }
        if let Err(why) = self.send_with_retries(list(batch)).await {
            self.lost.inc_by(batch.len() as u64);
            let host = self.service.host();
            tracing::error!(host, lost = batch.len(), why, "the audit webhook did not accept events");
        }
        self.waiting.fetch_sub(batch.iter().map(Bytes::len).sum(), Ordering::Relaxed);
    }

    async fn send_with_retries(&self, body: Bytes) -> Result<(), String> {
        let mut tries = 1;
        loop {
            let sent = tokio::time::timeout(limits::AUDIT_SEND_TIMEOUT, self.service.post(body.clone()));
            let sent = match sent.await {
                Ok(Ok((code, _))) if code.is_success() => Ok(()),
                Ok(Ok((code, _))) => Err(format!("unexpected status {code}")),
                Ok(Err(why)) => Err(why),
                Err(_) => Err("request timed out".to_owned()),
            };
            if sent.is_ok() || tries >= limits::AUDIT_ATTEMPTS_MAX {
                return sent;
            }
            tokio::time::sleep(limits::AUDIT_RETRY.delay(tries)).await;
            tries += 1;
        }
    }
}

/// Wraps serialized events in an `EventList`.
fn list(batch: &[Bytes]) -> Bytes {
    let mut out = br#"{"kind":"EventList","apiVersion":"audit.k8s.io/v1","metadata":{},"items":["#.to_vec();
    for (at, line) in batch.iter().enumerate() {
        if at > 0 {
            out.push(b',');
        }
        out.extend_from_slice(line);
    }
    out.extend_from_slice(b"]}");
    out.into()
}

#[cfg(test)]
mod tests {
    use http::Request;
    use http_body_util::{BodyExt as _, Full};
    use hyper::{body::Incoming, service::service_fn};
    use hyper_util::rt::TokioIo;
    use serde_json::Value;
    use tokio::net::TcpListener;

    use super::*;

    /// A test webhook that rejects the first few requests and forwards the rest, with their bearer tokens, to
    /// a channel.
    struct TestWebhook {
        webhook: Webhook,
        sending: BatchSender,
        arrived: mpsc::Receiver<(String, Value)>,
        _dir: tempfile::TempDir,
    }

    async fn test_webhook(refusals: usize) -> TestWebhook {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let (taken, arrived) = mpsc::channel(100);
        let refusals = Arc::new(AtomicUsize::new(refusals));
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (taken, refusals) = (taken.clone(), refusals.clone());
                let response = service_fn(move |request: Request<Incoming>| {
                    let (taken, refusals) = (taken.clone(), refusals.clone());
                    async move {
                        let token = request.headers()["authorization"].to_str().unwrap().to_owned();
                        let body = request.into_body().collect().await.unwrap().to_bytes();
                        let is_refused =
                            refusals.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1));
                        if is_refused.is_err() {
                            taken.send((token, serde_json::from_slice(&body).unwrap())).await.unwrap();
                        }
                        let code = if is_refused.is_ok() { 500 } else { 200 };
                        http::Response::builder().status(code).body(Full::new(Bytes::new()))
                    }
                });
                let served = hyper::server::conn::http1::Builder::new()
                    .serve_connection(TokioIo::new(stream), response);
                tokio::spawn(served);
            }
        });
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("webhook");
        let config = format!("{{clusters: [{{name: c, cluster: {{server: 'http://127.0.0.1:{port}/audit'}}}}], current-context: x,
            contexts: [{{name: x, context: {{cluster: c, user: u}}}}], users: [{{name: u, user: {{token: abc}}}}]}}");
        std::fs::write(&path, config).unwrap();
        let (webhook, sending) = Webhook::open(&path, Counter::default()).unwrap();
        TestWebhook { webhook, sending, arrived, _dir: dir }
    }

    #[tokio::test]
    async fn events_are_batched_and_retried() {
        let TestWebhook { webhook, sending, mut arrived, _dir } = test_webhook(1).await;
        (0..3).for_each(|n| webhook.send(format!("{{\"n\":{n}}}").into()));
        let (waiting, lost) = (webhook.waiting.clone(), webhook.lost.clone());
        drop(webhook);
        tokio::time::timeout(std::time::Duration::from_secs(60), sending.run()).await.unwrap();
        let (token, list) = arrived.recv().await.unwrap();
        assert_eq!(
            (token.as_str(), &list["kind"], list["items"].as_array().unwrap().len()),
            ("Bearer abc", &"EventList".into(), 3)
        );
        assert_eq!((lost.get(), waiting.load(Ordering::Relaxed)), (0, 0));
    }

    #[tokio::test]
    async fn shutdown_flushes_pending_events() {
        let TestWebhook { webhook, sending, mut arrived, _dir } = test_webhook(0).await;
        tokio::spawn(sending.run());
        let count = limits::AUDIT_BATCH_EVENTS_MAX * 2 + 1;
        (0..count).for_each(|n| webhook.send(format!("{{\"n\":{n}}}").into()));
        // The flush timeout is shorter than the batch delay, so only the flush can have sent the final
        // partial batch.
        const { assert!(limits::AUDIT_FLUSH_TIMEOUT.as_millis() < limits::AUDIT_BATCH_WAIT_MAX.as_millis()) };
        webhook.flush().await;
        let mut found = 0;
        while let Ok((_, list)) = arrived.try_recv() {
            found += list["items"].as_array().unwrap().len();
        }
        assert_eq!((found, webhook.waiting.load(Ordering::Relaxed)), (count, 0));
    }
}
