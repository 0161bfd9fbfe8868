//! Tests of the volume controller against a fake API. The tests simulate the nodes.

mod admin;
mod repository;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use client::{
    Client, Context, Object, Plugin as _, fake,
    local_volumes::{self, CREATED_ON, DIRECTORY, MISSING, PROVISIONER},
    refs,
    typed::Deletion,
    volume_backups::{Catalog, INTERVAL, RECOVERY, REQUEST, RETENTION, SOURCE, State},
    volume_tasks::{self, Action, HOLD, Mode, Phase, SUPPORTED, VolumeTask},
    volumes::PROVISIONED_BY,
};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{Controller, Error, Repositories, plan, snapshots, steps};

#[derive(Default)]
struct Memory {
    catalogs: Mutex<BTreeMap<String, Catalog>>,
    snapshots: Mutex<Vec<String>>,
}

#[async_trait]
impl Repositories for Memory {
    async fn catalog(&self, volume: &str) -> Result<Option<Catalog>, Error> {
        Ok(self.catalogs.lock().get(volume).cloned())
    }

    async fn set_catalog(&self, volume: &str, catalog: &Catalog) -> Result<(), Error> {
        self.catalogs.lock().insert(volume.to_owned(), catalog.clone());
        Ok(())
    }

    async fn snapshots(&self, _: &str) -> Result<Vec<String>, Error> {
        Ok(self.snapshots.lock().clone())
    }

    async fn forget(&self, _: &str, snapshot: &str) -> Result<(), Error> {
        self.snapshots.lock().retain(|id| id != snapshot);
        Ok(())
    }

    async fn unlock(&self, _: &str) -> Result<(), Error> {
        Ok(())
    }

    async fn prune(&self, _: &str) -> Result<(), Error> {
        Ok(())
    }
}

/// Nodes `a` and `b`, and volume `v` on `a`.
struct Cluster {
    objects: Arc<fake::Objects>,
    client: Client,
    location: Arc<Memory>,
    term: CancellationToken,
    interval: Duration,
}

impl Cluster {
    async fn new() -> Self {
        let objects = Arc::new(fake::Objects::new());
        let (client, term) = (Client::new(objects.clone()), CancellationToken::new());
        let cluster = Self { objects, client, location: Arc::default(), term, interval: Duration::ZERO };
        for name in ["a", "b"] {
            let annotations = json!({SUPPORTED: volume_tasks::WITH_DELTAS, DIRECTORY: format!("/{name}")});
            let metadata =
                json!({"name": name, "labels": {plan::HOSTNAME: name}, "annotations": annotations});
            let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
            cluster.create::<Node>(json!({"metadata": metadata, "status": status})).await;
        }
        cluster.add_volume("v", json!({PROVISIONED_BY: PROVISIONER, CREATED_ON: "a"})).await;
        cluster
    }

    async fn create<K: Object>(&self, object: Value) {
        self.client.create::<K>(&serde_json::from_value(object).unwrap()).await.unwrap();
    }

    async fn add_volume(&self, name: &str, annotations: Value) {
        let claim = json!({"namespace": "ns", "name": name});
        self.create::<PersistentVolumeClaim>(json!({"metadata": claim, "spec": {"volumeName": name}})).await;
        let mut volume = steps::switch(0, "a", "/a/v");
        volume["metadata"] = json!({"name": name, "annotations": annotations});
        volume["spec"]["claimRef"] = claim;
        self.create::<PersistentVolume>(volume).await;
    }

