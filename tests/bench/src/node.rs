//! Node benchmark. Compares the agent and its runtime with kubelet, containerd and runc.
//!
//! `side.sh` of `tests/parity` starts each side in its own namespaces and cgroup, on tmpfs, and `node.py`
//! runs the workload there. Both sides use Kontiki's server, which counts toward their CPU time and memory.
//! The CPU time also includes the pods.

use std::{
    collections::BTreeMap,
    fs::{self, Permissions},
    num::NonZeroU32,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::Instant,
};

use anyhow::{Context as _, ensure};
use clap::{Args, value_parser};
use harness::process::{Process, Signal, signal};
use serde::Serialize;

use crate::{
    figures::{Figures, Goal, Row},
    limits::{CONVERGE_POLL, NODE_ROUND_MAX},
    machine,
    results::Results,
};

const SCRIPTS: [(&str, &str); 4] = [
    ("side.sh", include_str!("../../parity/harness/side.sh")),
    ("components.sh", include_str!("../../parity/harness/components.sh")),
    ("images.py", include_str!("../../parity/harness/images.py")),
    ("node.py", include_str!("node.py")),
];
const STEPS: [&str; 6] = ["execs", "streams", "pull", "logs", "job", "pods"];
/// The peer's programs, by their paths in the tools directory.
const PEERS: [(&str, &str); 3] = [
    ("kubelet", "reference/bin/kubelet"),
    ("containerd", "containerd/usr/bin/containerd"),
    ("runc", "usr/sbin/runc"),
];

/// Measure the CPU time of streams, image pulls, logs, pod starts and probes on a real node
///
/// Needs root, kubectl, curl, openssl, python3 and a static busybox. `bins/xtask/setup.sh DIR containerd
/// parity` installs kubelet, containerd and runc; then set KONTIKI_PEERS to DIR/usr/bin.
///
/// Ingress, monitoring, the console and history are disabled. The programs and TMPDIR must be outside /run,
/// /var/lib and /var/log. With cgroup v2, all controllers are enabled in the root cgroup and stay enabled.
#[derive(Args, Serialize)]
pub struct Options {
    /// Rounds per implementation
    #[arg(long, default_value = "3", default_value_if("quick", "true", "1"))]
    rounds: u32,
    /// Pods to start, probe and delete
    #[arg(long, default_value = "80", default_value_if("quick", "true", "2"), value_parser = value_parser!(u32).range(1..=100))]
    pods: u32,
    /// Seconds to measure the probes for, in multiples of their period of 10
    #[arg(long, default_value = "30", default_value_if("quick", "true", "1"))]
    probe_seconds: NonZeroU32,
    /// Pods in the Job
    #[arg(long, default_value = "40", default_value_if("quick", "true", "1"))]
    job_pods: NonZeroU32,
    /// Megabytes per stream
    #[arg(long, default_value = "500", default_value_if("quick", "true", "4"))]
    stream_mb: NonZeroU32,
    /// Megabytes in the unpacked image
    #[arg(long, default_value = "375", default_value_if("quick", "true", "2"))]
    image_mb: NonZeroU32,
    /// Commands to run with kubectl exec
    #[arg(long, default_value = "50", default_value_if("quick", "true", "1"))]
    execs: NonZeroU32,
    /// Log lines to write
    #[arg(long, default_value = "2000000", default_value_if("quick", "true", "1000"))]
    log_lines: NonZeroU32,
    /// Targets to measure, such as streams,pods
    #[arg(long, value_delimiter = ',', default_values = STEPS, value_parser = STEPS)]
    only: Vec<String>,
    /// Measure only Kontiki
    #[arg(long)]
    no_peer: bool,
    /// Run a short smoke test; the results are not meaningful
    #[arg(long)]
    quick: bool,
}

/// Runs the benchmark.
pub async fn run(options: Options) -> anyhow::Result<Results> {
    let kontiki = harness::kontiki()?;
    machine::print_environment("node", &kontiki, false)?;
    if !harness::is_root() {
        println!("not root: cannot run containers, so nothing is measured");
        return Ok(Results::default());
    }
    let peer = if options.no_peer { None } else { peer() };
    let dir = tempfile::tempdir()?;
    for (name, text) in SCRIPTS {
        fs::write(dir.path().join(name), text)?;
        fs::set_permissions(dir.path().join(name), Permissions::from_mode(0o755))?;
    }
    let (rows, mut figures) = (rows(options.pods), Figures::default());
    for round in 1..=options.rounds {
        for (program, side) in ["agent"].into_iter().chain(peer.as_ref().map(|_| "kubelet")).enumerate() {
            let started = Instant::now();
            let results = measure(&kontiki, dir.path(), side, &options).await?;
            println!("  round     {round}, {side}: {:.0?}", started.elapsed());
            for row in &rows {
                if let Some(value) = results.get(row.figure) {
                    figures.note(row.figure, program, *value);
                }
            }
        }
    }
    Ok(figures.publish(peer, &rows))
}

