//! Tests of CPU management and eviction with real containers.

use k8s_openapi::api::core::v1::Pod;
use kontiki_node_agent::{
    Options,
    cpu::{Policy, set, topology::Topology},
};
use serde_json::json;

use crate::{
    devices::{pod, remove, resources_of},
    support::{Stage, row},
};

pub async fn a_guaranteed_pod_has_a_cpu_to_itself(stage: &mut Stage) {
    let all = Topology::read().cpus();
    if all.len() < 2 || std::thread::available_parallelism().unwrap().get() != all.len() {
        test_support::skip("two exclusive CPUs");
        return;
    }
    let reserved = *all.first().unwrap();
    let settings = Options {
        cpu_manager_policy: Policy::Static,
        reserved_system_cpus: reserved.to_string(),
        ..Options::default()
    };
    stage.stop_agent().await;
    stage.start_agent_with(settings.clone());
    let cpus_of = async |stage: &Stage, name: &str| {
        let line = stage.exec(name, "c", "grep Cpus_allowed_list /proc/1/status").await;
        set::parse(line.split_once(':').unwrap().1).unwrap()
    };
    stage.run_pod("shared", pod(json!({}))).await;
    assert_eq!(cpus_of(stage, "shared").await, all);

    stage.run_pod("alone", pod(json!({"limits": {"cpu": "1", "memory": "64Mi"}}))).await;
    let own = cpus_of(stage, "alone").await;
    assert!(own.len() == 1 && !own.contains(&reserved), "{own:?}");
    assert_eq!(
        resources_of(stage, "alone").await.cpu_ids,
        own.iter().map(|cpu| i64::from(*cpu)).collect::<Vec<_>>()
    );
    let rest = &all - &own;
    stage
        .wait_for("others leave it", async |stage| (cpus_of(stage, "shared").await == rest).then_some(()))
        .await;
    remove(stage, &["alone"]).await;
    stage
        .wait_for("others are back", async |stage| (cpus_of(stage, "shared").await == all).then_some(()))
        .await;
    remove(stage, &["shared"]).await;

    // A pod that started before the policy was enabled also gets its CPU.
    stage.stop_agent().await;
    stage.start_agent();
    stage.run_pod("older", pod(json!({"limits": {"cpu": "1", "memory": "64Mi"}}))).await;
    stage.stop_agent().await;
    stage.start_agent_with(settings);
    stage.wait_for("it is pinned", async |stage| (cpus_of(stage, "older").await == own).then_some(())).await;
    remove(stage, &["older"]).await;
}

pub async fn a_soft_threshold_evicts_with_grace(stage: &mut Stage) {
    let mut spec = pod(json!({}));
    // The container takes longer to exit than the grace period of a hard eviction.
    let script = "trap 'sleep 2; exit 7' TERM; httpd -p 8080; while true; do sleep 0.1; done";
    spec["containers"][0]["command"] = json!(["sh", "-c", script]);
    spec["terminationGracePeriodSeconds"] = json!(60);
    stage.run_pod("slow", spec).await;
    stage.stop_agent().await;
    stage.start_agent_with(Options {
        eviction_soft: [("memory.available".into(), "1Ei".into())].into(),
        eviction_soft_grace_period: [("memory.available".into(), "1ms".into())].into(),
        eviction_max_pod_grace_period: 50,
        ..Options::default()
    });
    let has_failed = |pod: &Pod| json!(pod.status)["phase"] == "Failed";
    let evicted = stage.wait_for_pod("slow", "evicted", has_failed).await;
    assert_eq!(json!(evicted.status)["reason"], "Evicted");
    assert_eq!(json!(row(&evicted, "c"))["state"]["terminated"]["exitCode"], 7);
    stage.stop_agent().await;
    stage.start_agent();
    remove(stage, &["slow"]).await;
}
