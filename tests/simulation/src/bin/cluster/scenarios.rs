//! One fault in a healthy cluster, and what is promised then.

use std::collections::BTreeSet;

use api::objects::{ListOptions, PatchType, Scope, Target, WriteOptions};
use api::{GroupVersionResource, Reason};
use rand::Rng;
use rand::seq::IndexedRandom;
use serde_json::{Value, json};
use simulation_tests::Failure;

use crate::cluster::{Cluster, OWN_NAMESPACE};
use crate::limits::{
    BYTES_PER_RENEWAL_MAX, BYTES_PER_TERM_MAX, CALL_MS, CUT_MS, DEAD_NODE_MS, FAILOVER_MS,
    FIRST_TERM_BYTES_MAX, LOSS_MS, MEASURED_TERMS, NODES, SILENT_NODES_MS, STORE_ELECTION_MS, TAKEOVER_MS,
    WARM_TERMS,
};
use crate::plan::{Direction, Fault, Reach, Scenario, Who};

const CONTROLLERS: &str = "kube-controller-manager";
const ELECTIONS: [&str; 2] = [CONTROLLERS, "kube-scheduler"];

/// Who holds a Lease, and in which term.
#[derive(Debug, PartialEq, Eq)]
struct Term {
    server: Option<usize>,
    number: i64,
}

impl Cluster {
    pub fn play(&mut self, scenario: Scenario) -> Result<(), Failure> {
        self.note(format_args!("SCENARIO {scenario:?}"));
        match scenario {
            Scenario::SlowLeader => self.slow_leader(),
            Scenario::KilledLeader => self.killed_leader(),
            Scenario::ManyTerms => self.many_terms(),
            Scenario::CutServer => self.cut_server(),
            Scenario::DeadNode => self.dead_node(),
            Scenario::LossyNode => self.lossy_node(),
            Scenario::SilentNodes => self.silent_nodes(),
        }?;
        self.coverage.add(format!("scenario: {scenario:?}"), 1);
        self.repair_until(u64::MAX);
        Ok(())
    }

    /// The Ready condition of each node, without its heartbeat.
    pub fn readiness(&mut self) -> Result<Vec<(Value, Value)>, Failure> {
        let nodes = self.list(GroupVersionResource::new("", "v1", "nodes"))?;
        let ready = |node: Value| {
            let ready = node["status"]["conditions"].as_array()?.iter().find(|one| one["type"] == "Ready")?;
            Some((ready["status"].clone(), ready["lastTransitionTime"].clone()))
        };
        Ok(nodes.into_iter().filter_map(ready).collect())
    }

    fn slow_leader(&mut self) -> Result<(), Failure> {
        let before = self.terms()?;
        // Standbys take over after the Lease's duration. A lone server has none.
        let ms = self.chance.random_range(3_000..if self.servers.len() == 1 { 25_000 } else { 5_000 });
        self.strike(Fault::Pause(Who::Server(before[0].server.unwrap_or(0))), ms);
        self.pass(ms + 5_000)?;
        let after = self.terms()?;
        expect(before == after, "terms", || format!("a pause of {ms} ms turned {before:?} into {after:?}"))
    }

    fn killed_leader(&mut self) -> Result<(), Failure> {
        let before = self.term(CONTROLLERS, 0)?;
        let leader = before.server.unwrap_or(0);
        let ms = TAKEOVER_MS + if self.store_leader() == Some(leader) { STORE_ELECTION_MS } else { 0 };
        self.strike(Fault::Kill(Who::Server(leader)), CALL_MS);
        self.pass(ms)?;
        let after = self.term(CONTROLLERS, (leader + 1) % self.servers.len())?;
        expect(after.number > before.number, "takeover", || {
            format!("{ms} ms after the kill, still {after:?}")
        })
    }

