//! The rules of pod status.

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use serde_json::{Value, json};

use super::{
    Node,
    plan::{NOW, pod, ready},
    rules::{observe, pod_of},
};
use crate::pod::{
    observed::{Observed, State},
    plan::{Context, Key, Memory, Stop, plan},
    resize::{Obstacle, Pending},
    status,
};

fn generate(pod: &Pod, observed: &Observed, memory: &Memory, last: &Value) -> Value {
    let last: &PodStatus = &serde_json::from_value(last.clone()).unwrap();
    let context = Context { pod, observed, memory, last, now: NOW };
    json!(status::generate(context, &plan(context), &status::Node::default()))
}

fn first(pod: &Pod, instances: &str) -> Value {
    generate(pod, &observe(pod, true, instances), &ready(), &json!({}))
}

fn stopped_sandbox() -> Memory {
    Memory { done: [Key::StopSandbox("s".into())].into(), ..ready() }
}

fn condition<'a>(status: &'a Value, kind: &str) -> Option<&'a Value> {
    status["conditions"].as_array().unwrap().iter().find(|c| c["type"] == kind)
}

/// Lists the containers as `NAME`, or `NAME=CODE` if terminated.
fn rows(status: &Value) -> String {
    let lists = ["initContainerStatuses", "containerStatuses"].map(|list| status[list].as_array());
    let word = |row: &Value| match row["state"]["terminated"]["exitCode"].as_i64() {
        Some(code) => format!("{}={code}", row["name"].as_str().unwrap()),
        None => row["name"].as_str().unwrap().to_owned(),
    };
    lists.into_iter().flatten().flatten().map(word).collect::<Vec<_>>().join(" ")
}

#[test]
fn only_init_containers_keep_the_order_of_the_spec() {
    assert_eq!(rows(&first(&pod_of("Always", "i2 i1 b a"), "")), "i2 i1 a b");
}

#[test]
fn a_failed_pod_reports_the_containers_that_it_was_starting_as_terminated() {
    for (containers, instances, expected) in [
        ("a b", "a=1", "a=1 b=137"),
        ("i1 i2 a", "", "i1=137 i2 a"),
        ("i1 i2 a", "i1=0 i2=0", "i1=0 i2=0 a=137"),
    ] {
        let pod = pod_of("Always", containers);
        let memory = Memory { stopped: Some(Stop::new("Evicted", "")), ..stopped_sandbox() };
        let mut status = first(&pod, instances);
        // The second pass is that of a restarted agent.
        for memory in [memory, ready()] {
            status = generate(&pod, &observe(&pod, false, instances), &memory, &status);
            assert_eq!((rows(&status).as_str(), &status["reason"]), (expected, &json!("Evicted")));
        }
    }
}

#[test]
fn an_eviction_shows_only_when_the_pod_has_stopped() {
    let pod = pod_of("Always", "a");
    let mut memory = stopped_sandbox();
    memory.stopped = Some(Stop { is_disruption: true, ..Stop::new("Evicted", "") });
    memory
        .health
        .insert("a-0".into(), crate::probe::Health { started: true, ready: true, ..Default::default() });
    for (instances, has_stopped) in [("a", false), ("a=0", true)] {
        let status = generate(&pod, &observe(&pod, true, instances), &memory, &json!({}));
        let is_unready = condition(&status, "Ready").unwrap()["status"] == "False";
        let signs =
            [is_unready, status["reason"] == "Evicted", condition(&status, "DisruptionTarget").is_some()];
        assert_eq!(signs, [has_stopped; 3]);
    }
}

#[test]
fn a_terminal_phase_waits_for_the_sandbox_and_the_claims_but_not_for_volumes() {
    let pod = pod_of("Never", "a");
    let (running, observed) = (first(&pod, "a"), observe(&pod, false, "a=0"));
    let with_claims = Memory { holds_claims: true, ..stopped_sandbox() };
    for (memory, expected) in
        [(ready(), "Running"), (with_claims, "Running"), (stopped_sandbox(), "Succeeded")]
    {
        let status = generate(&pod, &observed, &memory, &running);
        assert_eq!((status["phase"].as_str(), status["podIP"].as_str()), (Some(expected), Some("10.0.0.2")));
    }
    let exited = serde_json::from_value(generate(&pod, &observed, &ready(), &running)).unwrap();
    let mut memory = Memory { is_stopping: true, ..ready() };
    assert_eq!(memory.order(Stop::new("Evicted", ""), &exited, NOW), None, "the pod keeps its result");
}

