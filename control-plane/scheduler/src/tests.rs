//! Table-driven tests for filtering and node selection.

mod allocator;
mod devices;
mod extenders;
mod extension_points;
mod gangs;
mod images;
mod plugins;
mod preemption;
mod profiles;
mod relocation;
mod reserved;
mod service;
mod spread;
mod volumes;

use k8s_openapi::api::core::v1::Node;
use serde_json::{Value, json};

use crate::{cluster::Cluster, cycle::Scheduler, pod::Pod};

fn node(name: &str, extra: Value) -> Node {
    let mut node = json!({
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
        "spec": {},
        "status": {"allocatable": {"cpu": "4", "memory": "8Gi", "pods": "110"}},
    });
    merge(&mut node, &extra);
    serde_json::from_value(node).unwrap()
}

fn pod(name: &str, extra: Value) -> Pod {
    let mut pod = json!({
        "metadata": {"namespace": "default", "name": name, "uid": name},
        "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "1", "memory": "1Gi"}}}]},
    });
    merge(&mut pod, &extra);
    let whole = Pod::read(&serde_json::from_value(pod.clone()).unwrap()).unwrap();
    // Also decode the pod as the informer does, so that every test verifies that the informer keeps the
    // fields that the test relies on.
    let known: crate::cached_pod::CachedPod = serde_json::from_value(pod).unwrap();
    assert_eq!(format!("{:?}", known.pod), format!("{whole:?}"));
    whole
}

fn merge(into: &mut Value, from: &Value) {
    match (into, from) {
        (Value::Object(into), Value::Object(from)) => {
            for (key, value) in from {
                merge(into.entry(key.clone()).or_insert(Value::Null), value);
            }
        }
        (into, from) => *into = from.clone(),
    }
}

fn cluster(nodes: Vec<Node>) -> Cluster {
    let mut cluster = Cluster::default();
    for node in &nodes {
        cluster.put_node(node);
    }
    cluster
}

fn choose(scheduler: &mut Scheduler, cluster: &mut Cluster, pod: &Pod) -> Result<String, String> {
    let slot = scheduler.choose(pod, cluster).map_err(|why| why.to_string())?;
    let name = cluster.nodes[slot].name.clone();
    cluster.place(pod, &name);
    Ok(name)
}

fn check(nodes: Vec<Node>, placed: &[(Pod, &str)], incoming: &Pod, expect: Result<&str, &str>) {
    let mut cluster = cluster(nodes);
    for (pod, node) in placed {
        cluster.place(pod, node);
    }
    let chosen = choose(&mut Scheduler::default(), &mut cluster, incoming);
    assert_eq!(chosen.as_deref().map_err(String::as_str), expect);
}

#[test]
fn unschedulable_messages_match_upstream() {
    check(vec![], &[], &pod("p", json!({})), Err("no nodes available to schedule pods"));
    check(
        vec![
            node("a", json!({"spec": {"unschedulable": true}})),
            node("b", json!({"spec": {"taints": [{"key": "k", "value": "v", "effect": "NoSchedule"}]}})),
            node("c", json!({"status": {"allocatable": {"cpu": "500m"}}})),
            node("d", json!({"status": {"allocatable": {"pods": "0", "memory": "1Mi"}}})),
        ],
        &[],
        &pod("p", json!({})),
        Err("0/4 nodes are available: 1 Insufficient cpu, 1 Insufficient memory, 1 Too many pods, \
             1 node(s) had untolerated taint(s), 1 node(s) were unschedulable."),
    );
}

#[test]
fn requests_of_scheduled_pods_are_counted_and_released() {
    let mut cluster = cluster(vec![node("a", json!({}))]);
    let mut scheduler = Scheduler::default();
    for name in ["1", "2", "3", "4"] {
        assert_eq!(choose(&mut scheduler, &mut cluster, &pod(name, json!({}))).as_deref(), Ok("a"));
    }
    let fifth = pod("5", json!({}));
    assert_eq!(
        choose(&mut scheduler, &mut cluster, &fifth),
        Err("0/1 nodes are available: 1 Insufficient cpu.".into())
    );
    assert!(cluster.displace("2"));
    assert_eq!(choose(&mut scheduler, &mut cluster, &fifth).as_deref(), Ok("a"));
}