    /// Runs before the workloads, whose objects would hide what a term leaves.
    fn many_terms(&mut self) -> Result<(), Failure> {
        let memory = |cluster: &mut Self| -> i64 {
            cluster.flush();
            cluster.servers.iter().map(|server| cluster.world.memory_bytes(server.host)).sum()
        };
        let mut have_led = BTreeSet::from([self.term(CONTROLLERS, 0)?.server]);
        // Returns how many servers have led by then.
        let mut play = |cluster: &mut Self, terms: u64| -> Result<usize, Failure> {
            for _ in 0..terms {
                cluster.end_terms()?;
                have_led.insert(cluster.term(CONTROLLERS, 0)?.server);
            }
            Ok(have_led.len())
        };
        let warm_servers = play(self, WARM_TERMS)?;
        let (before, revision) = (memory(self), self.revision());
        let first_terms = play(self, MEASURED_TERMS)? - warm_servers;
        let (grown, writes) = (memory(self) - before, self.revision() - revision);
        self.remark(format_args!("{MEASURED_TERMS} terms and {writes} writes cost {grown} bytes"));
        let allowed = MEASURED_TERMS as i64 * BYTES_PER_TERM_MAX
            + first_terms as i64 * FIRST_TERM_BYTES_MAX
            + writes * self.servers.len() as i64 * BYTES_PER_RENEWAL_MAX;
        expect(grown <= allowed, "memory", || {
            format!("{MEASURED_TERMS} terms cost {grown} bytes, more than {allowed}")
        })
    }

    /// Takes the Leases from their holders, and waits for the next terms.
    fn end_terms(&mut self) -> Result<(), Failure> {
        let before = self.terms()?;
        for name in ELECTIONS {
            self.call("clearing a Lease", 0, move |objects| async move {
                let patch = json!({"spec": {"holderIdentity": ""}}).to_string();
                objects.patch(&lease(name), PatchType::Merge, patch.into(), &WriteOptions::default()).await
            })?;
        }
        let has_changed = self.until(CALL_MS, |cluster| {
            cluster.pass(3_000)?;
            Ok(cluster.terms()?.iter().zip(&before).all(|(now, before)| now.number > before.number))
        })?;
        expect(has_changed, "takeover", || format!("nobody takes the free Leases of {before:?}"))
    }

    fn cut_server(&mut self) -> Result<(), Failure> {
        let used: Vec<_> = (0..self.servers.len()).filter(|index| self.servers[*index].has_nodes()).collect();
        let server = *used.choose(&mut self.chance).expect("ready nodes have connected to a server");
        let healthy = (server + 1) % self.servers.len();
        self.strike(Fault::Cut(Who::Server(server), Reach::Servers, Direction::Both), CUT_MS);
        self.tell(|monitor| monitor.isolated(server, true));
        let end_ms = self.now_ms() + FAILOVER_MS;
        (0..NODES).try_for_each(|node| self.create_pod(healthy, node))?;
        self.pass(end_ms.saturating_sub(self.now_ms()))?;
        let is_idle = |node: &&crate::node::Node| {
            !node.machine.running().iter().any(|pod| pod.namespace == OWN_NAMESPACE)
        };
        let idle: Vec<_> = self.nodes.iter().filter(is_idle).map(|node| node.name.clone()).collect();
        expect(idle.is_empty(), "failover", || {
            format!("{FAILOVER_MS} ms after server-{server} was cut off, {idle:?} started no pod")
        })?;
        self.pass(CUT_MS - FAILOVER_MS)?;
        self.tell(|monitor| monitor.isolated(server, false));
        self.call("deleting pods", healthy, |objects| async move {
            let scope = Scope { resource: pods(), namespace: OWN_NAMESPACE.to_owned() };
            objects
                .delete_collection(&scope, &ListOptions::default(), "".into(), &WriteOptions::default())
                .await
        })
    }

