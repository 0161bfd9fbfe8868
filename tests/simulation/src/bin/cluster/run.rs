//! The phases of a run: boot, workloads, a scenario, overlapping faults, convergence and leak checks.

use std::path::Path;
use std::time::Duration;

use harness::workloads::{Finding, Monitor, Run, RunningPod};
use kontiki::simulation::engine::{Cluster, Failure, HostId, Observer};
use node_sim::PodRef;
use rand::Rng;
use simulation_tests::Report;

use crate::batch::Booted;
use crate::limits::{
    BOOT_MS, BYTES_PER_REVISION_MAX, EXTRA_TASKS_MAX, GROWTH_BYTES_MAX, LEADER_TASKS_MAX, LEFTOVERS_MS,
    NODES, SETTLE_MS, WAIT_TIMEOUT_MS, WARM_UP_MS, WORKLOAD_PAUSE_MS,
};
use crate::plan::{self, Plan, Scenario};
use crate::scenarios::{self, OWN_NAMESPACE, expect};

/// Boots a batch's cluster and waits until it is idle.
pub fn boot(batch: u64, directory: &Path, loud: bool) -> Result<Cluster, Failure> {
    let mut cluster = Cluster::new(batch, plan::servers(batch), NODES, plan::sizes(batch), directory, loud)?;
    cluster.start();
    let is_ready = cluster.until(BOOT_MS, |cluster| {
        Ok(scenarios::readiness(cluster)?.iter().filter(|(status, _)| status == "True").count() == NODES)
    })?;
    expect(is_ready, "boot", || format!("the nodes are not ready after {BOOT_MS} ms"))?;
    cluster.note(format_args!("the nodes are ready"));
    cluster.pass(SETTLE_MS)?;
    Ok(cluster)
}

/// Runs a seed on the cluster that its batch has booted.
pub fn run(booted: &mut dyn Booted, seed: u64) -> Report {
    let cluster = booted.cluster();
    cluster.reseed(seed);
    let started_ms = cluster.now_ms();
    let failure = booted.play_seed(seed).err();
    let cluster = booted.cluster();
    let failure = failure.map(|failure| Failure {
        detail: format!("{} (at {} ms)", failure.detail, cluster.now_ms()),
        ..failure
    });
    let (digest, packets) = cluster.world.network().digest();
    cluster.note(format_args!("{packets} packets, {digest:016x}"));
    cluster.coverage.add("simulated ms", cluster.world.now_ms() - started_ms);
    Report { seed, digest: cluster.trace.digest().0, coverage: cluster.coverage.clone(), failure }
}

impl Booted for Cluster {
    fn cluster(&mut self) -> &mut Cluster {
        self
    }

    fn play_seed(&mut self, seed: u64) -> Result<(), Failure> {
        let (plan, revision) = (plan::plan(seed, self.servers.len()), self.revision());
        self.note(format_args!("{plan:?}"));
        let outcome = play(self, seed, &plan);
        self.coverage.add("writes to the store", (self.revision() - revision).try_into().unwrap_or(0));
        outcome
    }
}

fn play(cluster: &mut Cluster, seed: u64, plan: &Plan) -> Result<(), Failure> {
    let before = Usage::of(cluster);
    let (early, late): (Vec<_>, Vec<_>) =
        plan.scenario.into_iter().partition(|one| *one == Scenario::ManyTerms);
    early.into_iter().try_for_each(|scenario| scenarios::play(cluster, scenario, None))?;

    let options = harness::workloads::Options {
        wait_timeout: Duration::from_millis(WAIT_TIMEOUT_MS),
        pause: Duration::from_millis(WORKLOAD_PAUSE_MS),
        ..harness::workloads::Options::new(seed)
    };
    let run = cluster
        .wait("starting the workloads", 2 * WAIT_TIMEOUT_MS, Run::start(cluster.admins.clone(), options))?
        .map_err(violation)?;
    cluster.observer = Some(Box::new(Workloads(run.monitor())));
    cluster.note(format_args!("the workloads run"));
    // Give the workloads time to open their watches and start their steps.
    let warm_up_ms = cluster.chance.random_range(WARM_UP_MS);
    cluster.pass(warm_up_ms)?;
    late.into_iter().try_for_each(|scenario| scenarios::play(cluster, scenario, Some(&run.monitor())))?;

    let started_ms = cluster.now_ms();
    for strike in &plan.strikes {
        cluster.pass((started_ms + strike.at_ms).saturating_sub(cluster.now_ms()))?;
        cluster.inject_fault(strike.fault, strike.for_ms);
    }
    cluster.until(u32::MAX.into(), |cluster| Ok(cluster.is_repaired()))?;
    cluster.note(format_args!("all is repaired"));

    let outcome = cluster.wait("ending the workloads", 4 * WAIT_TIMEOUT_MS, run.finish())?;
    cluster.observer = None;
    cluster.note(format_args!("the workloads have ended, {:016x}", outcome.digest));
    outcome.counts.into_iter().for_each(|(name, count)| cluster.coverage.add(name, count));
    if let Some(finding) = outcome.findings.into_iter().next() {
        return Err(violation(finding));
    }
    cluster.until(LEFTOVERS_MS, |cluster| Ok(Usage::of(cluster).is_as(&before).is_ok()))?;
    let after = Usage::of(cluster);
    cluster.remark(format_args!("before: {before:?}\nafter: {after:?}"));
    after.is_as(&before)
}

