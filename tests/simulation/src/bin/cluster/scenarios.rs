//! Scenarios that inject one fault into a healthy cluster and check a specific guarantee.

use std::collections::BTreeSet;

use api::objects::{ListOptions, PatchType, Scope, Target, WriteOptions};
use api::{GroupVersionResource, Reason};
use harness::workloads::Monitor;
use kontiki::simulation::engine::{Cluster, Direction, Failure, Fault, FaultTarget, Node, Reach};
use rand::Rng;
use rand::seq::IndexedRandom;
use serde_json::{Value, json};

use crate::limits::{
    BYTES_PER_RENEWAL_MAX, BYTES_PER_TERM_MAX, CALL_MS, CUT_MS, DEAD_NODE_MS, FAILOVER_MS,
    FIRST_TERM_BYTES_MAX, LOSS_MS, MEASURED_TERMS, NODES, SILENT_NODES_MS, STORE_ELECTION_MS, TAKEOVER_MS,
    WARM_TERMS,
};
use crate::plan::Scenario;

/// The namespace of the driver's own pods, which the workloads ignore.
pub const OWN_NAMESPACE: &str = "default";
const CONTROLLERS: &str = "kube-controller-manager";
const ELECTIONS: [&str; 2] = [CONTROLLERS, "kube-scheduler"];

/// The holder and transition count of a leader election Lease.
#[derive(Debug, PartialEq, Eq)]
struct Term {
    server: Option<usize>,
    number: i64,
}

pub fn play(cluster: &mut Cluster, scenario: Scenario, monitor: Option<&Monitor>) -> Result<(), Failure> {
    cluster.note(format_args!("SCENARIO {scenario:?}"));
    match scenario {
        Scenario::SlowLeader => slow_leader(cluster),
        Scenario::KilledLeader => killed_leader(cluster),
        Scenario::ManyTerms => many_terms(cluster),
        Scenario::CutServer => cut_server(cluster, monitor.expect("the workloads run during this scenario")),
        Scenario::DeadNode => dead_node(cluster),
        Scenario::LossyNode => lossy_node(cluster),
        Scenario::SilentNodes => silent_nodes(cluster),
    }?;
    cluster.coverage.add(format!("scenario: {scenario:?}"), 1);
    cluster.repair_until(u64::MAX);
    Ok(())
}

/// The Ready condition of each node, without its heartbeat.
pub fn readiness(cluster: &mut Cluster) -> Result<Vec<(Value, Value)>, Failure> {
    let nodes = list(cluster, GroupVersionResource::new("", "v1", "nodes"))?;
    let ready = |node: Value| {
        let ready = node["status"]["conditions"].as_array()?.iter().find(|one| one["type"] == "Ready")?;
        Some((ready["status"].clone(), ready["lastTransitionTime"].clone()))
    };
    Ok(nodes.into_iter().filter_map(ready).collect())
}

fn slow_leader(cluster: &mut Cluster) -> Result<(), Failure> {
    let before = terms(cluster)?;
    // Keep the pause shorter than the leader election Lease, or a standby would take over. A single-server
    // cluster has no standby, so its pause may be longer.
    let ms = cluster.chance.random_range(3_000..if cluster.servers.len() == 1 { 25_000 } else { 5_000 });
    cluster.inject_fault(Fault::Pause(FaultTarget::Server(before[0].server.unwrap_or(0))), ms);
    cluster.pass(ms + 5_000)?;
    let after = terms(cluster)?;
    expect(before == after, "terms", || format!("a pause of {ms} ms turned {before:?} into {after:?}"))
}

fn killed_leader(cluster: &mut Cluster) -> Result<(), Failure> {
    let before = term(cluster, CONTROLLERS, 0)?;
    let leader = before.server.unwrap_or(0);
    let ms = TAKEOVER_MS + if cluster.store_leader() == Some(leader) { STORE_ELECTION_MS } else { 0 };
    cluster.inject_fault(Fault::Kill(FaultTarget::Server(leader)), CALL_MS);
    cluster.pass(ms)?;
    let after = term(cluster, CONTROLLERS, (leader + 1) % cluster.servers.len())?;
    expect(after.number > before.number, "takeover", || format!("{ms} ms after the kill, still {after:?}"))
}

