//! Table-driven tests for device allocation.

use std::sync::Arc;

use client::ObjectKey;
use k8s_openapi::api::resource::v1::AllocationResult;
use serde_json::{Value, json};

use super::{cluster, merge, node, pod};
use crate::{
    cluster::Cluster, cycle::Scheduler, devices::allocation, framework::LastFilter,
    plugins::dynamic_resources::DynamicResources,
};

const NOT_ALL: &str = "0/2 nodes are available: 2 cannot allocate all claims.";

/// Creates a cluster with the nodes `a` and `b` and the DeviceClass `gpu`.
fn two_nodes() -> Cluster {
    let mut cluster = cluster(vec![node("a", json!({})), node("b", json!({}))]);
    let class = json!({"spec": {"selectors": [{"cel": {"expression": "device.driver == 'gpu.io'"}}],
        "config": [{"opaque": {"driver": "gpu.io", "parameters": {"from": "class"}}}]}});
    cluster.devices.put_class("gpu", Some(Arc::new(serde_json::from_value(class).unwrap())));
    cluster
}

fn publish(cluster: &mut Cluster, name: &str, node: &str, more: Value) {
    let mut spec = json!({"driver": "gpu.io", "nodeName": node, "pool": {"name": node, "generation": 1, "resourceSliceCount": 1}});
    merge(&mut spec, &more);
    cluster.devices.put_slice(name, Some(Arc::new(serde_json::from_value(json!({"spec": spec})).unwrap())));
}

/// Builds devices named `d0`, `d1` and so on, one for each NUMA node ID in `numa`.
fn gpus(numa: &[i64]) -> Value {
    let device =
        |(at, numa): (usize, &i64)| json!({"name": format!("d{at}"), "attributes": {"numa": {"int": numa}}});
    json!({"devices": numa.iter().enumerate().map(device).collect::<Vec<_>>()})
}

fn requesting(more: Value) -> Value {
    let mut request = json!({"deviceClassName": "gpu"});
    merge(&mut request, &more);
    request
}

fn exactly(more: Value) -> Value {
    json!({"requests": [{"name": "r", "exactly": requesting(more)}]})
}

fn selecting(expression: &str) -> Value {
    json!({"selectors": [{"cel": {"expression": expression}}]})
}

/// Schedules a pod with a new claim called `name` and assumes its allocation.
fn allocation(
    cluster: &mut Cluster,
    name: &str,
    devices: Value,
) -> Result<(String, AllocationResult), String> {
    let claim = json!({"metadata": {"namespace": "default", "name": name}, "spec": {"devices": devices}});
    cluster
        .devices
        .put_claim(&ObjectKey::new("default", name), Some(Arc::new(serde_json::from_value(claim).unwrap())));
    let pod = pod(name, json!({"spec": {"resourceClaims": [{"name": "c", "resourceClaimName": name}]}}));
    let slot = Scheduler::default().choose(&pod, cluster).map_err(|why| why.to_string())?;
    let node = &cluster.nodes[slot];
    let reservations = DynamicResources::prepare(&pod, &cluster.devices).unwrap().decide(node).unwrap();
    cluster.devices.assume(&reservations);
    Ok((node.name.clone(), (*reservations[0].allocation).clone()))
}

/// Formats the allocation as `node: request=device ...`, or returns the failure message.
fn allocate(cluster: &mut Cluster, name: &str, devices: Value) -> String {
    let render = |(node, found): (String, AllocationResult)| {
        let devices =
            allocation::results(&found).iter().map(|one| format!(" {}={}", one.request, one.device));
        format!("{node}:{}", devices.collect::<String>())
    };
    allocation(cluster, name, devices).map_or_else(|why| why, render)
}

