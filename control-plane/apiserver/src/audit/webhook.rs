//! The audit webhook backend.
//!
//! Sends records to a service, in batches: upstream's webhook backend, configured by a kubeconfig.
//!
//! Up to [`limits::AUDIT_QUEUE_EVENTS`] records and [`limits::AUDIT_QUEUE_BYTES`] wait. Several batches are under way at once, so that a
//! service may be far away. A batch that it does not take is sent again a few times. What comes when the queue is full, and what was refused
//! to the end, is dropped and counted.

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
    /// Answered when everything before was sent, or given up.
    Flush(oneshot::Sender<()>),
}

/// The way to the service.
pub struct Webhook {
    queue: mpsc::Sender<Message>,
    waiting: Arc<AtomicUsize>,
    lost: Counter,
}

/// The sending half, to be run.
pub struct Sending {
    events: mpsc::Receiver<Message>,
    courier: Arc<Courier>,
}

/// Carries batches to the service.
struct Courier {
    service: Endpoint,
    waiting: Arc<AtomicUsize>,
    lost: Counter,
}

impl Webhook {
    /// Reads a kubeconfig. Records are sent once [`Sending::run`] runs.
    pub(crate) fn open(path: &Path, lost: Counter) -> Result<(Self, Sending), String> {
        let service = Endpoint::read(path)?;
        let (queue, events) = mpsc::channel(limits::AUDIT_QUEUE_EVENTS);
        let waiting = Arc::new(AtomicUsize::new(0));
        let courier = Courier { service, waiting: waiting.clone(), lost: lost.clone() };
        Ok((Self { queue, waiting, lost }, Sending { events, courier: Arc::new(courier) }))
    }

    /// Hands over a record, without waiting.
    pub fn send(&self, line: Bytes) {
        let length = line.len();
        let is_full = self.waiting.fetch_add(length, Ordering::Relaxed) + length > limits::AUDIT_QUEUE_BYTES;
        if is_full || self.queue.try_send(Message::Line(line)).is_err() {
            self.waiting.fetch_sub(length, Ordering::Relaxed);
            self.lost.inc();
        }
    }

    /// Waits until everything is sent, or the time is over.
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

impl Sending {
    /// Sends batches until there is nobody left who hands over records.
    pub async fn run(mut self) {
        let mut under_way = JoinSet::new();
        while let Some((batch, flush)) = self.next().await {
            let courier = Arc::clone(&self.courier);
            under_way.spawn(async move { courier.deliver(&batch).await });
            let rest = if flush.is_some() { 0 } else { limits::AUDIT_SENDS_PARALLEL - 1 };
            while under_way.len() > rest {
                under_way.join_next().await;
            }
            // Who waits for it may have given up.
            flush.map(|flush| flush.send(()));
        }
        under_way.join_all().await;
    }

    /// The next records that go together, and who waits for them. `None` when there will be no more.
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

impl Courier {
    async fn deliver(&self, batch: &[Bytes]) {
        if batch.is_empty() {
            return;
        }
        if let Err(why) = self.try_often(list(batch)).await {
            self.lost.inc_by(batch.len() as u64);
            let host = self.service.host();
            tracing::error!(host, lost = batch.len(), why, "the audit webhook did not accept events");
        }
        self.waiting.fetch_sub(batch.iter().map(Bytes::len).sum(), Ordering::Relaxed);
    }

    async fn try_often(&self, body: Bytes) -> Result<(), String> {
        let mut pause = limits::AUDIT_RETRY_PAUSE;
        let mut tries = 1;
        loop {
            let sent = tokio::time::timeout(limits::AUDIT_SEND_TIMEOUT, self.service.post(body.clone()));
            let sent = match sent.await {
                Ok(Ok((code, _))) if code.is_success() => Ok(()),
                Ok(Ok((code, _))) => Err(format!("it answered {code}")),
                Ok(Err(why)) => Err(why),
                Err(_) => Err("no answer in time".to_owned()),
            };
            if sent.is_ok() || tries >= limits::AUDIT_ATTEMPTS_MAX {
                return sent;
            }
            tokio::time::sleep(pause).await;
            pause *= 2;
            tries += 1;
        }
    }
}

/// An `EventList` of lines that are events.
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

    /// A service that refuses the first requests and hands on the others, with the token that came with them.
    struct Taker {
        webhook: Webhook,
        sending: Sending,
        arrived: mpsc::Receiver<(String, Value)>,
        _dir: tempfile::TempDir,
    }

    async fn taker(refusals: usize) -> Taker {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let (taken, arrived) = mpsc::channel(100);
        let refusals = Arc::new(AtomicUsize::new(refusals));
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (taken, refusals) = (taken.clone(), refusals.clone());
                let answer = service_fn(move |request: Request<Incoming>| {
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
                let served =
                    hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), answer);
                tokio::spawn(served);
            }
        });
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("webhook");
        let config = format!("{{clusters: [{{name: c, cluster: {{server: 'http://127.0.0.1:{port}/audit'}}}}], current-context: x,
            contexts: [{{name: x, context: {{cluster: c, user: u}}}}], users: [{{name: u, user: {{token: abc}}}}]}}");
        std::fs::write(&path, config).unwrap();
        let (webhook, sending) = Webhook::open(&path, Counter::default()).unwrap();
        Taker { webhook, sending, arrived, _dir: dir }
    }

    #[tokio::test]
    async fn records_arrive_in_batches_and_again_after_a_failure() {
        let Taker { webhook, sending, mut arrived, _dir } = taker(1).await;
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
    async fn a_server_that_stops_waits_until_all_is_sent() {
        let Taker { webhook, sending, mut arrived, _dir } = taker(0).await;
        tokio::spawn(sending.run());
        let count = limits::AUDIT_BATCH_EVENTS_MAX * 2 + 1;
        (0..count).for_each(|n| webhook.send(format!("{{\"n\":{n}}}").into()));
        // A flush gives up before the last, incomplete batch is due, so only the flush can have sent that.
        const { assert!(limits::AUDIT_FLUSH_TIMEOUT.as_millis() < limits::AUDIT_BATCH_WAIT_MAX.as_millis()) };
        webhook.flush().await;
        let mut found = 0;
        while let Ok((_, list)) = arrived.try_recv() {
            found += list["items"].as_array().unwrap().len();
        }
        assert_eq!((found, webhook.waiting.load(Ordering::Relaxed)), (count, 0));
    }
}
