//! Tests for the whole scheduler against the fake API server.

use std::{sync::Arc, time::Duration};

use client::{Client, Context, ObjectKey, Plugin, fake};
use k8s_openapi::api::{
    core::v1::{Event, Node, PersistentVolume, PersistentVolumeClaim, Pod},
    storage::v1::StorageClass,
};
use serde_json::{Value, json};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    Options, Scheduling,
    bind::{AssumedPod, Binder, Binding},
    caches::Caches,
    claims::Claims,
    storage::Decision,
};

pub(super) struct Api {
    objects: fake::Objects,
    pub(super) client: Client,
    _stop: DropGuard,
}

#[derive(Clone)]
struct Rejecting(api::Status);

impl crate::SchedulerPlugin for Rejecting {
    fn name(&self) -> &'static str {
        "Rejecting"
    }

    fn binder(&self, _: &crate::pod::Pod) -> Option<Arc<dyn Binder>> {
        Some(Arc::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl Binder for Rejecting {
    async fn bind(&self, _: &Client, bindings: &[Binding<'_>]) -> Vec<Result<(), api::Status>> {
        vec![Err(self.0.clone()); bindings.len()]
    }
}

impl Api {
    pub(super) async fn start() -> Self {
        Self::start_with(Options::default()).await
    }

    pub(super) async fn start_with(options: Options) -> Self {
        let objects = fake::Objects::new();
        let client = Client::new(Arc::new(objects.clone()));
        let shutdown = CancellationToken::new();
        let context = Context::new(Arc::new(objects.clone()), "test", shutdown.clone());
        let api = Self { objects, client, _stop: shutdown.drop_guard() };
        api.create::<k8s_openapi::api::core::v1::Namespace>(json!({"metadata": {"name": "ns"}})).await;
        api.create::<Node>(json!({"metadata": {"name": "n", "labels": {"kubernetes.io/hostname": "n"}},
            "status": {"allocatable": {"cpu": "1", "pods": "10"}}}))
            .await;
        tokio::spawn(async move { Scheduling::new(options).run(context).await });
        api
    }

    /// Starts a scheduler whose bindings all fail with `status`.
    pub(super) async fn rejecting_bindings(status: api::Status) -> Self {
        let mut options = Options::default();
        options.registry.register(Arc::new(Rejecting(status))).unwrap();
        Self::start_with(options).await
    }

    pub(super) async fn create<K: client::Object>(&self, object: Value) -> K {
        self.client.create(&serde_json::from_value::<K>(object).unwrap()).await.unwrap()
    }

    pub(super) async fn pod(&self, name: &str, spec: Value) -> Pod {
        let mut all = json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}]});
        super::merge(&mut all, &spec);
        self.create(json!({"metadata": {"name": name, "namespace": "ns"}, "spec": all})).await
    }

    /// Creates pods that the scheduler sees at the same moment.
    pub(super) async fn together(&self, names: &[&str], cpu: &str) {
        let spec = json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]});
        let pod =
            |name: &&str| -> Value { json!({"metadata": {"name": name, "namespace": "ns"}, "spec": spec}) };
        let pods: Vec<Pod> = names.iter().map(|name| serde_json::from_value(pod(name)).unwrap()).collect();
        self.client.create_many(&pods).await.unwrap();
    }

    /// Returns a handle for binding claims, whose informers run until the guard is dropped.
    pub(super) async fn claims(&self) -> (Claims, DropGuard) {
        let shutdown = CancellationToken::new();
        let context = Context::new(Arc::new(self.objects.clone()), "test", shutdown.clone());
        let caches = Caches::new(&context.informers);
        context.informers.wait_synced().await;
        let claims = Claims {
            client: self.client.clone(),
            pods: caches.pods,
            claims: caches.claims,
            device_claims: caches.device_claims,
            volumes: caches.volumes,
            nodes: caches.nodes,
            writes: Arc::new(tokio::sync::Semaphore::new(1)),
            timeout: Duration::from_secs(60),
            canceled: CancellationToken::new(),
        };
        (claims, shutdown.drop_guard())
    }

    pub(super) async fn get_pod(&self, name: &str) -> Pod {
        self.client.namespaced("ns").get(name).await.unwrap()
    }

    pub(super) async fn wait<T>(&self, what: &str, mut check: impl AsyncFnMut(&Self) -> Option<T>) -> T {
        let found = self.objects.wait_for(async |_| check(self).await);
        let found = tokio::time::timeout(Duration::from_secs(1_200), found).await;
        found.unwrap_or_else(|_| panic!("waited for {what}"))
    }

    pub(super) async fn bound(&self, name: &str) -> String {
        self.wait("a node", async |api| api.get_pod(name).await.spec?.node_name).await
    }

    /// Waits for the scheduler to settle and returns the names of the bound pods.
    pub(super) async fn all_bound(&self) -> Vec<String> {
        tokio::time::sleep(Duration::from_secs(60)).await;
        let pods = self.client.namespaced::<Pod>("ns").list().await.unwrap().into_iter();
        pods.filter(|pod| pod.spec.as_ref().unwrap().node_name.is_some())
            .map(|pod| pod.metadata.name.unwrap())
            .collect()
    }

    pub(super) async fn event(&self, reason: &str, part: &str) -> Event {
        self.wait(part, async |api| {
            let events = api.client.namespaced::<Event>("ns").list().await.unwrap();
            let is_it = |event: &&Event| {
                event.reason.as_deref() == Some(reason)
                    && event.message.as_ref().is_some_and(|m| m.contains(part))
            };
            events.iter().find(is_it).cloned()
        })
        .await
    }
}

