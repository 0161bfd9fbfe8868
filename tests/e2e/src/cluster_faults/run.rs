//! A chaos run: start the load, alternate faults and recovery, then run the final checks.

use std::{
    collections::BTreeSet,
    net::Ipv4Addr,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use api::{
    GroupVersionResource,
    objects::{ListOptions, Objects, Target},
};
use clap::ValueEnum;
use harness::workloads::{Containers, Monitor, NAMESPACE, Options, Run, SERVICES};
use rand::{Rng, SeedableRng, rngs::StdRng, seq::SliceRandom};
use serde_json::Value;
use tokio::time::{sleep, timeout};

use crate::cluster_faults::{
    Arguments,
    cluster::{Cluster, Plan},
    faults::{Fault, Injection},
    leaks::{self, Usage},
    limits, log_progress,
    traffic::{Addresses, Traffic},
};

const POLL: Duration = Duration::from_secs(1);

/// Returns whether the run found no violations.
pub async fn run(cluster: &Cluster, arguments: &Arguments) -> anyhow::Result<bool> {
    let servers = cluster.clients()?;
    recover(&servers).await?;
    let (residue, idle) = (leaks::residue(cluster)?, usages(cluster));
    let options = Options {
        pause: Duration::from_secs(arguments.seconds_max.clamp(1, 12)) / 3,
        wait_timeout: limits::WAIT_TIMEOUT,
        containers: Some(Containers { drain_s: limits::DRAIN_S }),
        ..Options::new(arguments.seed)
    };
    let load = Run::start(servers.clone(), options).await?;
    let monitor = load.monitor();
    let observer = tokio::spawn(observe(cluster.plan.clone(), monitor.clone()));
    let addresses = Addresses {
        steady: cluster_ip(&*servers[0], SERVICES[0]).await?,
        rolled: cluster_ip(&*servers[0], SERVICES[1]).await?,
        dns: cluster.dns_address()?,
    };
    let traffic = Traffic::start(&cluster.plan.agents, addresses, &monitor)?;
    log_progress(format_args!("the workloads run, with seed {}", arguments.seed));
    sleep(limits::AFTERMATH / 3).await;
    // Verify that running pods are detected, or the checks on the nodes' containers would pass vacuously.
    ensure!(
        cluster.plan.agents.iter().any(|agent| !cluster.plan.running(agent).is_empty()),
        "no pod is seen to run"
    );

    Injector { cluster, arguments, servers: &servers, monitor: &monitor, traffic }.inject().await?;

    log_progress("waiting for convergence, and deleting the namespaces");
    let outcome = load.finish().await;
    if !outcome.findings.iter().any(|finding| ["convergence", "tear-down"].contains(&finding.check)) {
        check_residue(cluster, &residue, &monitor).await?;
        check_processes(cluster, &idle, limits::IDLE_DESCRIPTORS_GROWTH_MAX, &monitor)?;
    }
    for member in cluster.members() {
        for line in member.log().lines().filter(|line| line.contains("panicked at")) {
            monitor.report("crash", format!("{}: {line}", member.name));
        }
    }
    observer.abort();
    let findings = monitor.findings();
    log_progress(format_args!("covered: {:?}; terms: {:?}", outcome.counts, monitor.terms()));
    log_progress(format_args!("{} findings with seed {}", findings.len(), arguments.seed));
    findings.iter().for_each(|finding| println!("  {finding}"));
    Ok(findings.is_empty())
}

/// The fault injection phase of a run.
struct Injector<'a> {
    cluster: &'a Cluster,
    arguments: &'a Arguments,
    servers: &'a [Arc<dyn Objects>],
    monitor: &'a Monitor,
    traffic: Traffic,
}

