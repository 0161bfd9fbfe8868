//! Tests of liveness, readiness and startup probes.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Event, Pod};
use serde_json::json;

use super::{Node, is_ready, phase, restarts};
use crate::cri::{Error, Kind};

#[tokio::test(start_paused = true)]
async fn probes_gate_readiness_and_restart_hung_containers() {
    let node = Node::start().await;
    node.runtime.script_exec("web", 1);
    let exec = |more: serde_json::Value| {
        let mut probe = json!({"exec": {"command": ["check"]}, "periodSeconds": 1, "failureThreshold": 2});
        probe.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        probe
    };
    let spec = json!({"containers": [{"name": "web", "image": "web:1",
        "readinessProbe": exec(json!({"periodSeconds": 5})),
        "livenessProbe": exec(json!({"initialDelaySeconds": 30, "terminationGracePeriodSeconds": 3})),
    }]});
    node.create(spec).await;
    let pod = node.wait_for_pod("runs", |p| phase(p) == "Running").await;
    assert!(!is_ready(&pod));
    node.wait_for_event("Unhealthy", "Readiness probe failed: ").await;
    node.runtime.script_exec("web", 0);
    node.wait_for_pod("ready", is_ready).await;
    node.runtime.script_exec("web", 1);
    node.wait_for_event("Unhealthy", "Liveness probe failed: ").await;
    node.wait_for_event("Killing", "Container web failed liveness probe, will be restarted").await;
    node.wait_until("it is killed", || node.runtime.calls().contains(&"stop_container web 3".to_owned()))
        .await;
    node.runtime.script_exec("web", 0);
    node.wait_for_pod("ready again", |p| is_ready(p) && restarts(p, "web") >= 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_probe_that_cannot_run_changes_nothing() {
    let node = Node::start().await;
    let exec = json!({"exec": {"command": ["check"]}, "periodSeconds": 1});
    node.create(json!({"containers": [
        {"name": "web", "image": "web:1", "livenessProbe": exec, "readinessProbe": exec},
        {"name": "side", "image": "side:1", "livenessProbe": {"httpGet": {"port": "undeclared"}}},
    ]}))
    .await;
    node.wait_for_pod("ready", is_ready).await;
    node.runtime.refuse("exec_sync", u32::MAX, Error::new(Kind::Failed, "executable file not found"));
    node.wait_for_event("Unhealthy", "Liveness probe errored").await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(node.count("stop_container"), 0);
    assert!(is_ready(&node.pod().await.unwrap()));
}

#[tokio::test(start_paused = true)]
async fn a_frozen_pod_is_not_restarted_by_its_liveness_probe() {
    let node = Node::start().await;
    node.create(json!({"containers": [{"name": "web", "image": "web:1",
        "livenessProbe": {"exec": {"command": ["check"]}, "periodSeconds": 1, "failureThreshold": 1}}]}))
        .await;
    let pod = node.wait_for_pod("ready", is_ready).await;
    let is_killed = || node.runtime.calls().iter().any(|call| call.starts_with("stop_container"));
    let pause = node.probe_pauses.pause(crate::spec::uid(&pod));
    node.runtime.script_exec("web", 1);
    tokio::time::sleep(crate::limits::FREEZE_TIMEOUT).await;
    assert!(!is_killed());
    drop(pause);
    node.wait_until("it is killed", is_killed).await;
}

#[tokio::test(start_paused = true)]
async fn readiness_is_probed_as_soon_as_the_startup_probe_succeeds() {
    let node = Node::start().await;
    let started = tokio::time::Instant::now();
    node.create(json!({"containers": [{"name": "web", "image": "web:1",
        "startupProbe": {"exec": {"command": ["check"]}, "initialDelaySeconds": 5},
        "readinessProbe": {"exec": {"command": ["check"]}, "periodSeconds": 600},
    }]}))
    .await;
    node.wait_for_pod("ready", is_ready).await;
    assert!((5..10).contains(&started.elapsed().as_secs()), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_new_agent_restarts_a_container_that_failed_its_liveness_probe_and_exited_with_0() {
    let mut node = Node::start().await;
    node.runtime.script_exec("web", 1);
    node.runtime.refuse("stop_container", u32::MAX, Error::new(Kind::Timeout, "still stopping"));
    let web = json!({"name": "web", "image": "web:1", "livenessProbe": {"exec": {"command": ["check"]}}});
    node.create(json!({"restartPolicy": "OnFailure", "containers": [web]})).await;
    node.wait_until("it is being stopped", || node.count("stop_container") > 0).await;
    node.stop_agent().await;
    node.runtime.exit("web", 0);
    node.runtime.script_exec("web", 0);
    node.start_agent();
    node.wait_for_pod("restarted", |p| is_ready(p) && restarts(p, "web") == 1).await;
    node.runtime.exit("web", 0);
    node.wait_for_pod("succeeded", |p| phase(p) == "Succeeded").await;
}

/// Returns an exec probe with the default timing, overridden by `fields`.
fn exec(command: &str, mut fields: serde_json::Value) -> serde_json::Value {
    fields["exec"] = json!({"command": [command]});
    fields
}

#[tokio::test(start_paused = true)]
async fn a_container_gets_a_whole_period_for_each_failure() {
    for (field, probe, killed_after_s) in [
        ("livenessProbe", json!({}), 30),
        ("livenessProbe", json!({"failureThreshold": 1, "initialDelaySeconds": 9}), 19),
        ("startupProbe", json!({"failureThreshold": 6}), 60),
    ] {
        let node = Node::start().await;
        node.runtime.script_exec("web", 1);
        let started = tokio::time::Instant::now();
        let web = json!({"name": "web", "image": "web:1", field: exec("check", probe)});
        node.create(json!({"containers": [web]})).await;
        node.wait_until("it is killed", || node.count("stop_container") > 0).await;
        assert_eq!(started.elapsed().as_secs(), killed_after_s, "{web}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stall_is_followed_by_only_one_probe() {
    let node = Node::start().await;
    let web = json!({"name": "web", "image": "web:1", "livenessProbe": exec("check", json!({}))});
    node.create(json!({"containers": [web]})).await;
    node.wait_until("it is probed", || node.count("exec_sync") == 1).await;
    tokio::time::advance(Duration::from_secs(35)).await;
    tokio::time::sleep(Duration::from_secs(9)).await;
    assert_eq!(node.count("exec_sync"), 2);
}

#[tokio::test(start_paused = true)]
async fn a_container_that_fails_its_first_probe_is_ready_soon_and_without_a_warning() {
    for field in ["readinessProbe", "startupProbe"] {
        let node = Node::start().await;
        node.runtime.script_exec("web", 1);
        let web = json!({"name": "web", "image": "web:1", field: exec("check", json!({}))});
        node.create(json!({"containers": [web]})).await;
        node.wait_until("it is probed", || node.count("exec_sync") > 0).await;
        node.runtime.script_exec("web", 0);
        let healthy = tokio::time::Instant::now();
        node.wait_for_pod("ready", is_ready).await;
        assert!(healthy.elapsed() < Duration::from_secs(1), "{field}: {:?}", healthy.elapsed());
        tokio::time::sleep(Duration::from_secs(60)).await;
        let events = node.client.all::<Event>().list().await.unwrap();
        assert!(events.iter().all(|event| event.reason.as_deref() != Some("Unhealthy")), "{field}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_terminating_pod_has_only_readiness_probes_until_its_containers_exit() {
    let node = Node::start().await;
    node.create(json!({"activeDeadlineSeconds": 15, "terminationGracePeriodSeconds": 90, "containers": [{
        "name": "web", "image": "web:1", "lifecycle": {"preStop": {"sleep": {"seconds": 60}}},
        "livenessProbe": exec("live", json!({})), "readinessProbe": exec("ready", json!({}))}]}))
        .await;
    let counts = || (node.count("exec_sync web live"), node.count("exec_sync web ready"));
    node.wait_for_pod("failed", |p| phase(p) == "Failed").await;
    assert_eq!(counts(), (1, 8));
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(counts(), (1, 8));
}

#[tokio::test(start_paused = true)]
async fn a_probe_that_cannot_run_is_attempted_three_times() {
    let node = Node::start().await;
    node.runtime.refuse("exec_sync", 2, Error::new(Kind::Failed, "busy"));
    let web = json!({"name": "web", "image": "web:1", "livenessProbe": exec("check", json!({}))});
    node.create(json!({"containers": [web]})).await;
    node.wait_until("it is probed", || node.count("exec_sync") > 0).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(node.count("exec_sync"), 3);
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_was_marked_unready_while_the_agent_was_down_must_pass_its_probe_again() {
    let mut node = Node::start().await;
    let web = json!({"name": "web", "image": "web:1", "readinessProbe": exec("check", json!({}))});
    node.create(json!({"containers": [web]})).await;
    node.wait_for_pod("ready", is_ready).await;
    node.stop_agent().await;
    let unready = json!({"status": {"conditions": [{"type": "Ready", "status": "False"}]}});
    node.client.namespaced::<Pod>("default").merge_status("p", &unready).await.unwrap();
    node.runtime.script_exec("web", 1);
    node.start_agent();
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(!is_ready(&node.pod().await.unwrap()));
}