#[tokio::test(start_paused = true)]
async fn a_lower_priority_pod_is_preempted() {
    let api = Api::start().await;
    api.pod("low", json!({"priority": 1})).await;
    assert_eq!(api.bound("low").await, "n");
    let generation = api.get_pod("low").await.metadata.generation;
    let begin = tokio::time::Instant::now();
    let high = api.pod("high", json!({"priority": 10})).await;
    let low = api
        .wait("the victim to end", async |api| {
            let low = api.get_pod("low").await;
            low.metadata.deletion_timestamp.is_some().then_some(low)
        })
        .await;
    let conditions = low.status.unwrap().conditions.unwrap();
    let condition = conditions.iter().find(|c| c.type_ == "DisruptionTarget").unwrap();
    assert_eq!(condition.reason.as_deref(), Some("PreemptionByScheduler"));
    assert_eq!(condition.observed_generation, generation);
    let uid = high.metadata.uid.unwrap();
    let event = api.event("Preempted", &format!("Preempted by pod {uid} on node n")).await;
    assert_eq!(event.action.as_deref(), Some("Preempting"));
    assert_eq!(event.related.unwrap().name.as_deref(), Some("high"));
    api.wait("the nomination", async |api| {
        api.get_pod("high").await.status?.nominated_node_name.filter(|name| name == "n")
    })
    .await;
    // Delete the pod as its node would after termination.
    let now = client::DeleteParams::default().grace_period(0);
    api.client.namespaced::<Pod>("ns").delete_with("low", &now).await.unwrap();
    assert_eq!(api.bound("high").await, "n");
    assert!(begin.elapsed() < Options::default().backoff.first(), "it waits for no back-off");
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_was_already_terminating_does_not_delay_further_preemption() {
    let api = Api::start().await;
    let half = |priority: i32, node: Option<&str>| {
        let containers = json!([{"name": "c", "resources": {"requests": {"cpu": "500m"}}}]);
        json!({"priority": priority, "nodeName": node, "containers": containers})
    };
    api.pod("slow", half(1, Some("n"))).await;
    api.pod("low", half(2, Some("n"))).await;
    api.client.namespaced::<Pod>("ns").delete("slow").await.unwrap();
    api.all_bound().await;
    api.pod("high", half(10, None)).await;
    api.wait("the nomination", async |api| api.get_pod("high").await.status?.nominated_node_name).await;
    api.pod("highest", half(20, Some("n"))).await;
    api.wait("another victim", async |api| api.get_pod("low").await.metadata.deletion_timestamp).await;
}

#[tokio::test(start_paused = true)]
async fn a_victim_that_is_gone_is_not_reported_as_preempted() {
    let api = Api::start().await;
    let victims = vec![Arc::new(super::pod("gone", json!({})))];
    let preemptor = super::pod("high", json!({}));
    let eviction = crate::evict::Eviction { preemptor, node: "n".to_owned(), victims };
    assert!(crate::evict::evict(api.client.clone(), eviction).await.victims.is_empty());
}

#[tokio::test(start_paused = true)]
async fn eviction_outlasts_server_errors_keeps_the_transition_time_and_stops_at_a_failure() {
    for (failures, deleted) in [(3, 2), (4, 0)] {
        let api = Api::start().await;
        let (pods, mut victims) = (api.client.namespaced::<Pod>("ns"), Vec::new());
        let since = "2020-01-01T00:00:00Z";
        let condition = json!({"type": "DisruptionTarget", "status": "True", "lastTransitionTime": since});
        for name in ["a", "b"] {
            api.pod(name, json!({"nodeName": "n"})).await;
            let pod = pods.merge_status(name, &json!({"status": {"conditions": [condition]}})).await.unwrap();
            victims.push(Arc::new(crate::pod::Pod::read(&pod).unwrap()));
        }
        api.objects.fail_writes(failures, api::Status::internal("down"));
        let preemptor = super::pod("high", json!({}));
        let eviction = crate::evict::Eviction { preemptor, node: "n".to_owned(), victims };
        let evicted = crate::evict::evict(api.client.clone(), eviction).await;
        assert_eq!(evicted.spared.len(), usize::from(deleted == 0));
        let all = pods.list().await.unwrap();
        assert_eq!(all.iter().filter(|pod| client::refs::is_terminating(*pod)).count(), deleted);
        assert_eq!(json!(all[0])["status"]["conditions"][0]["lastTransitionTime"], since);
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_bound_after_its_claim() {
    let api = Api::start().await;
    let spec = json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]});
    api.pod("db", spec).await;
    api.event(
        "FailedScheduling",
        "0/1 nodes are available: persistentvolumeclaim \"data\" not found. preemption: 0/1 nodes are available: \
         1 Preemption is not helpful for scheduling.",
    )
    .await;
    api.create::<StorageClass>(json!({"metadata": {"name": "local"}, "provisioner": "kontiki.io/local",
        "volumeBindingMode": "WaitForFirstConsumer"}))
        .await;
    api.create::<PersistentVolumeClaim>(json!({"metadata": {"name": "data", "namespace": "ns"},
        "spec": {"storageClassName": "local", "accessModes": ["ReadWriteOnce"]}}))
        .await;
    let selected = async |api: &Api| {
        let claim = api.client.namespaced::<PersistentVolumeClaim>("ns").get("data").await.unwrap();
        claim.metadata.annotations?.get("volume.kubernetes.io/selected-node").cloned()
    };
    assert_eq!(api.wait("the node of the claim", selected).await, "n");
    // A failing provisioner removes the selected-node annotation, and the scheduler retries.
    let refused = json!({"metadata": {"annotations": {"volume.kubernetes.io/selected-node": null}}});
    api.client.namespaced::<PersistentVolumeClaim>("ns").merge("data", &refused).await.unwrap();
    api.event("FailedScheduling", "provisioning failed for PVC \"data\"").await;
    assert_eq!(api.wait("the node again", selected).await, "n");
    assert_eq!(api.get_pod("db").await.spec.unwrap().node_name, None);
    api.create::<PersistentVolume>(json!({"metadata": {"name": "v"}, "spec": {}})).await;
    let bound = json!({"metadata": {"annotations": {"pv.kubernetes.io/bind-completed": "yes"}}, "spec": {"volumeName": "v"}});
    api.client.namespaced::<PersistentVolumeClaim>("ns").merge("data", &bound).await.unwrap();
    assert_eq!(api.bound("db").await, "n");
}