#[test]
fn a_device_is_allocated_to_one_claim_and_released() {
    let mut cluster = two_nodes();
    publish(&mut cluster, "s", "b", gpus(&[0, 0, 1]));
    publish(&mut cluster, "t", "a", json!({"driver": "nic.io", "devices": [{"name": "eth"}]}));
    assert_eq!(allocate(&mut cluster, "1", exactly(json!({"count": 2}))), "b: r=d0 r=d1");
    assert_eq!(allocate(&mut cluster, "2", exactly(json!({"count": 2}))), NOT_ALL);
    assert_eq!(allocate(&mut cluster, "3", exactly(json!({"allocationMode": "All"}))), NOT_ALL);
    let admin = exactly(json!({"allocationMode": "All", "adminAccess": true}));
    assert_eq!(allocate(&mut cluster, "4", admin), "b: r=d0 r=d1 r=d2");
    let held = json!({"status": {"allocation": {"devices": {"results": [
        {"request": "r", "driver": "gpu.io", "pool": "b", "device": "d2"}]}}}});
    let key = ObjectKey::new("default", "held");
    cluster.devices.put_claim(&key, Some(Arc::new(serde_json::from_value(held).unwrap())));
    assert_eq!(allocate(&mut cluster, "5", exactly(json!({}))), NOT_ALL);
    assert!(cluster.devices.put_claim(&key, None));
    assert_eq!(allocate(&mut cluster, "5", exactly(json!({}))), "b: r=d2");
}

#[test]
fn allocation_honors_selectors_constraints_and_alternatives() {
    let pair = |constraint: Value| {
        json!({"requests": [{"name": "x", "exactly": requesting(json!({}))}, {"name": "y", "exactly": requesting(json!({}))}],
            "constraints": [constraint]})
    };
    let alternatives = |first: i64| {
        json!({"requests": [{"name": "r", "firstAvailable": [
            requesting(json!({"name": "many", "count": first})), requesting(json!({"name": "one"}))]}]})
    };
    let on_one = "device.attributes['gpu.io'].numa == 1";
    // The first device that matches request `x` is the only one that satisfies request `y`, so the allocator
    // must backtrack.
    let crossed = json!({"requests": [{"name": "x", "exactly": requesting(json!({}))},
        {"name": "y", "exactly": requesting(selecting("device.attributes['gpu.io'].numa == 0"))}]});
    for (devices, expect) in [
        (exactly(selecting(on_one)), "b: r=d1"),
        (crossed, "b: x=d1 y=d0"),
        (pair(json!({"matchAttribute": "gpu.io/numa"})), "b: x=d1 y=d2"),
        (pair(json!({"matchAttribute": "gpu.io/numa", "requests": ["y"]})), "b: x=d0 y=d1"),
        (pair(json!({"distinctAttribute": "gpu.io/numa"})), "b: x=d0 y=d1"),
        (pair(json!({"matchAttribute": "gpu.io/model"})), NOT_ALL),
        (alternatives(2), "b: r/many=d0 r/many=d1"),
        (alternatives(4), "b: r/one=d0"),
        (
            exactly(json!({"deviceClassName": "tpu"})),
            "0/2 nodes are available: request r: device class tpu does not exist.",
        ),
        (
            exactly(selecting("device.attributes['gpu.io'].model == 'x'")),
            "running \"DynamicResources\" filter plugin: claim default/c: selector #0: CEL runtime error: no such key: model",
        ),
        (
            exactly(json!({"count": 33})),
            "running \"DynamicResources\" filter plugin: claim default/c: number of requested devices 33 exceeds the claim limit of 32",
        ),
    ] {
        let mut cluster = two_nodes();
        publish(&mut cluster, "s", "b", gpus(&[0, 1, 1]));
        assert_eq!(allocate(&mut cluster, "c", devices.clone()), expect, "{devices}");
    }
    for (large, small) in [("a", "b"), ("b", "a")] {
        let mut cluster = two_nodes();
        publish(&mut cluster, "s", large, gpus(&[0, 0]));
        publish(&mut cluster, "t", small, gpus(&[0]));
        assert_eq!(allocate(&mut cluster, "c", alternatives(2)), format!("{large}: r/many=d0 r/many=d1"));
    }
}