impl Injector<'_> {
    async fn inject(self) -> anyhow::Result<()> {
        let Arguments { seed, minutes, seconds_max, faults, .. } = self.arguments;
        let (mut rng, loaded) = (StdRng::seed_from_u64(*seed), usages(self.cluster));
        let end = Instant::now() + Duration::from_secs(minutes * 60);
        let (mut next, mut calm_since): (Vec<Fault>, _) =
            (faults.iter().rev().copied().collect(), Instant::now());
        while if faults.is_empty() { Instant::now() < end } else { !next.is_empty() } {
            if next.is_empty() {
                next = Fault::value_variants().to_vec();
                next.shuffle(&mut rng);
            }
            let mut together: Vec<Fault> = next.pop().into_iter().collect();
            // Sometimes overlap a server fault with a node fault.
            if faults.is_empty() && rng.random_bool(0.5) {
                together.extend(next.pop_if(|other| other.targets_node() != together[0].targets_node()));
            }
            if together == [Fault::PowerOff] {
                sleep(limits::BEFORE_POWER_OFF.saturating_sub(calm_since.elapsed())).await;
            }
            let leaders =
                [self.cluster.leader().unwrap_or_default(), self.holder().await.unwrap_or_default()];
            let choose =
                |fault: &Fault| Injection::choose(*fault, self.cluster, leaders, *seconds_max, &mut rng);
            let strikes: Vec<Injection<'_>> = together.iter().map(choose).collect();
            log_progress(format_args!(
                "server-{} leads the store and server-{} the controllers",
                leaders[0] + 1,
                leaders[1] + 1
            ));
            self.inject_fault(strikes).await?;
            calm_since = Instant::now();
            sleep(Duration::from_secs(rng.random_range(5..=40).min(*seconds_max))).await;
            check_processes(self.cluster, &loaded, limits::DESCRIPTORS_GROWTH_MAX, self.monitor)?;
        }
        Ok(())
    }

    async fn inject_fault(&self, mut strikes: Vec<Injection<'_>>) -> anyhow::Result<()> {
        strikes.sort_by_key(|strike| strike.duration);
        self.monitor.disturbed(true);
        for strike in &strikes {
            log_progress(strike);
            self.traffic.excuse(strike.fault.excuses(), Duration::from_secs(3600));
            strike.begin(self.cluster)?;
            self.announce(strike, strikes.len() == 1, true);
        }
        let begin = Instant::now();
        for strike in &strikes {
            sleep(strike.duration.saturating_sub(begin.elapsed())).await;
            self.announce(strike, strikes.len() == 1, false);
            strike.end(self.cluster)?;
        }
        let healed = Instant::now();
        match recover(self.servers).await {
            Ok(()) => {
                log_progress(format_args!("recovered {:.1?} after the end of the fault", healed.elapsed()))
            }
            Err(error) => self.monitor.report("recovery", format!("after {}: {error:#}", strikes[0])),
        }
        self.monitor.disturbed(false);
        strikes.iter().for_each(|strike| self.traffic.excuse(strike.fault.excuses(), limits::AFTERMATH));
        Ok(())
    }

    /// Notifies the monitor of faults that the cluster must react to within a deadline.
    fn announce(&self, strike: &Injection<'_>, is_alone: bool, begins: bool) {
        let name = &strike.victims[0].name;
        let server = self.cluster.plan.servers.iter().position(|server| server.name == *name);
        match (strike.fault, server) {
            (Fault::CutPeers, Some(server)) => self.monitor.isolated(server, begins),
            (Fault::PowerOff, None) if is_alone => self.monitor.node_dead(name, begins),
            _ => {}
        }
    }

    /// Returns the index of the server that runs the controllers.
    async fn holder(&self) -> Option<usize> {
        let leases = GroupVersionResource::new("coordination.k8s.io", "v1", "leases");
        let lease = read(&*self.servers[0], &Target::new(leases, "kube-system", "kube-controller-manager"))
            .await
            .ok()?;
        let holder = lease["spec"]["holderIdentity"].as_str()?;
        self.cluster.plan.servers.iter().position(|server| holder.starts_with(&server.name))
    }
}