    async fn add_pod(&self) {
        let owner = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "s", "uid": "s", "controller": true});
        let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "v"}}]);
        let metadata = json!({"namespace": "ns", "name": "p", "ownerReferences": [owner]});
        let spec = json!({"nodeName": "a", "containers": [], "volumes": volumes, "terminationGracePeriodSeconds": 30});
        self.create::<Pod>(json!({"metadata": metadata, "spec": spec})).await;
    }

    /// Runs the controller in a new leadership term until it is idle, so that every step also tests a leader
    /// failover.
    async fn run(&mut self) {
        std::mem::take(&mut self.term).cancel();
        let context = Context::new(self.objects.clone(), "test", self.term.clone());
        Controller::new(self.location.clone(), self.interval).run(context).await.unwrap();
        tokio::time::sleep(Duration::from_secs(40)).await;
    }

    async fn request(&mut self, verb: &str) {
        let patch =
            json!({"metadata": {"annotations": {REQUEST: json!({"id": verb, "verb": verb}).to_string()}}});
        self.client.merge::<PersistentVolume>("", "v", &patch).await.unwrap();
        self.run().await;
    }

    async fn tasks(&self) -> Vec<VolumeTask> {
        self.client.list("", "").await.unwrap()
    }

    /// Finishes the only task, which must be assigned to `node`. A backup task creates the snapshot `id`.
    async fn finish(&mut self, node: &str, phase: Phase, id: &str) -> Action {
        let [mut task] = <[VolumeTask; 1]>::try_from(self.tasks().await).unwrap();
        assert_eq!(task.spec.node_name, node, "{task:?}");
        if matches!(task.spec.action, Action::Backup { .. } | Action::SendDelta { .. }) {
            task.status.bytes_total = if id == "large" { 1 << 30 } else { 0 };
            self.location.snapshots.lock().push(id.to_owned());
        }
        (task.status.phase, task.status.snapshot) = (phase, id.to_owned());
        self.client.update_status(&task).await.unwrap();
        self.run().await;
        task.spec.action
    }

    async fn succeed(&mut self, node: &str, id: &str) -> Action {
        self.finish(node, Phase::Succeeded, id).await
    }

    async fn volume(&self, name: &str) -> Box<PersistentVolume> {
        Box::new(self.client.get("", name).await.unwrap())
    }

    /// The node that may mount the volume now, or an empty string.
    async fn mountable_on(&self, name: &str) -> String {
        let volume = self.volume(name).await;
        plan::affinity(&volume)
            .filter(|_| volume_tasks::hold(&volume).is_none())
            .unwrap_or_default()
            .to_owned()
    }

    async fn state(&self) -> State {
        State::of(&*self.volume("v").await).unwrap()
    }

    async fn has_pod(&self) -> bool {
        self.client.find::<Pod>("ns", "p").await.unwrap().is_some()
    }
}

/// The tasks of a move, as (node, created snapshot).
const MOVE: [(&str, &str); 6] = [("a", "live"), ("b", ""), ("a", "final"), ("b", ""), ("b", ""), ("a", "")];

fn restore(snapshot: &str) -> Action {
    Action::Restore { repository: "v".to_owned(), snapshot: snapshot.to_owned() }
}

#[tokio::test(start_paused = true)]
async fn a_move_copies_the_rest_only_after_the_pod_has_terminated() {
    let mut cluster = Cluster::new().await;
    cluster.add_pod().await;
    cluster.request("Move").await;
    assert_eq!(cluster.succeed("a", "live").await, Action::Backup { mode: Mode::Live });
    assert_eq!(cluster.mountable_on("v").await, "a");
    assert_eq!(cluster.succeed("b", "").await, restore("live"));
    assert!(refs::is_terminating(&cluster.client.get::<Pod>("ns", "p").await.unwrap()));
    assert_eq!(cluster.tasks().await, []);

    let now = Deletion { grace_seconds: Some(0), ..Deletion::default() };
    cluster.client.delete::<Pod>("ns", "p", &now).await.unwrap();
    cluster.add_pod().await;
    cluster.run().await;
    assert_eq!(cluster.succeed("a", "final").await, Action::Backup { mode: Mode::Final });
    assert_eq!(cluster.succeed("b", "").await, restore("final"));
    assert_eq!(cluster.mountable_on("v").await, "");
    assert_eq!(cluster.succeed("b", "").await, Action::Activate);
    assert_eq!(cluster.mountable_on("v").await, "b");
    assert!(!cluster.has_pod().await, "the replacement was bound to the old node");
    assert_eq!(cluster.succeed("a", "").await, Action::Retire { keep: false });
    assert!(cluster.state().await.outcome.unwrap().is_success);

    cluster.request("Backup").await;
    assert_eq!(*cluster.location.snapshots.lock(), ["final"]);
}