#[tokio::test(start_paused = true)]
async fn pods_that_wait_for_a_provisioner_do_not_delay_others() {
    let api = Api::start_with(Options { claiming_max: 2, ..Options::default() }).await;
    api.create::<StorageClass>(json!({"metadata": {"name": "slow"}, "provisioner": "example.com/slow",
        "volumeBindingMode": "WaitForFirstConsumer"}))
        .await;
    let begin = tokio::time::Instant::now();
    let claims = api.client.namespaced::<PersistentVolumeClaim>("ns");
    for name in ["a", "b", "c", "last"] {
        api.create::<PersistentVolumeClaim>(json!({"metadata": {"name": name, "namespace": "ns"},
            "spec": {"storageClassName": "slow", "accessModes": ["ReadWriteOnce"]}}))
            .await;
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": name}}]);
        api.pod(name, json!({"containers": [{"name": "c"}], "volumes": volumes})).await;
        api.wait("the selected node", async |_| claims.get(name).await.unwrap().metadata.annotations).await;
    }
    api.create::<PersistentVolume>(json!({"metadata": {"name": "v"}, "spec": {}})).await;
    let bound = json!({"metadata": {"annotations": {"pv.kubernetes.io/bind-completed": "yes"}}, "spec": {"volumeName": "v"}});
    claims.merge("last", &bound).await.unwrap();
    assert_eq!(api.bound("last").await, "n");
    assert!(begin.elapsed() < Duration::from_secs(10), "{:?}", begin.elapsed());
}

