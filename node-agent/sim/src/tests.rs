//! Tests of a simulated node against an in-memory API, with paused time.

use std::{sync::Arc, time::Duration};

use client::{Client, fake};
use k8s_openapi::api::core::v1::{ConfigMap, Event, Namespace, Node, Pod};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::{Clock, Error, EventKind, Machine, Options, SIMULATED, Watches, annotations};

struct Cluster {
    objects: fake::Objects,
    client: Client,
    machine: Machine,
    agent: JoinHandle<Result<(), Error>>,
    events: Arc<Mutex<Vec<EventKind>>>,
}

impl Cluster {
    async fn start() -> Self {
        let objects = fake::Objects::new();
        let client = Client::new(Arc::new(objects.clone()));
        for name in ["default", "kube-node-lease"] {
            client.create::<Namespace>(&typed(json!({"metadata": {"name": name}}))).await.unwrap();
        }
        let machine =
            Machine::new(Options { clock: Clock::tokio(), ..Options::new("n1", [198, 18, 0, 1].into()) });
        let events = Arc::<Mutex<Vec<EventKind>>>::default();
        let seen = Arc::clone(&events);
        machine.observe(move |event| seen.lock().push(event.kind.clone()));
        let cluster = Self { agent: agent(&machine, &objects), objects, client, machine, events };
        let node: Node = cluster.wait_for("", "n1", |_| true).await;
        assert!(node.metadata.labels.as_ref().unwrap().contains_key(SIMULATED));
        assert!(!is_ready(&json!(node)), "it has no pod CIDR");
        cluster.client.all::<Node>().merge("n1", &json!({"spec": {"podCIDR": "10.1.2.0/24"}})).await.unwrap();
        cluster.wait_for::<Node>("", "n1", is_ready).await;
        cluster
    }

    async fn create(&self, metadata: Value, mut spec: Value) {
        spec["nodeName"] = json!("n1");
        let mut pod = json!({"metadata": metadata, "spec": spec});
        pod["metadata"]["namespace"] = json!("default");
        self.client.create::<Pod>(&typed(pod)).await.unwrap();
    }

    async fn wait_for<K: client::Object>(
        &self,
        namespace: &str,
        name: &str,
        check: impl Fn(&Value) -> bool,
    ) -> K {
        let find = async |_: &fake::Objects| {
            self.client
                .scoped::<K>(namespace)
                .get_opt(name)
                .await
                .unwrap()
                .filter(|found| check(&json!(found)))
        };
        tokio::time::timeout(Duration::from_secs(50), self.objects.wait_for(find))
            .await
            .expect("it happens in time")
    }

    async fn pod(&self, name: &str, check: impl Fn(&Value) -> bool) -> Value {
        json!(self.wait_for::<Pod>("default", name, check).await)
    }
}

fn agent(machine: &Machine, objects: &fake::Objects) -> JoinHandle<Result<(), Error>> {
    let (machine, objects) = (machine.clone(), Arc::new(objects.clone()));
    tokio::spawn(async move { machine.run_agent(objects, Watches::Own, CancellationToken::new()).await })
}

fn typed<K: client::Object>(value: Value) -> K {
    serde_json::from_value(value).unwrap()
}