#[test]
fn init_containers_need_their_peak_and_sidecars_add_up() {
    let requests = |cpu: &str| json!({"requests": {"cpu": cpu}});
    let incoming = pod(
        "p",
        json!({"spec": {
        "initContainers": [
            {"name": "side", "restartPolicy": "Always", "resources": requests("1")},
            {"name": "init", "resources": requests("3500m")}],
        "containers": [{"name": "c", "resources": requests("1")}]}}),
    );
    assert_eq!(incoming.requirements.requests.cpu_m, 4500);
    check(vec![node("a", json!({}))], &[], &incoming, Err("0/1 nodes are available: 1 Insufficient cpu."));
}

#[test]
fn a_container_that_is_resized_counts_with_the_larger_size() {
    let resized = |requested: &str, held: &str, reason: &str| {
        let cpu = |cpu: &str| json!({"requests": {"cpu": cpu}});
        let pending = json!({"type": "PodResizePending", "status": "True", "reason": reason});
        let pod = pod(
            "p",
            json!({"spec": {"containers": [{"name": "c", "resources": cpu(requested)}]}, "status": {
                "conditions": [pending], "containerStatuses": [{"name": "c", "image": "", "imageID": "", "ready": true,
                    "restartCount": 0, "resources": cpu(held), "allocatedResources": {"cpu": held}}]}}),
        );
        pod.requirements.requests.cpu_m
    };
    assert_eq!(resized("1", "2", "Deferred"), 2000);
    assert_eq!(resized("3", "2", "Deferred"), 3000);
    assert_eq!(resized("3", "2", "Infeasible"), 2000);
}

#[test]
fn pod_level_and_zero_requests_count_as_written() {
    let cpu = |cpu: &str| json!({"requests": {"cpu": cpu}});
    let infeasible = json!([{"type": "PodResizePending", "status": "True", "reason": "Infeasible"}]);
    for (of_pod, of_container, status, expected) in [
        (Value::Null, cpu("0"), json!({}), (0, 0)),
        (Value::Null, json!({}), json!({}), (0, 100)),
        (cpu("50m"), json!({}), json!({}), (50, 50)),
        (cpu("1"), json!({}), json!({"resources": cpu("2")}), (2000, 2000)),
        (
            cpu("1"),
            json!({}),
            json!({"resources": cpu("1"), "allocatedResources": {"cpu": "3"}}),
            (3000, 3000),
        ),
        (cpu("9"), cpu("5"), json!({"resources": cpu("2"), "conditions": infeasible}), (2000, 2000)),
    ] {
        let spec = json!({"resources": of_pod, "containers": [{"name": "c", "resources": of_container}]});
        let read = pod("p", json!({"spec": spec, "status": status})).requirements;
        assert_eq!((read.requests.cpu_m, read.scored.cpu_m), expected, "{spec} {status}");
    }
}

#[test]
fn taints_are_tolerated_by_key_value_effect_or_all() {
    let tainted =
        || vec![node("a", json!({"spec": {"taints": [{"key": "k", "value": "v", "effect": "NoExecute"}]}}))];
    let tolerating = |t: Value| pod("p", json!({"spec": {"tolerations": [t]}}));
    let refused = Err("0/1 nodes are available: 1 node(s) had untolerated taint(s).");
    for toleration in [
        json!({"key": "k", "value": "v"}),
        json!({"key": "k", "operator": "Exists"}),
        json!({"operator": "Exists"}),
        json!({"key": "k", "value": "v", "effect": "NoExecute"}),
    ] {
        check(tainted(), &[], &tolerating(toleration), Ok("a"));
    }
    for toleration in [
        json!({"key": "k", "value": "x"}),
        json!({"key": "x", "operator": "Exists"}),
        json!({"key": "k", "value": "v", "effect": "NoSchedule"}),
    ] {
        check(tainted(), &[], &tolerating(toleration), refused);
    }
}

#[test]
fn node_affinity_requires_and_prefers() {
    let zone = |name: &str, zone: &str| node(name, json!({"metadata": {"labels": {"zone": zone}}}));
    let nodes = || vec![zone("a", "east"), zone("b", "west")];
    check(nodes(), &[], &pod("p", json!({"spec": {"nodeSelector": {"zone": "west"}}})), Ok("b"));
    let term =
        |zone: &str| json!({"matchExpressions": [{"key": "zone", "operator": "In", "values": [zone]}]});
    let affinity = |value: Value| pod("p", json!({"spec": {"affinity": {"nodeAffinity": value}}}));
    let required =
        json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term("east")]}});
    check(nodes(), &[], &affinity(required), Ok("a"));
    let preferred = json!({"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 9, "preference": term("west")}]});
    check(nodes(), &[], &affinity(preferred), Ok("b"));
    let nowhere =
        json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term("north")]}});
    check(
        nodes(),
        &[],
        &affinity(nowhere),
        Err("0/2 nodes are available: 2 node(s) didn't match Pod's node affinity/selector."),
    );
}