#[tokio::test(start_paused = true)]
async fn resizing_a_pod_down_requeues_pending_pods() {
    let api = Api::start().await;
    api.pod("large", json!({})).await;
    assert_eq!(api.bound("large").await, "n");
    let half = json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": "500m"}}}]});
    api.pod("small", half.clone()).await;
    api.event("FailedScheduling", "1 Insufficient cpu").await;
    let before = tokio::time::Instant::now();
    api.client.namespaced::<Pod>("ns").merge("large", &json!({"spec": half})).await.unwrap();
    assert_eq!(api.bound("small").await, "n");
    assert!(before.elapsed() < Duration::from_secs(60), "{:?}", before.elapsed());
}

#[tokio::test(start_paused = true)]
async fn freed_capacity_ends_the_backoff() {
    let backoff = retry::Policy::exact(Duration::from_secs(200), Duration::from_secs(200));
    let api = Api::start_with(Options { backoff, ..Options::default() }).await;
    api.pod("first", json!({})).await;
    api.bound("first").await;
    api.pod("second", json!({})).await;
    assert_eq!(api.all_bound().await, ["first"]);
    let finished = json!({"status": {"phase": "Succeeded"}});
    api.client.namespaced::<Pod>("ns").merge_status("first", &finished).await.unwrap();
    assert_eq!(api.all_bound().await, ["first", "second"]);
}

#[tokio::test(start_paused = true)]
async fn many_unschedulable_pods_get_their_condition_promptly() {
    let api = Api::start().await;
    let names: Vec<String> = (0..200).map(|at| format!("p{at}")).collect();
    api.together(&names.iter().map(String::as_str).collect::<Vec<_>>(), "2").await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    let pods = api.client.namespaced::<Pod>("ns").list().await.unwrap();
    assert_eq!(pods.into_iter().filter_map(|pod| pod.status?.conditions).count(), 200);
}

/// Applies a binding decision to a claim and returns the result.
async fn bind_claim(api: &Api, name: &str, decision: Decision) -> Result<(), String> {
    // The pod names another scheduler, so the running one ignores it.
    let pod: Pod = api.pod("user", json!({"schedulerName": "none"})).await;
    bind_claim_of(api, &pod, name, decision).await
}

async fn bind_claim_of(api: &Api, pod: &Pod, name: &str, decision: Decision) -> Result<(), String> {
    let (claims, _stop) = api.claims().await;
    let placed = AssumedPod {
        first_tried: tokio::time::Instant::now(),
        begun: tokio::time::Instant::now(),
        pod: crate::pod::Pod::read(pod).unwrap(),
        node: "n".to_owned(),
        claims: vec![(ObjectKey::new("ns", name), decision)],
        devices: Vec::new(),
        reserved: Default::default(),
        binder: crate::bind::BoundBy::Plugin(super::extension_points::default_binder(pod)),
    };
    claims.bind(&placed).await
}

#[tokio::test(start_paused = true)]
async fn a_volume_that_another_claim_took_stays_there() {
    let api = Api::start().await;
    let claim = |name: &str, spec: Value| json!({"metadata": {"name": name, "namespace": "ns", "uid": name}, "spec": spec});
    api.create::<PersistentVolumeClaim>(claim("late", json!({}))).await;
    api.create::<PersistentVolume>(json!({"metadata": {"name": "v"}, "spec": {
        "claimRef": {"namespace": "ns", "name": "fast", "uid": "fast"}}}))
        .await;
    let why = bind_claim(&api, "late", Decision::Volume("v".to_owned())).await.unwrap_err();
    assert!(why.contains("was given to another claim"), "{why}");
    let volume = api.client.all::<PersistentVolume>().get("v").await.unwrap();
    assert_eq!(volume.spec.unwrap().claim_ref.unwrap().name.as_deref(), Some("fast"));
}