fn violation(finding: Finding) -> Failure {
    Failure::new(finding.check, finding.detail)
}

struct Workloads(Monitor);

impl Observer for Workloads {
    fn disturbed(&self, has_started: bool) {
        self.0.disturbed(has_started);
    }

    fn running(&self, node: &str, pods: Vec<PodRef>) {
        let pods = pods.into_iter().filter(|pod| pod.namespace != OWN_NAMESPACE);
        let pods: Vec<_> =
            pods.map(|pod| RunningPod { namespace: pod.namespace, name: pod.name, uid: pod.uid }).collect();
        self.0.running(node, &pods);
    }

    fn failure(&self) -> Option<Failure> {
        self.0.findings().into_iter().next().map(violation)
    }
}

/// The resource usage of all hosts.
#[derive(Debug)]
struct Usage {
    revision: i64,
    containers: usize,
    /// The combined usage of all servers. It is summed because leadership and clients move between servers.
    servers: Share,
    nodes: Vec<Share>,
}

#[derive(Debug)]
struct Share {
    tasks: usize,
    /// Each host's process start count and memory usage in bytes. The start count identifies restarts,
    /// because memory left behind by a killed process is not a leak.
    memory_bytes: Vec<(u64, i64)>,
}

impl Usage {
    fn of(cluster: &mut Cluster) -> Self {
        cluster.flush();
        let world = &cluster.world;
        let share = |hosts: &[HostId]| Share {
            tasks: hosts.iter().map(|host| world.tasks(*host)).sum(),
            memory_bytes: hosts.iter().map(|host| (world.starts(*host), world.memory_bytes(*host))).collect(),
        };
        Self {
            revision: cluster.revision(),
            containers: cluster.nodes.iter().map(|node| node.machine.running().len()).sum(),
            servers: share(&cluster.servers.iter().map(|server| server.host).collect::<Vec<_>>()),
            nodes: cluster.nodes.iter().map(|node| share(&[node.host])).collect(),
        }
    }

    fn is_as(&self, before: &Self) -> Result<(), Failure> {
        expect(self.containers == 0, "leftovers", || format!("{} pods still run", self.containers))?;
        self.servers.is_as(
            &before.servers,
            "servers",
            (self.revision - before.revision) * BYTES_PER_REVISION_MAX,
        )?;
        let mut nodes = self.nodes.iter().zip(&before.nodes).enumerate();
        nodes.try_for_each(|(index, (now, before))| now.is_as(before, &format!("node-{index}"), 0))
    }
}

impl Share {
    fn is_as(&self, before: &Self, name: &str, history_bytes: i64) -> Result<(), Failure> {
        let detail = || format!("{name}: {before:?} before, {self:?} after");
        let standbys = self.memory_bytes.len() - 1;
        expect(self.tasks <= before.tasks + EXTRA_TASKS_MAX + standbys * LEADER_TASKS_MAX, "tasks", detail)?;
        let mut hosts = self.memory_bytes.iter().zip(&before.memory_bytes);
        let has_grown = hosts
            .any(|(now, before)| now.0 == before.0 && now.1 > before.1 + history_bytes + GROWTH_BYTES_MAX);
        expect(!has_grown, "memory", detail)
    }
}
