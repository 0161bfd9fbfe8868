//! Tests for the extension points before and after node selection. The single node has one CPU.

use std::{sync::Arc, time::Duration};

use client::{Client, PluginError};
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use parking_lot::Mutex;
use serde_json::json;

use super::service::Api;
use crate::{
    Options, Reason, Reserved, SchedulerPlugin, View, Watches,
    framework::{Cluster, PodInfo},
    limits::PRE_BIND_TIMEOUT,
};

/// A plugin that logs its calls and behaves according to the pod's name. When the value is used as a
/// reservation, `pod` holds that name.
#[derive(Clone, Default)]
struct Scripted {
    log: Arc<Mutex<Vec<String>>>,
    pod: String,
}

impl Scripted {
    async fn start() -> (Api, Self) {
        let (mut options, plugin) = (Options::default(), Self::default());
        options.registry.register(Arc::new(plugin.clone())).unwrap();
        (Api::start_with(options).await, plugin)
    }

    fn note(&self, call: &str) {
        self.log.lock().push(format!("{} {call}", self.pod));
    }

    /// Returns the first three plugin calls logged for a pod.
    fn calls(&self, pod: &str) -> Vec<String> {
        let (log, prefix) = (self.log.lock(), format!("{pod} "));
        log.iter().filter_map(|line| line.strip_prefix(&prefix)).take(3).map(str::to_owned).collect()
    }
}

impl SchedulerPlugin for Scripted {
    fn name(&self) -> &str {
        "Scripted"
    }

    fn watches(&self) -> Watches {
        Watches::new().kind::<ConfigMap>()
    }

    fn pre_enqueue(&self, pod: &PodInfo, cluster: &Cluster) -> Result<(), Reason> {
        if pod.name == "held" && cluster.informer::<ConfigMap>().find("ns", "go").is_none() {
            return Err(Reason::unresolvable("it is not its turn"));
        }
        Ok(())
    }

    fn reserve(&self, pod: &PodInfo, view: &View<'_>) -> Result<Option<Box<dyn Reserved>>, PluginError> {
        if pod.name == "unreservable" {
            return Err("none left".into());
        }
        let reserved = Self { pod: pod.name.clone(), ..self.clone() };
        reserved.note(&format!("reserve {}", view.node().name));
        Ok(Some(Box::new(reserved)))
    }
}

#[async_trait::async_trait]
impl Reserved for Scripted {
    async fn pre_bind(&mut self, client: &Client) -> Result<(), PluginError> {
        assert_eq!(client.namespaced::<Pod>("ns").get(&self.pod).await?.spec.unwrap().node_name, None);
        self.note("pre_bind");
        match self.pod.as_str() {
            "fails" => return Err("no luck".into()),
            "panics" => panic!("as scripted"),
            "hangs" => std::future::pending().await,
            "slow" => tokio::time::sleep(Duration::from_secs(300)).await,
            "vanishes" => {
                let now = client::DeleteParams::default().grace_period(0);
                client.namespaced::<Pod>("ns").delete_with(&self.pod, &now).await?;
            }
            _ => {}
        }
        Ok(())
    }

    fn post_bind(self: Box<Self>) {
        self.note("post_bind");
    }

    fn unreserve(self: Box<Self>) {
        self.note("unreserve");
    }
}

#[tokio::test(start_paused = true)]
async fn a_reservation_ends_with_post_bind_or_unreserve_and_stalls_no_other_pod() {
    let (api, plugin) = Scripted::start().await;
    let begin = tokio::time::Instant::now();
    for name in ["hangs", "fails", "panics", "vanishes", "unreservable", "slow", "plain"] {
        api.pod(name, json!({"containers": [{"name": "c"}]})).await;
    }
    assert_eq!(api.bound("plain").await, "n");
    assert!(begin.elapsed() < PRE_BIND_TIMEOUT / 10);
    api.event("FailedScheduling", "running Reserve plugin \"Scripted\": none left").await;
    for why in ["no luck", "it panicked", "it timed out"] {
        api.event("FailedScheduling", &format!("running PreBind plugin \"Scripted\": {why}")).await;
    }
    for name in ["plain", "slow"] {
        assert_eq!(plugin.calls(name), ["reserve n", "pre_bind", "post_bind"], "{name}");
    }
    for name in ["hangs", "fails", "panics", "vanishes"] {
        assert_eq!(plugin.calls(name), ["reserve n", "pre_bind", "unreserve"], "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_pre_bind_releases_resources() {
    let (api, _) = Scripted::start().await;
    api.pod("fails", json!({})).await;
    api.event("FailedScheduling", "no luck").await;
    api.pod("plain", json!({})).await;
    assert_eq!(api.bound("plain").await, "n");
}

#[tokio::test(start_paused = true)]
async fn pre_enqueue_holds_a_pod_and_its_gang_back() {
    let (api, plugin) = Scripted::start().await;
    let labels = json!({"pod-group.scheduling.sigs.k8s.io/name": "g", "pod-group.scheduling.sigs.k8s.io/min-available": "2"});
    for name in ["free", "held"] {
        let metadata = json!({"name": name, "namespace": "ns", "labels": labels});
        api.create::<Pod>(json!({"metadata": metadata, "spec": {"containers": [{"name": "c"}]}})).await;
    }
    api.event("FailedScheduling", "pods together: it is not its turn").await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert!(plugin.calls("held").is_empty());
    assert!(!plugin.calls("free").contains(&"pre_bind".to_owned()));
    let begin = tokio::time::Instant::now();
    api.create::<ConfigMap>(json!({"metadata": {"namespace": "ns", "name": "go"}})).await;
    assert_eq!([api.bound("free").await, api.bound("held").await], ["n", "n"]);
    assert!(begin.elapsed().as_secs() < 60, "a parked pod would be tried after five minutes anyway");
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_is_deleted_during_pre_bind_releases_resources() {
    let (api, _) = Scripted::start().await;
    api.pod("hangs", json!({})).await;
    let pods = api.client.namespaced::<Pod>("ns");
    pods.merge("hangs", &json!({"metadata": {"finalizers": ["example.com/keep"]}})).await.unwrap();
    assert!(api.all_bound().await.is_empty());
    api.pod("plain", json!({})).await;
    pods.delete_with("hangs", &client::DeleteParams::default()).await.unwrap();
    assert_eq!(api.all_bound().await, ["plain"]);
}
