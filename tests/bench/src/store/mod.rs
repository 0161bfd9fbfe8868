//! Store benchmark. Compares the store with etcd, if installed, and with the machine's baseline costs
//! (floors).
//!
//! ```text
//!   figures: metrics, goals and the result table
//!   work, watches, leases, data, in_process: the measurements
//!   members: the processes           floor, no_op: the baselines
//! ```

mod data;
mod figures;
mod floor;
mod in_process;
mod leases;
pub(crate) mod members;
mod no_op;
mod watches;
mod work;

use std::{
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::Context;
use clap::Args;
use harness::process::{Signal, signal};

use crate::{
    limits::{FLOOR_DRIFT_MAX, REQUEST_TIMEOUT},
    machine, process,
    results::Results,
    samples::number,
};
use figures::{Figure, Figures};
pub use in_process::serve as serve_in_process;
use members::{Members, Program};
pub use no_op::serve as serve_no_op;

/// Benchmark the store against etcd and the machine's baselines
#[derive(Args)]
pub struct Options {
    /// Number of rounds, alternating between Kontiki and etcd [default: 3; 7 with --full; 1 with --quick]
    #[arg(long)]
    rounds: Option<usize>,
    /// Duration of each measurement, in seconds [default: 3; 10; 0.2]
    #[arg(long)]
    seconds: Option<f64>,
    /// Targets to measure, as in `put-cpu,events` [default: all; without large-data unless --full]
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Number of 1 KiB values in the data set [default: 100000; 1000000; 2000]
    #[arg(long)]
    keys: Option<u64>,
    /// Size of the large data set, in GiB
    #[arg(long, default_value_t = 16.0)]
    data_gib: f64,
    /// Path of the etcd binary to compare with [default: etcd on PATH]
    #[arg(long, env = "ETCD")]
    peer: Option<PathBuf>,
    /// etcd's own load tool [default: etcd-benchmark on PATH]
    #[arg(long, env = "ETCD_BENCHMARK")]
    peer_tool: Option<PathBuf>,
    /// Measure only Kontiki
    #[arg(long)]
    no_peer: bool,
    /// Do not pin the servers and the load generator to separate cores
    #[arg(long)]
    no_pin: bool,
    /// Run a short smoke test; the results are not meaningful
    #[arg(long, conflicts_with = "full")]
    quick: bool,
    /// Use the full sizes and durations; takes over an hour and 40 GB of disk
    #[arg(long)]
    full: bool,
}

/// The workload sizes and durations of a run.
pub struct Plan {
    rounds: usize,
    limit: Duration,
    /// Duration of the phase that overwrites the data set.
    overwrite: Duration,
    keys: u64,
    watchers: [usize; 2],
    leases: u64,
    /// Number of clients in the overload measurement.
    crowd: usize,
    data_gib: Option<f64>,
    only: Vec<String>,
    pinned: bool,
    tool: Option<PathBuf>,
}

impl Plan {
    fn new(options: &Options, pinned: bool) -> Self {
        let pick = |full, normal, quick| match (options.full, options.quick) {
            (true, _) => full,
            (_, true) => quick,
            _ => normal,
        };
        let named = |target: &str| options.only.iter().any(|only| only == target);
        let rounds = options.rounds.unwrap_or(pick(7, 3, 1)).max(1);
        let seconds = options.seconds.unwrap_or(if options.full { 10.0 } else { 3.0 });
        let seconds = if options.quick { options.seconds.unwrap_or(0.2) } else { seconds };
        Self {
            rounds,
            limit: Duration::from_secs_f64(seconds),
            overwrite: Duration::from_secs_f64(seconds) * pick(60, 10, 1) as u32,
            keys: options.keys.unwrap_or(pick(10, 1, 0) as u64 * 100_000).max(2000),
            watchers: if options.quick { [100, 300] } else { [1000, pick(100, 10, 1) * 1000] },
            leases: pick(100_000, 4000, 200) as u64,
            crowd: pick(16_000, 16_000, 2000),
            data_gib: (options.full || named("large-data")).then_some(options.data_gib),
            only: options.only.clone(),
            pinned,
            tool: options.peer_tool.clone().or_else(|| harness::program("etcd-benchmark")),
        }
    }

    /// Whether any of `targets` is selected.
    fn wants(&self, targets: &[&str]) -> bool {
        self.only.is_empty() || self.only.iter().any(|only| targets.contains(&only.as_str()))
    }
}

/// Number of clients in most measurements.
const CLIENTS: usize = 1000;
/// Number of clients in the read measurements.
const READ_CLIENTS: usize = 100;
/// A tmpfs, on which fsync is free.
const IN_MEMORY: &str = "/dev/shm";

/// Runs the benchmark.
pub async fn run(options: Options) -> anyhow::Result<Results> {
    let kontiki = process::store()?;
    let pinned = !options.no_pin && process::can_pin();
    machine::print_environment("store", &kontiki, pinned)?;
    let busy = machine::load() > machine::LOAD_MAX;
    let mut programs = vec![Program::kontiki(kontiki)];
    match options.peer.clone().or_else(|| harness::program("etcd")).filter(|_| !options.no_peer) {
        Some(etcd) => programs.push(Program::etcd(etcd)?),
        None if options.no_peer => {}
        None => println!("peer: absent (no etcd on PATH nor in the variable ETCD), so there are no ratios\n"),
    }
    if pinned {
        process::pin_generator()?;
    }
    let plan = Plan::new(&options, pinned);
    let floor = floor::measure(plan.limit, pinned).await?;
    println!("{}", floor.table);
    let mut figures = Figures::default();
    for round in 0..plan.rounds {
        // Alternate which store runs first, so that neither always inherits the other's disk state.
        for turn in 0..programs.len() {
            let at = (turn + round) % programs.len();
            let name = programs[at].name;
            one_round(&programs[at], at, &plan, &mut figures)
                .await
                .with_context(|| format!("measuring {name}"))?;
        }
        eprintln!("round {} of {} is done", round + 1, plan.rounds);
    }
    let again = floor::measure(plan.limit, pinned).await?;
    let rows: Vec<_> =
        figures::rows(floor.floors).into_iter().filter(|row| plan.wants(&[row.target])).collect();
    let results = figures.publish(programs.get(1).map(Program::describe).transpose()?, &rows);
    for (target, reason) in figures.absent() {
        println!("  {target} is incomplete: {reason}");
    }
    evaluate(busy, &floor, &again);
    Ok(results)
}

/// Prints how much the hardware and gRPC baselines changed during the run, and warns if the results are
/// unreliable.
fn evaluate(busy: bool, before: &floor::Floor, after: &floor::Floor) {
    let of = |floor: &floor::Floor| {
        let (alone, sync) = (floor.alone.as_secs_f64(), floor.sync.as_secs_f64());
        [floor.floors.call_us, floor.floors.read_us, floor.floors.keep_alive_us, alone, sync]
    };
    let (before, after) = (of(before), of(after));
    // Skip the baseline for watch events. It is the difference of two measurements, so it is too noisy to
    // show drift.
    let moved: [f64; 5] = std::array::from_fn(|at| after[at] / before[at] - 1.0);
    let [call, read, message, alone, sync] = moved.map(|moved| moved * 100.0);
    println!("\n  medians of the rounds; the ratio is the median of the rounds' ratios, with their range");
    println!(
        "  CPU: user and system time of the server per operation; /floor: ratio to a no-op server (plus an fsync for put-latency)"
    );
    println!(
        "  during the run, the floors moved by {call:+.0} % (call), {read:+.0} % (read), {message:+.0} % (stream message), {alone:+.0} % (single-client call) and {sync:+.0} % (sync)"
    );
    let steady = moved.iter().all(|moved| moved.abs() <= FLOOR_DRIFT_MAX);
    if busy || !steady {
        println!(
            "  <- discard: the machine was busy, or a floor moved by more than {:.0} %",
            FLOOR_DRIFT_MAX * 100.0
        );
    }
}

/// Runs every selected measurement once. Each group of related measurements gets a fresh store.
async fn one_round(program: &Program, at: usize, plan: &Plan, figures: &mut Figures) -> anyhow::Result<()> {
    if plan.wants(&[
        "put-cpu",
        "put-rate",
        "etcd-tool",
        "put-latency",
        "syncs",
        "reads",
        "read-parity",
        "txn",
        "in-process",
        "leases",
        "overload",
    ]) {
        calls(program, at, plan, figures).await.context("calls")?;
    }
    if at == 0 && plan.wants(&["in-process"]) {
        let us = in_process::measure(plan.limit, plan.pinned).await.context("in-process transactions")?;
        figures.note(Figure::InProcessTxnCpu, at, us);
    } else if let Some(over_grpc) = figures.last(Figure::TxnCpu, at) {
        // etcd has no in-process measurement, so use its gRPC result.
        figures.note(Figure::InProcessTxnCpu, at, over_grpc);
    }
    if plan.wants(&["syncs"]) {
        durability(program, at, plan, figures).await.context("durability")?;
    }
    if plan.wants(&["events", "watchers"]) {
        watches::measure(program, at, plan, figures).await.context("watches")?;
    }
    if plan.wants(&["data-memory", "startup", "amplification", "full-range"]) {
        data::measure(program, at, plan, figures).await.context("data set")?;
    }
    if plan.wants(&["large-data"]) {
        match plan.data_gib {
            Some(gib) => data::large(program, at, plan.pinned, gib, plan.limit * 30, figures).await?,
            None => figures.skip("large-data", "slow; enable it with --full or --only large-data"),
        }
    }
    if plan.wants(&["replication"]) {
        let cluster = Members::start(program, 3, plan.pinned).await?;
        let load =
            work::put(&cluster.targets, &cluster.pids(), CLIENTS, plan.limit).await.context("3 members")?;
        figures.note(Figure::ThreePutRate, at, load.rate());
        figures.note(Figure::ThreePutCpu, at, load.server_us());
    }
    Ok(())
}

/// Measures short requests against a single member.
async fn calls(program: &Program, at: usize, plan: &Plan, figures: &mut Figures) -> anyhow::Result<()> {
    let cluster = Members::start(program, 1, plan.pinned).await?;
    let (targets, pids, limit) = (&cluster.targets, cluster.pids(), plan.limit);
    let thousand = work::put(targets, &pids, CLIENTS, limit).await?;
    figures.note(Figure::PutCpu, at, thousand.server_us());
    figures.note(Figure::PutRate, at, thousand.rate());
    let alone = work::put(targets, &pids, 1, limit).await?;
    figures.note(Figure::PutAlone, at, alone.latencies.quantile(0.5).as_secs_f64() * 1e3);
    if plan.wants(&["etcd-tool"]) {
        foreign_tool(&cluster, at, plan, figures).await.context("etcd's own tool")?;
    }
    if plan.wants(&["syncs"]) {
        syncs(&cluster, at, limit, figures).await.context("counting syncs")?;
    }
    if plan.wants(&["reads", "read-parity"]) {
        let linearizable = work::range(targets, &pids, READ_CLIENTS, false, limit).await?;
        let serializable = work::range(targets, &pids, READ_CLIENTS, true, limit).await?;
        figures.note(Figure::LinearizableCpu, at, linearizable.server_us());
        figures.note(Figure::SerializableCpu, at, serializable.server_us());
        figures.note(Figure::ReadParity, at, linearizable.rate() / serializable.rate());
    }
    if plan.wants(&["txn", "in-process"]) {
        figures.note(Figure::TxnCpu, at, work::txn(targets, &pids, CLIENTS, limit).await?.server_us());
    }
    if plan.wants(&["leases"]) {
        let kept = leases::keep_alive(&targets[0], &pids, limit).await.context("keep-alives")?;
        figures.note(Figure::KeepAliveCpu, at, kept.server_us());
        let slowdown = leases::expiry(&cluster, plan.leases, limit).await.context("expiry")?;
        figures.note(Figure::Expiry, at, slowdown);
    }
    if plan.wants(&["overload"]) {
        // Measure throughput at the normal client count again, because the store was empty the first time and
        // now holds data.
        let thousand = work::put(targets, &pids, CLIENTS, limit * 2).await?;
        // An overloaded store may reject requests, even for a while after the load has stopped. Record the
        // failure as a result and continue.
        match work::put(targets, &pids, plan.crowd, limit * 2).await {
            Ok(crowd) => figures.note(Figure::Overload, at, crowd.rate() / thousand.rate()),
            Err(error) => {
                let refused = format!("{} refused {} clients: {error:#}", program.name, plan.crowd);
                figures.note(Figure::Overload, at, f64::NAN);
                figures.skip("overload", refused);
            }
        }
    }
    Ok(())
}

/// Compares put throughput on disk and on tmpfs. Both stores still call fsync on tmpfs.
async fn durability(program: &Program, at: usize, plan: &Plan, figures: &mut Figures) -> anyhow::Result<()> {
    let parent = Path::new(IN_MEMORY);
    if !parent.is_dir() {
        figures.skip("syncs", format!("durability needs a file system in memory at {IN_MEMORY}"));
        return Ok(());
    }
    let mut rates = [0.0; 2];
    for (parent, rate) in [std::env::temp_dir().as_path(), parent].into_iter().zip(&mut rates) {
        let cluster = Members::start_in(parent, program, 1, plan.pinned).await?;
        *rate = work::put(&cluster.targets, &cluster.pids(), CLIENTS, plan.limit).await?.rate();
    }
    figures.note(Figure::Durability, at, rates[0] / rates[1]);
    Ok(())
}

/// Counts fsyncs. This is a separate pass, because tracing slows down the server.
async fn syncs(cluster: &Members, at: usize, limit: Duration, figures: &mut Figures) -> anyhow::Result<()> {
    let Some(strace) = harness::program("strace") else {
        figures.skip("syncs", "syncs are counted by strace, which is not installed");
        return Ok(());
    };
    let pid = cluster.pids()[0];
    let summary = tempfile::NamedTempFile::new()?;
    let mut command = tokio::process::Command::new(strace);
    command
        .args(["-f", "-c", "-q", "-e", "trace=fdatasync,fsync,sync_file_range,msync", "-o"])
        .arg(summary.path());
    command.args(["-p", &pid.to_string()]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let mut tracer = command.kill_on_drop(true).spawn()?;
    let load = work::put(&cluster.targets, &[pid], CLIENTS, limit).await?;
    signal(tracer.id().context("strace has exited: is ptrace permitted?")?, Signal::INT)?;
    tokio::time::timeout(REQUEST_TIMEOUT, tracer.wait()).await.context("strace did not exit")??;
    let calls = sync_calls(&std::fs::read_to_string(summary.path())?);
    if calls == 0 {
        figures.skip("syncs", "strace saw no sync; it may not be allowed to trace");
        return Ok(());
    }
    figures.note(Figure::Syncs, at, calls as f64 * 1000.0 / load.latencies.len() as f64);
    Ok(())
}

/// Counts the `fdatasync`, `fsync` and `msync` calls in an strace summary.
fn sync_calls(summary: &str) -> u64 {
    let durable = |line: &&str| ["fdatasync", "fsync", "msync"].iter().any(|call| line.ends_with(call));
    let calls = |line: &str| line.split_ascii_whitespace().nth(3)?.parse::<u64>().ok();
    summary.lines().map(str::trim_end).filter(durable).filter_map(calls).sum()
}

/// Measures put throughput with etcd's benchmark tool.
async fn foreign_tool(
    cluster: &Members,
    at: usize,
    plan: &Plan,
    figures: &mut Figures,
) -> anyhow::Result<()> {
    let Some(tool) = &plan.tool else {
        figures
            .skip("etcd-tool", "etcd's own tool is absent (no etcd-benchmark on PATH nor in ETCD_BENCHMARK)");
        return Ok(());
    };
    let mut command = tokio::process::Command::new(tool);
    command.arg(format!("--endpoints={}", cluster.targets[0].address));
    command.args(["--conns=100", "--clients=1000", "put", "--key-size=8", "--val-size=256"]);
    command.args(["--total=100000", "--key-space-size=100000"]).stdin(Stdio::null()).kill_on_drop(true);
    let output = command.output().await?;
    let text = String::from_utf8_lossy(&output.stdout);
    let rate = text.lines().find_map(|line| line.trim().strip_prefix("Requests/sec:"));
    let rate = rate.and_then(|rate| rate.trim().parse().ok());
    let rate: f64 = rate.with_context(|| format!("no request rate in the output: {text}"))?;
    println!("  {}: {} puts/s by etcd's own tool", if at == 0 { "kontiki" } else { "peer" }, number(rate));
    figures.note(Figure::ForeignPutRate, at, rate);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syncs_are_found_in_a_summary_with_and_without_errors() {
        let summary = "% time     seconds  usecs/call     calls    errors syscall\n\
                       ------ ----------- ----------- --------- --------- ----------------\n\
                        99.00    0.048000          48      1000           fdatasync\n\
                         1.00    0.000500          50        10         2 fsync\n\
                         0.00    0.000000           0         7           sync_file_range\n\
                       ------ ----------- ----------- --------- --------- ----------------\n\
                       100.00    0.048500          48      1017         2 total\n";
        assert_eq!(sync_calls(summary), 1010);
    }
}
