//! A cache of the last two scrapes of each requested node.

use std::{collections::HashMap, sync::Arc};

use api::Status;
use http::Method;
use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::Instant};

use super::{
    ResourceMetrics,
    exposition::{self, Sample},
    usage::Window,
};
use crate::{
    connect::{node, tunnel},
    limits,
};

/// Cached samples by node. Concurrent callers share one scrape.
pub struct Samples {
    nodes: Mutex<HashMap<String, Arc<tokio::sync::Mutex<NodeSamples>>>>,
    scrapes: Semaphore,
}

/// The last two samples of one node.
#[derive(Default)]
struct NodeSamples {
    before: Option<Arc<Sample>>,
    last: Option<Arc<Sample>>,
    scraped_at: Option<Instant>,
}

impl Default for Samples {
    fn default() -> Self {
        Self { nodes: Mutex::default(), scrapes: Semaphore::new(limits::USAGE_NODES_PARALLEL) }
    }
}

impl Samples {
    /// Returns the last two samples of a node, refreshing them if stale. Returns `None` if a scrape failed.
    pub(super) async fn of(&self, metrics: &ResourceMetrics, node: &str) -> Option<Window> {
        let known = Arc::clone(self.nodes.lock().entry(node.to_owned()).or_default());
        let mut known = known.lock().await;
        let age = known.scraped_at.map(|at| at.elapsed());
        if age.is_none_or(|age| age >= limits::USAGE_AGE_MAX) {
            let recent = known.last.take().filter(|_| age.is_some_and(|age| age <= limits::USAGE_WINDOW_MAX));
            let (before, last) = self.refresh(metrics, node, recent).await;
            *known = NodeSamples { before, last, scraped_at: Some(Instant::now()) };
        }
        Some(Window { before: known.before.clone()?, last: known.last.clone()? })
    }

    /// Evicts samples that are too old to compute a rate from.
    pub(super) fn forget_old(&self) {
        let is_recent =
            |known: &NodeSamples| known.scraped_at.is_some_and(|at| at.elapsed() <= limits::USAGE_WINDOW_MAX);
        self.nodes.lock().retain(|_, known| {
            Arc::strong_count(known) > 1 || known.try_lock().is_ok_and(|known| is_recent(&known))
        });
    }

    /// Scrapes a node once, or twice if there is no recent sample to compare with.
    async fn refresh(
        &self,
        metrics: &ResourceMetrics,
        node: &str,
        recent: Option<Arc<Sample>>,
    ) -> (Option<Arc<Sample>>, Option<Arc<Sample>>) {
        let before = match recent {
            Some(recent) => recent,
            None => {
                let Some(first) = self.scrape(metrics, node).await else { return (None, None) };
                tokio::time::sleep(limits::USAGE_FIRST_WINDOW).await;
                first
            }
        };
        (Some(before), self.scrape(metrics, node).await)
    }

    async fn scrape(&self, metrics: &ResourceMetrics, node: &str) -> Option<Arc<Sample>> {
        let _slot = self.scrapes.acquire().await.expect("the semaphore is never closed");
        let response = tokio::time::timeout(limits::USAGE_TIMEOUT, fetch(metrics, node)).await;
        match response.unwrap_or_else(|_| Err(Status::timeout("the request to the node agent timed out"))) {
            Ok(text) => Some(Arc::new(exposition::parse(&text))),
            Err(why) => {
                tracing::debug!(node, %why, "failed to scrape the node's resource metrics");
                None
            }
        }
    }
}

async fn fetch(metrics: &ResourceMetrics, name: &str) -> Result<String, Status> {
    let address = node::locate(&metrics.registry, name).await?;
    let mut sender = metrics.nodes.connect(&address, None).await?;
    let request = tunnel::request(Method::GET, "/metrics/resource", &address.ip.to_string())?;
    let response = node::send(&mut sender, request).await?;
    if !response.status().is_success() {
        return Err(Status::internal(format!("the node agent returned {}", response.status())));
    }
    let body = http_client::read(response.into_body(), limits::USAGE_BYTES_MAX).await;
    let body = body.map_err(|why| Status::internal(format!("reading the node's metrics: {why}")))?;
    Ok(String::from_utf8_lossy(&body).into_owned())
}
