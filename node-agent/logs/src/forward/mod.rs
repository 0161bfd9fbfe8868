//! Sends every line of the archive to a receiver, at least once (invariant L3).
//!
//! The archive is the queue: a forwarder holds one batch in memory, and a position in each file.

mod batch;
mod bulk;
mod delivery;
mod otlp;
mod receiver;

use std::{
    path::PathBuf,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use async_recursion::async_recursion as boxed;
use jiff::Timestamp;
use prometheus_text::{Format, Kind, Page};
use tokio_util::sync::CancellationToken;

use self::{
    batch::Batch,
    delivery::{Counts, Delivery},
    receiver::Http,
};
use crate::{Archive, limits};

/// The log forwarding protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// OTLP over HTTP, in protobuf.
    Otlp = 0,
    /// The bulk API of Elasticsearch and OpenSearch.
    Elasticsearch = 1,
}

impl Protocol {
    fn name(self) -> &'static str {
        match self {
            Self::Otlp => "otlp",
            Self::Elasticsearch => "elasticsearch",
        }
    }
}

/// A log forwarding destination. The header and CA files are reloaded after every failure.
#[derive(Clone, Debug)]
pub struct Destination {
    /// The receiver's protocol.
    pub protocol: Protocol,
    /// The receiver's URL. The path defaults to `/v1/logs` or `/kontiki-logs/_bulk`.
    pub url: String,
    /// A file of HTTP headers, one per line, such as `Authorization: Bearer TOKEN`.
    pub headers: Option<PathBuf>,
    /// PEM CA bundle for verifying the receiver. Defaults to the system CAs.
    pub ca: Option<PathBuf>,
}

/// The destination URL is invalid.
#[derive(Debug, thiserror::Error)]
#[error(
    "the log forwarding URL must begin with http:// or https://, and credentials belong in the headers file"
)]
pub struct Error;

/// Forwards the lines of an archive to one destination.
pub struct Forwarder {
    archive: Arc<Archive>,
    node: String,
    protocol: Protocol,
    receiver: Http,
    counts: Counts,
}

impl Forwarder {
    /// Creates a forwarder. At most one may run per archive and protocol. Fails if the URL is invalid.
    pub fn new(archive: Arc<Archive>, node: &str, destination: Destination) -> Result<Self, Error> {
        let protocol = destination.protocol;
        let receiver = Http::new(destination, node)?;
        Ok(Self { archive, node: node.to_owned(), protocol, receiver, counts: Counts::default() })
    }

    /// Forwards until shutdown.
    #[boxed]
    pub async fn run(self: Arc<Self>, shutdown: CancellationToken) {
        let forward = async {
            let mut turn = String::new();
            loop {
                if !self.forward_batch(&mut turn).await {
                    tokio::time::sleep(limits::FORWARD_POLL).await;
                }
            }
        };
        shutdown.run_until_cancelled(Box::pin(forward)).await;
        let archive = Arc::clone(&self.archive);
        // Ignore errors: if the forwarding positions are not saved, some lines are merely sent twice.
        let _ = tokio::task::spawn_blocking(move || archive.save_positions()).await;
    }

    /// Appends the forwarders' metrics in Prometheus text format.
    pub fn write_metrics(forwarders: &[Arc<Self>], text: &mut String) {
        if forwarders.is_empty() {
            return;
        }
        let mut page = Page::new(Format::Plain);
        let mut write = |name: &str, kind: Kind, help: &str, value: fn(&Self) -> u64| {
            let name = format!("kontiki_logs_forward_{name}");
            let mut family = page.family(&name, kind, help);
            for forwarder in forwarders {
                family.value(&[("protocol", forwarder.protocol.name())], value(forwarder) as f64);
            }
        };
        write("lag_bytes", Kind::Gauge, "Bytes of logs not yet forwarded.", Self::lag_bytes);
        write("lines_total", Kind::Counter, "Lines accepted by the receiver.", |of| {
            of.counts.sent.load(Relaxed)
        });
        write("failures_total", Kind::Counter, "Requests that failed.", |of| {
            of.counts.failures.load(Relaxed)
        });
        write(
            "refused_lines_total",
            Kind::Counter,
            "Lines dropped because the receiver rejected them.",
            |of| of.counts.refused.load(Relaxed),
        );
        write(
            "lost_bytes_total",
            Kind::Counter,
            "Bytes of logs removed or corrupted before they were forwarded.",
            |of| of.archive.lost_bytes(of.protocol).load(Relaxed),
        );
        text.push_str(&page.end());
    }

    /// Delivers the next batch, retrying indefinitely. `turn` is the pod served last. Returns whether more
    /// lines are pending.
    pub(crate) async fn forward_batch(&self, turn: &mut String) -> bool {
        let (archive, protocol, after) = (Arc::clone(&self.archive), self.protocol, turn.clone());
        let read =
            tokio::task::spawn_blocking(move || Batch::read(&archive, protocol, &after, Timestamp::now()));
        let Ok(Batch { entries, ends, has_more }) = read.await else { return false };
        Delivery::new(&self.receiver, &self.counts, &self.node).deliver(entries).await;
        for (pod, name, offset) in ends {
            self.archive.mark_sent(protocol, &pod, &name, offset);
            *turn = pod;
        }
        has_more
    }

    fn lag_bytes(&self) -> u64 {
        self.archive.with_index(|pods| {
            let segments = pods.values().flat_map(|pod| pod.segments.values());
            segments.map(|segment| segment.bytes.saturating_sub(segment.sent[self.protocol as usize])).sum()
        })
    }
}
