//! Memory, CPU and disk writes of idle machines, each with a server, a node and three pods.
//!
//! Clusters of one and of three machines run side by side on this host. All values are per machine.

use std::{
    ffi::OsStr,
    fs,
    os::unix::ffi::OsStrExt,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use bytes::Bytes;
use clap::Args;
use http::Method;
use serde_json::json;

use self::{
    Metric::{Anonymous, Cpu, File, Resident, Written},
    Role::{Node, Server},
};
use crate::{
    cluster::{Cluster, HELLO},
    figures::{Figures, Goal, Row},
    machine, process,
    results::Results,
    watch::Watch,
    wire::Connection,
};

/// Measure the memory, CPU and disk writes of one and of three idle machines
#[derive(Args)]
pub struct Options {
    /// Seconds to measure [default: 300; 2 with --quick]
    #[arg(long)]
    seconds: Option<u64>,
    /// Run a short smoke test; the results are not meaningful
    #[arg(long)]
    quick: bool,
}

const PODS: &str = "/api/v1/namespaces/default/pods";
const PODS_PER_NODE: usize = 3;
/// Seconds to wait before measuring. This covers the first backup, which is written after a minute.
const SETTLE_S: u64 = 70;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    Server,
    /// The agent with its DNS server, ingress proxy and shims, but without the containers.
    Node,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Metric {
    Resident,
    Anonymous,
    File,
    Cpu,
    Written,
}

/// The number of machines in the cluster, the role and the metric.
type Figure = (u16, Role, Metric);

const fn row(figure: Figure, what: &'static str, goal: Goal) -> Row<Figure> {
    let unit = if matches!(figure.2, Cpu) { "millicores" } else { "MB" };
    Row::new(figure, "idle", what, unit, goal)
}

const ROWS: [Row<Figure>; 17] = [
    row((1, Server, Resident), "single server: resident memory", Goal::OwnAtMost(100.0)),
    row((1, Server, Anonymous), "single server: anonymous memory", Goal::None),
    row((1, Server, File), "single server: file-backed memory", Goal::None),
    row((1, Server, Cpu), "single server: CPU", Goal::OwnAtMost(5.0)),
    row((1, Server, Written), "single server: disk writes per day", Goal::OwnAtMost(100.0)),
    row((1, Node, Anonymous), "single node: anonymous memory", Goal::None),
    row((1, Node, File), "single node: file-backed memory", Goal::None),
    row((1, Node, Cpu), "single node: CPU", Goal::None),
    row((1, Node, Written), "single node: disk writes per day", Goal::None),
    row((3, Server, Anonymous), "each of three servers: anonymous memory", Goal::None),
    row((3, Server, File), "each of three servers: file-backed memory", Goal::None),
    row((3, Server, Cpu), "each of three servers: CPU", Goal::None),
    row((3, Server, Written), "each of three servers: disk writes per day", Goal::None),
    row((3, Node, Anonymous), "each of three nodes: anonymous memory", Goal::None),
    row((3, Node, File), "each of three nodes: file-backed memory", Goal::None),
    row((3, Node, Cpu), "each of three nodes: CPU", Goal::None),
    row((3, Node, Written), "each of three nodes: disk writes per day", Goal::None),
];

/// Runs the benchmark.
pub async fn run(options: Options) -> anyhow::Result<Results> {
    let kontiki = harness::kontiki()?;
    machine::print_environment("idle", &kontiki, false)?;
    if !harness::is_root() {
        println!("not root: containers cannot run, so nothing is measured");
        return Ok(Results::default());
    }
    let clusters = [(1, start(&kontiki, 1).await?), (3, start(&kontiki, 3).await?)];
    let (settle_s, seconds) = if options.quick { (1, 2) } else { (SETTLE_S, 300) };
    tokio::time::sleep(Duration::from_secs(settle_s)).await;

    let mut meters = Vec::new();
    for (machines, cluster) in &clusters {
        for (role, dir) in [(Server, "servers"), (Node, "agents")] {
            meters.push(Meter::start(*machines, role, processes_in(&cluster.data_dir().join(dir))?)?);
        }
    }
    tokio::time::sleep(Duration::from_secs(options.seconds.unwrap_or(seconds))).await;
    let mut figures = Figures::default();
    for meter in meters {
        meter.finish(&mut figures)?;
    }
    Ok(figures.publish(None, &ROWS))
}

async fn start(kontiki: &Path, machines: u16) -> anyhow::Result<Cluster> {
    let cluster = Cluster::new(kontiki, false)?;
    cluster.up_with_hello(machines).await?;
    let connection = cluster.connect().await?;
    for (node, _) in cluster.status().await?.agents {
        start_pods(&connection, &node).await?;
    }
    Ok(cluster)
}

async fn start_pods(connection: &Connection, node: &str) -> anyhow::Result<()> {
    let mut watch = Watch::open(connection, PODS).await?;
    for number in 1..=PODS_PER_NODE {
        let name = format!("idle-{node}-{number}");
        let container = json!({"name": "hello", "image": HELLO, "imagePullPolicy": "IfNotPresent"});
        let spec = json!({"nodeSelector": {"kubernetes.io/hostname": node}, "containers": [container]});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
        connection.json(Method::POST, PODS, Bytes::from(pod.to_string())).await?;
        watch
            .find(|pod| (pod.name() == name && pod.object["status"]["phase"] == "Running").then_some(()))
            .await?;
    }
    Ok(())
}

/// Finds the processes whose working directory or one of whose arguments is under `dir`.
fn processes_in(dir: &Path) -> anyhow::Result<Vec<u32>> {
    let is_in_dir = |pid: &u32| {
        let command = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        command.split(|byte| *byte == 0).any(|word| Path::new(OsStr::from_bytes(word)).starts_with(dir))
            || fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|cwd| cwd.starts_with(dir))
    };
    let entries = fs::read_dir("/proc").context("listing processes")?.flatten();
    Ok(entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(is_in_dir).collect())
}