/// Checks for memory leaks across leadership terms. Runs before the workloads, whose objects would mask a
/// leak.
fn many_terms(cluster: &mut Cluster) -> Result<(), Failure> {
    let memory = |cluster: &mut Cluster| -> i64 {
        cluster.flush();
        cluster.servers.iter().map(|server| cluster.world.memory_bytes(server.host)).sum()
    };
    let mut have_led = BTreeSet::from([term(cluster, CONTROLLERS, 0)?.server]);
    // Runs `terms` more terms and returns how many distinct servers have been leader.
    let mut play = |cluster: &mut Cluster, terms: u64| -> Result<usize, Failure> {
        for _ in 0..terms {
            end_terms(cluster)?;
            have_led.insert(term(cluster, CONTROLLERS, 0)?.server);
        }
        Ok(have_led.len())
    };
    let warm_servers = play(cluster, WARM_TERMS)?;
    let (before, revision) = (memory(cluster), cluster.revision());
    let first_terms = play(cluster, MEASURED_TERMS)? - warm_servers;
    let (grown, writes) = (memory(cluster) - before, cluster.revision() - revision);
    cluster.remark(format_args!("{MEASURED_TERMS} terms and {writes} writes cost {grown} bytes"));
    let allowed = MEASURED_TERMS as i64 * BYTES_PER_TERM_MAX
        + first_terms as i64 * FIRST_TERM_BYTES_MAX
        + writes * cluster.servers.len() as i64 * BYTES_PER_RENEWAL_MAX;
    expect(grown <= allowed, "memory", || {
        format!("{MEASURED_TERMS} terms cost {grown} bytes, more than {allowed}")
    })
}

/// Clears the holders of the leader Leases, and waits for new leaders.
fn end_terms(cluster: &mut Cluster) -> Result<(), Failure> {
    let before = terms(cluster)?;
    for name in ELECTIONS {
        cluster.call("clearing a Lease", 0, move |objects| async move {
            let patch = json!({"spec": {"holderIdentity": ""}}).to_string();
            objects.patch(&lease(name), PatchType::Merge, patch.into(), &WriteOptions::default()).await
        })?;
    }
    let has_changed = cluster.until(CALL_MS, |cluster| {
        cluster.pass(3_000)?;
        Ok(terms(cluster)?.iter().zip(&before).all(|(now, before)| now.number > before.number))
    })?;
    expect(has_changed, "takeover", || format!("no server acquired the released Leases of {before:?}"))
}

fn cut_server(cluster: &mut Cluster, monitor: &Monitor) -> Result<(), Failure> {
    let used: Vec<_> =
        (0..cluster.servers.len()).filter(|index| cluster.servers[*index].has_nodes()).collect();
    let server = *used.choose(&mut cluster.chance).expect("ready nodes have connected to a server");
    let healthy = (server + 1) % cluster.servers.len();
    cluster.inject_fault(Fault::Cut(FaultTarget::Server(server), Reach::Servers, Direction::Both), CUT_MS);
    cluster.world.enter(cluster.clients, || monitor.isolated(server, true));
    let end_ms = cluster.now_ms() + FAILOVER_MS;
    (0..NODES).try_for_each(|node| create_pod(cluster, healthy, node))?;
    cluster.pass(end_ms.saturating_sub(cluster.now_ms()))?;
    let is_idle = |node: &&Node| !node.machine.running().iter().any(|pod| pod.namespace == OWN_NAMESPACE);
    let idle: Vec<_> = cluster.nodes.iter().filter(is_idle).map(|node| node.name.clone()).collect();
    expect(idle.is_empty(), "failover", || {
        format!("{FAILOVER_MS} ms after server-{server} was cut off, {idle:?} started no pod")
    })?;
    cluster.pass(CUT_MS - FAILOVER_MS)?;
    cluster.world.enter(cluster.clients, || monitor.isolated(server, false));
    cluster.call("deleting pods", healthy, |objects| async move {
        let scope = Scope { resource: pods(), namespace: OWN_NAMESPACE.to_owned() };
        objects.delete_collection(&scope, &ListOptions::default(), "".into(), &WriteOptions::default()).await
    })
}

fn dead_node(cluster: &mut Cluster) -> Result<(), Failure> {
    let serving = nodes_with_endpoints(cluster)?;
    let &node = serving
        .choose(&mut cluster.chance)
        .ok_or_else(|| Failure::new("endpoints", "no node has a ready endpoint"))?;
    cluster.inject_fault(Fault::PowerOff(FaultTarget::Node(node)), CALL_MS);
    cluster.pass(DEAD_NODE_MS)?;
    let has_left = !nodes_with_endpoints(cluster)?.contains(&node);
    expect(has_left, "dead-endpoints", || {
        format!("node-{node} has ready endpoints {DEAD_NODE_MS} ms after it died")
    })
}