#[tokio::test(start_paused = true)]
async fn a_pod_avoids_nodes_that_cannot_reach_its_volume() {
    let api = Api::start().await;
    let elsewhere =
        json!([{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["m"]}]}]);
    api.create::<PersistentVolume>(json!({"metadata": {"name": "v"}, "spec": {
        "nodeAffinity": {"required": {"nodeSelectorTerms": elsewhere}}}}))
        .await;
    // While provisioning was pending, the claim was bound to a volume on another node.
    api.create::<PersistentVolumeClaim>(json!({"metadata": {"name": "data", "namespace": "ns",
        "annotations": {"pv.kubernetes.io/bind-completed": "yes"}}, "spec": {"volumeName": "v"}}))
        .await;
    let why = bind_claim(&api, "data", Decision::Node("n".to_owned())).await.unwrap_err();
    assert!(why.contains("pv \"v\" node affinity doesn't match node \"n\""), "{why}");
}

#[tokio::test(start_paused = true)]
async fn a_nomination_by_another_component_reserves_room_until_it_ends() {
    for is_deleted in [false, true] {
        let api = Api::start().await;
        let pods = api.client.namespaced::<Pod>("ns");
        let nominate = async |node: Option<&str>| {
            pods.merge_status("high", &json!({"status": {"nominatedNodeName": node}})).await.unwrap();
        };
        api.pod("high", json!({"priority": 10, "nodeSelector": {"missing": "label"}})).await;
        assert!(api.all_bound().await.is_empty());
        nominate(Some("n")).await;
        api.pod("low", json!({})).await;
        assert!(api.all_bound().await.is_empty());
        if is_deleted {
            pods.delete_with("high", &client::DeleteParams::default().grace_period(0)).await.unwrap();
        } else {
            nominate(None).await;
        }
        assert_eq!(api.all_bound().await, ["low"]);
    }
}

/// Creates the pod `db` and waits until it needs only a volume that is never provisioned.
async fn wait_for_provisioner(api: &Api) {
    api.create::<StorageClass>(json!({"metadata": {"name": "slow"}, "provisioner": "example.com/slow",
        "volumeBindingMode": "WaitForFirstConsumer"}))
        .await;
    let claim =
        json!({"metadata": {"name": "data", "namespace": "ns"}, "spec": {"storageClassName": "slow"}});
    api.create::<PersistentVolumeClaim>(claim).await;
    api.pod("db", json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]})).await;
    let claims = api.client.namespaced::<PersistentVolumeClaim>("ns");
    api.wait("the selected node", async |_| claims.get("data").await.unwrap().metadata.annotations).await;
}

#[tokio::test(start_paused = true)]
async fn a_victim_that_waits_for_its_volume_is_requeued_instead_of_deleted() {
    let api = Api::start().await;
    wait_for_provisioner(&api).await;
    assert_eq!(api.get_pod("db").await.status.unwrap().nominated_node_name.as_deref(), Some("n"));
    api.pod("high", json!({"priority": 10})).await;
    assert_eq!(api.all_bound().await, ["high"]);
    api.event("Preempted", "on node n").await;
    let victim = api.get_pod("db").await;
    assert_eq!(
        (victim.metadata.deletion_timestamp, victim.status.unwrap().nominated_node_name),
        (None, None)
    );
}

#[tokio::test(start_paused = true)]
async fn a_pod_stops_waiting_for_its_volume_when_its_node_is_deleted() {
    let api = Api::start().await;
    wait_for_provisioner(&api).await;
    api.client.all::<Node>().delete_with("n", &client::DeleteParams::default()).await.unwrap();
    api.event("FailedScheduling", "failed to get node \"n\"").await;
}

#[tokio::test(start_paused = true)]
async fn the_pods_of_a_deleted_node_no_longer_repel_others() {
    let api = Api::start().await;
    let labels = json!({"kubernetes.io/hostname": "n"});
    api.create::<Node>(json!({"metadata": {"name": "old", "labels": labels}})).await;
    api.pod("first", json!({"nodeName": "old"})).await;
    let terms = json!([{"topologyKey": "kubernetes.io/hostname", "labelSelector": {}}]);
    let affinity = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}});
    assert_eq!(api.all_bound().await, ["first"]);
    api.pod("second", json!({"affinity": affinity})).await;
    assert_eq!(api.all_bound().await, ["first"]);
    api.client.all::<Node>().delete_with("old", &client::DeleteParams::default()).await.unwrap();
    assert_eq!(api.all_bound().await, ["first", "second"]);
}

