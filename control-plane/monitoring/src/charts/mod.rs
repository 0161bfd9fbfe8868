//! A day of CPU, memory, network, restarts and requests for nodes, workloads and pods.
//!
//! ```text
//!   each minute:  /stats/summary of each node --+
//!                 pods in the watch cache ------+--> round (pure) --> day (fixed budget) <--> one file
//!                                                         |              |
//!                                            /kontiki/v1/usage     /kontiki/v1/charts/... <-- Prometheus, if it answers
//! ```
//!
//! Every server keeps a day of its own, outside Raft. No leader is involved, so a change of leader loses nothing. A server that was down has a
//! gap, and a new one begins empty.
//!
//! The budget is shared out after each round: the more series there are, the longer their steps, from one minute to two hours. Besides it, a
//! few hundred bytes are held for each pod that runs. This is no time series database: there are no labels, no queries and no alerts.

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
use http_body_util::BodyExt as _;
use jiff::Timestamp;
use parking_lot::Mutex;
use registry::Encoded;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use self::{
    day::Day,
    round::{NodeMemory, Round},
    summary::Summary,
};
pub use self::{
    round::{NodeUsage, Usage, VolumeUsage},
    summary::Fill,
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
    /// Answers `/kontiki/v1/charts` and `/kontiki/v1/usage`.
    pub fn serve(&self, access: &Access, prometheus: Prometheus) {
        let of_object = service::OfObject { charts: self.clone(), access: access.clone(), prometheus };
        access.serve("charts", Arc::new(of_object));
        access.serve("usage", Arc::new(service::OfCluster { charts: self.clone(), access: access.clone() }));
    }

    /// What nodes and volumes used in the last round. Nobody's rights are checked.
    pub fn usage(&self) -> Arc<Usage> {
        self.0.usage.lock().clone()
    }

    /// Samples until `shutdown`. With a `file`, the day outlasts a restart.
    pub fn run(
        self,
        access: Access,
        file: Option<PathBuf>,
        shutdown: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        async move {
            let minute = minute(Timestamp::now().as_second());
            // Requests take the lock on async threads, so it is not held while the disk is read.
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
        let began = Instant::now();
        let mut ticks = tokio::time::interval_at(began + limits::FIRST_ROUND, limits::ROUND);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let (mut nodes, mut phase_s) = (HashMap::new(), None);
        for number in 1_u32.. {
            ticks.tick().await;
            // Rounds count as in the middle of their minute, so that a late one is not taken for the next.
            let now_s = Timestamp::now().as_second();
            let round = Round::new(minute(now_s - *phase_s.get_or_insert(now_s % 60) + 30));
            let round = self.ask_all(access, round, &mut nodes, began).await;
            let usage = round.end(&mut self.0.day.lock(), Timestamp::now().as_second());
            *self.0.usage.lock() = Arc::new(usage);
            if number.is_multiple_of(limits::SAVE_ROUNDS) {
                self.with_file(file, "written", Day::save).await;
            }
        }
    }

    async fn ask_all(
        &self,
        access: &Access,
        mut round: Round,
        memories: &mut HashMap<String, NodeMemory>,
        began: Instant,
    ) -> Round {
        let cached =
            |resource: &str| access.registry().cached(&GroupVersionResource::new("", "v1", resource));
        // Without the pods, the next round would take all that they ever used for that of one minute.
        let Some(nodes) = cached("pods").and(cached("nodes")) else { return round };
        memories.retain(|name, _| nodes.get("", name).is_some());
        let mut nodes: Vec<Arc<Encoded>> = nodes.iter().cloned().collect();
        // Nodes that do not answer must not use up the time of the others. They take turns in what is left.
        nodes.sort_by_cached_key(|node| memories.get(&node.name).and_then(|memory| memory.failed_at));
        let deadline = Instant::now() + limits::ASKING_MAX;
        let asks: Vec<_> = nodes.into_iter().map(|node| ask(access, node, deadline)).collect();
        let mut answers = stream::iter(asks).buffer_unordered(limits::NODES_PARALLEL);
        while let Some((node, answer)) = answers.next().await {
            let memory = memories.entry(node.name.clone()).or_default();
            if let Some(answer) = &answer {
                memory.failed_at = answer.is_err().then(Instant::now);
            }
            let pods = cached("pods").map(|pods| running(&pods.on_node(&node.name))).unwrap_or_default();
            let (summary, now_s) = (answer.and_then(Result::ok), began.elapsed().as_secs_f64());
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
                warn!(%error, "the file of the charts could not be {done}");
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

/// `None` if the node was not asked.
async fn ask(
    access: &Access,
    node: Arc<Encoded>,
    deadline: Instant,
) -> (Arc<Encoded>, Option<Result<Summary, Status>>) {
    if Instant::now() > deadline || node.labels.iter().any(|(key, _)| key == "kontiki.io/simulated") {
        return (node, None);
    }
    let answer = tokio::time::timeout(limits::NODE_TIMEOUT, summary(access, &node.name).boxed()).await;
    let answer = answer.unwrap_or_else(|_| Err(Status::timeout("its agent does not answer")));
    if let Err(why) = &answer {
        debug!(node = node.name, %why, "what a node uses is not known");
    }
    (node, Some(answer))
}

async fn summary(access: &Access, node: &str) -> Result<Summary, Status> {
    let request = http::Request::get("/stats/summary").body(Bytes::new()).map_err(Status::internal)?;
    let answer = access.node(node, request).await?;
    if !answer.status().is_success() {
        return Err(Status::internal(format!("the agent answered {}", answer.status())));
    }
    let (mut body, mut bytes) = (answer.into_body(), Vec::new());
    while let Some(frame) = body.frame().await {
        bytes.extend_from_slice(&frame.map_err(Status::internal)?.into_data().unwrap_or_default());
        if bytes.len() > limits::SUMMARY_BYTES_MAX {
            return Err(Status::internal("the agent's answer is too long"));
        }
    }
    Summary::parse(&bytes)
}