#[tokio::test(start_paused = true)]
async fn a_large_move_ends_with_a_delta_or_falls_back_to_a_full_pass() {
    for (support, phase, backup) in [
        (volume_tasks::WITH_DELTAS, Some(Phase::Succeeded), "one"),
        (volume_tasks::WITH_DELTAS, Some(Phase::Failed), "final"),
        ("true", None, "final"),
    ] {
        let mut cluster = Cluster::new().await;
        let patch = json!({"metadata": {"annotations": {SUPPORTED: support}}});
        cluster.client.merge::<Node>("", "b", &patch).await.unwrap();
        cluster.request("Backup").await;
        cluster.succeed("a", "one").await;
        cluster.request("Move").await;
        cluster.succeed("a", "large").await;
        cluster.succeed("b", "").await;
        if let Some(phase) = phase {
            assert_eq!(cluster.succeed("a", "delta").await, Action::SendDelta { base: "large".into() });
            assert_eq!(cluster.finish("b", phase, "").await, Action::ApplyDelta { snapshot: "delta".into() });
        }
        assert_eq!(cluster.mountable_on("v").await, "");
        if backup == "final" {
            assert_eq!(cluster.succeed("a", "final").await, Action::Backup { mode: Mode::Final });
            assert_eq!(cluster.succeed("b", "").await, restore("final"));
        }
        assert_eq!(cluster.succeed("b", "").await, Action::Activate);
        assert_eq!(cluster.state().await.last_backup.unwrap().snapshot, backup);
    }
}

#[tokio::test(start_paused = true)]
async fn a_move_that_fails_or_is_canceled_before_the_switch_releases_the_old_copy() {
    for (done, is_canceled) in (0..4).flat_map(|done| [(done, false), (done, true)]) {
        let mut cluster = Cluster::new().await;
        cluster.request("Move").await;
        for (node, id) in &MOVE[..done] {
            cluster.succeed(node, id).await;
        }
        if is_canceled {
            cluster.request("Cancel").await;
        } else {
            cluster.finish(MOVE[done].0, Phase::Failed, "partial").await;
        }
        assert_eq!(cluster.mountable_on("v").await, "a", "{done}");
        assert!(!cluster.state().await.outcome.unwrap().is_success);
        if done > 0 {
            assert_eq!(cluster.succeed("b", "").await, Action::Abandon);
        }
        assert_eq!(cluster.tasks().await, []);
    }
}

#[tokio::test(start_paused = true)]
async fn the_out_of_service_taint_restores_a_scheduled_backup_if_the_claim_opted_in() {
    let mut cluster = Cluster::new().await;
    cluster.add_pod().await;
    cluster.interval = Duration::from_secs(3600);
    cluster.run().await;
    assert_eq!(cluster.succeed("a", "one").await, Action::Backup { mode: Mode::Consistent });
    let taint =
        json!({"spec": {"taints": [{"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"}]}});
    let node = cluster.client.merge::<Node>("", "a", &taint).await.unwrap();
    cluster.client.update_status(&Node { status: Some(Default::default()), ..node }).await.unwrap();
    cluster.run().await;
    assert_eq!(cluster.tasks().await, []);

    let opt_in = json!({"metadata": {"annotations": {RECOVERY: "automatic"}}});
    cluster.client.merge::<PersistentVolumeClaim>("ns", "v", &opt_in).await.unwrap();
    cluster.run().await;
    assert_eq!(cluster.succeed("b", "").await, restore("one"));
    assert!(!cluster.has_pod().await);
    assert_eq!(cluster.succeed("b", "").await, Action::Activate);
    assert_eq!(cluster.mountable_on("v").await, "b");
    assert_eq!(cluster.succeed("a", "").await, Action::Retire { keep: true });
}