/// The counters of one role's processes at the start of the measurement.
struct Meter {
    machines: u16,
    role: Role,
    pids: Vec<u32>,
    begin: Instant,
    cpu: Duration,
    written: u64,
}

impl Meter {
    fn start(machines: u16, role: Role, pids: Vec<u32>) -> anyhow::Result<Self> {
        ensure!(pids.len() >= machines.into(), "a server or an agent is not running");
        let (cpu, written) = (process::cpu_of(&pids)?, process::written_by(&pids)?);
        Ok(Self { machines, role, pids, begin: Instant::now(), cpu, written })
    }

    fn finish(self, figures: &mut Figures<Figure>) -> anyhow::Result<()> {
        let Self { machines, role, pids, begin, cpu, written } = self;
        let machine_seconds = begin.elapsed().as_secs_f64() * f64::from(machines);
        let anonymous = process::memory_of(&pids)?.anonymous / u64::from(machines);
        // All processes map the same binary. Proportional sizes would divide it among the machines, and a sum
        // would count it repeatedly, so take the process that maps the most.
        let file = pids.iter().try_fold(0, |most, &pid| anyhow::Ok(process::memory(pid)?.file.max(most)))?;
        for (metric, value) in [
            (Resident, (anonymous + file) as f64 / 1e6),
            (Anonymous, anonymous as f64 / 1e6),
            (File, file as f64 / 1e6),
            (Cpu, process::cpu_of(&pids)?.saturating_sub(cpu).as_secs_f64() * 1000.0 / machine_seconds),
            (Written, (process::written_by(&pids)? - written) as f64 / 1e6 * 86_400.0 / machine_seconds),
        ] {
            figures.note((machines, role, metric), 0, value);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn only_the_processes_of_a_directory_are_measured() {
        let dir = tempfile::tempdir().unwrap();
        let mut child = Command::new("sleep").arg("600").current_dir(&dir).spawn().unwrap();
        let found = processes_in(&dir.path().canonicalize().unwrap());
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(found.unwrap(), [child.id()]);
    }
}
