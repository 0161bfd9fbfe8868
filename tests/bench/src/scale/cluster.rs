//! A control plane with simulated nodes, and API operations on it.

use std::{
    cell::Cell,
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::{Context, bail, ensure};
use api::{
    Status,
    objects::{Objects, PatchType, Target, WatchEvent, WatchOptions, WriteOptions},
    status::Reason,
};
use bytes::Bytes;
use futures::TryStreamExt as _;
use harness::process::Process;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::{
    nodes,
    rest::Rest,
    workloads::{Kind, Workload},
};
use crate::{
    limits::{CLUSTER_MAX, CONVERGE_MAX, CONVERGE_POLL},
    process,
    servers::{Program, Server},
};

/// The cluster's processes, which are killed on drop.
pub(super) struct Cluster {
    pub(super) nodes: usize,
    /// The processes that run the simulated nodes. The first runs 90% of the nodes. The second runs the other
    /// 10%, if that is at least one node, and is paused by the node-loss step. Any others run nodes that were
    /// added later.
    pub(super) fleets: Vec<Process>,
    pub(super) server: Server,
    pub(super) api: Rest,
    serial: Cell<usize>,
}

impl Cluster {
    /// Starts the control plane and the nodes, and waits until all are ready.
    pub(super) async fn start(
        program: &Program,
        servers: usize,
        nodes: usize,
        watchers: usize,
    ) -> anyhow::Result<Self> {
        let server = Server::start_replicated(program, servers, false).await?;
        let most = nodes - nodes / 10;
        let fleets = [0..most, most..nodes].into_iter().filter(|range| !range.is_empty());
        let fleets =
            fleets.map(|range| nodes::spawn(program, &server, range, watchers)).collect::<Result<_, _>>()?;
        let api = Rest::new(&server.addresses, server.target.tls.as_ref());
        let cluster = Self { nodes, fleets, server, api, serial: Cell::new(0) };
        cluster.all_nodes_ready().await?;
        Ok(cluster)
    }

    /// Adds nodes up to a total of `nodes`, and waits until all are ready.
    pub(super) async fn grow(&mut self, program: &Program, nodes: usize) -> anyhow::Result<()> {
        self.fleets.push(nodes::spawn(program, &self.server, self.nodes..nodes, 0)?);
        self.nodes = nodes;
        self.all_nodes_ready().await
    }

    pub(super) fn stop(mut self) -> anyhow::Result<()> {
        for fleet in &mut self.fleets {
            ensure!(!fleet.has_exited()?, "the simulated nodes have exited: {}", fleet.log_tail());
        }
        Ok(())
    }

    /// Kills the server, starts it again and waits until it is ready.
    pub(super) async fn restart(&mut self) -> anyhow::Result<()> {
        self.server.restart()?;
        let target = self.server.target.clone();
        self.server.wait_for(&target, &["/readyz"]).await.map(drop)
    }

    /// CPU time of the control plane so far.
    pub(super) fn cpu(&self) -> anyhow::Result<Duration> {
        process::cpu_of(&self.server.pids())
    }

    /// Measures the control plane's average CPU usage, in cores, over the next `period`.
    pub(super) async fn cores(&self, period: Duration) -> anyhow::Result<f64> {
        let (before, begin) = (self.cpu()?, Instant::now());
        sleep(period).await;
        Ok((self.cpu()? - before).div_duration_f64(begin.elapsed()))
    }

    /// Waits until the CPU usage stops falling from one `period` to the next.
    pub(super) async fn settle(&self, period: Duration) -> anyhow::Result<()> {
        let (mut before, begin) = (f64::INFINITY, Instant::now());
        while begin.elapsed() < CLUSTER_MAX {
            let now = self.cores(period).await?;
            if now > before * 0.8 {
                break;
            }
            before = now;
        }
        Ok(())
    }

    /// Counts the nodes that are ready and untainted.
    pub(super) async fn ready_nodes(&self) -> anyhow::Result<usize> {
        let is_ready = |node: &[u8]| {
            let node = parse(node).unwrap_or_default();
            let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
            node["spec"]["taints"][0].is_null()
                && conditions.any(|one| one["type"] == "Ready" && one["status"] == "True")
        };
        let (scope, all) = (Kind::Node.target("", "").scope, Default::default());
        let nodes = retry(|| self.api.list(&scope, &all)).await?;
        Ok(nodes.items.iter().filter(|node| is_ready(node)).count())
    }

    /// Maps each ready node to the last transition time of its `Ready` condition.
    pub(super) async fn ready_since(&self) -> anyhow::Result<BTreeMap<String, Value>> {
        let read = |node: &[u8]| {
            let node = parse(node).ok()?;
            let mut conditions = node["status"]["conditions"].as_array()?.iter();
            let ready = conditions.find(|one| one["type"] == "Ready" && one["status"] == "True")?;
            Some((node["metadata"]["name"].as_str()?.to_owned(), ready["lastTransitionTime"].clone()))
        };
        let (scope, all) = (Kind::Node.target("", "").scope, Default::default());
        let nodes = retry(|| self.api.list(&scope, &all)).await?;
        Ok(nodes.items.iter().filter_map(|node| read(node)).collect())
    }

    /// When each node last renewed its Lease.
    pub(super) async fn renewals(&self) -> anyhow::Result<BTreeMap<String, Value>> {
        let read = |lease: &[u8]| {
            let lease = parse(lease).ok()?;
            Some((lease["metadata"]["name"].as_str()?.to_owned(), lease["spec"]["renewTime"].clone()))
        };
        let (scope, all) = (Kind::Lease.target("kube-node-lease", "").scope, Default::default());
        let leases = retry(|| self.api.list(&scope, &all)).await?;
        Ok(leases.items.iter().filter_map(|lease| read(lease)).collect())
    }

    /// Waits for as long as the number of ready nodes keeps growing.
    pub(super) async fn all_nodes_ready(&self) -> anyhow::Result<()> {
        let (mut most, mut since) = (0, Instant::now());
        loop {
            match self.ready_nodes().await? {
                ready if ready == self.nodes => return Ok(()),
                ready if ready > most => (most, since) = (ready, Instant::now()),
                ready => ensure!(since.elapsed() < CONVERGE_MAX, "only {ready} nodes have become ready"),
            }
            sleep(CONVERGE_POLL.1).await;
        }
    }

    /// Returns a unique name.
    pub(super) fn fresh_name(&self) -> String {
        format!("probe-{}", self.serial.replace(self.serial.get() + 1))
    }

    /// Creates a namespace, and waits until pods can be created in it.
    pub(super) async fn create_namespace(&self, name: &str) -> anyhow::Result<()> {
        self.create(Kind::Namespace.object("", name, json!({}))).await?;
        let account = Kind::ServiceAccount.target(name, "default");
        until("a service account", async || Ok(self.get(&account).await?.is_some())).await
    }

    pub(super) async fn delete_namespace(&self, name: &str) -> anyhow::Result<()> {
        let target = Kind::Namespace.target("", name);
        self.delete(&target).await?;
        until("a namespace to be deleted", async || Ok(self.get(&target).await?.is_none())).await
    }

    /// Creates a workload, and waits until its pods are ready.
    pub(super) async fn deploy(&self, workload: &Workload) -> anyhow::Result<()> {
        for object in workload.objects() {
            self.create(object).await?;
        }
        self.rolled_out(workload).await
    }

    /// Waits until a workload's pods are ready and up to date. Fails if its status stops changing.
    pub(super) async fn rolled_out(&self, workload: &Workload) -> anyhow::Result<()> {
        let Target { scope, name, .. } = workload.target();
        let options = WatchOptions { field_selector: format!("metadata.name={name}"), ..Default::default() };
        let mut last = Value::Null;
        let mut events = None;
        loop {
            // A watch ends if its server is killed, and a new one starts with the current state.
            let change = async {
                loop {
                    let watch = match &mut events {
                        Some(watch) => watch,
                        None => events.insert(retry(|| self.api.watch(&scope, &options)).await?),
                    };
                    if let Ok(Some(WatchEvent::Added(body) | WatchEvent::Modified(body))) =
                        watch.try_next().await
                    {
                        return parse(&body);
                    }
                    events = None;
                    sleep(CONVERGE_POLL.0).await;
                }
            };
            let mut object = timeout(CONVERGE_MAX, change)
                .await
                .with_context(|| format!("{workload:?} is stuck at {last}"))??;
            if workload.is_ready(&object) {
                return Ok(());
            }
            last = object["status"].take();
        }
    }

    /// Replaces a workload's pods, and waits until the new ones are ready.
    pub(super) async fn update(&self, workload: &Workload) -> anyhow::Result<()> {
        self.patch(&workload.target(), &self.new_revision()).await?;
        self.rolled_out(workload).await
    }

    /// The patch that makes a workload replace its pods.
    pub(super) fn new_revision(&self) -> Value {
        json!({"spec": {"template": {"metadata": {"annotations": {"revision": self.fresh_name()}}}}})
    }

    pub(super) async fn get(&self, target: &Target) -> anyhow::Result<Option<Value>> {
        match retry(|| self.api.get(target)).await {
            Ok(body) => Ok(Some(parse(&body)?)),
            Err(status) if status.is(Reason::NotFound) => Ok(None),
            Err(status) => Err(status).with_context(|| format!("reading {}", target.name)),
        }
    }

    pub(super) async fn create(&self, (target, object): (Target, Value)) -> anyhow::Result<()> {
        let (body, options) = (Bytes::from(object.to_string()), WriteOptions::default());
        match retry(|| self.api.create(&target, body.clone(), &options)).await {
            // An earlier attempt that timed out may have created the object.
            Err(status) if !status.is(Reason::AlreadyExists) => bail!("creating {}: {status}", target.name),
            _ => Ok(()),
        }
    }

    pub(super) async fn patch(&self, target: &Target, patch: &Value) -> anyhow::Result<()> {
        let (body, options) = (Bytes::from(patch.to_string()), WriteOptions::default());
        let patched = retry(|| self.api.patch(target, PatchType::Merge, body.clone(), &options)).await;
        patched.map(drop).with_context(|| format!("patching {}", target.name))
    }

    pub(super) async fn delete(&self, target: &Target) -> anyhow::Result<()> {
        let options = WriteOptions::default();
        let deleted = retry(|| self.api.delete(target, Bytes::new(), &options)).await;
        deleted.map(drop).with_context(|| format!("deleting {}", target.name))
    }
}

/// Parses an object. `FromStr` is not generic, so it is optimized even if this crate is not.
fn parse(json: &[u8]) -> anyhow::Result<Value> {
    Ok(str::from_utf8(json)?.parse()?)
}

/// Waits until a condition holds.
pub(super) async fn until(what: &str, holds: impl AsyncFn() -> anyhow::Result<bool>) -> anyhow::Result<()> {
    let (begin, (mut wait, wait_max)) = (Instant::now(), CONVERGE_POLL);
    while !holds().await? {
        ensure!(begin.elapsed() < CONVERGE_MAX, "waited {CONVERGE_MAX:?} for {what}");
        sleep(wait).await;
        wait = wait.mul_f64(1.2).min(wait_max);
    }
    Ok(())
}

/// Retries a request while the server is overloaded, as client-go does. Retries count as latency.
async fn retry<T, F: Future<Output = Result<T, Status>>>(call: impl Fn() -> F) -> Result<T, Status> {
    let begin = Instant::now();
    loop {
        match call().await {
            Err(status) if matches!(status.code, 429 | 500..) && begin.elapsed() < CONVERGE_MAX => {
                sleep(CONVERGE_POLL.1).await;
            }
            response => return response,
        }
    }
}
