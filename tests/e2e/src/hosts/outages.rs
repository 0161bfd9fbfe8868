//! The effect of agent restarts and node failures on pods.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use harness::{wait_for, wait_for_value, wait_until};

use crate::hosts::network::{Network, look_up, processes_named};

const NAME: &str = "outage.default.svc.cluster.local";
/// How long the agent stays down: longer than the neighbor probes and the controller need to declare a node
/// dead.
const AGENT_AWAY: Duration = Duration::from_secs(9);

pub fn an_agent_is_killed_and_no_query_fails(network: &mut Network) -> anyhow::Result<()> {
    wait_for("the pod has a label", || network.kubectl("label --overwrite pod before app=outage"))?;
    wait_for("the Service is created", || network.kubectl("create service clusterip outage --tcp 80"))?;
    wait_for_endpoint(network, "true")?;
    wait_for("the Service has a name", || look_up("n1", NAME))?;
    ["n2", "n3"].into_iter().try_for_each(|observer| wait_until_probing(network, observer))?;
    let ready_since =
        |network: &Network| wait_for("the node is read", || ready(network, "lastTransitionTime"));
    let before = ready_since(network)?;
    while_looking_up(|| {
        let (old, killed) = (processes_named("n1", "kontiki-dns")?, Instant::now());
        network.kill("n1")?;
        wait_until("the agent was away long enough", || Ok(killed.elapsed() > AGENT_AWAY))?;
        start_agent(network)?;
        wait_for_dns_processes("a new process has taken over", |new| new.len() == 1 && new != old)
    })?;
    ensure!(ready_since(network)? == before, "the node was given up while its pods served");
    Ok(())
}

pub fn a_node_is_unplugged_and_leaves_the_endpoints(network: &mut Network) -> anyhow::Result<()> {
    wait_for("the pod is reached again", || network.kubectl("logs before"))?;
    network.plug("n1", false)?;
    let unplugged = Instant::now();
    wait_for_endpoint(network, "false")?;
    eprintln!("the endpoint went {:?} after its node", unplugged.elapsed());
    let reason = wait_for("the node is read", || ready(network, "reason"))?;
    ensure!(reason == "NodeUnreachable", "the node was found by its Lease only: {reason}");
    // A restarted agent that cannot reach the API must not replace the previous DNS process and its records.
    while_looking_up(|| {
        network.kill("n1")?;
        start_agent(network)?;
        wait_for_dns_processes("a new process waits", |all| all.len() == 2)?;
        (0..20).try_for_each(|_| look_up("n1", NAME))?;
        network.plug("n1", true)?;
        wait_for_dns_processes("it has taken over", |all| all.len() == 1)
    })?;
    wait_for_endpoint(network, "true")
}

fn start_agent(network: &mut Network) -> anyhow::Result<()> {
    network.start("n1", &format!("agent --config {}", network.path("n1.json").display()))
}

fn ready(network: &Network, field: &str) -> anyhow::Result<String> {
    network.kubectl(&format!("get node n1 -o jsonpath={{.status.conditions[?(@.type==\"Ready\")].{field}}}"))
}

/// Runs `work` while sending DNS queries on n1. Fails if any query fails.
fn while_looking_up(work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let poller = scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                look_up("n1", NAME)?;
            }
            look_up("n1", NAME)
        });
        let worked = work();
        is_done.store(true, Ordering::Relaxed);
        worked.and(poller.join().ok().context("the queries panicked")?)
    })
}

fn wait_for_dns_processes(what: &str, holds: impl Fn(&[String]) -> bool) -> anyhow::Result<()> {
    wait_for(what, || {
        let found = processes_named("n1", "kontiki-dns")?;
        ensure!(holds(&found), "{found:?}");
        Ok(())
    })
}

fn wait_for_endpoint(network: &Network, is_ready: &str) -> anyhow::Result<()> {
    wait_for_value(&format!("the readiness of the endpoint is {is_ready}"), is_ready, || {
        network.kubectl(
            "get endpointslices -l kubernetes.io/service-name=outage -o jsonpath={.items[*].endpoints[*].conditions.ready}",
        )
    })
}

/// Waits until a node probes its neighbors, which it discovers at its next Lease renewal.
fn wait_until_probing(network: &Network, observer: &str) -> anyhow::Result<()> {
    let lease = |path: &str| {
        network.kubectl(&format!("get lease -n kube-node-lease {observer} -o jsonpath={{{path}}}"))
    };
    let renewed = wait_for("n1 is assigned to its neighbor", || {
        ensure!(lease(".metadata.annotations")?.contains("n1="), "not yet");
        lease(".spec.renewTime")
    })?;
    wait_for("the neighbor knows", || (lease(".spec.renewTime")? != renewed).then_some(()).context("not yet"))
}