/// Reports each node's running pods to the invariant monitor, and prints the monitor's new findings.
async fn observe(plan: Plan, monitor: Monitor) {
    let mut printed = 0;
    loop {
        for agent in &plan.agents {
            monitor.running(&agent.name, &plan.running(agent));
        }
        for finding in monitor.findings().iter().skip(printed) {
            log_progress(format_args!("FINDING {finding}"));
            printed += 1;
        }
        sleep(POLL).await;
    }
}

/// Waits until each server serves a consistent list in which all nodes are ready.
async fn recover(servers: &[Arc<dyn Objects>]) -> anyhow::Result<()> {
    let deadline = Instant::now() + limits::RECOVERY_MAX;
    for (server, number) in servers.iter().zip(1..) {
        while let Err(error) = require_ready_nodes(&**server).await {
            ensure!(Instant::now() < deadline, "server-{number} after {:?}: {error:#}", limits::RECOVERY_MAX);
            sleep(POLL / 2).await;
        }
    }
    Ok(())
}

async fn require_ready_nodes(server: &dyn Objects) -> anyhow::Result<()> {
    let nodes = Target::new(GroupVersionResource::new("", "v1", "nodes"), "", "");
    for node in timeout(POLL * 3, server.list(&nodes.scope, &ListOptions::default())).await??.items {
        let node: Value = serde_json::from_slice(&node)?;
        let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
        let ready =
            conditions.find(|condition| condition["type"] == "Ready").context("a node has no status")?;
        ensure!(ready["status"] == "True", "{} is not ready: {ready}", node["metadata"]["name"]);
    }
    Ok(())
}

async fn read(server: &dyn Objects, target: &Target) -> anyhow::Result<Value> {
    Ok(serde_json::from_slice(&timeout(limits::REQUEST_TIMEOUT, server.get(target)).await??)?)
}

async fn cluster_ip(server: &dyn Objects, name: &str) -> anyhow::Result<Ipv4Addr> {
    let service =
        read(server, &Target::new(GroupVersionResource::new("", "v1", "services"), NAMESPACE, name)).await?;
    Ok(service["spec"]["clusterIP"].as_str().unwrap_or_default().parse()?)
}

fn usages(cluster: &Cluster) -> Vec<Usage> {
    cluster.members().map(Usage::of).collect()
}

/// Checks that each process is running and that its memory and file descriptor usage have not grown too much.
/// Restarts any that exited unexpectedly.
fn check_processes(
    cluster: &Cluster,
    before: &[Usage],
    descriptors_max: u64,
    monitor: &Monitor,
) -> anyhow::Result<()> {
    let mut summary = Vec::new();
    for (member, before) in cluster.members().zip(before) {
        let (name, usage) = (&member.name, Usage::of(member));
        summary.push(format!("{name} {}/{}", usage.memory_mib, usage.descriptors));
        if member.pid().is_none() {
            monitor.report(
                "crash",
                format!("{name} has exited: {}", member.log().lines().last().unwrap_or_default()),
            );
            cluster.start(member)?;
        } else if usage.has_outgrown(*before, member.is_server(), descriptors_max) {
            monitor.report("growth", format!("{name} has grown from {before:?} to {usage:?}"));
        }
    }
    log_progress(format_args!("MiB/descriptors: {}", summary.join(", ")));
    Ok(())
}

async fn check_residue(
    cluster: &Cluster,
    before: &BTreeSet<String>,
    monitor: &Monitor,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + limits::CLEAN_UP_MAX;
    loop {
        let left: Vec<String> = leaks::residue(cluster)?.difference(before).cloned().collect();
        if left.is_empty() || Instant::now() > deadline {
            left.into_iter().for_each(|leak| monitor.report("leak", leak));
            return Ok(());
        }
        sleep(POLL * 2).await;
    }
}