#[test]
fn a_pod_stays_initialized() {
    let pod = pod_of("Always", "i1 a");
    let status = generate(&pod, &observe(&pod, true, "i1"), &ready(), &first(&pod, "i1=0"));
    assert_eq!(condition(&status, "Initialized").unwrap()["status"], "True");
}

#[test]
fn the_status_fills_in_what_the_runtime_does_not_know() {
    let pod = pod_of("Always", "i1 a");
    assert_eq!(rows(&first(&pod, "a")), "i1=0 a");

    let mut observed = observe(&pod, true, "a");
    observed.containers[0].id = "a-1".into();
    observed.containers[0].restarts = 1;
    let status = generate(&pod, &observed, &ready(), &first(&pod, "a=3"));
    assert_eq!(status["containerStatuses"][0]["lastState"]["terminated"]["exitCode"], 3);

    observed.containers[0].state = State::Unknown;
    let status = generate(&pod, &observed, &ready(), &status);
    assert_eq!(
        (rows(&status).as_str(), &status["containerStatuses"][0]["restartCount"]),
        ("i1=0 a=137", &json!(2))
    );
}

#[test]
fn containers_share_the_space_for_termination_messages() {
    let pod = pod_of("Always", "a b c d e f");
    let mut observed = observe(&pod, true, "a=1");
    observed.containers[0].message = "x".repeat(4_096);
    let status = generate(&pod, &observed, &ready(), &json!({}));
    assert_eq!(status["containerStatuses"][0]["state"]["terminated"]["message"], "x".repeat(2_048));
}

#[test]
fn every_pod_reports_its_total_resources() {
    let a = json!({"name": "a", "resources": {"requests": {"cpu": "1"},
        "limits": {"cpu": "1", "memory": "1Mi"}}});
    let b = json!({"name": "b", "resources": {"limits": {"cpu": "2"}, "requests": {"cpu": "1"}}});
    let status = first(&pod(json!({"overhead": {"example.com/x": "1"}, "containers": [a, b]})), "");
    let requests = json!({"cpu": "2", "example.com/x": "1"});
    assert_eq!(status["resources"], json!({"requests": requests, "limits": {"cpu": "3"}}));
    assert_eq!(status["allocatedResources"], requests);
}

#[test]
fn resize_conditions_keep_their_generations_and_end_with_the_pod() {
    let (mut pod, mut memory) = (pod_of("Never", "a"), stopped_sandbox());
    pod.metadata.generation = Some(3);
    memory.resize.pod_limits_due = true;
    memory.resize.pending =
        Some(Pending { reason: Obstacle::Infeasible, message: String::new(), generation: Some(3) });
    let earlier = "2020-01-01T00:00:00Z";
    let last = json!({"conditions": [
        {"type": "PodResizeInProgress", "status": "True", "observedGeneration": 2},
        {"type": "PodResizePending", "status": "True", "reason": "Deferred",
            "lastTransitionTime": earlier}]});
    let status = generate(&pod, &observe(&pod, true, "a"), &memory, &last);
    assert_eq!(condition(&status, "PodResizeInProgress").unwrap()["observedGeneration"], 2);
    let pending = condition(&status, "PodResizePending").unwrap();
    assert!(pending["lastTransitionTime"] != earlier && pending["lastProbeTime"].is_string(), "{pending}");
    let status = generate(&pod, &observe(&pod, true, "a=0"), &memory, &status);
    assert_eq!(condition(&status, "PodResizePending"), None);
}

#[tokio::test(start_paused = true)]
async fn the_lease_is_created_only_once_the_node_can_own_it() {
    use k8s_openapi::api::{coordination::v1::Lease, core::v1};

    let mut node = Node::start().await;
    let named = |name: &str| json!({"metadata": {"name": name}});
    let namespace = serde_json::from_value(named(crate::node::lease::NAMESPACE)).unwrap();
    node.client.create::<v1::Namespace>(&namespace).await.unwrap();
    let shared = node.start_agent();
    let leases_after_a_minute = async || {
        let heartbeat = crate::node::lease::run(shared.clone(), None, Default::default());
        tokio::time::timeout(std::time::Duration::from_secs(60), heartbeat).await.unwrap_err();
        node.client.all::<Lease>().list().await.unwrap()
    };
    assert_eq!(leases_after_a_minute().await, []);
    node.client.create::<v1::Node>(&serde_json::from_value(named("n1")).unwrap()).await.unwrap();
    assert!(leases_after_a_minute().await[0].metadata.owner_references.is_some());
}