#[test]
fn only_complete_pools_of_the_newest_generation_count() {
    let slice = |generation: i64, device: &str| json!({"pool": {"generation": generation, "resourceSliceCount": 2}, "devices": [{"name": device}]});
    let mut cluster = two_nodes();
    publish(&mut cluster, "1", "a", slice(1, "old"));
    publish(&mut cluster, "2", "a", slice(1, "older"));
    publish(&mut cluster, "3", "a", slice(2, "new"));
    assert_eq!(allocate(&mut cluster, "c", exactly(json!({}))), NOT_ALL);
    let all = allocate(&mut cluster, "c", exactly(json!({"allocationMode": "All"})));
    assert!(all.ends_with("resource pool gpu.io/a is currently being updated"), "{all}");
    publish(&mut cluster, "4", "a", slice(2, "new"));
    assert!(
        allocate(&mut cluster, "c", exactly(json!({}))).contains("1 invalid resource pools were encountered")
    );
    publish(&mut cluster, "4", "a", slice(2, "newer"));
    assert_eq!(allocate(&mut cluster, "c", exactly(json!({"allocationMode": "All"}))), "a: r=new r=newer");
}

#[test]
fn a_request_for_all_devices_waits_for_a_pool_that_has_only_counters() {
    for selection in ["allNodes", "perDeviceNodeSelection"] {
        let mut cluster = two_nodes();
        publish(&mut cluster, "s", "a", gpus(&[0]));
        let mut slice = json!({"nodeName": null, "pool": {"resourceSliceCount": 2},
            "sharedCounters": [{"name": "card", "counters": {"memory": {"value": "1"}}}]});
        slice[selection] = json!(true);
        publish(&mut cluster, "t", "rack", slice);
        let why = allocate(&mut cluster, "c", exactly(json!({"allocationMode": "All"})));
        assert!(why.ends_with("resource pool gpu.io/rack is currently being updated"), "{selection}: {why}");
    }
}

#[test]
fn partitions_take_from_shared_counters() {
    let mut cluster = two_nodes();
    let counters = |memory: &str| json!({"memory": {"value": memory}});
    let part = |name: &str, memory: &str| json!({"name": name, "consumesCounters": [{"counterSet": "card", "counters": counters(memory)}]});
    let pool = json!({"resourceSliceCount": 2});
    publish(
        &mut cluster,
        "1",
        "a",
        json!({"pool": pool, "sharedCounters": [{"name": "card", "counters": counters("8Gi")}]}),
    );
    publish(
        &mut cluster,
        "2",
        "a",
        json!({"pool": pool, "devices": [part("whole", "8Gi"), part("left", "4Gi"), part("right", "4Gi")]}),
    );
    assert_eq!(allocate(&mut cluster, "1", exactly(json!({"count": 2}))), "a: r=left r=right");
    assert_eq!(allocate(&mut cluster, "2", exactly(json!({}))), NOT_ALL);
}

#[test]
fn the_last_partition_of_a_large_pool_is_found_with_the_smallest_share_of_steps() {
    let mut cluster = two_nodes();
    let one = json!({"memory": {"value": "1"}});
    let part = |at: usize| {
        let set = if at < 249 { "busy" } else { "free" };
        json!({"name": format!("d{at}"), "consumesCounters": [{"counterSet": set, "counters": one}]})
    };
    let sets = ["busy", "free"].map(|name| json!({"name": name, "counters": one}));
    let devices: Vec<_> = (0..250).map(part).collect();
    publish(&mut cluster, "s", "a", json!({"sharedCounters": sets, "devices": devices}));
    assert_eq!(allocate(&mut cluster, "1", exactly(json!({}))), "a: r=d0");
    let claim =
        json!({"metadata": {"namespace": "default", "name": "2"}, "spec": {"devices": exactly(json!({}))}});
    cluster
        .devices
        .put_claim(&ObjectKey::new("default", "2"), Some(Arc::new(serde_json::from_value(claim).unwrap())));
    let pod = pod("p", json!({"spec": {"resourceClaims": [{"name": "c", "resourceClaimName": "2"}]}}));
    let mut plugin = DynamicResources::prepare(&pod, &cluster.devices).unwrap();
    plugin.filter(&cluster.nodes[0], 5_000).unwrap().unwrap();
}

