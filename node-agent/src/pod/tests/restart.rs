//! Tests of per-container restart policies and rules.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use super::{Node, is_ready, phase, restarts, row};
use crate::pod::conditions::RESTARTING;

/// Builds a container with one restart rule.
fn ruled(name: &str, policy: &str, action: &str, operator: &str, code: i32) -> Value {
    let rule = json!({"action": action, "exitCodes": {"operator": operator, "values": [code]}});
    json!({"name": name, "image": format!("{name}:1"), "restartPolicy": policy, "restartPolicyRules": [rule]})
}

fn has_ended(pod: &Pod) -> bool {
    matches!(phase(pod), "Succeeded" | "Failed")
}

fn is_restarting(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|c| c.type_ == RESTARTING && c.status == "True")
}

#[tokio::test(start_paused = true)]
async fn precedence_is_rules_then_container_policy_then_pod_policy() {
    let table: [(&str, &str, &str, &[i32], &str); 4] = [
        ("Always", "Never", "In", &[1], "Failed"),
        ("Never", "Never", "In", &[42, 42, 0], "Succeeded"),
        ("Never", "Never", "NotIn", &[0, 1, 42], "Failed"),
        ("Never", "OnFailure", "In", &[1, 0], "Succeeded"),
    ];
    for (of_pod, own, operator, codes, expected) in table {
        let node = Node::start().await;
        node.runtime.script_exit("web", codes);
        let web = ruled("web", own, "Restart", operator, 42);
        node.create(json!({"restartPolicy": of_pod, "containers": [web]})).await;
        let pod = node.wait_for_pod("has ended", has_ended).await;
        assert_eq!((phase(&pod), node.count("start_container")), (expected, codes.len()), "{codes:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_init_container_that_is_not_restarted_fails_a_pod_that_restarts_always() {
    let node = Node::start().await;
    node.runtime.script_exit("setup", &[42, 1]);
    let setup = ruled("setup", "Never", "Restart", "In", 42);
    node.create(json!({"initContainers": [setup], "containers": [{"name": "web", "image": "web:1"}]})).await;
    let pod = node.wait_for_pod("has ended", has_ended).await;
    assert_eq!((phase(&pod), restarts(&pod, "setup"), node.count("start_container")), ("Failed", 1, 2));
}

#[tokio::test(start_paused = true)]
async fn all_containers_restart_once_in_the_same_sandbox_even_if_the_agent_does_too() {
    let mut node = Node::start().await;
    node.runtime.script_exit("setup", &[0]);
    // A container that is killed by `RestartAllContainers` exits with a code that matches its own restart
    // rule. This must not trigger a second restart.
    let init = [
        json!({"name": "setup", "image": "setup:1"}),
        ruled("side", "Always", "RestartAllContainers", "In", 42),
    ];
    let web = ruled("web", "Never", "RestartAllContainers", "NotIn", 1);
    node.create(json!({"restartPolicy": "Never", "initContainers": init, "containers": [web]})).await;
    node.wait_for_pod("ready", is_ready).await;
    node.runtime.exit("side", 42);
    let again = node
        .wait_for_pod("is set up again", |pod| {
            restarts(pod, "setup") == 1 && json!(row(pod, "setup"))["state"]["running"].is_object()
        })
        .await;
    assert_eq!((phase(&again), node.runtime.running()), ("Pending", vec!["setup".to_owned()]));

    node.stop_agent().await;
    node.runtime.exit("setup", 0);
    node.start_agent();
    node.wait_for_pod("ready again", is_ready).await;
    tokio::time::sleep(Duration::from_secs(600)).await;
    let pod = node.pod().await.unwrap();
    assert_eq!(["setup", "side", "web"].map(|name| restarts(&pod, name)), [1, 1, 1]);
    assert_eq!(json!(row(&pod, "side"))["lastState"]["terminated"]["exitCode"], 42);
    assert_eq!((is_restarting(&pod), node.count("run_sandbox")), (false, 1));
}

#[tokio::test(start_paused = true)]
async fn repeated_restart_all_backs_off_and_is_reported() {
    let node = Node::start().await;
    node.runtime.script_exit("web", &[42, 42]);
    let web = ruled("web", "Never", "RestartAllContainers", "In", 42);
    node.create(json!({"restartPolicy": "Never", "containers": [web]})).await;
    node.wait_for_pod("restarts", is_restarting).await;
    node.wait_for_event("BackOff", "web").await;
    let pod = node.wait_for_pod("ready", |pod| is_ready(pod) && restarts(pod, "web") == 2).await;
    assert!(!is_restarting(&pod));
}

#[tokio::test(start_paused = true)]
async fn a_sidecar_that_is_stopped_with_its_pod_restarts_nothing() {
    let node = Node::start().await;
    let side = ruled("side", "Always", "RestartAllContainers", "NotIn", 1);
    let web = json!({"name": "web", "image": "web:1"});
    node.create(json!({"restartPolicy": "Never", "initContainers": [side], "containers": [web]})).await;
    node.wait_for_pod("ready", is_ready).await;
    node.runtime.exit("web", 0);
    tokio::time::sleep(Duration::from_secs(600)).await;
    assert_eq!((phase(&node.pod().await.unwrap()), node.count("start_container")), ("Succeeded", 2));
}

#[tokio::test(start_paused = true)]
async fn containers_restart_after_the_clock_was_set_back() {
    let node = Node::start().await;
    node.runtime.script_exit("web", &[1, 1]);
    let probe = json!({"exec": {"command": ["true"]}, "initialDelaySeconds": 5});
    node.create(json!({"containers": [{"name": "web", "image": "web:1", "readinessProbe": probe}]})).await;
    node.wait_for_pod("backing off", |pod| super::waiting(pod, "web") == "CrashLoopBackOff").await;
    for count in 2..5 {
        *node.set_back.lock() += Duration::from_secs(86_400);
        node.wait_for_pod("ready again", |pod| restarts(pod, "web") == count && is_ready(pod)).await;
        assert_eq!(node.runtime.running(), ["web"]);
        node.runtime.exit("web", 1);
    }
}