    fn dead_node(&mut self) -> Result<(), Failure> {
        let serving = self.nodes_with_endpoints()?;
        let &node =
            serving.choose(&mut self.chance).ok_or_else(|| Failure::new("endpoints", "no node has any"))?;
        self.strike(Fault::PowerOff(Who::Node(node)), CALL_MS);
        self.pass(DEAD_NODE_MS)?;
        let has_left = !self.nodes_with_endpoints()?.contains(&node);
        expect(has_left, "dead-endpoints", || {
            format!("node-{node} has ready endpoints {DEAD_NODE_MS} ms after it died")
        })
    }

    /// The nodes with a ready endpoint of the Service whose pods stay. Those of the other Service also leave with a rollout.
    fn nodes_with_endpoints(&mut self) -> Result<Vec<usize>, Failure> {
        let slices = self.list(GroupVersionResource::new("discovery.k8s.io", "v1", "endpointslices"))?;
        let is_steady = |slice: &&Value| {
            slice["metadata"]["labels"]["kubernetes.io/service-name"] == harness::workloads::SERVICES[0]
        };
        let endpoints =
            slices.iter().filter(is_steady).filter_map(|slice| slice["endpoints"].as_array()).flatten();
        let ready = endpoints.filter(|endpoint| endpoint["conditions"]["ready"] == true);
        Ok(ready
            .filter_map(|endpoint| self.nodes.iter().position(|node| endpoint["nodeName"] == node.name))
            .collect())
    }

    fn list(&mut self, resource: GroupVersionResource) -> Result<Vec<Value>, Failure> {
        let list = self.call("a list", 0, move |objects| {
            let scope = Scope { resource: resource.clone(), namespace: String::new() };
            async move { objects.list(&scope, &ListOptions::default()).await }
        })?;
        list.items
            .iter()
            .map(|item| serde_json::from_slice(item).map_err(|why| Failure::new("read", why)))
            .collect()
    }

    fn lossy_node(&mut self) -> Result<(), Failure> {
        let (before, node) = (self.readiness()?, self.chance.random_range(0..NODES));
        self.strike(Fault::Lose(Who::Node(node), 5), LOSS_MS);
        self.pass(LOSS_MS)?;
        let after = self.readiness()?;
        expect(before == after, "packet-loss", || {
            format!("loss of 5 % at node-{node} turned {before:?} into {after:?}")
        })
    }

    fn silent_nodes(&mut self) -> Result<(), Failure> {
        let spared = self.chance.random_range(0..NODES);
        for node in (0..NODES).filter(|node| *node != spared) {
            self.strike(Fault::Cut(Who::Node(node), Reach::Servers, Direction::Both), SILENT_NODES_MS);
        }
        self.pass(SILENT_NODES_MS)
    }

    fn terms(&mut self) -> Result<Vec<Term>, Failure> {
        ELECTIONS.into_iter().map(|name| self.term(name, 0)).collect()
    }

    fn term(&mut self, name: &'static str, ask: usize) -> Result<Term, Failure> {
        let body =
            self.call("reading a Lease", ask, move |objects| async move { objects.get(&lease(name)).await })?;
        let lease: Value = serde_json::from_slice(&body).map_err(|why| Failure::new("read", why))?;
        let holder = lease["spec"]["holderIdentity"].as_str().unwrap_or_default();
        Ok(Term {
            server: self.servers.iter().position(|server| holder.starts_with(&server.name)),
            number: lease["spec"]["leaseTransitions"].as_i64().unwrap_or(0),
        })
    }

    fn create_pod(&mut self, ask: usize, node: usize) -> Result<(), Failure> {
        let name = self.nodes[node].name.clone();
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
            "spec": {"nodeName": name, "containers": [{"name": "main", "image": "docker.io/library/kontiki-hello:1"}]},
        });
        self.call("creating a pod", ask, move |objects| {
            let (target, pod) = (Target::new(pods(), OWN_NAMESPACE, &name), pod.to_string());
            async move {
                match objects.create(&target, pod.into(), &WriteOptions::default()).await {
                    Err(status) if !status.is(Reason::AlreadyExists) => Err(status),
                    Ok(_) | Err(_) => Ok(()),
                }
            }
        })
    }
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