#[test]
fn a_shareable_device_is_given_out_until_its_capacity_is_used() {
    let mut cluster = two_nodes();
    let link =
        json!({"name": "link", "allowMultipleAllocations": true, "capacity": {"rate": {"value": "10G"}}});
    publish(&mut cluster, "s", "a", json!({"devices": [link]}));
    let rate = |rate: &str| exactly(json!({"capacity": {"requests": {"rate": rate}}}));
    let (_, first) = allocation(&mut cluster, "1", rate("6G")).unwrap();
    let first = &allocation::results(&first)[0];
    assert!(first.share_id.is_some());
    assert_eq!(json!(first.consumed_capacity), json!({"rate": "6G"}));
    assert_eq!(allocate(&mut cluster, "2", rate("5G")), NOT_ALL);
    assert_eq!(allocate(&mut cluster, "3", rate("4G")), "a: r=link");
    publish(&mut cluster, "t", "a", json!({"pool": {"name": "spare"}, "devices": [{"name": "spare"}]}));
    assert_eq!(allocate(&mut cluster, "4", exactly(json!({"allocationMode": "All"}))), "a: r=spare");
}

#[test]
fn a_tainted_device_requires_a_toleration() {
    let mut cluster = two_nodes();
    publish(
        &mut cluster,
        "s",
        "a",
        json!({"devices": [{"name": "d", "taints": [{"key": "hot", "effect": "NoSchedule"}]}]}),
    );
    let tolerating = |key: &str| exactly(json!({"tolerations": [{"key": key, "operator": "Exists"}]}));
    assert_eq!(allocate(&mut cluster, "c", tolerating("cold")), NOT_ALL);
    assert_eq!(allocate(&mut cluster, "c", tolerating("hot")), "a: r=d");
}

