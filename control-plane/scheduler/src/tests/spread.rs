//! Tests for default topology spreading.

use std::sync::Arc;

use client::ObjectKey;
use k8s_openapi::api::{
    apps::v1::ReplicaSet,
    core::v1::{Node, Pod as KubePod},
};
use serde_json::{Value, json};

use super::{choose, cluster, merge, node, pod, profiles::profile, service::Api};
use crate::{
    Options,
    cluster::Cluster,
    cycle::Scheduler,
    framework::Prepared,
    plugins::{default_spread, topology_spread::Spread},
    pod::Pod,
    profile::Profile,
    workloads::Kind,
};

fn add(cluster: &mut Cluster, kind: Kind, name: &str, selector: Value) {
    let workload = serde_json::from_value(json!({"metadata": {}, "spec": {"selector": selector}})).unwrap();
    cluster.workloads.put(kind, &ObjectKey::new("default", name), Some(Arc::new(workload)));
}

/// Adds the ReplicaSet that owns every [`replica`].
pub(super) fn add_replica_set(cluster: &mut Cluster) {
    add(cluster, Kind::ReplicaSet, "web", json!({"matchLabels": {"app": "web"}}));
}

fn owned_by(api_version: &str, kind: &str) -> Value {
    let owner =
        json!({"apiVersion": api_version, "kind": kind, "name": "web", "uid": "u", "controller": true});
    json!({"metadata": {"labels": {"app": "web"}, "ownerReferences": [owner]}})
}

fn replica_with(name: &str, more: Value) -> Pod {
    let mut written = owned_by("apps/v1", "ReplicaSet");
    merge(&mut written, &more);
    pod(name, written)
}

pub(super) fn replica(name: &str) -> Pod {
    replica_with(name, json!({}))
}

fn in_zone(name: &str, zone: &str) -> Node {
    node(name, json!({"metadata": {"labels": {"topology.kubernetes.io/zone": zone}}}))
}

fn scores(cluster: &Cluster, pod: &Pod) -> Option<Vec<i64>> {
    let known: Vec<usize> = (0..cluster.nodes.len()).filter(|slot| cluster.nodes[*slot].known).collect();
    default_spread::score(&pod.requirements, &known, cluster)
}

fn listing(key: &str, when_unsatisfiable: &str) -> Profile {
    let constraint = json!({"maxSkew": 1, "topologyKey": key, "whenUnsatisfiable": when_unsatisfiable});
    let args = json!({"defaultingType": "List", "defaultConstraints": [constraint]});
    profile(json!({"pluginConfig": [{"name": "PodTopologySpread", "args": args}]}))
}

#[test]
fn services_and_controllers_define_the_spread_selector() {
    let mut cluster = Cluster::default();
    let expression = json!([{"key": "app", "operator": "Exists"}]);
    add_replica_set(&mut cluster);
    add(&mut cluster, Kind::StatefulSet, "web", json!({"matchExpressions": expression}));
    add(&mut cluster, Kind::ReplicationController, "web", json!({"old": "yes"}));
    add(&mut cluster, Kind::Service, "front", json!({"tier": "front"}));
    add(&mut cluster, Kind::Service, "external", Value::Null);
    let selector = |cluster: &Cluster, pod: Pod| {
        let found = cluster.workloads.selector(&pod.requirements);
        json!(found.map(|found| (found.match_labels, found.match_expressions)))
    };
    let front = || json!({"metadata": {"labels": {"tier": "front"}}});
    for (pod, expected) in [
        (replica("p"), json!([{"app": "web"}, []])),
        (replica_with("p", front()), json!([{"app": "web", "tier": "front"}, []])),
        (pod("p", front()), json!([{"tier": "front"}, []])),
        (pod("p", owned_by("apps/v1", "StatefulSet")), json!([{}, expression])),
        (pod("p", owned_by("v1", "ReplicationController")), json!([{"old": "yes"}, []])),
        (pod("p", owned_by("batch/v1", "Job")), Value::Null),
        (replica_with("p", json!({"metadata": {"namespace": "other"}})), Value::Null),
    ] {
        assert_eq!(selector(&cluster, pod), expected);
    }
    cluster.workloads.put(Kind::ReplicaSet, &ObjectKey::new("default", "web"), None);
    assert_eq!(selector(&cluster, replica("p")), Value::Null);
}

#[test]
fn hosts_are_scored_by_the_pods_that_stay_there() {
    let mut cluster = cluster(vec![node("a", json!({})), node("b", json!({})), node("c", json!({}))]);
    add_replica_set(&mut cluster);
    let leaving = || json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}});
    for (pod, node) in [
        (replica("1"), "a"),
        (replica("2"), "a"),
        (replica_with("3", json!({"metadata": {"labels": {"more": "yes"}}})), "b"),
        (replica_with("leaving", leaving()), "c"),
        (replica_with("foreign", json!({"metadata": {"namespace": "other"}})), "c"),
        (pod("other", json!({})), "c"),
    ] {
        cluster.place(&pod, node);
    }
    // Each pod on a node adds ln(5) to its raw score, and the `maxSkew` term adds 2. The raw scores are
    // therefore 5, 4 and 2.
    assert_eq!(scores(&cluster, &replica("p")), Some(vec![40, 60, 100]));
    cluster.place(&replica_with("2", leaving()), "a");
    cluster.displace("3");
    assert_eq!(scores(&cluster, &replica("p")), Some(vec![50, 100, 100]));
    let own = json!([{"maxSkew": 1, "topologyKey": "rack", "whenUnsatisfiable": "ScheduleAnyway"}]);
    assert_eq!(
        scores(&cluster, &replica_with("p", json!({"spec": {"topologySpreadConstraints": own}}))),
        None
    );
}

