//! Integration tests against an in-memory API server, with a fake kubelet that only marks pods as ready.

mod attachments;
mod binding;
mod bootstrap_tokens;
mod certificates;
mod decoding;
mod deployments;
mod jobs;
mod load_balancers;
mod namespaces;
mod nodes;
mod ownership;
mod rejections;
mod resource_claims;
mod restores;
pub(crate) mod restricted;
mod service_cidrs;
mod services;
mod stateful_sets;
mod storage_migrations;
mod volumes;

use std::sync::Arc;

use api::objects::Objects as _;
use client::{Client, fake, typed::DeleteParams};
use k8s_openapi::api::{
    apps::v1::Deployment,
    core::v1::{Event, Namespace, Pod},
};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use self::restricted::Running;
use crate::{Options, pods};

struct Cluster {
    objects: fake::Objects,
    client: Client,
    controllers: Running,
    shutdown: CancellationToken,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.shutdown.cancel();
    }
}

impl Cluster {
    /// The objects in the namespace that most tests use.
    fn api<K: client::Object>(&self) -> client::Api<'_, K> {
        self.client.scoped("ns")
    }

    async fn start() -> Self {
        Self::start_with(Options { root_ca: "PEM".into(), ..Options::default() }).await
    }

    async fn start_with(options: Options) -> Self {
        let cluster = Self::without_leader().await;
        cluster.lead(options);
        cluster
    }

    /// A cluster with a kubelet, in which the Deployment `web` has rolled out.
    async fn with_web(replicas: i32) -> Self {
        let cluster = Self::start().await.with_kubelet();
        cluster.create::<Deployment>(web(replicas)).await;
        cluster.rolled_out(replicas, "one").await;
        cluster
    }

    async fn without_leader() -> Self {
        let objects = fake::Objects::new();
        let client = Client::new(Arc::new(objects.clone()));
        let shutdown = CancellationToken::new();
        let cluster = Self { controllers: Running::new(&objects), objects, client, shutdown };
        cluster.create::<Namespace>(json!({"metadata": {"name": "ns"}})).await;
        cluster
    }

    fn lead(&self, options: Options) {
        for plugin in crate::all(options).unwrap() {
            self.controllers.start(plugin);
        }
    }

    /// A cluster in which only one controller runs.
    async fn only(controller: &str) -> Self {
        let cluster = Self::without_leader().await;
        let all = crate::all(Options { root_ca: "PEM".into(), ..Options::default() }).unwrap();
        cluster.controllers.start(all.into_iter().find(|plugin| plugin.name() == controller).unwrap());
        cluster
    }

    /// Starts a fake kubelet that binds pods, marks them ready, and removes terminating pods.
    fn with_kubelet(self) -> Self {
        let (mut revisions, client) = (self.objects.revisions(), self.client.clone());
        let work = async move {
            loop {
                for pod in client.all::<Pod>().list().await.unwrap() {
                    keep(&client, pod).await;
                }
                revisions.changed().await.unwrap();
            }
        };
        let shutdown = self.shutdown.clone();
        tokio::spawn(async move { shutdown.run_until_cancelled(work).await });
        self
    }

    async fn create<K: client::Object>(&self, object: Value) -> K {
        self.client.create(&serde_json::from_value::<K>(object).unwrap()).await.unwrap()
    }

    /// Creates an object in the test namespace.
    async fn add<K: client::Object>(&self, name: &str, spec: Value) -> K {
        self.create(json!({"metadata": {"name": name, "namespace": "ns"}, "spec": spec})).await
    }

    async fn merge_status<K: client::Object>(&self, namespace: &str, name: &str, status: Value) {
        let patch = json!({"status": status});
        self.client.scoped::<K>(namespace).merge_status(name, &patch).await.unwrap();
    }

    /// Waits until the object no longer exists.
    async fn gone<K: client::Object>(&self, namespace: &str, name: &str) {
        let is_gone = async |c: &Self| {
            c.client.scoped::<K>(namespace).get_opt(name).await.unwrap().is_none().then_some(())
        };
        self.wait(&format!("the {} {name} to go", K::kind(&())), is_gone).await;
    }

    /// Waits until the test namespace has no object of this kind.
    async fn all_gone<K: client::Object>(&self) {
        let are_gone = async |c: &Self| c.api::<K>().list().await.unwrap().is_empty().then_some(());
        self.wait(&format!("every {} to go", K::kind(&())), are_gone).await;
    }

    async fn deployment(&self) -> Deployment {
        self.api::<Deployment>().get("web").await.unwrap()
    }

    async fn patch(&self, patch: Value) {
        self.api::<Deployment>().merge("web", &patch).await.unwrap();
    }

    async fn pods(&self) -> Vec<Pod> {
        self.api::<Pod>().list().await.unwrap()
    }

    /// Waits until this image has rolled out, by the criteria of `kubectl rollout status`.
    async fn rolled_out(&self, replicas: i32, image: &str) -> Deployment {
        self.wait("the rollout to finish", async |c| {
            let d = c.api::<Deployment>().get_opt("web").await.unwrap()?;
            let status = d.status.clone()?;
            let settled = status.observed_generation == d.metadata.generation
                && [status.replicas, status.updated_replicas, status.available_replicas]
                    .iter()
                    .all(|n| n.unwrap_or(0) == replicas);
            let pods = c.pods().await;
            (settled && pods.len() == replicas as usize && all_run(&pods, image)).then_some(d)
        })
        .await
    }

    async fn wait<T>(&self, what: &str, mut check: impl AsyncFnMut(&Self) -> Option<T>) -> T {
        let found = self.objects.wait_for(async |_| check(self).await);
        let deadline = std::time::Duration::from_secs(600);
        tokio::time::timeout(deadline, found).await.unwrap_or_else(|_| panic!("waited for {what}"))
    }

    /// Spawns a task that finishes once the pods satisfy `check`.
    fn watch_pods(&self, check: fn(&[Pod]) -> bool) -> tokio::task::JoinHandle<()> {
        let (mut revisions, client) = (self.objects.revisions(), self.client.clone());
        tokio::spawn(async move {
            while !check(&client.namespaced::<Pod>("ns").list().await.unwrap()) {
                revisions.changed().await.unwrap();
            }
        })
    }

    async fn messages(&self, reason: &str) -> Vec<String> {
        let events = self.api::<Event>().list().await.unwrap();
        let mut events: Vec<_> = events.into_iter().filter(|e| e.reason.as_deref() == Some(reason)).collect();
        events.sort_by_key(|e| client::refs::revision(&e.metadata));
        events.into_iter().filter_map(|e| e.message).collect()
    }
}

