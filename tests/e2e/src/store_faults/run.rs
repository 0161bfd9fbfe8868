//! The key-value workload: traffic before, during and after a fault, followed by the checks.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use harness::check::kv::{self, Reply, Store};
use harness::check::linear::{self, Verdict};
use harness::check::log::{Change, ChangeLog};
use harness::check::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::store_faults::calls;
use crate::store_faults::cluster::Cluster;
use crate::store_faults::coverage::Coverage;
use crate::store_faults::fault::{Fault, RunState};
use crate::store_faults::limits::{CALLS_MIN, CLIENTS, KEYS, POLL, STEPS, TRAFFIC, WATCHES};
use harness::store_load::watcher::{self, Plan, WatchLog};
use harness::store_load::workload::{Client, Reads, Record};

/// Statistics of a successful run.
#[derive(Clone, Debug)]
pub struct Report {
    /// Requests that got a response.
    pub completed: usize,
    /// Calls whose outcome is unknown.
    pub unknown: usize,
    /// Total number of committed changes.
    pub changes: usize,
    /// The longest time without an acknowledged change.
    pub gap: Duration,
    /// The run's event counters.
    pub seen: Coverage,
}

/// Injects a fault into a cluster under load, and checks the client history.
pub async fn run(fault: Fault, seed: u64, reads: Reads) -> anyhow::Result<Report> {
    let cluster = Cluster::start(fault.layout()).await?;
    let mut scene = RunState { cluster, record: Record::default(), seen: Coverage::default() };
    let stop = CancellationToken::new();
    let mut clients = JoinSet::new();
    let begin = Instant::now();
    let addresses: Vec<_> = scene.cluster.places().map(|at| scene.cluster.client_address(at)).collect();
    let channels: Vec<_> = addresses.iter().map(|address| calls::channel(*address)).collect();
    for number in 1..=CLIENTS as u64 {
        let client = Client::new(number, &channels, begin, seed, reads);
        clients.spawn(client.run(scene.record.clone(), stop.clone()));
    }
    let watches: Vec<(Plan, WatchLog)> =
        watcher::plans().into_iter().map(|plan| (plan, WatchLog::default())).collect();
    let stop_watches = CancellationToken::new();
    let mut watchers = JoinSet::new();
    for (at, (plan, delivered)) in watches.iter().enumerate() {
        let members = addresses.iter().map(|address| watcher::channel(*address)).collect();
        watchers.spawn(watcher::run(*plan, members, at, delivered.clone(), stop_watches.clone()));
    }
    traffic(&scene.record, "before the fault").await?;
    inject(fault, &mut scene).await?;
    traffic(&scene.record, "after the fault").await?;
    stop.cancel();
    end(clients).await?;
    let judged = verify(&scene, &watches).await.and_then(|report| {
        let too_long = fault.gap_max().is_some_and(|max| report.gap > max);
        ensure!(!too_long, "nothing could be changed for {:?}", report.gap);
        Ok(report)
    });
    stop_watches.cancel();
    end(watchers).await?;
    judged
}

/// Injects a fault. On failure, adds the logs of exited members to the error.
pub(crate) async fn inject(fault: Fault, scene: &mut RunState) -> anyhow::Result<()> {
    match fault.inject(scene).await {
        Ok(()) => Ok(()),
        Err(error) => Err(error.context(format!("{fault:?}: {}", scene.cluster.exited_member_logs()?))),
    }
}

/// Waits for all client tasks to finish.
pub(crate) async fn end(mut clients: JoinSet<()>) -> anyhow::Result<()> {
    while let Some(ended) = clients.join_next().await {
        ended?;
    }
    Ok(())
}