#[tokio::test(start_paused = true)]
async fn a_gated_pod_keeps_its_place_in_the_queue() {
    let api = Api::start().await;
    for name in ["older", "newer"] {
        api.pod(name, json!({"schedulingGates": [{"name": "g"}]})).await;
        assert!(api.all_bound().await.is_empty());
    }
    let open = |name: &str| {
        let target = api::objects::Target::new(client::typed::resource_of::<Pod>(), "ns", name);
        let patch = json!({"spec": {"schedulingGates": null}}).to_string();
        api::objects::Write::Patch(target, api::objects::PatchType::Merge, patch.into())
    };
    api.client.objects().batch(vec![open("newer"), open("older")], api.client.write_options()).await.unwrap();
    assert_eq!(api.all_bound().await, ["older"]);
}

#[tokio::test(start_paused = true)]
async fn a_pending_pod_that_terminates_is_reported_as_skipped() {
    let api = Api::start().await;
    let spec = json!({"containers": [], "nodeSelector": {"missing": "label"}});
    let metadata = json!({"name": "p", "namespace": "ns", "finalizers": ["example.com/hold"]});
    api.create::<Pod>(json!({"metadata": metadata, "spec": spec})).await;
    assert!(api.all_bound().await.is_empty());
    api.client.namespaced::<Pod>("ns").delete("p").await.unwrap();
    api.event("FailedScheduling", "skip schedule deleting pod: ns/p").await;
}

#[tokio::test(start_paused = true)]
async fn a_nomination_takes_effect_when_its_node_registers() {
    let api = Api::start().await;
    for name in ["older", "nominee"] {
        api.pod(name, json!({"nodeSelector": {"new": "yes"}})).await;
        assert!(api.all_bound().await.is_empty());
    }
    let nomination = json!({"status": {"nominatedNodeName": "m"}});
    api.client.namespaced::<Pod>("ns").merge_status("nominee", &nomination).await.unwrap();
    assert!(api.all_bound().await.is_empty());
    api.create::<Node>(json!({"metadata": {"name": "m", "labels": {"new": "yes"}},
        "status": {"allocatable": {"cpu": "1", "pods": "10"}}}))
        .await;
    assert_eq!(api.all_bound().await, ["nominee"]);
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_not_retried_for_changes_that_cannot_help_it() {
    let api = Api::start().await;
    let (pods, nodes) = (api.client.namespaced::<Pod>("ns"), api.client.all::<Node>());
    api.pod("other", json!({"nodeName": "n"})).await;
    api.pod("picky", json!({"nodeSelector": {"disk": "fast"}})).await;
    api.all_bound().await;
    // Any further attempt would restore the condition.
    pods.merge_status("picky", &json!({"status": {"conditions": null}})).await.unwrap();
    pods.merge_status("other", &json!({"status": {"phase": "Succeeded"}})).await.unwrap();
    nodes.merge("n", &json!({"metadata": {"labels": {"disk": "slow"}}})).await.unwrap();
    api.all_bound().await;
    assert_eq!(api.get_pod("picky").await.status.unwrap_or_default().conditions, None);
    nodes.merge("n", &json!({"metadata": {"labels": {"disk": "fast"}}})).await.unwrap();
    assert_eq!(api.all_bound().await, ["other", "picky"]);
}

#[tokio::test(start_paused = true)]
async fn a_binding_that_is_rejected_with_a_conflict_is_reported() {
    let api = Api::rejecting_bindings(api::Status::failure(api::Reason::Conflict, "denied")).await;
    api.pod("p", json!({})).await;
    api.event("FailedScheduling", "Binding rejected: denied").await;
}

#[tokio::test(start_paused = true)]
async fn a_conflict_does_not_fail_the_selection_of_a_node() {
    let api = Api::start().await;
    let pod = api.pod("p", json!({"schedulerName": "none"})).await;
    api.create::<PersistentVolumeClaim>(json!({"metadata": {"name": "data", "namespace": "ns"}})).await;
    api.objects.fail_writes(1, api::Status::failure(api::Reason::Conflict, "modified"));
    let why = bind_claim_of(&api, &pod, "data", Decision::Node("n".to_owned())).await.unwrap_err();
    assert!(why.contains("deadline exceeded"), "it waits for the provisioner: {why}");
}