async fn keep(client: &Client, mut pod: Pod) {
    let (namespace, name) = (client::refs::namespace(&pod).to_owned(), client::refs::name(&pod).to_owned());
    if pod.metadata.deletion_timestamp.is_some() {
        let now = DeleteParams::default().grace_period(0);
        let _ = client.namespaced::<Pod>(&namespace).delete_with(&name, &now).await;
    } else if pods::node_name(&cached(&pod)).is_empty() {
        let target = api::objects::Target::new(client::typed::resource_of::<Pod>(), &namespace, &name);
        let body = bytes::Bytes::from_static(br#"{"target": {"name": "node"}}"#);
        let _ = client.objects().create(&target.subresource("binding"), body, &Default::default()).await;
    } else if !pods::is_ready(&cached(&pod)) && !pods::is_terminal(&cached(&pod)) {
        let octet = client::refs::revision(&pod.metadata) % 250;
        pod.status = serde_json::from_value(json!({
            "phase": "Running", "podIP": format!("10.0.0.{octet}"),
            "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": client::clock::time()}]
        }))
        .unwrap();
        let _ = client.update_status(&pod).await;
    }
}

fn web(replicas: i32) -> Value {
    json!({
        "metadata": {"name": "web", "namespace": "ns", "annotations": {"note": "x"}},
        "spec": {
            "replicas": replicas, "revisionHistoryLimit": 10, "progressDeadlineSeconds": 600,
            "selector": {"matchLabels": {"app": "web"}},
            "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": "25%", "maxUnavailable": "25%"}},
            "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "c", "image": "one"}]}}
        }
    })
}

fn all_run(pods: &[Pod], image: &str) -> bool {
    pods.iter().all(|pod| pod.spec.as_ref().unwrap().containers[0].image.as_deref() == Some(image))
}

fn image(image: &str) -> Value {
    json!({"spec": {"template": {"spec": {"containers": [{"name": "c", "image": image}]}}}})
}

#[tokio::test(start_paused = true)]
async fn a_write_refused_for_a_lost_fence_changes_nothing() {
    let objects = fake::Objects::new();
    let fence = api::objects::Fence {
        namespace: "kube-system".into(),
        name: "x".into(),
        holder: "me".into(),
        transitions: 1,
    };
    let client = Client::new(Arc::new(objects.clone())).fenced(Some(fence));
    let refused = client
        .create(&serde_json::from_value::<Namespace>(json!({"metadata": {"name": "n"}})).unwrap())
        .await;
    assert!(refused.unwrap_err().is_conflict());
    assert_eq!(objects.revision(), 0);
    let all =
        api::objects::Scope { resource: client::typed::resource_of::<Namespace>(), namespace: String::new() };
    assert!(objects.list(&all, &Default::default()).await.unwrap().items.is_empty());
}

/// Converts a pod to the controllers' cached form.
fn cached(pod: &Pod) -> pods::Pod {
    serde_json::from_value(json!(pod)).unwrap()
}
