//! 24-hour charts of CPU, memory, network traffic, restarts and resource requests for nodes, workloads and
//! pods.
//!
//! ```text
//!   each minute:  /stats/summary of each node --+
//!                 pods in the watch cache ------+--> round (pure) --> day (fixed budget) <--> one file
//!                                                         |              |
//!                                            /kontiki/v1/usage     /kontiki/v1/charts/... <-- Prometheus, if available
//! ```
//!
//! Each server stores its own samples outside Raft, so a leader change loses nothing. Downtime leaves a gap,
//! and a new server starts empty.
//!
//! The memory budget is redistributed after each round: the more series there are, the coarser their
//! resolution, from one minute to two hours. Each running pod uses a few hundred bytes outside the budget.
//! This is not a time series database: it has no labels, queries or alerts.

mod day;
mod limits;
mod pod;
mod queries;
mod round;
mod series;
mod service;
mod summary;

use std::{
    collections::HashMap,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use api::{GroupVersionResource, Status};
use apiserver::endpoint::Access;
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream};
use jiff::Timestamp;
use parking_lot::Mutex;
use registry::Encoded;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use self::{
    day::Day,
    round::{NodeState, Round},
    summary::Summary,
};
pub use self::{
    round::{NodeUsage, Usage, VolumeUsage},
    summary::FilesystemUsage,
};
use crate::Prometheus;

/// The charts of one server. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Charts(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    day: Mutex<Day>,
    usage: Mutex<Arc<Usage>>,
}

impl Charts {
    /// Registers the `/kontiki/v1/charts` and `/kontiki/v1/usage` endpoints.
    pub fn serve(&self, access: &Access, prometheus: Prometheus) {
        let of_object = service::ChartService { charts: self.clone(), access: access.clone(), prometheus };
        access.serve("charts", Arc::new(of_object));
        access
            .serve("usage", Arc::new(service::UsageService { charts: self.clone(), access: access.clone() }));
    }

    /// Returns node and volume usage from the last round. Performs no authorization.
    pub fn usage(&self) -> Arc<Usage> {
        self.0.usage.lock().clone()
    }

    /// Collects samples until `shutdown`. If `file` is set, they persist across restarts.
    pub fn run(
        self,
        access: Access,
        file: Option<PathBuf>,
        shutdown: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        async move {
            let minute = minute(Timestamp::now().as_second());
            // Do not hold the lock during disk I/O, because request handlers acquire it on async threads.
            let load = move |day: &Mutex<Day>, file: &Path| {
                let mut loaded = Day::default();
                let outcome = loaded.load(file, minute);
                *day.lock() = loaded;
                outcome
            };
            self.with_file(file.as_deref(), "read", load).await;
            shutdown.run_until_cancelled(self.sample(&access, file.as_deref()).boxed()).await;
            if self.usage().time.is_some() {
                self.with_file(file.as_deref(), "written", Day::save).await;
            }
        }
        .boxed()
    }

    async fn sample(&self, access: &Access, file: Option<&Path>) {
        let started = Instant::now();
        let mut ticks = tokio::time::interval_at(started + limits::FIRST_ROUND, limits::ROUND);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let (mut nodes, mut phase_s) = (HashMap::new(), None);
        for number in 1_u32.. {
            ticks.tick().await;
            // Offset the clock so that an on-time sampling round falls in the middle of a minute. A slightly
            // late round then still counts toward the same minute.
            let now_s = Timestamp::now().as_second();
            let round = Round::new(minute(now_s - *phase_s.get_or_insert(now_s % 60) + 30));
            let round = self.scrape_all(access, round, &mut nodes, started).await;
            // This visits every series, which would delay API requests in a large cluster.
            let shared = self.0.clone();
            let end = move || round.end(&mut shared.day.lock(), Timestamp::now().as_second());
            let usage = match tokio::task::spawn_blocking(end).await {
                Ok(usage) => usage,
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                Err(_shutting_down) => return,
            };
            *self.0.usage.lock() = Arc::new(usage);
            if number.is_multiple_of(limits::SAVE_ROUNDS) {
                self.with_file(file, "written", Day::save).await;
            }
        }
    }

