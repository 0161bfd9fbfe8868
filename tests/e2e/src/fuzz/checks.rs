//! The properties that no object may break.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::Read as _,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use api::{
    protobuf,
    schema::{self, Table},
};
use harness::{Cluster, process::cpu, wait_for};
use rustix::process::{self, Pid, Rlimit};
use serde_json::json;

use super::rest::{Client, JSON, Resource};

/// The representations other than JSON and protobuf.
const MEDIA_TYPES: [&str; 3] =
    ["application/yaml", "application/cbor", "application/json;as=Table;g=meta.k8s.io;v=v1"];
/// Turns unbounded allocation into an abort before it exhausts the machine.
const DATA_BYTES_MAX: u64 = 4 << 30;
/// How long the cluster must be idle.
const IDLE_WINDOW: Duration = Duration::from_secs(1);
/// The CPU time of an idle process in that window, which leaves room for retries with backoff.
const IDLE_CPU_MAX: Duration = Duration::from_millis(200);
/// The number of equal requests, or reconciliations by one controller, in that window.
const IDLE_OPERATIONS_MAX: f64 = 15.0;

/// The server and the simulated node.
pub struct Processes {
    pids: Vec<u32>,
    logs: Vec<File>,
}

impl Processes {
    pub fn of(cluster: &Cluster) -> anyhow::Result<Self> {
        let (status, mut pids, mut logs) = (cluster.status()?, Vec::new(), Vec::new());
        for (one, log) in
            [(&status["servers"][0], "servers/server-1/log"), (&status["simulated"], "simulated/log")]
        {
            let pid = one["pid"].as_u64().context("a process is not running")?;
            let limit = Rlimit { current: Some(DATA_BYTES_MAX), maximum: Some(DATA_BYTES_MAX) };
            process::prlimit(Pid::from_raw(pid.try_into()?), process::Resource::Data, limit)?;
            pids.push(pid.try_into()?);
            logs.push(File::open(cluster.data_dir().join(log))?);
        }
        Ok(Self { pids, logs })
    }

    /// Returns the panics and aborts since the last call, and the built-in objects that a controller could
    /// not decode. Most panics end only a task.
    pub fn logged_faults(&mut self) -> anyhow::Result<Vec<String>> {
        let mut bytes = Vec::new();
        self.logs.iter_mut().try_for_each(|log| log.read_to_end(&mut bytes).map(drop))?;
        let text = String::from_utf8_lossy(&bytes);
        let signs = ["panicked at", "overflowed its stack", "memory allocation of"];
        let starts = signs.iter().flat_map(|sign| text.match_indices(sign));
        let panics = starts.map(|(at, _)| text[at..].lines().take(2).collect::<Vec<_>>().join(" "));
        let ignored =
            text.lines().filter_map(|line| Some(&line[line.find("an object cannot be decoded")?..]));
        let is_built_in = |line: &&str| {
            Table::builtin().kinds().any(|(of, _)| line.contains(&format!("kind={:?}", of.kind)))
        };
        Ok(panics.chain(ignored.filter(is_built_in).map(str::to_owned)).collect())
    }

    /// Waits until nothing loops, neither through the API nor on a thread.
    pub fn become_idle(&self, client: &Client) -> anyhow::Result<()> {
        let times = || self.pids.iter().map(|pid| cpu(*pid)).collect::<anyhow::Result<Vec<_>>>();
        wait_for("the cluster is idle", || {
            let (before, times_before) = (operations(client)?, times()?);
            std::thread::sleep(IDLE_WINDOW);
            let is_busy = times()?.iter().zip(times_before).any(|(now, before)| *now - before > IDLE_CPU_MAX);
            let mut rates = operations(client)?;
            rates.retain(|series, count| {
                *count -= before.get(series).unwrap_or(&0.0);
                *count
                    > if series.contains("longest_running") {
                        IDLE_WINDOW.as_secs_f64()
                    } else {
                        IDLE_OPERATIONS_MAX
                    }
            });
            ensure!(
                rates.is_empty() && !is_busy,
                "high CPU use: {is_busy}; increases in {IDLE_WINDOW:?}: {rates:?}"
            );
            Ok(())
        })?;
        // On a loaded machine, a spinning thread gets little CPU time, but it never sleeps.
        for pid in &self.pids {
            for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
                let path = thread?.path().join("stat");
                wait_for("every thread has slept", || {
                    let stat = fs::read_to_string(&path).unwrap_or_default();
                    ensure!(!stat.contains(") R "), "{stat:.40}");
                    Ok(())
                })?;
            }
        }
        Ok(())
    }
}

fn operations(client: &Client) -> anyhow::Result<BTreeMap<String, f64>> {
    let mut series = BTreeMap::new();
    for (path, prefixes) in [
        ("/metrics", &["apiserver_request_total"][..]),
        ("/metrics/controller-manager", &["workqueue_adds_total", "workqueue_longest_running"]),
        ("/metrics/scheduler", &["scheduler_schedule_attempts_total"]),
    ] {
        let (response, known) = (client.get(path, "*/*")?, series.len());
        let lines = str::from_utf8(response.success()?)?.lines();
        let lines = lines.filter(|line| prefixes.iter().any(|prefix| line.starts_with(prefix)));
        for (name, value) in lines.filter_map(|line| line.rsplit_once(' ')) {
            series.insert(name.to_owned(), value.parse()?);
        }
        ensure!(series.len() > known, "{path} has none of {prefixes:?}");
    }
    Ok(series)
}

/// Reads an object in every encoding, and checks it against its schema.
pub fn is_readable(client: &Client, resource: &Resource, name: &str) -> anyhow::Result<()> {
    let (path, table) = (format!("{}/{name}", resource.path), Table::builtin());
    let mut object = client.get(&path, JSON)?.json().context(JSON)?;
    if let Some(ty) = table.kind(&resource.kind) {
        schema::check(table, ty, &mut object, false).map_err(|error| anyhow::Error::msg(error.message))?;
        let response = client.get(&path, protobuf::MEDIA_TYPE)?;
        protobuf::decode(table, &resource.kind, response.success().context("protobuf")?)
            .context("protobuf")?;
    }
    MEDIA_TYPES.iter().try_for_each(|media| client.get(&path, media)?.success().map(drop).context(*media))
}

/// Rolls out a new version of another tenant's Deployment.
pub fn rolls_out(client: &Client, version: u64) -> anyhow::Result<()> {
    const PATH: &str = "/apis/apps/v1/namespaces/default/deployments";
    // The generated Nodes may look ready, but they run nothing.
    let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["sim-1"]}]});
    let affinity = json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}});
    let deployment = json!({"metadata": {"name": "web"}, "spec": {"selector": {"matchLabels": {"app": "web"}},
        "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"affinity": {"nodeAffinity": affinity},
            "containers": [{"name": "web", "image": format!("web:{version}")}]}}}});
    client.create(PATH, &deployment)?;
    let path = format!("{PATH}/web");
    let generation = client.patch(&path, &deployment)?.json()?["metadata"]["generation"].take();
    wait_for("another tenant's Deployment has rolled out", || {
        let status = client.get(&path, JSON)?.json()?["status"].take();
        let is_complete =
            ["replicas", "updatedReplicas", "availableReplicas"].iter().all(|count| status[count] == 1);
        ensure!(is_complete && status["observedGeneration"].as_i64() >= generation.as_i64(), "{status}");
        Ok(())
    })
}