#[test]
fn an_allocation_has_a_node_selector_and_configuration() {
    let mut cluster = two_nodes();
    let rack = json!({"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["b"]}]}]});
    publish(
        &mut cluster,
        "s",
        "rack",
        json!({"nodeName": null, "nodeSelector": rack, "devices": [{"name": "d"}]}),
    );
    let config = |request: &str| json!({"requests": [request], "opaque": {"driver": "gpu.io", "parameters": {"for": request}}});
    let devices = json!({"config": [config("r/two"), config("r/one")], "requests": [{"name": "r", "firstAvailable": [
        requesting(json!({"name": "two", "count": 2})), requesting(json!({"name": "one"}))]}]});
    let (node, found) = allocation(&mut cluster, "c", devices).unwrap();
    assert_eq!((node.as_str(), json!(found.node_selector)), ("b", rack));
    let expect = json!([
        {"source": "FromClass", "requests": ["r/one"], "opaque": {"driver": "gpu.io", "parameters": {"from": "class"}}},
        {"source": "FromClaim", "requests": ["r/one"], "opaque": {"driver": "gpu.io", "parameters": {"for": "r/one"}}},
    ]);
    assert_eq!(json!(found.devices.unwrap().config), expect);
}

#[test]
fn an_exponential_search_is_bounded() {
    let mut cluster = cluster((0..200).map(|at| node(&format!("n{at}"), json!({}))).collect());
    cluster.devices.put_class("gpu", Some(Arc::default()));
    publish(&mut cluster, "s", "n0", gpus(&[0; 20]));
    // With one more request than devices, an unbounded search would try every permutation.
    let requests: Vec<Value> =
        (0..21).map(|at| json!({"name": format!("r{at}"), "exactly": requesting(json!({}))})).collect();
    let why = allocate(&mut cluster, "c", json!({"requests": requests}));
    assert!(why.contains("1 timed out trying to allocate devices"), "{why}");
    let wordy = requesting(json!({"selectors": vec![json!({"cel": {"expression": "true"}}); 32]}));
    let requests: Vec<Value> =
        (0..32).map(|at| json!({"name": format!("r{at}"), "exactly": wordy})).collect();
    let why = allocate(&mut cluster, "c", json!({"requests": requests}));
    assert!(why.contains("may have at most 1024 requests and selectors"), "{why}");
}

#[test]
fn preemption_skips_nodes_without_suitable_devices() {
    let mut cluster = two_nodes();
    publish(&mut cluster, "s", "b", gpus(&[0]));
    let full = json!({"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "4"}}}]}});
    ["a", "b"].into_iter().for_each(|node| cluster.place(&pod(node, full.clone()), node));
    assert!(allocate(&mut cluster, "c", exactly(json!({}))).contains("2 Insufficient cpu"));
    let incoming = pod("p", json!({"spec": {"resourceClaims": [{"name": "c", "resourceClaimName": "c"}]}}));
    let refused = Scheduler::default().choose(&incoming, &mut cluster).unwrap_err();
    assert_eq!(refused.resolvable_nodes, [cluster.slot_of("b").unwrap()]);
}

#[test]
fn the_patterns_of_a_pod_share_one_limit() {
    for (pattern, is_rejected) in [("^gpu", false), (r"(?i)[a-\x{5ffff}]", true)] {
        let exactly = requesting(selecting(&format!("device.driver.matches(r'{pattern}')")));
        let requests: Vec<_> =
            (0..100).map(|n| json!({"name": format!("r{n}"), "exactly": exactly})).collect();
        let why = allocate(&mut two_nodes(), "c", json!({"requests": requests}));
        assert_eq!(why.contains("too large in total"), is_rejected, "{why}");
    }
}

#[test]
fn binding_conditions_on_another_node_do_not_demote_a_pool() {
    let mut cluster = two_nodes();
    let pool = json!({"name": "first", "resourceSliceCount": 2});
    let slow = json!({"name": "slow", "bindingConditions": ["Attached"]});
    publish(&mut cluster, "1", "gone", json!({"pool": pool, "devices": [slow]}));
    publish(&mut cluster, "2", "a", json!({"pool": pool, "devices": [{"name": "preferred"}]}));
    publish(&mut cluster, "3", "a", json!({"pool": {"name": "second"}, "devices": [{"name": "other"}]}));
    assert_eq!(allocate(&mut cluster, "c", exactly(json!({}))), "a: r=preferred");
}

#[test]
fn a_claim_without_requests_keeps_its_configuration() {
    let devices = json!({"config": [{"opaque": {"driver": "gpu.io", "parameters": {}}}]});
    let (_, found) = allocation(&mut two_nodes(), "c", devices).unwrap();
    assert_eq!(found.devices.unwrap().config.unwrap()[0].source, "FromClaim");
}

#[test]
fn devices_are_scored_as_the_extended_resource_of_their_class() {
    const GPU: &str = "deviceclass.resource.kubernetes.io/gpu";
    for (strategy, expect) in [("MostAllocated", "b"), ("LeastAllocated", "a")] {
        let mut cluster = two_nodes();
        cluster.update_providers();
        publish(&mut cluster, "t", "b", gpus(&[0; 4]));
        assert_eq!(allocate(&mut cluster, "c", exactly(json!({}))), "b: r=d0");
        publish(&mut cluster, "s", "a", gpus(&[0; 4]));
        let args = json!({"scoringStrategy": {"type": strategy, "resources": [{"name": GPU}]}});
        let profile =
            super::profiles::profile(json!({"pluginConfig": [{"name": "NodeResourcesFit", "args": args}]}));
        let incoming =
            pod("p", json!({"spec": {"containers": [{"name": "c", "resources": {"requests": {GPU: "1"}}}]}}));
        let slot = Scheduler::new(profile).choose(&incoming, &mut cluster).unwrap();
        assert_eq!(cluster.nodes[slot].name, expect, "{strategy}");
    }
}

#[test]
fn existing_allocations_and_single_alternatives_are_scored() {
    let mut cluster = two_nodes();
    publish(&mut cluster, "s", "a", gpus(&[0, 0]));
    let (many, one) = (requesting(json!({"name": "many", "count": 3})), requesting(json!({"name": "one"})));
    let listing = |all: Value| json!({"requests": [{"name": "r", "firstAvailable": all}]});
    assert_eq!(allocate(&mut cluster, "old", listing(json!([many, one]))), "a: r/one=d0");
    let new = json!({"metadata": {"namespace": "default", "name": "new"}, "spec": {"devices": listing(json!([one]))}});
    cluster
        .devices
        .put_claim(&ObjectKey::new("default", "new"), Some(Arc::new(serde_json::from_value(new).unwrap())));
    let claims = ["old", "new"].map(|name| json!({"name": name, "resourceClaimName": name}));
    let incoming = pod("p", json!({"spec": {"resourceClaims": claims}}));
    let mut plugin = DynamicResources::prepare(&incoming, &cluster.devices).unwrap();
    let score = plugin.filter(&cluster.nodes[cluster.slot_of("a").unwrap()], 1).unwrap();
    assert_eq!(score.ok().flatten(), Some(7 + 8));
}