#[tokio::test(start_paused = true)]
async fn a_restored_cluster_learns_of_later_moves_and_backups_from_the_catalog() {
    let mut original = Cluster::new().await;
    original.request("Move").await;
    let mut saved = json!(original.volume("v").await);
    for (node, id) in MOVE {
        original.succeed(node, id).await;
    }

    let mut cluster = Cluster { location: original.location.clone(), ..Cluster::new().await };
    crate::backup::volumes::mark_restored(&mut saved);
    let patch = json!({"metadata": {"annotations": saved["metadata"]["annotations"]}});
    cluster.client.merge::<PersistentVolume>("", "v", &patch).await.unwrap();
    assert_eq!(cluster.mountable_on("v").await, "");
    cluster.run().await;
    assert_eq!(cluster.mountable_on("v").await, "b");
    assert_eq!(cluster.succeed("a", "").await, Action::Retire { keep: true });

    local_volumes::annotate(&cluster.client, "b", MISSING, "v", Some("")).await.unwrap();
    cluster.run().await;
    assert_eq!(cluster.succeed("b", "").await, restore("final"));
    assert_eq!(cluster.succeed("b", "").await, Action::Activate);

    original.request("Backup").await;
    assert!(original.state().await.failure.unwrap().message.contains("newer copy"));
}

#[tokio::test(start_paused = true)]
async fn a_volume_snapshot_pins_a_backup_and_fills_a_new_volume() {
    let mut cluster = Cluster::new().await;
    let spec = json!({"source": {"persistentVolumeClaimName": "v"}});
    cluster
        .create::<snapshots::Snapshot>(json!({"metadata": {"namespace": "ns", "name": "s"}, "spec": spec}))
        .await;
    cluster.run().await;
    cluster.succeed("a", "one").await;
    let snapshot = cluster.client.get::<snapshots::Snapshot>("ns", "s").await.unwrap();
    assert_eq!(snapshot.fields["status"]["readyToUse"], true);
    cluster.request("Backup").await;
    cluster.succeed("a", "two").await;

    cluster.add_volume("w", json!({PROVISIONED_BY: PROVISIONER, SOURCE: "s", HOLD: "new"})).await;
    cluster.run().await;
    assert_eq!(cluster.mountable_on("w").await, "");
    assert_eq!(cluster.succeed("a", "").await, restore("one"));
    assert_eq!(cluster.succeed("a", "").await, Action::Activate);
    assert_eq!(cluster.mountable_on("w").await, "a");

    assert!(snapshots::pinned(&cluster.client, "v").await.unwrap().contains("one"));
    cluster.client.delete::<snapshots::Snapshot>("ns", "s", &Deletion::default()).await.unwrap();
    cluster.run().await;
    assert!(snapshots::pinned(&cluster.client, "v").await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_claim_cannot_enable_backups_or_shorten_their_retention() {
    let cluster = Cluster::new().await;
    let annotated = |annotations: Value| json!({"metadata": {"annotations": annotations}, "provisioner": ""});
    for (class, interval, wanted, is_scheduled, days) in [
        (json!({}), "1m", "1s", false, 7),
        (json!({INTERVAL: "0", RETENTION: "720h"}), "1m", "1s", true, 30),
        (json!({RETENTION: "24h"}), "1m", "48h", false, 2),
        (json!({INTERVAL: "1h"}), "0", "1s", false, 7),
    ] {
        let claim = annotated(json!({INTERVAL: interval, RETENTION: wanted}));
        let view = plan::View {
            volume: cluster.volume("v").await.into(),
            state: State::default(),
            claim: Some(Arc::new(serde_json::from_value(claim).unwrap())),
            class: Some(Arc::new(serde_json::from_value(annotated(class)).unwrap())),
            nodes: vec![Arc::new(cluster.client.get("", "a").await.unwrap())],
            snapshot: None,
            default_interval: Duration::ZERO,
            now: 0,
        };
        assert_eq!((plan::start(&view).is_some(), view.retention()), (is_scheduled, days * plan::DAY));
    }
}
