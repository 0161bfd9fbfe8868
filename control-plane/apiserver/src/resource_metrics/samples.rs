//! The last two looks at each node that somebody asks about.

use std::{collections::HashMap, sync::Arc};

use api::Status;
use http::Method;
use http_body_util::{BodyExt as _, Limited};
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

/// What is known of the nodes. Whoever asks first looks, and others wait for what is seen.
pub struct Samples {
    nodes: Mutex<HashMap<String, Arc<tokio::sync::Mutex<NodeSamples>>>>,
    looks: Semaphore,
}

/// What is known of one node.
#[derive(Default)]
struct NodeSamples {
    before: Option<Arc<Sample>>,
    last: Option<Arc<Sample>>,
    looked_at: Option<Instant>,
}

impl Default for Samples {
    fn default() -> Self {
        Self { nodes: Mutex::default(), looks: Semaphore::new(limits::USAGE_NODES_PARALLEL) }
    }
}

impl Samples {
    /// Two looks at a node, the last of them recent; `None` when its agent does not answer.
    pub(super) async fn of(&self, metrics: &ResourceMetrics, node: &str) -> Option<Window> {
        let known = Arc::clone(self.nodes.lock().entry(node.to_owned()).or_default());
        let mut known = known.lock().await;
        let age = known.looked_at.map(|at| at.elapsed());
        if age.is_none_or(|age| age >= limits::USAGE_AGE_MAX) {
            let recent = known.last.take().filter(|_| age.is_some_and(|age| age <= limits::USAGE_WINDOW_MAX));
            let (before, last) = self.look_again(metrics, node, recent).await;
            *known = NodeSamples { before, last, looked_at: Some(Instant::now()) };
        }
        Some(Window { before: known.before.clone()?, last: known.last.clone()? })
    }

    /// Drops what is too old to measure from.
    pub(super) fn forget_old(&self) {
        let is_recent =
            |known: &NodeSamples| known.looked_at.is_some_and(|at| at.elapsed() <= limits::USAGE_WINDOW_MAX);
        self.nodes.lock().retain(|_, known| {
            Arc::strong_count(known) > 1 || known.try_lock().is_ok_and(|known| is_recent(&known))
        });
    }

    /// Looks once, or twice when there is nothing recent to compare with.
    async fn look_again(
        &self,
        metrics: &ResourceMetrics,
        node: &str,
        recent: Option<Arc<Sample>>,
    ) -> (Option<Arc<Sample>>, Option<Arc<Sample>>) {
        let before = match recent {
            Some(recent) => recent,
            None => {
                let Some(first) = self.look(metrics, node).await else { return (None, None) };
                tokio::time::sleep(limits::USAGE_FIRST_WINDOW).await;
                first
            }
        };
        (Some(before), self.look(metrics, node).await)
    }

    async fn look(&self, metrics: &ResourceMetrics, node: &str) -> Option<Arc<Sample>> {
        let _slot = self.looks.acquire().await.expect("the semaphore is never closed");
        let answer = tokio::time::timeout(limits::USAGE_TIMEOUT, ask(metrics, node)).await;
        match answer.unwrap_or_else(|_| Err(Status::timeout("its agent does not answer"))) {
            Ok(text) => Some(Arc::new(exposition::parse(&text))),
            Err(why) => {
                tracing::debug!(node, %why, "what a node uses is not known");
                None
            }
        }
    }
}

async fn ask(metrics: &ResourceMetrics, name: &str) -> Result<String, Status> {
    let address = node::locate(&metrics.registry, name).await?;
    let mut sender = metrics.nodes.connect(&address, None).await?;
    let request = tunnel::request(Method::GET, "/metrics/resource", &address.ip.to_string())?;
    let answer = node::send(&mut sender, request).await?;
    if !answer.status().is_success() {
        return Err(Status::internal(format!("the agent answered {}", answer.status())));
    }
    let body = Limited::new(answer.into_body(), limits::USAGE_BYTES_MAX).collect().await;
    let body = body.map_err(|why| Status::internal(format!("reading its metrics: {why}")))?.to_bytes();
    Ok(String::from_utf8_lossy(&body).into_owned())
}