    async fn scrape_all(
        &self,
        access: &Access,
        mut round: Round,
        memories: &mut HashMap<String, NodeState>,
        started: Instant,
    ) -> Round {
        let cached =
            |resource: &str| access.registry().cached(&GroupVersionResource::new("", "v1", resource));
        // Skip this round if the caches are not ready. Sampling without the pod cache would make the next
        // round attribute each pod's lifetime usage to one minute.
        let Some(nodes) = cached("pods").and(cached("nodes")) else { return round };
        memories.retain(|name, _| nodes.get("", name).is_some());
        let mut nodes: Vec<Arc<Encoded>> = nodes.iter().cloned().collect();
        // Scrape unresponsive nodes last and in rotation, so that they cannot starve the others.
        nodes.sort_by_cached_key(|node| memories.get(&node.name).and_then(|memory| memory.failed_at));
        let deadline = Instant::now() + limits::SCRAPE_TIME_MAX;
        let scrapes: Vec<_> = nodes.into_iter().map(|node| scrape(access, node, deadline)).collect();
        let mut responses = stream::iter(scrapes).buffer_unordered(limits::NODES_PARALLEL);
        while let Some((node, response)) = responses.next().await {
            let memory = memories.entry(node.name.clone()).or_default();
            if let Some(response) = &response {
                memory.failed_at = response.is_err().then(Instant::now);
            }
            let pods = cached("pods").map(|pods| running(&pods.on_node(&node.name))).unwrap_or_default();
            let (summary, now_s) = (response.and_then(Result::ok), started.elapsed().as_secs_f64());
            round.add(&mut self.0.day.lock(), (&node.name, memory), &pods, summary.as_ref(), now_s);
            tokio::task::yield_now().await;
        }
        round
    }

    async fn with_file(
        &self,
        file: Option<&Path>,
        done: &'static str,
        work: impl FnOnce(&Mutex<Day>, &Path) -> io::Result<()> + Send + 'static,
    ) {
        let Some(file) = file.map(Path::to_owned) else { return };
        let shared = self.0.clone();
        match tokio::task::spawn_blocking(move || work(&shared.day, &file)).await {
            Ok(Err(error)) if error.kind() != io::ErrorKind::NotFound => {
                warn!(%error, "the charts file could not be {done}");
            }
            _ => {}
        }
    }
}

fn minute(unix_s: i64) -> u32 {
    u32::try_from(unix_s / 60).unwrap_or(0)
}

fn running(pods: &registry::Snapshot) -> Vec<Arc<Encoded>> {
    let has_ended = |pod: &Encoded| matches!(pod.fields.get("status.phase"), Some("Succeeded" | "Failed"));
    pods.iter().filter(|pod| !has_ended(pod)).cloned().collect()
}

/// Fetches a node's summary. The result is `None` if the node was skipped.
async fn scrape(
    access: &Access,
    node: Arc<Encoded>,
    deadline: Instant,
) -> (Arc<Encoded>, Option<Result<Summary, Status>>) {
    if Instant::now() > deadline || node.labels.iter().any(|(key, _)| key == "kontiki.io/simulated") {
        return (node, None);
    }
    let response = tokio::time::timeout(limits::NODE_TIMEOUT, summary(access, &node.name).boxed()).await;
    let response = response.unwrap_or_else(|_| Err(Status::timeout("the agent did not respond")));
    if let Err(why) = &response {
        debug!(node = node.name, %why, "failed to scrape node usage");
    }
    (node, Some(response))
}

async fn summary(access: &Access, node: &str) -> Result<Summary, Status> {
    let request = http::Request::get("/stats/summary").body(Bytes::new()).map_err(Status::internal)?;
    let response = access.node(node, request).await?;
    if !response.status().is_success() {
        return Err(Status::internal(format!("the agent returned {}", response.status())));
    }
    let body = http_client::read(response.into_body(), limits::SUMMARY_BYTES_MAX).await;
    Summary::parse(&body.map_err(Status::internal)?)
}