/// Waits until enough requests have completed for a valid run.
pub(crate) async fn traffic(record: &Record, when: &str) -> anyhow::Result<()> {
    let (before, deadline) = (record.completed(), Instant::now() + TRAFFIC);
    while record.completed() < before + CALLS_MIN {
        ensure!(
            Instant::now() < deadline,
            "invalid run: {} calls answered {when}, {CALLS_MIN} are needed",
            record.completed() - before
        );
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}

async fn verify(scene: &RunState, watches: &[(Plan, WatchLog)]) -> anyhow::Result<Report> {
    let RunState { cluster, record, seen } = scene;
    let history = record.history();
    let acknowledged = history.iter().filter_map(|timed| match timed.call.reply {
        Some(Reply::Changed { revision } | Reply::Unchanged { revision, .. }) => Some(revision),
        None => None,
    });
    let newest = acknowledged.max().context("no request succeeded")?;
    // All members must report the same change history.
    let mut delivered = Vec::new();
    for at in cluster.members() {
        delivered.push(watcher::whole(cluster.client_address(at), newest).await?);
    }
    let differ = |pair: &[Vec<Change>]| pair[0].iter().zip(&pair[1]).any(|(one, other)| one != other);
    ensure!(!delivered.windows(2).any(differ), "S5: members report different histories");
    let changes = delivered.pop().context("there are no members")?;
    let log = ChangeLog::new(1, changes).context("S3")?;
    log.holds_all(&history).context("S2")?;
    for refused in record.refused() {
        let happened = refused.value().is_some_and(|value| log.written_at(value).is_some());
        ensure!(!happened, "{refused:?} was refused for want of space, and happened");
    }
    cluster.agree(newest).await?;
    let unknown = history.iter().filter(|timed| timed.call.reply.is_none()).count();
    let report = Report {
        completed: history.len() - unknown,
        unknown,
        changes: log.len(),
        gap: gap(&history),
        seen: seen.clone(),
    };
    let store = Store { keys: KEYS, revision: 1 };
    let verdict = linear::check(&store, &kv::tighten(history, &log), STEPS);
    ensure!(verdict != Verdict::Exhausted, "no verdict after {STEPS} steps");
    ensure!(verdict == Verdict::Linearizable, "S4: {verdict:?}");
    for (plan, delivered) in watches {
        verify_watch(*plan, delivered, &log).await?;
    }
    Ok(report)
}

/// Waits for a watch to reach the latest revision, then verifies that it delivered every change exactly once
/// and in order (invariant S3).
async fn verify_watch(plan: Plan, delivered: &WatchLog, log: &ChangeLog) -> anyhow::Result<()> {
    let deadline = Instant::now() + WATCHES;
    loop {
        let judged = watch::check(&delivered.watcher(plan), log, plan.from <= log.newest());
        match judged {
            Ok(()) => return Ok(()),
            // Keep waiting for a missing event, which may still be in flight. Any other violation fails
            // immediately.
            Err(watch::Fault::Missing { .. })
                if Instant::now() < deadline && delivered.reached() < log.newest() =>
            {
                tokio::time::sleep(POLL).await;
            }
            // Writes with an unknown outcome may commit after the end of the fetched history.
            Err(watch::Fault::Untrue { delivered, truth: None }) if delivered.revision > log.newest() => {
                return Ok(());
            }
            Err(watch::Fault::Missing { revision }) if revision > delivered.reached() => {
                bail!("{plan:?} is late: it stands at {} of {}", delivered.reached(), log.newest());
            }
            Err(fault) => return Err(anyhow::Error::from(fault).context(format!("S3: {plan:?}"))),
        }
    }
}

/// The longest time between two acknowledged changes.
fn gap(history: &[linear::Timed<kv::Call>]) -> Duration {
    let changed = |timed: &linear::Timed<kv::Call>| {
        timed.returned.filter(|_| matches!(timed.call.reply, Some(Reply::Changed { .. })))
    };
    let mut times: Vec<u64> = history.iter().filter_map(changed).collect();
    times.sort_unstable();
    Duration::from_nanos(times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(0))
}