/// Returns the rows. Each figure is a key in the results of `node.py`.
fn rows(pods: u32) -> [Row<&'static str>; 12] {
    let with_pods = |what: &str| -> &'static str { format!("{what} with {pods} probed pods").leak() };
    let probes = if pods == 80 { Goal::OwnAtMost(100.0) } else { Goal::None };
    [
        Row::new("exec-out", "streams", "CPU per MB out of exec", "ms", Goal::AtMost(0.7)),
        Row::new("exec-in", "streams", "CPU per MB into exec", "ms", Goal::AtMost(0.7)),
        Row::new("port-forward", "streams", "CPU per MB through port-forward", "ms", Goal::AtMost(0.7)),
        Row::new("exec", "execs", "CPU per exec", "ms", Goal::None),
        Row::new("pull", "pull", "CPU per MB to pull and run an image", "ms", Goal::None),
        Row::new("logs", "logs", "CPU per 1,000 log lines", "ms", Goal::None),
        Row::new("job", "job", "CPU per pod of a Job", "ms", Goal::None),
        Row::new("start", "pods", "CPU per pod start", "ms", Goal::None),
        Row::new("delete", "pods", "CPU per pod deletion", "ms", Goal::None),
        Row::new("probes", "pods", with_pods("CPU"), "millicores", probes),
        Row::new("anonymous", "pods", with_pods("anonymous memory"), "MB", Goal::None),
        Row::new("file", "pods", with_pods("file-backed memory"), "MB", Goal::None),
    ]
}

/// Returns the names and versions of the peer's programs, or reports that one is missing.
fn peer() -> Option<String> {
    let describe = |(name, path): (&str, &str)| {
        Some(format!("{name} {}", machine::version(&harness::peer(path)?, "--version").ok()?))
    };
    let found: Option<Vec<String>> = PEERS.into_iter().map(describe).collect();
    if found.is_none() {
        println!("  no peer   kubelet, containerd or runc is missing; see --help");
    }
    Some(found?.join(", "))
}

/// Runs the workload once, on a new cluster.
async fn measure(
    kontiki: &Path,
    dir: &Path,
    side: &str,
    options: &Options,
) -> anyhow::Result<BTreeMap<String, f64>> {
    let kubectl = harness::program("kubectl").context("kubectl is missing")?;
    let path = std::env::var_os("PATH").unwrap_or_default();
    let path = std::env::split_paths(&path).chain(kubectl.parent().map(PathBuf::from));
    // The signal makes the script clean up even if this process is killed.
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "TERM"]).arg(dir.join("side.sh")).args([side, "python3", "-B"]);
    command.arg(dir.join("node.py")).arg(serde_json::to_string(options)?);
    command
        .env("KONTIKI", kontiki)
        .env("LOGS", dir)
        .env("TMPDIR", dir)
        .env("PATH", std::env::join_paths(path)?);
    let (mut script, started) =
        (Script(Process::spawn(command, dir.join(format!("{side}.out")))?), Instant::now());
    while !script.0.has_exited()? {
        ensure!(started.elapsed() < NODE_ROUND_MAX, "the workload timed out\n{}", script.0.log_tail());
        tokio::time::sleep(CONVERGE_POLL.0).await;
    }
    let file = dir.join("results.json");
    let results = fs::read(&file).with_context(|| format!("the workload failed\n{}", script.0.log_tail()))?;
    fs::remove_file(file)?;
    Ok(serde_json::from_slice(&results)?)
}

/// A running `side.sh`. Dropping it lets the script remove its processes and cgroups, which SIGKILL would not.
struct Script(Process);

impl Drop for Script {
    fn drop(&mut self) {
        if matches!(self.0.has_exited(), Ok(false)) {
            let stopped = signal(self.0.id(), Signal::TERM)
                .and_then(|()| harness::wait_until("the node has stopped", || self.0.has_exited()));
            if let Err(error) = stopped {
                eprintln!("{error:#}");
            }
        }
    }
}
