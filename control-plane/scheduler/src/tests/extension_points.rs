//! Tests that a custom plugin can use the built-in plugins' extension points. The single node has one CPU.

use std::sync::Arc;

use api::Status;
use client::{Client, ObjectKey};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use parking_lot::Mutex;
use serde_json::json;

use super::service::Api;
use crate::{
    Options, Reason, Registry, SchedulerPlugin, View,
    framework::{
        Binder, Binding, Candidate, ClaimReservations, Cluster, CycleError, Decision, FailedCycle,
        LastFilter, Membership, NoVictims, NodeInfo, PodInfo,
    },
};

pub(super) fn default_binder(pod: &Pod) -> Arc<dyn Binder> {
    Registry::default().find("DefaultBinder").unwrap().binder(&PodInfo::read(pod).unwrap()).unwrap()
}

/// A plugin whose behavior depends on the pod's name.
struct Scripted(Arc<Recorder>, &'static str);

/// A binder that records its batches and delegates to DefaultBinder.
#[derive(Default)]
struct Recorder(Mutex<Vec<String>>);

struct Refusing;

impl SchedulerPlugin for Scripted {
    fn name(&self) -> &str {
        self.1
    }

    fn is_replacement(&self) -> bool {
        true
    }

    fn reads_objects(&self) -> bool {
        false
    }

    fn queue_sort(&self, pod: &PodInfo) -> Option<i64> {
        (pod.name == "urgent").then_some(i64::MAX)
    }

    fn is_ready(&self, pod: &PodInfo, _: &Cluster) -> bool {
        pod.name != "unready"
    }

    fn pre_filter(&self, pod: &PodInfo, _: &Cluster) -> Result<(), Reason> {
        if pod.name == "blocked" { Err(Reason::unresolvable("not today")) } else { Ok(()) }
    }

    fn prepare_last<'a>(
        &self,
        pod: &'a PodInfo,
        _: &'a Cluster,
    ) -> Result<Option<Box<dyn LastFilter + 'a>>, CycleError> {
        Ok(if pod.name == "picky" { Some(Box::new(Refusing)) } else { None })
    }

    fn post_filter(&self, cycle: &mut FailedCycle<'_>) -> Option<Result<Candidate, NoVictims>> {
        let slot = *cycle.unschedulable().resolvable_nodes.first().filter(|_| cycle.pod().name == "rude")?;
        let mut dry_run = cycle.dry_run(slot);
        let victims: Vec<_> = dry_run.node().pods.values().cloned().collect();
        assert!(!dry_run.filter().is_empty());
        victims.iter().for_each(|victim| dry_run.remove_pod(victim));
        dry_run.filter().is_empty().then_some(Ok(Candidate { slot, victims }))
    }

    fn reserve_claims(&self, pod: &PodInfo, view: &View<'_>, claims: &mut ClaimReservations) -> bool {
        for claim in &pod.requirements.claims {
            let key = ObjectKey::new(&pod.namespace, &claim.name);
            claims.volumes.push((key, Decision::Node(view.node().name.clone())));
        }
        true
    }

    fn permit(&self, pod: &PodInfo, _: &Cluster) -> Option<Membership> {
        assert_ne!(pod.name, "panics-in-permit");
        let group = ObjectKey::new("ns", "twins");
        pod.name.starts_with("twin").then_some(Membership { group, min_member: Some(2) })
    }

    fn binder(&self, pod: &PodInfo) -> Option<Arc<dyn Binder>> {
        if pod.name.starts_with("own") { Some(self.0.clone()) } else { None }
    }
}

impl LastFilter for Refusing {
    fn filter(&mut self, _: &NodeInfo, _: usize) -> Result<Result<Option<i64>, Reason>, CycleError> {
        Ok(Err(Reason::unresolvable("node(s) were not good enough")))
    }
}

#[async_trait::async_trait]
impl Binder for Recorder {
    async fn bind(&self, client: &Client, bindings: &[Binding<'_>]) -> Vec<Result<(), Status>> {
        let names: Vec<&str> = bindings.iter().map(|one| one.pod.name.as_str()).collect();
        assert_ne!(names, ["own-panics"]);
        self.0.lock().push(names.join(" "));
        let binder = Registry::default().find("DefaultBinder").unwrap().binder(bindings[0].pod).unwrap();
        binder.bind(client, bindings).await
    }
}

async fn start() -> (Api, Arc<Recorder>) {
    start_as("Scripted").await
}

async fn start_as(name: &'static str) -> (Api, Arc<Recorder>) {
    let (mut options, plugin) = (Options::default(), Scripted(Arc::default(), name));
    let recorder = Arc::clone(&plugin.0);
    options.registry.register(Arc::new(plugin)).unwrap();
    (Api::start_with(options).await, recorder)
}

#[tokio::test(start_paused = true)]
async fn queue_sort_determines_the_scheduling_order() {
    let (api, _) = start().await;
    api.together(&["a", "urgent", "z"], "1").await;
    assert_eq!(api.all_bound().await, ["urgent"]);
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_held_back_before_and_after_the_filters() {
    let (api, _) = start().await;
    api.together(&["blocked", "picky", "plain", "unready"], "1m").await;
    api.event("FailedScheduling", "0/1 nodes are available: not today.").await;
    api.event("FailedScheduling", "1 node(s) were not good enough").await;
    assert_eq!(api.all_bound().await, ["plain"]);
}

#[tokio::test(start_paused = true)]
async fn post_filter_evicts_a_pod_that_default_preemption_would_leave() {
    let (api, _) = start().await;
    api.pod("first", json!({})).await;
    api.bound("first").await;
    api.pod("polite", json!({})).await;
    api.event("FailedScheduling", "No preemption victims found").await;
    let uid = api.pod("rude", json!({})).await.metadata.uid.unwrap();
    api.event("Preempted", &format!("Preempted by pod {uid} on node n")).await;
}

#[tokio::test(start_paused = true)]
async fn a_replacement_of_volume_binding_decides_what_a_claim_gets() {
    let (api, _) = start_as("VolumeBinding").await;
    // The built-in plugin would wait for this claim to be bound.
    api.create::<PersistentVolumeClaim>(json!({"metadata": {"name": "data", "namespace": "ns"}, "spec": {}}))
        .await;
    api.pod("db", json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]})).await;
    assert_eq!(api.all_bound().await, [""; 0]);
    let claim = api.client.namespaced::<PersistentVolumeClaim>("ns").get("data").await.unwrap();
    assert_eq!(claim.metadata.annotations.unwrap()["volume.kubernetes.io/selected-node"], "n");
}

#[tokio::test(start_paused = true)]
async fn permit_implements_gang_scheduling() {
    let (api, _) = start().await;
    api.together(&["panics-in-permit", "twin-a"], "1m").await;
    api.event("FailedScheduling", "a scheduler plugin panicked").await;
    assert_eq!(api.all_bound().await, [""; 0]);
    api.together(&["twin-b"], "1m").await;
    assert_eq!(api.all_bound().await, ["twin-a", "twin-b"]);
}

#[tokio::test(start_paused = true)]
async fn a_binder_gets_its_pods_in_one_batch() {
    let (api, recorder) = start().await;
    api.together(&["own-a", "other", "own-b"], "1m").await;
    assert_eq!(api.all_bound().await, ["other", "own-a", "own-b"]);
    assert_eq!(*recorder.0.lock(), ["own-a own-b"]);
    api.together(&["own-panics"], "1m").await;
    api.event("FailedScheduling", "the Bind plugin panicked").await;
}
