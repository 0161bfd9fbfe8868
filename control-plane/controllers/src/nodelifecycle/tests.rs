//! The controller on an API server in memory, with nodes that only renew their Leases and probe their neighbors.

use std::{collections::BTreeSet, ops::Range, sync::Arc, time::Duration};

use api::objects::PatchType;
use client::{Client, fake, neighbors, refs};
use jiff::Timestamp;
use k8s_openapi::{
    api::{coordination::v1::Lease, core::v1::Node},
    apimachinery::pkg::apis::meta::v1::MicroTime,
};
use serde_json::{Value, json};

use super::{LEASES, health, taints};
use crate::{joining::CONTROL_PLANE, tests::restricted::Running};

#[derive(Clone, Copy, PartialEq)]
enum State {
    Well,
    /// Its neighbors reach it, but it does not reach the API.
    Mute,
    /// It reaches the API, but no other node.
    Isolated,
    /// It reports all its neighbors.
    Lying,
    Dead,
}

struct Cluster {
    objects: fake::Objects,
    client: Client,
    states: Vec<State>,
    /// The request for a heartbeat that each node has answered.
    answered: Vec<Option<String>>,
    second: usize,
    _controller: Running,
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
        let controller = Running::only(&objects, "nodelifecycle");
        let (states, answered) = (vec![State::Well; nodes], vec![None; nodes]);
        let mut cluster = Self { objects, client, states, answered, second: 0, _controller: controller };
        cluster.run(12).await;
        cluster
    }

    fn set(&mut self, nodes: Range<usize>, state: State) {
        self.states[nodes].fill(state);
    }

    async fn run(&mut self, seconds: usize) {
        for _ in 0..seconds {
            self.second += 1;
            for at in 0..self.states.len() {
                if matches!(self.states[at], State::Well | State::Isolated | State::Lying) {
                    self.act(at).await;
                }
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    /// What an agent does in one second.
    async fn act(&mut self, at: usize) {
        let name = at.to_string();
        let node = self.client.get::<Node>("", &name).await.unwrap();
        let lease = self.client.get::<Lease>(LEASES, &name).await.unwrap();
        let is_missed = |other: &String| {
            let other = self.states[other.parse::<usize>().unwrap()];
            matches!(self.states[at], State::Isolated | State::Lying)
                || matches!(other, State::Isolated | State::Dead)
        };
        let assigned = neighbors::assigned(&lease.metadata).into_iter().map(|neighbor| neighbor.name);
        let report = assigned.filter(is_missed).collect::<Vec<_>>().join(",");
        let request =
            neighbors::annotation(&node.metadata, neighbors::HEARTBEAT_REQUESTED).map(str::to_owned);
        let now = Timestamp::from_second(i64::try_from(self.second).unwrap()).unwrap();
        if (self.second + at).is_multiple_of(10)
            || request != self.answered[at]
            || neighbors::annotation(&lease.metadata, neighbors::UNREACHABLE) != Some(report.as_str())
        {
            let annotations = json!({neighbors::UNREACHABLE: report});
            let patch =
                json!({"metadata": {"annotations": annotations}, "spec": {"renewTime": MicroTime(now)}});
            self.client.merge::<Lease>(LEASES, &name, &patch).await.unwrap();
            self.answered[at] = request;
        }
        if health::readiness(&node) != "True" {
            let ready = json!({"type": "Ready", "status": "True", "lastHeartbeatTime": now.to_string()});
            let patch = json!({"status": {"conditions": [ready]}});
            self.client.patch::<Node>("", &name, "status", PatchType::Merge, &patch).await.unwrap();
        }
    }

    async fn nodes(&self, test: fn(&Node) -> bool) -> BTreeSet<usize> {
        let nodes = self.client.list::<Node>("", "").await.unwrap();
        nodes.iter().filter(|node| test(node)).map(|node| refs::name(node).parse().unwrap()).collect()
    }

    /// How many nodes are not ready, and how many are being emptied.
    async fn lost(&self) -> (usize, usize) {
        let not_ready = self.nodes(|node| health::readiness(node) != "True").await;
        (not_ready.len(), self.nodes(taints::is_evicting).await.len())
    }

    async fn was_any_marked(&self) -> bool {
        self.client
            .list::<k8s_openapi::api::core::v1::Event>("", "")
            .await
            .unwrap()
            .iter()
            .any(|event| event.reason.as_deref() == Some("NodeNotReady"))
    }
}

#[tokio::test(start_paused = true)]
async fn one_node_in_ten_seconds_is_emptied() {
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
    cluster.set(0..8, State::Well);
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
    cluster.set(4..8, State::Well);
    cluster.run(35).await;
    assert_eq!(cluster.lost().await, (4, 0), "the others get a new grace period");
    cluster.run(20).await;
    assert!(cluster.lost().await.1 > 0);
}

#[tokio::test(start_paused = true)]
async fn a_pause_or_an_outage_is_no_silence_of_the_nodes() {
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
        // They take a while to connect again.
        cluster.run(20).await;
        assert_eq!(cluster.lost().await, (0, 0));
        cluster.set(0..2, State::Well);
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
        cluster.set(group, State::Well);
    }
    cluster.run(20).await;
    assert!(!cluster.was_any_marked().await);
    cluster.run(45).await;
    assert_eq!(cluster.lost().await.0, 1, "the one that stays away is found");
}

#[tokio::test(start_paused = true)]
async fn a_dead_node_is_not_ready_within_seconds_and_emptied_no_sooner() {
    for (nodes, dead) in [(2, 1), (3, 1), (50, 5)] {
        let mut cluster = Cluster::start(nodes).await;
        cluster.set(0..dead, State::Dead);
        cluster.run(5).await;
        assert_eq!(cluster.lost().await, (dead, 0), "of {nodes}");
        cluster.run(24).await;
        assert_eq!(cluster.lost().await, (dead, 0));
        cluster.run(25).await;
        assert!(cluster.lost().await.1 > 0);
        cluster.set(0..dead, State::Well);
        cluster.run(2).await;
        assert_eq!(cluster.lost().await, (0, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_answers_the_control_plane_stays_whatever_its_neighbors_say() {
    for (nodes, odd, state) in [(2, 1..2, State::Lying), (20, 0..1, State::Isolated)] {
        let mut cluster = Cluster::start(nodes).await;
        cluster.set(odd, state);
        cluster.run(60).await;
        assert!(cluster.answered[0].is_some() && !cluster.was_any_marked().await, "of {nodes}");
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