#[test]
fn a_host_port_belongs_to_one_pod_of_a_node() {
    let wanting = |name: &str, ip: &str| {
        pod(
            name,
            json!({"spec": {"containers": [
        {"name": "c", "ports": [{"containerPort": 80, "hostPort": 80, "hostIP": ip}]}]}}),
        )
    };
    let nodes = || vec![node("a", json!({}))];
    let taken = Err("0/1 nodes are available: 1 node(s) didn't have free ports for the requested pod ports.");
    check(nodes(), &[(wanting("x", ""), "a")], &wanting("p", "127.0.0.1"), taken);
    check(nodes(), &[(wanting("x", "127.0.0.2"), "a")], &wanting("p", "127.0.0.1"), Ok("a"));
}

#[test]
fn many_host_ports_are_not_compared_pairwise() {
    let wanting = |name: &str, ip: &str| {
        let mut pod = pod(name, json!({}));
        let port = |port| crate::pod::HostPort { protocol: "TCP".into(), port, ip: ip.into() };
        std::sync::Arc::get_mut(&mut pod.requirements).unwrap().host_ports = (1..50_000).map(port).collect();
        pod
    };
    let mut cluster = cluster(vec![node("a", json!({}))]);
    let fits = |cluster: &mut Cluster, ip| Scheduler::default().choose(&wanting("p", ip), cluster).is_ok();
    for name in ["x", "y"] {
        cluster.place(&wanting(name, "10.0.0.2"), "a");
    }
    cluster.displace("x");
    for (ip, expected) in [("10.0.0.1", true), ("10.0.0.2", false), ("0.0.0.0", false), ("", false)] {
        assert_eq!(fits(&mut cluster, ip), expected, "{ip}");
    }
    cluster.displace("y");
    assert!(fits(&mut cluster, ""));
}

#[test]
fn the_requested_to_capacity_ratio_is_rounded() {
    use crate::framework::{Local, ResourcesFit, Strategy};
    let strategy = Strategy::RequestedToCapacityRatio(vec![(0, 0), (100, 100)]);
    let (fit, cluster) =
        (ResourcesFit { strategy, ..ResourcesFit::default() }, cluster(vec![node("a", json!({}))]));
    // The pod uses 25% of the CPU and 12% of the memory.
    assert_eq!(fit.score(&pod("p", json!({})).requirements, &cluster.nodes[0]), Some(19));
}

#[test]
fn emptier_nodes_are_preferred() {
    let full = pod("x", json!({}));
    check(vec![node("a", json!({})), node("b", json!({}))], &[(full, "a")], &pod("p", json!({})), Ok("b"));
}

#[test]
fn soft_spread_constraints_prefer_the_emptier_domain() {
    let spread = |name: &str| {
        let constraint = |key: &str| {
            json!({"maxSkew": 1, "topologyKey": key, "whenUnsatisfiable": "ScheduleAnyway",
            "labelSelector": {"matchLabels": {"app": "x"}}})
        };
        pod(
            name,
            json!({"metadata": {"labels": {"app": "x"}},
            "spec": {"topologySpreadConstraints": [constraint("zone"), constraint("kubernetes.io/hostname")]}}),
        )
    };
    let zone = |zone: &str| json!({"metadata": {"labels": {"zone": zone}}});
    let nodes =
        || vec![node("a1", zone("a")), node("a2", zone("a")), node("b1", zone("b")), node("lost", json!({}))];
    check(nodes(), &[(spread("1"), "a1")], &spread("2"), Ok("b1"));
    check(nodes(), &[(spread("1"), "a1"), (spread("2"), "b1")], &spread("3"), Ok("a2"));
}

#[test]
fn hard_spread_constraints_bound_the_skew() {
    let spread = |name: &str| {
        pod(
            name,
            json!({"metadata": {"labels": {"app": "x"}}, "spec": {"topologySpreadConstraints": [
        {"maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "DoNotSchedule",
         "labelSelector": {"matchLabels": {"app": "x"}}}]}}),
        )
    };
    let tight = node("b", json!({"status": {"allocatable": {"cpu": "1"}}}));
    let placed = [(spread("1"), "a"), (spread("2"), "b")];
    check(vec![node("a", json!({})), tight.clone()], &placed, &spread("3"), Ok("a"));
    let placed = [(spread("1"), "a"), (spread("2"), "b"), (spread("3"), "a")];
    check(
        vec![node("a", json!({})), tight],
        &placed,
        &spread("4"),
        Err(
            "0/2 nodes are available: 1 Insufficient cpu, 1 node(s) didn't match pod topology spread constraints.",
        ),
    );
}