#[test]
fn zones_are_scored_by_the_nodes_that_they_have_now() {
    let mut cluster = cluster(vec![in_zone("a1", "a"), in_zone("a2", "a"), in_zone("b1", "b")]);
    add_replica_set(&mut cluster);
    cluster.place(&replica("1"), "a1");
    // Each pod in a zone also adds ln(4), and the two `maxSkew` terms add 6. The raw scores are therefore 9,
    // 7 and 6.
    assert_eq!(scores(&cluster, &replica("p")), Some(vec![66, 88, 100]));
    let confined = replica_with("p", json!({"spec": {"nodeSelector": {"kubernetes.io/hostname": "a2"}}}));
    assert_eq!(default_spread::score(&confined.requirements, &[1, 2], &cluster), Some(vec![100, 100]));
    cluster.put_node(&in_zone("b1", "c"));
    assert_eq!(cluster.pod_counts.zones(), 2);
    cluster.put_node(&in_zone("a1", "c"));
    assert_eq!(scores(&cluster, &replica("p")), Some(vec![66, 100, 88]));
    cluster.remove_node("a1");
    assert_eq!(scores(&cluster, &replica("p")), Some(vec![100, 100]));
}

#[test]
fn replicas_spread_across_zones_then_hosts() {
    let mut cluster = cluster(vec![in_zone("a1", "a"), in_zone("a2", "a"), in_zone("b1", "b")]);
    add_replica_set(&mut cluster);
    cluster.place(&replica("1"), "a1");
    // Load `b1` with an unrelated pod, so that resource scoring alone would prefer an empty node.
    cluster.place(&pod("other", json!({"spec": {"containers": [{"name": "c"}]}})), "b1");
    let mut scheduler = Scheduler::default();
    let chosen = ["2", "3"].map(|name| choose(&mut scheduler, &mut cluster, &replica(name)).unwrap());
    assert_eq!(chosen, ["b1", "a2"]);
}

#[test]
fn a_profile_lists_other_constraints() {
    let in_rack = |name: &str, rack: &str| node(name, json!({"metadata": {"labels": {"rack": rack}}}));
    let place = |profile: Profile, incoming: Pod, others: &[&str]| {
        let mut cluster = cluster(vec![in_rack("a1", "a"), in_rack("a2", "a"), in_rack("b1", "b")]);
        add_replica_set(&mut cluster);
        cluster.place(&replica("1"), "a1");
        others.iter().for_each(|name| cluster.place(&pod(name, json!({})), "b1"));
        choose(&mut Scheduler::new(profile), &mut cluster, &incoming).unwrap_or_else(|why| why)
    };
    let full = ["w", "x", "y", "z"];
    assert_eq!(place(Profile::default(), replica("p"), &["x"]), "a2");
    assert_eq!(place(listing("rack", "ScheduleAnyway"), replica("p"), &["x"]), "b1");
    assert_eq!(place(listing("rack", "ScheduleAnyway"), replica("p"), &full), "a2");
    let refused = place(listing("rack", "DoNotSchedule"), replica("p"), &full);
    assert!(refused.contains("2 node(s) didn't match pod topology spread constraints"), "{refused}");
    assert_eq!(place(listing("none", "DoNotSchedule"), pod("alone", json!({})), &full), "a2");
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_must_spread_follows_when_another_node_has_caught_up() {
    let profiles = vec![listing("kubernetes.io/hostname", "DoNotSchedule")];
    let api = Api::start_with(Options { profiles, ..Options::default() }).await;
    api.create::<Node>(json!(node("closed", json!({"spec": {"unschedulable": true}})))).await;
    let spec = json!({"selector": {"matchLabels": {"app": "web"}}});
    api.create::<ReplicaSet>(json!({"metadata": {"name": "web", "namespace": "ns"}, "spec": spec})).await;
    let create = async |name: &str, node: Option<&str>| {
        let mut written = owned_by("apps/v1", "ReplicaSet");
        let spec = json!({"nodeName": node, "containers": [{"name": "c"}]});
        merge(&mut written, &json!({"metadata": {"name": name, "namespace": "ns"}, "spec": spec}));
        api.create::<KubePod>(written).await;
    };
    create("first", None).await;
    assert_eq!(api.bound("first").await, "n");
    create("second", None).await;
    api.event("FailedScheduling", "didn't match pod topology spread constraints").await;
    let started = tokio::time::Instant::now();
    create("by-hand", Some("closed")).await;
    assert_eq!(api.bound("second").await, "n");
    assert!(started.elapsed().as_secs() < 10, "it was not woken, and waited {:?}", started.elapsed());
}

#[test]
fn soft_constraints_are_weighted_by_the_nodes_that_have_all_keys() {
    let constraint = |key: &str| {
        let selector = json!({"matchLabels": {"app": "web"}});
        json!({"maxSkew": 2, "topologyKey": key, "whenUnsatisfiable": "ScheduleAnyway", "labelSelector": selector})
    };
    let constraints = ["kubernetes.io/hostname", "topology.kubernetes.io/zone"].map(constraint);
    let mut cluster = cluster(vec![in_zone("a", "a"), in_zone("b", "b"), node("c", json!({}))]);
    cluster.place(&replica("1"), "a");
    let incoming =
        replica_with("p", json!({"spec": {"topologySpreadConstraints": constraints}})).requirements;
    // The pod adds ln(4) for each constraint, so the rounded raw scores are 5 and 2.
    let spread = Spread::prepare(&incoming, &incoming.spread, &cluster);
    assert_eq!(spread.score(&[0, 1, 2], &cluster), Some(vec![40, 100, 0]));
}
