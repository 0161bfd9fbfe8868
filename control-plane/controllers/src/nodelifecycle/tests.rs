//! Tests the controller against an in-memory API server, with simulated nodes that only renew Leases and
//! probe neighbors.

use std::{collections::BTreeSet, io, net::SocketAddr, ops::Range, sync::Arc, time::Duration};

use client::{Client, fake, neighbors, refs};
use futures::FutureExt as _;
use jiff::Timestamp;
use k8s_openapi::{
    api::{
        apps::v1::ReplicaSet,
        coordination::v1::Lease,
        core::v1::{Node, Pod},
    },
    apimachinery::pkg::apis::meta::v1::MicroTime,
};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{LEASES, health, taints};
use crate::{joining::CONTROL_PLANE, tests::restricted::Running};

#[derive(Clone, Copy, PartialEq)]
enum State {
    Healthy,
    /// The node is reachable by its neighbors, but cannot reach the API server.
    Mute,
    /// The node reaches the API server, but no other node.
    Isolated,
    /// The node falsely reports all its neighbors as unreachable.
    Lying,
    Dead,
}

struct Cluster {
    objects: fake::Objects,
    client: Client,
    states: Vec<State>,
    /// The last heartbeat request that each node responded to.
    acknowledged: Vec<Option<String>>,
    second: usize,
    /// The IP addresses that the controller's probes do not reach.
    unreachable: Arc<Mutex<BTreeSet<String>>>,
    controller: Running,
}

fn start_controller(objects: &fake::Objects, unreachable: Arc<Mutex<BTreeSet<String>>>) -> Running {
    let mut running = Running::new(objects);
    running.connect = Some(Arc::new(move |address: SocketAddr| {
        if unreachable.lock().contains(&address.ip().to_string()) {
            std::future::pending::<io::Result<()>>().boxed()
        } else {
            std::future::ready(Err(io::ErrorKind::ConnectionRefused.into())).boxed()
        }
    }));
    let all = crate::all(crate::Options::default()).unwrap();
    running.start(all.into_iter().find(|plugin| plugin.name() == "nodelifecycle").unwrap());
    running
}

fn tolerations(seconds: i64) -> Value {
    json!([{"key": taints::UNREACHABLE, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds}])
}

impl Cluster {
    async fn start(nodes: usize) -> Self {
        let labels = |at: usize| if at == 1 { json!({CONTROL_PLANE: ""}) } else { json!({}) };
        Self::labeled(nodes, labels).await
    }

    async fn labeled(nodes: usize, labels: fn(usize) -> Value) -> Self {
        let objects = fake::Objects::new();
        let client = Client::new(Arc::new(objects.clone()));
        for at in 0..nodes {
            let status = json!({
                "conditions": [{"type": "Ready", "status": "True"}],
                "addresses": [{"type": "InternalIP", "address": format!("192.0.2.{at}")}],
            });
            let node = json!({"metadata": {"name": at.to_string(), "labels": labels(at)}, "status": status});
            client.create::<Node>(&serde_json::from_value(node).unwrap()).await.unwrap();
            let lease = json!({"metadata": {"name": at.to_string(), "namespace": LEASES}});
            client.create::<Lease>(&serde_json::from_value(lease).unwrap()).await.unwrap();
        }
        let unreachable = Arc::new(Mutex::new(BTreeSet::new()));
        let controller = start_controller(&objects, unreachable.clone());
        let (states, acknowledged) = (vec![State::Healthy; nodes], vec![None; nodes]);
        let mut cluster = Self { objects, client, states, acknowledged, second: 0, unreachable, controller };
        cluster.run(12).await;
        cluster
    }

    fn set(&mut self, nodes: Range<usize>, state: State) {
        self.states[nodes].fill(state);
        let dead = (0..self.states.len()).filter(|at| self.states[*at] == State::Dead);
        *self.unreachable.lock() = dead.map(|at| format!("192.0.2.{at}")).collect();
    }

    fn change_leader(&mut self) {
        drop(std::mem::replace(
            &mut self.controller,
            start_controller(&self.objects, self.unreachable.clone()),
        ));
    }

    /// Creates a ReplicaSet with this pod spec, and one pod whose toleration lasts `seconds`.
    async fn add_replica(&self, name: &str, node: usize, mut spec: Value, seconds: i64) {
        spec["containers"] = json!([]);
        let mut metadata = json!({"namespace": "ns", "name": name});
        let set = json!({"metadata": metadata, "spec": {"selector": {}, "template": {"spec": spec}}});
        let set = self.client.create::<ReplicaSet>(&serde_json::from_value(set).unwrap()).await.unwrap();
        metadata["ownerReferences"] = json!([refs::controller_reference(&set)]);
        spec["nodeName"] = json!(node.to_string());
        spec["tolerations"] = tolerations(seconds);
        let pod = json!({"metadata": metadata, "spec": spec});
        self.client.create::<Pod>(&serde_json::from_value(pod).unwrap()).await.unwrap();
    }