#[test]
fn pod_affinity_and_anti_affinity_are_honored() {
    let labelled = |name: &str| pod(name, json!({"metadata": {"labels": {"app": "db"}}}));
    let term =
        json!([{"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "db"}}}]);
    let rule = |name: &str, kind: &str| {
        pod(
            name,
            json!({"metadata": {"labels": {"app": "db"}},
            "spec": {"affinity": {kind: {"requiredDuringSchedulingIgnoredDuringExecution": term}}}}),
        )
    };
    let nodes = || vec![node("a", json!({})), node("b", json!({}))];
    check(nodes(), &[(labelled("x"), "b")], &rule("p", "podAffinity"), Ok("b"));
    check(nodes(), &[(labelled("x"), "b")], &rule("p", "podAntiAffinity"), Ok("a"));
    check(nodes(), &[(rule("x", "podAntiAffinity"), "a")], &labelled("p"), Ok("b"));
    check(
        vec![node("a", json!({}))],
        &[(rule("x", "podAntiAffinity"), "a")],
        &labelled("p"),
        Err("0/1 nodes are available: 1 node(s) didn't satisfy existing pods anti-affinity rules."),
    );
    check(vec![node("a", json!({}))], &[], &rule("first", "podAffinity"), Ok("a"));
}

#[test]
fn a_removed_node_is_not_chosen_and_its_slot_is_reused() {
    let mut cluster = cluster(vec![node("a", json!({})), node("b", json!({}))]);
    cluster.remove_node("a");
    let mut scheduler = Scheduler::default();
    assert_eq!(choose(&mut scheduler, &mut cluster, &pod("p", json!({}))).as_deref(), Ok("b"));
    cluster.put_node(&node("c", json!({})));
    assert_eq!((cluster.nodes.len(), cluster.len()), (2, 2));
    assert_eq!(choose(&mut scheduler, &mut cluster, &pod("q", json!({}))).as_deref(), Ok("c"));
}

#[test]
fn removing_a_pod_with_saturating_requests_restores_node_totals() {
    let requesting = |name: &str, memory: &str| {
        pod(
            name,
            json!({"spec": {"containers": [{"name": "c", "resources": {"requests": {"memory": memory}}}]}}),
        )
    };
    let mut cluster = cluster(vec![node("a", json!({}))]);
    cluster.place(&requesting("honest", "6Gi"), "a");
    cluster.place(&requesting("greedy", "9223372036854775807"), "a");
    cluster.displace("greedy");
    let refused = choose(&mut Scheduler::default(), &mut cluster, &requesting("next", "6Gi")).unwrap_err();
    assert!(refused.contains("Insufficient memory"), "{refused}");
}

#[test]
fn workloads_with_equal_requirements_share_cached_results() {
    let (mut scheduler, mut cluster) = (Scheduler::default(), cluster(vec![node("a", json!({}))]));
    for name in ["one", "two", "three", "four"] {
        let metadata = json!({"metadata": {"namespace": name, "labels": {"app": name}}});
        assert_eq!(choose(&mut scheduler, &mut cluster, &pod(name, metadata)).unwrap(), "a");
    }
    assert_eq!(scheduler.classes(), 1);
    assert!(choose(&mut scheduler, &mut cluster, &pod("five", json!({}))).is_err(), "the node is full");
}

#[test]
fn a_pinned_pod_is_evaluated_only_on_its_node() {
    let small = json!({"status": {"allocatable": {"cpu": "1"}}});
    let (mut scheduler, mut cluster) =
        (Scheduler::default(), cluster(vec![node("a", json!({})), node("b", small)]));
    let daemon = |name: &str| {
        let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["b"]}]});
        let affinity =
            json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}});
        pod(name, json!({"spec": {"affinity": {"nodeAffinity": affinity}}}))
    };
    assert_eq!(choose(&mut scheduler, &mut cluster, &daemon("one")).unwrap(), "b");
    assert_eq!(scheduler.classes(), 0);
    assert!(choose(&mut scheduler, &mut cluster, &daemon("two")).unwrap_err().contains("1 Insufficient cpu"));
}