/// Returns the nodes with a ready endpoint of the stable Service. The other Service's endpoints also change
/// with rollouts.
fn nodes_with_endpoints(cluster: &mut Cluster) -> Result<Vec<usize>, Failure> {
    let slices = list(cluster, GroupVersionResource::new("discovery.k8s.io", "v1", "endpointslices"))?;
    let is_steady = |slice: &&Value| {
        slice["metadata"]["labels"]["kubernetes.io/service-name"] == harness::workloads::SERVICES[0]
    };
    let endpoints =
        slices.iter().filter(is_steady).filter_map(|slice| slice["endpoints"].as_array()).flatten();
    let ready = endpoints.filter(|endpoint| endpoint["conditions"]["ready"] == true);
    Ok(ready
        .filter_map(|endpoint| cluster.nodes.iter().position(|node| endpoint["nodeName"] == node.name))
        .collect())
}

fn list(cluster: &mut Cluster, resource: GroupVersionResource) -> Result<Vec<Value>, Failure> {
    let list = cluster.call("a list", 0, move |objects| {
        let scope = Scope { resource: resource.clone(), namespace: String::new() };
        async move { objects.list(&scope, &ListOptions::default()).await }
    })?;
    list.items
        .iter()
        .map(|item| serde_json::from_slice(item).map_err(|why| Failure::new("read", why)))
        .collect()
}

fn lossy_node(cluster: &mut Cluster) -> Result<(), Failure> {
    let (before, node) = (readiness(cluster)?, cluster.chance.random_range(0..NODES));
    cluster.inject_fault(Fault::Lose(FaultTarget::Node(node), 5), LOSS_MS);
    cluster.pass(LOSS_MS)?;
    let after = readiness(cluster)?;
    expect(before == after, "packet-loss", || {
        format!("loss of 5 % at node-{node} turned {before:?} into {after:?}")
    })
}

fn silent_nodes(cluster: &mut Cluster) -> Result<(), Failure> {
    let spared = cluster.chance.random_range(0..NODES);
    for node in (0..NODES).filter(|node| *node != spared) {
        cluster.inject_fault(
            Fault::Cut(FaultTarget::Node(node), Reach::Servers, Direction::Both),
            SILENT_NODES_MS,
        );
    }
    cluster.pass(SILENT_NODES_MS)
}

fn terms(cluster: &mut Cluster) -> Result<Vec<Term>, Failure> {
    ELECTIONS.into_iter().map(|name| term(cluster, name, 0)).collect()
}

fn term(cluster: &mut Cluster, name: &'static str, via: usize) -> Result<Term, Failure> {
    let body = cluster
        .call("reading a Lease", via, move |objects| async move { objects.get(&lease(name)).await })?;
    let lease: Value = serde_json::from_slice(&body).map_err(|why| Failure::new("read", why))?;
    let holder = lease["spec"]["holderIdentity"].as_str().unwrap_or_default();
    Ok(Term {
        server: cluster.servers.iter().position(|server| holder.starts_with(&server.name)),
        number: lease["spec"]["leaseTransitions"].as_i64().unwrap_or(0),
    })
}

fn create_pod(cluster: &mut Cluster, via: usize, node: usize) -> Result<(), Failure> {
    let name = cluster.nodes[node].name.clone();
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {"nodeName": name, "containers": [{"name": "main", "image": "docker.io/library/kontiki-hello:1"}]},
    });
    cluster.call("creating a pod", via, move |objects| {
        let (target, pod) = (Target::new(pods(), OWN_NAMESPACE, &name), pod.to_string());
        async move {
            match objects.create(&target, pod.into(), &WriteOptions::default()).await {
                Err(status) if !status.is(Reason::AlreadyExists) => Err(status),
                Ok(_) | Err(_) => Ok(()),
            }
        }
    })
}

pub fn expect(holds: bool, check: &str, detail: impl FnOnce() -> String) -> Result<(), Failure> {
    if holds { Ok(()) } else { Err(Failure::new(check, detail())) }
}

fn lease(name: &str) -> Target {
    Target::new(GroupVersionResource::new("coordination.k8s.io", "v1", "leases"), "kube-system", name)
}

fn pods() -> GroupVersionResource {
    GroupVersionResource::new("", "v1", "pods")
}