    /// The names of the pods that have not been evicted.
    async fn pods(&self) -> Vec<String> {
        let pods = self.client.namespaced::<Pod>("ns").list().await.unwrap();
        pods.iter().filter(|pod| !refs::is_terminating(*pod)).map(|pod| refs::name(pod).to_owned()).collect()
    }

    async fn run(&mut self, seconds: usize) {
        for _ in 0..seconds {
            self.second += 1;
            for at in 0..self.states.len() {
                if matches!(self.states[at], State::Healthy | State::Isolated | State::Lying) {
                    self.act(at).await;
                }
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    /// Simulates one second of a node agent.
    async fn act(&mut self, at: usize) {
        let name = at.to_string();
        let node = self.client.all::<Node>().get(&name).await.unwrap();
        let lease = self.client.namespaced::<Lease>(LEASES).get(&name).await.unwrap();
        let is_missed = |other: &String| {
            let other = self.states[other.parse::<usize>().unwrap()];
            matches!(self.states[at], State::Isolated | State::Lying)
                || matches!(other, State::Isolated | State::Dead)
        };
        let assigned = neighbors::assigned(&lease.metadata).into_iter().map(|neighbor| neighbor.name);
        let report = assigned.filter(is_missed).collect::<Vec<_>>().join(",");
        let request =
            client::volumes::annotation(&node.metadata, neighbors::HEARTBEAT_REQUESTED).map(str::to_owned);
        let now = Timestamp::from_second(i64::try_from(self.second).unwrap()).unwrap();
        if (self.second + at).is_multiple_of(10)
            || request != self.acknowledged[at]
            || client::volumes::annotation(&lease.metadata, neighbors::UNREACHABLE) != Some(report.as_str())
        {
            let annotations = json!({neighbors::UNREACHABLE: report});
            let patch =
                json!({"metadata": {"annotations": annotations}, "spec": {"renewTime": MicroTime(now)}});
            self.client.namespaced::<Lease>(LEASES).merge(&name, &patch).await.unwrap();
            self.acknowledged[at] = request;
        }
        if health::readiness(&node) != "True" {
            let ready = json!({"type": "Ready", "status": "True", "lastHeartbeatTime": now.to_string(),
                "lastTransitionTime": client::clock::time()});
            let patch = json!({"status": {"conditions": [ready]}});
            self.client.all::<Node>().merge_status(&name, &patch).await.unwrap();
        }
    }

    async fn nodes(&self, test: fn(&Node) -> bool) -> BTreeSet<usize> {
        let nodes = self.client.all::<Node>().list().await.unwrap();
        nodes.iter().filter(|node| test(node)).map(|node| refs::name(node).parse().unwrap()).collect()
    }

    /// Returns the number of unready nodes and the number with a NoExecute taint.
    async fn lost(&self) -> (usize, usize) {
        let not_ready = self.nodes(|node| health::readiness(node) != "True").await;
        (not_ready.len(), self.nodes(taints::is_evicting).await.len())
    }

    async fn was_any_marked(&self) -> bool {
        self.client
            .all::<k8s_openapi::api::core::v1::Event>()
            .list()
            .await
            .unwrap()
            .iter()
            .any(|event| event.reason.as_deref() == Some("NodeNotReady"))
    }
}

#[tokio::test(start_paused = true)]
async fn eviction_rate_is_one_node_per_ten_seconds() {
    let mut cluster = Cluster::start(20).await;
    cluster.set(0..8, State::Mute);
    cluster.run(29).await;
    assert_eq!(cluster.lost().await, (0, 0), "their neighbors reach them");
    assert!(!cluster.was_any_marked().await);
    cluster.run(31).await;
    let (not_ready, before) = cluster.lost().await;
    assert!(not_ready == 8 && (2..=3).contains(&before), "{not_ready} {before}");
    assert!(cluster.was_any_marked().await);
    cluster.run(30).await;
    assert!((2..=3).contains(&(cluster.lost().await.1 - before)));
    cluster.set(0..8, State::Healthy);
    cluster.run(2).await;
    assert_eq!(cluster.lost().await, (0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_large_zone_that_lost_most_nodes_is_emptied_slowly_and_a_small_one_not_at_all() {
    for (nodes, lost, expect) in [(60, 48, 1), (10, 8, 0)] {
        let mut cluster = Cluster::start(nodes).await;
        cluster.set(0..lost, State::Mute);
        cluster.run(120).await;
        assert_eq!(cluster.lost().await, (lost, expect));
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_zone_is_emptied_until_all_zones_are_lost() {
    let mut cluster = Cluster::labeled(9, |at| match at {
        8 => json!({"node.kubernetes.io/exclude-disruption": ""}),
        _ => json!({"topology.kubernetes.io/zone": (at / 4).to_string()}),
    })
    .await;
    cluster.set(0..4, State::Mute);
    cluster.run(90).await;
    assert_eq!(cluster.lost().await, (4, 4));
    cluster.set(4..8, State::Mute);
    cluster.run(60).await;
    assert_eq!(cluster.lost().await, (8, 0), "the excluded node does not count as a healthy one");
    cluster.set(4..8, State::Healthy);
    cluster.run(35).await;
    assert_eq!(cluster.lost().await, (4, 0), "the others get a new grace period");
    cluster.run(20).await;
    assert!(cluster.lost().await.1 > 0);
}

#[tokio::test(start_paused = true)]
async fn control_plane_outage_does_not_count_against_nodes() {
    for is_paused in [true, false] {
        let mut cluster = Cluster::start(3).await;
        cluster.set(0..3, State::Mute);
        if is_paused {
            tokio::time::advance(Duration::from_secs(120)).await;
        } else {
            let refusal =
                api::Status::not_found(&client::typed::resource_of::<Lease>().group_resource(), "any");
            cluster.objects.fail_writes(u32::MAX, refusal.clone());
            cluster.run(120).await;
            cluster.objects.fail_writes(0, refusal);
        }
        // The nodes take a while to reconnect.
        cluster.run(20).await;
        assert_eq!(cluster.lost().await, (0, 0));
        cluster.set(0..2, State::Healthy);
        cluster.run(30).await;
        assert_eq!(cluster.lost().await.0, 1, "the one that stays away is found");
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_that_come_back_slowly_are_waited_for() {
    let mut cluster = Cluster::start(10).await;
    cluster.set(0..10, State::Mute);
    for group in [0..3, 3..6, 6..9] {
        cluster.run(20).await;
        cluster.set(group, State::Healthy);
    }
    cluster.run(20).await;
    assert!(!cluster.was_any_marked().await);
    cluster.run(45).await;
    assert_eq!(cluster.lost().await.0, 1, "the one that stays away is found");
}

#[tokio::test(start_paused = true)]
async fn a_dead_node_is_not_ready_within_seconds_and_tainted_before_its_grace_period_ends() {
    for (nodes, dead) in [(2, 1), (3, 1), (50, 5)] {
        let mut cluster = Cluster::start(nodes).await;
        cluster.set(0..dead, State::Dead);
        cluster.run(5).await;
        assert_eq!(cluster.lost().await, (dead, 0), "of {nodes}");
        cluster.run(9).await;
        assert_eq!(cluster.lost().await, (dead, 0));
        cluster.run(19).await;
        assert!(cluster.lost().await.1 > 0);
        cluster.set(0..dead, State::Healthy);
        cluster.run(2).await;
        assert_eq!(cluster.lost().await, (0, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn responsive_node_stays_ready_despite_neighbor_reports() {
    for (nodes, odd, state) in [(2, 1..2, State::Lying), (20, 0..1, State::Isolated)] {
        let mut cluster = Cluster::start(nodes).await;
        cluster.set(odd, state);
        cluster.run(60).await;
        assert!(cluster.acknowledged[0].is_some() && !cluster.was_any_marked().await, "of {nodes}");
    }
}

#[tokio::test(start_paused = true)]
async fn reports_remove_nothing_while_most_of_a_zone_is_lost() {
    let mut cluster = Cluster::start(20).await;
    cluster.set(0..11, State::Mute);
    cluster.run(60).await;
    cluster.set(11..12, State::Dead);
    cluster.run(20).await;
    assert_eq!(cluster.lost().await, (11, 0));
}

#[tokio::test(start_paused = true)]
async fn a_healthy_cluster_causes_no_write_but_its_renewals() {
    let mut cluster = Cluster::start(20).await;
    let before = cluster.objects.revision();
    cluster.run(60).await;
    assert_eq!(cluster.objects.revision() - before, 20 * 6);
}

#[tokio::test(start_paused = true)]
async fn only_stateless_replicas_with_the_default_toleration_are_replaced_early() {
    for leader_changes_after in [None, Some(0), Some(6)] {
        let mut cluster = Cluster::start(3).await;
        let volume = |kind: &str, source: Value| json!({"volumes": [{"name": "v", kind: source}]});
        let pods = [
            ("claim", volume("persistentVolumeClaim", json!({"claimName": "c"})), 300),
            ("edited", json!({}), 600),
            ("explicit", json!({"tolerations": tolerations(300)}), 300),
            ("host", volume("hostPath", json!({"path": "/srv"})), 300),
            ("ordinal", json!({}), 300),
            ("web", volume("emptyDir", json!({})), 300),
        ];
        for (name, spec, seconds) in pods {
            cluster.add_replica(name, 0, spec, seconds).await;
        }
        let owner = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "ordinal", "uid": "u", "controller": true});
        let patch = json!({"metadata": {"ownerReferences": [owner]}});
        cluster.client.namespaced::<Pod>("ns").merge("ordinal", &patch).await.unwrap();
        cluster.set(0..1, State::Dead);
        if let Some(seconds) = leader_changes_after {
            cluster.run(seconds).await;
            cluster.change_leader();
        }
        cluster.run(14).await;
        assert_eq!(cluster.pods().await.len(), 6);
        cluster.run(19).await;
        assert_eq!(cluster.pods().await, ["claim", "edited", "explicit", "host", "ordinal"]);
    }
}

#[tokio::test(start_paused = true)]
async fn early_replacement_needs_the_neighbors_and_obeys_the_rate_and_the_halt() {
    // Each case is (dead nodes, nodes that only stop renewing their Lease, elapsed seconds, expected
    // evictions).
    for (dead, mute, seconds, evicted) in [(0, 1, 90, 0..=0), (4, 0, 36, 1..=2), (1, 11, 90, 0..=0)] {
        let mut cluster = Cluster::start(20).await;
        for node in 0..4 {
            cluster.add_replica(&format!("web-{node}"), node, json!({}), 300).await;
        }
        cluster.set(0..dead, State::Dead);
        cluster.set(dead..dead + mute, State::Mute);
        cluster.run(seconds).await;
        let left = cluster.pods().await;
        assert!(evicted.contains(&(4 - left.len())), "{dead} dead, {mute} mute: {left:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_controller_verifies_the_report_of_an_only_observer() {
    let cases = [(State::Dead, false, 1), (State::Mute, false, 0), (State::Mute, true, 0)];
    for (state, has_firewall, lost) in cases {
        let mut cluster = Cluster::labeled(2, |_| json!({})).await;
        cluster.set(0..1, state);
        cluster.set(1..2, State::Lying);
        if has_firewall {
            cluster.unreachable.lock().insert("192.0.2.0".to_owned());
            cluster.change_leader();
        }
        for seconds in [6, 8] {
            cluster.run(seconds).await;
            assert_eq!(cluster.lost().await, (lost, 0), "firewall: {has_firewall}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_toleration_counts_from_when_the_leader_first_sees_the_pod_on_the_tainted_node() {
    async fn set_taints(cluster: &mut Cluster, taints: &Value) {
        cluster.client.all::<Node>().merge("0", &json!({"spec": {"taints": taints}})).await.unwrap();
        cluster.run(1).await;
    }
    let taints = json!([{"key": "spot", "effect": "NoExecute", "timeAdded": "2020-01-01T00:00:00Z"}]);
    for (interruption, seconds_left) in [("none", 10), ("leader", 30), ("untainted", 30)] {
        let mut cluster = Cluster::start(3).await;
        set_taints(&mut cluster, &taints).await;
        cluster.run(40).await;
        let tolerations = json!([{"operator": "Exists", "tolerationSeconds": 30}]);
        let pod = json!({"metadata": {"namespace": "ns", "name": "p"},
            "spec": {"nodeName": "0", "containers": [], "tolerations": tolerations}});
        cluster.client.create::<Pod>(&serde_json::from_value(pod).unwrap()).await.unwrap();
        cluster.run(20).await;
        if interruption == "leader" {
            cluster.change_leader();
        } else if interruption == "untainted" {
            set_taints(&mut cluster, &Value::Null).await;
            set_taints(&mut cluster, &taints).await;
        }
        cluster.run(seconds_left - 2).await;
        assert_eq!(cluster.pods().await, ["p"], "{interruption}");
        cluster.run(4).await;
        assert!(cluster.pods().await.is_empty(), "{interruption}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_unknown_node_is_tainted_whoever_set_its_condition() {
    let mut cluster = Cluster::start(3).await;
    cluster.set(0..1, State::Mute);
    let patch = json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}});
    cluster.client.all::<Node>().merge_status("0", &patch).await.unwrap();
    cluster.run(12).await;
    assert_eq!(cluster.lost().await, (1, 1));
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_keeps_the_grace_period_that_follows_the_loss_of_all_nodes() {
    let mut cluster = Cluster::start(3).await;
    cluster.set(0..3, State::Mute);
    cluster.run(60).await;
    cluster.set(0..2, State::Healthy);
    cluster.run(2).await;
    cluster.change_leader();
    cluster.run(30).await;
    assert_eq!(cluster.lost().await, (1, 0));
    cluster.run(30).await;
    assert_eq!(cluster.lost().await, (1, 1));
}
