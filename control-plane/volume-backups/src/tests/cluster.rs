//! Runs the controller against [`Fakes`], and plays the nodes and the administrator.

use std::{sync::Arc, time::Duration};

use client::{
    Client, Context, Object, Plugin as _, fake,
    local_volumes::{CREATED_ON, DIRECTORY, PROVISIONER},
    refs,
    typed::DeleteParams,
    volume_tasks::{self as task, Action, SUPPORTED, VolumeTask},
    volumes::PROVISIONED_BY,
};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::fakes::{CopyKey, Fakes, World};
use crate::{Controller, objects, resources::VolumeOperation};

/// More rounds than any operation needs.
const ROUNDS_MAX: usize = 40;

/// Nodes `a`, `b` and `c`, and volume `v` on `a` with the data `old`.
pub(super) struct Cluster {
    pub(super) client: Client,
    /// The actions that fail on every node.
    pub(super) failing: fn(&Action) -> bool,
    /// Whether every round has a new leader.
    pub(super) fails_over: bool,
    /// The name of the latest request.
    pub(super) latest: String,
    fakes: Arc<Fakes>,
    term: Option<CancellationToken>,
}

impl Cluster {
    pub(super) async fn new() -> Self {
        let fakes = Arc::new(Fakes { objects: fake::Objects::new(), world: Mutex::default() });
        let client = Client::new(fakes.clone());
        let cluster =
            Self { client, fakes, failing: |_| false, fails_over: false, latest: String::new(), term: None };
        for name in ["a", "b", "c"] {
            let annotations = json!({SUPPORTED: task::VERSION, DIRECTORY: format!("/{name}")});
            let metadata =
                json!({"name": name, "labels": {objects::HOSTNAME: name}, "annotations": annotations});
            cluster.create::<Node>(json!({"metadata": metadata})).await;
            cluster.set_ready(name, true).await;
        }
        cluster.add_volume("v").await;
        cluster
    }