fn is_ready(object: &Value) -> bool {
    let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

fn web() -> Value {
    json!({"containers": [{"name": "web", "image": "web:1", "readinessProbe": {"httpGet": {"port": 80}}}]})
}

#[tokio::test(start_paused = true)]
async fn a_healthy_pod_has_no_warnings() {
    let cluster = Cluster::start().await;
    cluster.create(json!({"name": "p"}), web()).await;
    cluster.pod("p", is_ready).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    let mut events = cluster.client.namespaced::<Event>("default").list().await.unwrap();
    events.retain(|event| event.involved_object.name.as_deref() == Some("p"));
    let are_normal = events.iter().all(|event| event.type_.as_deref() == Some("Normal"));
    assert!(!events.is_empty() && are_normal, "{events:?}");
}

#[tokio::test(start_paused = true)]
async fn containers_survive_an_agent_restart_but_not_power_loss() {
    let mut cluster = Cluster::start().await;
    cluster.create(json!({"name": "p"}), web()).await;
    assert_eq!(cluster.pod("p", is_ready).await["status"]["podIP"], "10.1.2.2");

    cluster.agent.abort();
    cluster.agent = agent(&cluster.machine, &cluster.objects);
    tokio::time::sleep(Duration::from_secs(300)).await;
    let started = EventKind::ContainerStarted { name: "web".into() };
    assert_eq!(*cluster.events.lock(), [EventKind::SandboxStarted, started]);

    cluster.machine.power_off();
    assert!(cluster.machine.running().is_empty());
    (&mut cluster.agent).await.unwrap().unwrap();
    cluster.agent = agent(&cluster.machine, &cluster.objects);
    let pod = cluster
        .pod("p", |pod| is_ready(pod) && pod["status"]["containerStatuses"][0]["restartCount"] == 1)
        .await;
    assert_eq!(pod["status"]["podIP"], "10.1.2.3");

    cluster.client.namespaced::<Pod>("default").delete("p").await.unwrap();
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(cluster.machine.with(|state, _| state.sandboxes.is_empty()
        && state.containers.is_empty()
        && state.files.is_empty()));
}

#[tokio::test(start_paused = true)]
async fn job_pods_complete_unless_annotations_override() {
    let cluster = Cluster::start().await;
    let owner =
        json!([{"apiVersion": "batch/v1", "kind": "Job", "name": "j", "uid": "j", "controller": true}]);
    let mut spec = web();
    spec["restartPolicy"] = json!("Never");
    spec["initContainers"] = json!([{"name": "setup", "image": "setup:1"}]);
    cluster.create(json!({"name": "good", "ownerReferences": owner}), spec.clone()).await;
    let failing = json!({annotations::RUN_FOR: "30s", annotations::EXIT_CODE: "3"});
    cluster.create(json!({"name": "bad", "annotations": failing}), spec).await;
    cluster.pod("good", |pod| pod["status"]["phase"] == "Succeeded").await;
    assert_eq!(cluster.machine.running().len(), 1);
    let pod = cluster.pod("bad", |pod| pod["status"]["phase"] == "Failed").await;
    assert_eq!(pod["status"]["containerStatuses"][0]["state"]["terminated"]["exitCode"], 3);
}

#[tokio::test(start_paused = true)]
async fn a_pod_waits_for_its_config_map_and_follows_its_readiness_annotation() {
    let cluster = Cluster::start().await;
    let mut spec = web();
    spec["volumes"] = json!([{"name": "v", "configMap": {"name": "settings"}}]);
    spec["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    cluster.create(json!({"name": "p"}), spec).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(cluster.machine.running().is_empty());
    let map = json!({"metadata": {"name": "settings", "namespace": "default"}});
    cluster.client.create::<ConfigMap>(&typed(map)).await.unwrap();
    cluster.pod("p", is_ready).await;
    let never = json!({"metadata": {"annotations": {annotations::READY_AFTER: "never"}}});
    cluster.client.namespaced::<Pod>("default").merge("p", &never).await.unwrap();
    cluster.pod("p", |pod| !is_ready(pod)).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_repairs_its_status_and_keeps_an_administrators_instance_type() {
    let mut cluster = Cluster::start().await;
    let nodes = cluster.client.all::<Node>();
    nodes.merge_status("n1", &json!({"status": {"allocatable": {"pods": "0"}}})).await.unwrap();
    cluster.wait_for::<Node>("", "n1", |node| node["status"]["allocatable"]["pods"] != "0").await;

    let label = "node.kubernetes.io/instance-type";
    nodes.merge("n1", &json!({"metadata": {"labels": {label: "large"}}})).await.unwrap();
    cluster.agent.abort();
    cluster.agent = agent(&cluster.machine, &cluster.objects);
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!(json!(nodes.get("n1").await.unwrap())["metadata"]["labels"][label], "large");
}
