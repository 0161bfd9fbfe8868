//! Plugins that use only the public interface.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod};
use serde_json::{Value, json};

use super::{choose, cluster, node, pod, service::Api};
use crate::{
    Options, Profile, Reason, Registry, SchedulerPlugin, View, Watches, configuration,
    cycle::Scheduler,
    framework::{Local, NodeInfo, Requirements},
};

/// A test plugin that treats a pod's `hostname` as the name of a data set. It accepts only nodes that have
/// that data set, according to an annotation or a ConfigMap, and prefers the node named in `args`.
struct NearData;

impl SchedulerPlugin for NearData {
    fn name(&self) -> &str {
        "NearData"
    }

    fn watches(&self) -> Watches {
        Watches::new().kind::<ConfigMap>()
    }

    fn filter(&self, pod: &Pod, node: &Node, view: &View<'_>) -> Result<(), Reason> {
        let Some(wanted) = pod.spec.as_ref().and_then(|spec| spec.hostname.as_ref()) else { return Ok(()) };
        assert_ne!(wanted, "panic");
        let is_annotated = node.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(wanted));
        if is_annotated || view.get::<ConfigMap>("ns", wanted).is_some() {
            return Ok(());
        }
        Err(Reason::unresolvable(format!("node(s) lacked {wanted}")))
    }

    fn score(&self, _pod: &Pod, _node: &Node, view: &View<'_>) -> i64 {
        if view.args()["prefer"] == view.node().name.as_str() { 100 } else { 0 }
    }
}

async fn start(profiles: Value) -> Api {
    let mut registry = Registry::default();
    registry.register(Arc::new(NearData)).unwrap();
    registry.register(Arc::new(NearData)).unwrap_err();
    let file = json!({"apiVersion": "kubescheduler.config.k8s.io/v1", "kind": "KubeSchedulerConfiguration", "profiles": profiles});
    let options: Options = configuration::read(&file.to_string(), registry, &|_| unreachable!()).unwrap();
    Api::start_with(options).await
}

fn wanting(data: &str) -> Value {
    json!({"hostname": data, "containers": [{"name": "c"}]})
}

#[tokio::test(start_paused = true)]
async fn a_rejected_pod_is_retried_when_plugin_inputs_change() {
    let api = start(json!([])).await;
    // The built-in plugins cannot tell these pods apart, so only the custom plugin can place them
    // differently.
    for name in ["a", "b", "panic"] {
        api.pod(name, wanting(name)).await;
    }
    api.pod("plain", json!({"containers": [{"name": "c"}]})).await;
    assert_eq!(api.bound("plain").await, "n");
    for message in ["1 node(s) lacked a", "1 node(s) lacked b", "a scheduler plugin panicked"] {
        api.event("FailedScheduling", message).await;
    }
    // Wait until all backoffs have expired and no other retry is due.
    tokio::time::sleep(std::time::Duration::from_secs(30)).await;
    let begin = tokio::time::Instant::now();
    api.create::<ConfigMap>(json!({"metadata": {"namespace": "ns", "name": "a"}})).await;
    assert_eq!(api.bound("a").await, "n");
    tokio::time::sleep(std::time::Duration::from_secs(30)).await;
    api.client.all::<Node>().merge("n", &json!({"metadata": {"annotations": {"b": ""}}})).await.unwrap();
    assert_eq!(api.bound("b").await, "n");
    assert!(begin.elapsed().as_secs() < 60, "a parked pod would be tried after five minutes anyway");
}

#[tokio::test(start_paused = true)]
async fn profiles_disable_weigh_and_configure_a_registered_plugin() {
    let args = json!([{"name": "NearData", "args": {"prefer": "tainted"}}]);
    let api = start(json!([
        {"schedulerName": "light", "pluginConfig": args},
        {"schedulerName": "heavy", "pluginConfig": args, "plugins": {"score": {"enabled": [{"name": "NearData", "weight": 10}]}}},
        {"schedulerName": "without", "plugins": {"multiPoint": {"disabled": [{"name": "NearData"}]}}},
    ]))
    .await;
    api.create::<Node>(json!({"metadata": {"name": "tainted"}, "spec": {"taints": [{"key": "k", "effect": "PreferNoSchedule"}]},
        "status": {"allocatable": {"cpu": "1", "pods": "10"}}}))
        .await;
    for (profile, hostname, node) in
        [("light", None, "n"), ("heavy", None, "tainted"), ("without", Some("a"), "n")]
    {
        api.pod(
            profile,
            json!({"schedulerName": profile, "hostname": hostname, "containers": [{"name": "c"}]}),
        )
        .await;
        assert_eq!(api.bound(profile).await, node, "{profile}");
    }
}

/// Rejects pods based on a label. Labels are not covered by `Requirements::local_class`.
struct ByLabel;

impl Local for ByLabel {
    fn filter(&self, pod: &Requirements, _node: &NodeInfo, reasons: &mut Vec<Reason>) {
        reasons.extend(pod.labels.get("refuse").map(|why| Reason::unresolvable(why.clone())));
    }
}

impl SchedulerPlugin for ByLabel {
    fn name(&self) -> &str {
        "ByLabel"
    }

    fn reads_objects(&self) -> bool {
        false
    }

    fn local(&self, _profile: &Profile) -> Option<Box<dyn Local>> {
        Some(Box::new(Self))
    }
}

#[test]
fn a_local_plugin_gets_no_cached_result_of_a_different_pod() {
    let mut registry = Registry::default();
    registry.register(Arc::new(ByLabel)).unwrap();
    let mut scheduler = Scheduler::with_plugins(Profile::default(), &registry);
    let mut cluster = cluster(vec![node("a", json!({}))]);
    let labelled = pod("1", json!({"metadata": {"labels": {"refuse": "no"}}}));
    choose(&mut scheduler, &mut cluster, &labelled).unwrap_err();
    assert_eq!(choose(&mut scheduler, &mut cluster, &pod("2", json!({}))).as_deref(), Ok("a"));
}

#[test]
fn the_highest_weight_does_not_overflow() {
    struct Dominant;
    impl SchedulerPlugin for Dominant {
        fn name(&self) -> &str {
            "Dominant"
        }

        fn default_weight(&self) -> i64 {
            i64::MAX
        }
    }
    let mut registry = Registry::default();
    registry.register(Arc::new(Dominant)).unwrap();
    let weights: i64 = registry.enabled(&Profile::default()).iter().map(|plugin| plugin.weight).sum();
    assert!(weights.checked_mul(crate::framework::SCORE_MAX).is_some());
}