    pub(super) fn world(&self) -> MutexGuard<'_, World> {
        self.fakes.world.lock()
    }

    pub(super) async fn create<K: Object>(&self, object: Value) {
        let object = Box::new(serde_json::from_value::<K>(object).unwrap());
        self.client.create(&*object).await.unwrap();
    }

    pub(super) async fn merge<K: Object>(&self, name: &str, patch: Value) {
        self.client.all::<K>().merge(name, &patch).await.unwrap();
    }

    pub(super) async fn merge_pod(&self, patch: Value) {
        self.client.namespaced::<Pod>("ns").merge("p", &patch).await.unwrap();
    }

    pub(super) async fn set_status<K: Object>(&self, name: &str, status: Value) {
        self.client.all::<K>().merge_status(name, &json!({"status": status})).await.unwrap();
    }

    pub(super) async fn set_ready(&self, node: &str, is_ready: bool) {
        let status = if is_ready { "True" } else { "Unknown" };
        self.set_status::<Node>(node, json!({"conditions": [{"type": "Ready", "status": status}]})).await;
    }

    pub(super) async fn add_volume(&self, name: &str) {
        let claim = json!({"namespace": "ns", "name": name});
        self.create::<PersistentVolumeClaim>(json!({"metadata": claim, "spec": {"volumeName": name}})).await;
        let term =
            json!({"matchExpressions": [{"key": objects::HOSTNAME, "operator": "In", "values": ["a"]}]});
        let affinity = json!({"required": {"nodeSelectorTerms": [term]}});
        let spec =
            json!({"claimRef": claim, "local": {"path": format!("/a/{name}")}, "nodeAffinity": affinity});
        let annotations = json!({PROVISIONED_BY: PROVISIONER, CREATED_ON: "a"});
        // Informers drop managed fields, so a cached volume differs from the stored one.
        let metadata = json!({"name": name, "annotations": annotations, "managedFields": [{"manager": "m"}]});
        self.create::<PersistentVolume>(json!({"metadata": metadata, "spec": spec})).await;
        self.write(name, "old").await;
    }

    pub(super) async fn annotate(&self, volume: &str, annotations: Value) {
        self.merge::<PersistentVolume>(volume, json!({"metadata": {"annotations": annotations}})).await;
    }

    /// Creates pod `p` on node `a`.
    pub(super) async fn add_pod(&self, claims: &[&str]) {
        let owner = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "s", "uid": "s", "controller": true});
        let volumes: Vec<_> = claims
            .iter()
            .map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}))
            .collect();
        let metadata = json!({"namespace": "ns", "name": "p", "ownerReferences": [owner]});
        let spec = json!({"nodeName": "a", "containers": [], "volumes": volumes, "terminationGracePeriodSeconds": 30});
        self.create::<Pod>(json!({"metadata": metadata, "spec": spec})).await;
    }

    /// Whether pod `p` exists and is not terminating.
    pub(super) async fn has_pod(&self) -> bool {
        self.client
            .namespaced::<Pod>("ns")
            .get_opt("p")
            .await
            .unwrap()
            .is_some_and(|pod| !refs::is_terminating(&pod))
    }

    /// The copy that pods may mount now.
    async fn mountable(&self, name: &str) -> Option<CopyKey> {
        let volume = self.client.all::<PersistentVolume>().get(name).await.unwrap();
        let node = objects::affinity(&volume).unwrap();
        assert_eq!(json!(volume)["spec"]["local"]["path"], format!("/{node}/{name}"));
        task::hold(&volume).is_none().then(|| (node.to_owned(), name.to_owned(), task::epoch(&volume)))
    }

    pub(super) async fn write(&self, volume: &str, data: &str) {
        let key = self.mountable(volume).await.unwrap();
        self.world().copies.insert(key, data.to_owned());
    }

    /// Returns what a new pod would find: `DATA on NODE`, or `held`.
    pub(super) async fn read(&self, volume: &str) -> String {
        let Some(key) = self.mountable(volume).await else { return "held".to_owned() };
        format!("{} on {}", self.world().copies.get(&key).map_or("nothing", String::as_str), key.0)
    }

    /// Creates an operation, by default for volume `v`.
    pub(super) async fn request(&mut self, mut spec: Value) {
        spec["volume"] = spec["volume"].as_str().unwrap_or("v").into();
        self.latest = format!("request-{}", self.fakes.objects.revision());
        self.create::<VolumeOperation>(json!({"metadata": {"name": self.latest}, "spec": spec})).await;
    }

    /// Runs an operation, and returns `PHASE: MESSAGE`.
    pub(super) async fn run(&mut self, spec: Value) -> String {
        self.request(spec).await;
        self.finish().await
    }

    pub(super) async fn back_up(&mut self, volume: &str, data: &str) {
        self.write(volume, data).await;
        assert_has(&self.run(json!({"type": "Backup", "volume": volume})).await, "Succeeded: Created backup");
    }

    pub(super) async fn operation(&self) -> VolumeOperation {
        self.client.all().get(&self.latest).await.unwrap()
    }

    pub(super) async fn result(&self) -> String {
        let status = self.operation().await.status;
        let message =
            status.conditions.get(VolumeOperation::COMPLETE).map_or("", |condition| &condition.message);
        format!("{:?}: {message}", status.phase)
    }

    /// Runs the latest request to its end, at a minute per round.
    pub(super) async fn finish(&mut self) -> String {
        for _ in 0..ROUNDS_MAX {
            self.settle().await;
            if self.operation().await.is_finished() {
                return self.result().await;
            }
            self.age(60).await;
        }
        panic!("the operation does not end: {}", self.result().await);
    }

    /// Backdates the progress of the latest request, because pausing tokio's time does not affect the clock.
    pub(super) async fn age(&self, seconds: u64) {
        let time =
            self.operation().await.status.progress_time.map(|time| time.0 - Duration::from_secs(seconds));
        self.set_status::<VolumeOperation>(
            &self.latest,
            json!({"progressTime": time.map(|time| time.to_string())}),
        )
        .await;
    }

    /// Runs until the nodes have nothing to do.
    pub(super) async fn settle(&mut self) {
        Box::pin(self.advance(|_| false)).await;
    }

    /// Runs until a node is about to perform such an action, and returns the name of its task.
    pub(super) async fn until(&mut self, is_wanted: fn(&Action) -> bool) -> String {
        match Box::pin(self.advance(is_wanted)).await {
            Some(name) => name,
            None => panic!("the task was not created: {}", self.result().await),
        }
    }

    pub(super) fn stop_controller(&mut self) {
        self.term.take().inspect(|term| term.cancel());
    }

    /// Runs only the controller.
    pub(super) async fn reconcile(&mut self) {
        if self.fails_over || self.term.is_none() {
            self.stop_controller();
            let context = Context::new(self.fakes.clone(), "test", self.term.get_or_insert_default().clone());
            Controller::new(self.fakes.clone(), self.fakes.clone(), Duration::ZERO)
                .run(context)
                .await
                .unwrap();
        }
        tokio::time::sleep(Duration::from_secs(3)).await;
    }

    async fn advance(&mut self, is_wanted: fn(&Action) -> bool) -> Option<String> {
        for _ in 0..ROUNDS_MAX {
            self.reconcile().await;
            let (revision, mut tasks) = (self.fakes.objects.revision(), self.tasks().await);
            tasks.retain(|task| !task.is_finished());
            if let Some(task) = tasks.iter().find(|task| is_wanted(&task.spec.action)) {
                return task.metadata.name.clone();
            }
            for task in tasks {
                self.execute(task).await;
            }
            if !self.has_pod().await {
                let now = DeleteParams::default().grace_period(0);
                _ = self.client.namespaced::<Pod>("ns").delete_with("p", &now).await;
            }
            if self.fakes.objects.revision() == revision {
                return None;
            }
        }
        panic!("the nodes get tasks without end");
    }

    async fn execute(&self, mut task: VolumeTask) {
        let node = self.client.all::<Node>().get_opt(&task.spec.node_name).await.unwrap();
        if !node.is_some_and(|node| client::nodes::is_ready(&node)) {
            return;
        }
        self.world().log.extend((task.spec.action != Action::Inspect).then(|| task.spec.clone()));
        let result = if (self.failing)(&task.spec.action) { None } else { self.world().execute(&task.spec) };
        (task.status.phase, task.status.frozen_milliseconds) = (task::Phase::Failed, 30_000);
        task.status = result.unwrap_or(task.status);
        self.client.send_status(&task).await.unwrap();
    }

    pub(super) async fn tasks(&self) -> Vec<VolumeTask> {
        self.client.all().list().await.unwrap()
    }

    /// Counts the tasks that the nodes have run.
    pub(super) fn count(&self, is_counted: fn(&Action) -> bool) -> usize {
        self.world().log.iter().filter(|spec| is_counted(&spec.action)).count()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.stop_controller();
    }
}

#[track_caller]
pub(super) fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{text:?} lacks {part:?}");
}

pub(super) fn is_upload(action: &Action) -> bool {
    matches!(action, Action::Backup { .. })
}

pub(super) fn is_last_upload(action: &Action) -> bool {
    *action == Action::Backup { mode: task::Mode::Final }
}

pub(super) fn is_download(action: &Action) -> bool {
    matches!(action, Action::Restore { .. })
}

pub(super) fn is_activation(action: &Action) -> bool {
    *action == Action::Activate
}
