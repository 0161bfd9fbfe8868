//! The life cycle of a local volume, with real files and a fake API.

use std::{
    fs,
    os::unix::fs::{MetadataExt as _, symlink},
    path::PathBuf,
};

use client::{
    fake,
    local_volumes::CREATED_ON,
    volume_tasks::{EPOCH, HOLD},
};
use k8s_openapi::api::core::v1::Namespace;
use serde_json::{Value, from_value, json};

use super::*;
use crate::{sys::kernel::Fake, volume::local};

const STEP: Duration = Duration::from_secs(60);
/// The number of sweeps that a volume survives in the trash.
const PERIOD: u32 = 3;

/// A node with volume `v`, which contains data written through the claim with UID `first`.
struct Fixture {
    root: tempfile::TempDir,
    client: Client,
    directory: Directory,
    kernel: Arc<Fake>,
    is_ephemeral: bool,
}

impl Fixture {
    async fn new() -> Self {
        let (root, client) = (tempfile::tempdir().unwrap(), Client::new(Arc::new(fake::Objects::new())));
        client.create::<Node>(&from_value(json!({"metadata": {"name": "n"}})).unwrap()).await.unwrap();
        client
            .create::<Namespace>(&from_value(json!({"metadata": {"name": "kube-system"}})).unwrap())
            .await
            .unwrap();
        let node = Self {
            directory: Directory::new(root.path()),
            root,
            client,
            kernel: Arc::default(),
            is_ephemeral: false,
        };
        node.create("first", json!({})).await;
        node.mount().await.unwrap();
        fs::write(node.path("volumes/v/row"), "precious").unwrap();
        node
    }

    fn path(&self, relative: &str) -> PathBuf {
        self.root.path().join(relative)
    }

    /// Creates a new collector for each pass, as if the agent had restarted.
    fn collector(&self) -> Collector {
        let (client, directory) = (self.client.clone(), Some(self.directory.clone()));
        Collector { client, directory, kernel: self.kernel.clone(), node: "n".into() }
    }

    async fn create(&self, claim_uid: &str, annotations: Value) {
        let volume = json!({"metadata": {"name": "v", "annotations": annotations},
            "spec": {"claimRef": {"namespace": "ns", "name": "data", "uid": claim_uid}}});
        self.client.create::<PersistentVolume>(&from_value(volume).unwrap()).await.unwrap();
    }

    async fn undelete(&self, claim_uid: &str) {
        self.create(claim_uid, json!({CREATED_ON: "n"})).await;
    }

    async fn annotate(&self, annotations: Value) {
        let patch = json!({"metadata": {"annotations": annotations}});
        self.client.all::<PersistentVolume>().merge("v", &patch).await.unwrap();
    }

    async fn mount(&self) -> Result<(), Error> {
        let volume: PersistentVolume = self.client.all().get("v").await.unwrap();
        Box::pin(local::open(&self.client, self.directory.clone(), "n", &volume, self.is_ephemeral)).await
    }

    async fn order(&self, prefix: &str, name: &str, value: &str) {
        local_volumes::annotate(&self.client, "n", prefix, name, Some(value)).await.unwrap();
        Box::pin(self.collector().execute_orders()).await.unwrap();
    }

    async fn delete(&self, claim_uid: &str) {
        self.client.all::<PersistentVolume>().delete("v").await.unwrap();
        self.order(REMOVED, "v", claim_uid).await;
    }

    async fn sweep(&self, times: u32) {
        for _ in 0..times {
            self.collector().sweep(STEP, STEP * PERIOD).await.unwrap();
        }
    }

    async fn annotations(&self) -> usize {
        orders_of(&self.client.all::<Node>().get("n").await.unwrap()).len()
    }

    /// Returns the state of the volume that contains the file `row`.
    fn state(&self) -> Option<State> {
        let entries = self.directory.list().unwrap();
        entries.iter().find(|entry| entry.path.join("row").exists()).map(|entry| entry.state)
    }
}

#[tokio::test]
async fn a_deleted_volume_is_erased_after_the_whole_period() {
    let node = Fixture::new().await;
    node.delete("first").await;
    node.sweep(PERIOD).await;
    assert_eq!(node.state(), Some(State::Trashed(STEP * PERIOD)));
    node.sweep(1).await;
    for directory in ["volumes/.trash", "volumes/.records"] {
        assert_eq!(fs::read_dir(node.path(directory)).unwrap().count(), 0, "{directory}");
    }
    node.undelete("second").await;
    assert!(matches!(node.mount().await, Err(Error::DataMissing { .. })));
}

#[test]
fn a_full_disk_costs_the_namespace_with_the_largest_trash_its_oldest_volumes() {
    let volumes = [("a/new", 60, 40), ("a/old", 70, 40), ("b/only", 80, 50), ("c/recent", 59, 500)];
    let volumes = volumes.map(|(claim, waited, used)| {
        let state = State::Trashed(STEP * waited);
        (Entry { name: claim.into(), path: PathBuf::new(), state, claim: Some(claim.into()) }, used)
    });
    for (needed, pod_usage, expected) in [
        (10, 0, &["a/old"][..]),
        (41, 0, &["a/old", "b/only"]),
        (999, 0, &["a/old", "b/only", "a/new"]),
        (999, 50, &["a/old"]),
        (999, 80, &[]),
    ] {
        assert_eq!(erasure_order(volumes.to_vec(), needed, pod_usage), expected, "{needed} {pod_usage}");
    }
}

#[tokio::test]
async fn a_full_disk_erases_only_volumes_whose_deletion_is_confirmed() {
    for (claim_uid, is_undeleted, expected) in
        [("first", false, None), ("first", true, Some(State::Live)), ("other", false, Some(State::Held))]
    {
        let node = Fixture::new().await;
        node.delete(claim_uid).await;
        node.collector().sweep(limits::TRASH_NEWEST_MIN, Duration::MAX).await.unwrap();
        if is_undeleted {
            node.undelete(claim_uid).await;
        }
        let has_erased = match node.collector().measure(true).await {
            Some(trash) => trash.shrink(1, 0).await,
            None => false,
        };
        assert_eq!((node.state(), has_erased), (expected, expected.is_none()));
    }
}

#[tokio::test]
async fn an_order_waits_for_pods_and_is_dropped_after_an_undelete() {
    let node = Fixture::new().await;
    let links = node.path("pods/uid/volumes/kubernetes.io~persistent-volume-claim");
    fs::create_dir_all(&links).unwrap();
    symlink(node.path("volumes/v"), links.join("data")).unwrap();
    node.delete("first").await;
    assert_eq!((node.state(), node.annotations().await), (Some(State::Live), 1));
    node.undelete("second").await;
    fs::remove_dir_all(links).unwrap();
    node.collector().execute_orders().await.unwrap();
    assert_eq!((node.state(), node.annotations().await), (Some(State::Live), 0));
}

#[tokio::test]
async fn a_restored_volume_leaves_the_trash_and_gets_a_new_period() {
    let node = Fixture::new().await;
    node.delete("first").await;
    node.sweep(PERIOD).await;
    node.undelete("first").await;
    node.sweep(1).await;
    assert_eq!(node.state(), Some(State::Live));
    node.delete("first").await;
    assert_eq!(node.state(), Some(State::Trashed(Duration::ZERO)));
}

#[tokio::test]
async fn a_deletion_replayed_by_a_restore_erases_nothing() {
    let node = Fixture::new().await;
    node.delete("first").await;
    node.undelete("second").await;
    node.mount().await.unwrap();
    assert_eq!(node.state(), Some(State::Live));
    node.delete("first").await;
    node.sweep(2 * PERIOD).await;
    assert_eq!(node.state(), Some(State::Held));
}

#[tokio::test]
async fn unknown_volumes_and_those_of_another_cluster_are_kept() {
    let node = Fixture::new().await;
    node.client.all::<PersistentVolume>().delete("v").await.unwrap();
    node.sweep(2 * PERIOD).await;
    assert_eq!(node.state(), Some(State::Live));
    node.order(REMOVED, "v", "first").await;
    node.directory.age("v", "other", STEP, Duration::ZERO).unwrap();
    assert_eq!(node.state(), Some(State::Held));
    node.directory.discard("v", "other", "first").unwrap();
    assert_eq!(node.state(), Some(State::Held));
}

#[tokio::test]
async fn an_ephemeral_volume_does_not_wait() {
    let node = Fixture { is_ephemeral: true, ..Fixture::new().await };
    node.mount().await.unwrap();
    node.delete("first").await;
    assert_eq!(node.state(), None);
}

#[tokio::test]
async fn lost_data_is_reported_until_replaced_or_abandoned() {
    let node = Fixture::new().await;
    fs::remove_dir_all(node.path("volumes")).unwrap();
    fs::create_dir_all(node.path("volumes/v")).unwrap();
    assert!(matches!(node.mount().await, Err(Error::DataMissing { .. })));
    assert_eq!(node.annotations().await, 1);
    fs::write(node.path("volumes/v/row"), "copy").unwrap();
    node.mount().await.unwrap();
    assert_eq!(node.annotations().await, 0);

    fs::remove_dir_all(node.path("volumes/v")).unwrap();
    assert!(matches!(node.mount().await, Err(Error::DataMissing { .. })));
    node.annotate(json!({CREATED_ON: null})).await;
    node.mount().await.unwrap();
    node.mount().await.expect("a volume may be empty");
}

#[tokio::test]
async fn the_operator_recovers_and_purges() {
    let node = Fixture::new().await;
    node.delete("first").await;
    let spec = json!(node.directory.recover("v").unwrap().spec);
    assert_eq!(
        spec,
        json!({"claimRef": {"namespace": "ns", "name": "data"}, "persistentVolumeReclaimPolicy": "Retain"})
    );
    assert!(matches!(node.directory.purge("v"), Err(Error::NotInTrash(_))));
    node.order(REMOVED, "v", "first").await;
    assert_eq!(node.state(), Some(State::Held));
    node.directory.purge("v").unwrap();
    assert!(matches!(node.directory.recover("v"), Err(Error::NotFound(_))));
}

#[tokio::test]
async fn orders_reach_only_volumes() {
    let node = Fixture::new().await;
    fs::create_dir(node.path("outside")).unwrap();
    node.order(GROWN, "v", "3Gi").await;
    for name in ["../outside", "..", "", ".records"] {
        node.order(GROWN, name, "1Gi").await;
        node.order(REMOVED, name, "first").await;
    }
    node.order(REMOVED, "unknown", "").await;
    assert_eq!((node.state(), node.annotations().await), (Some(State::Live), 0));
    assert!(node.path("outside").exists() && node.path("volumes/.records/v").exists());
    assert_eq!(Vec::from_iter(node.kernel.limits.lock().clone()), [(node.path("volumes/v"), 3 << 30)]);
}

#[tokio::test]
async fn counting_the_time_in_the_trash_needs_no_disk_space() {
    let node = Fixture::new().await;
    node.delete("first").await;
    let allocation = || {
        fs::metadata(node.path("volumes/.trash/.waited-v")).map(|file| (file.ino(), file.blocks())).unwrap()
    };
    let before = allocation();
    node.sweep(1).await;
    assert_eq!((node.state(), allocation()), (Some(State::Trashed(STEP)), before));
}

#[tokio::test]
async fn only_a_complete_copy_with_the_current_epoch_is_mounted() {
    let node = Fixture::new().await;
    node.annotate(json!({HOLD: "moving"})).await;
    assert!(matches!(node.mount().await, Err(Error::OnHold { .. })));
    node.annotate(json!({HOLD: null, EPOCH: "2"})).await;
    assert!(matches!(node.mount().await, Err(Error::OtherEpoch { .. })));

    let volume: PersistentVolume = node.client.all().get("v").await.unwrap();
    let activate = || node.directory.activate(&volume, 2, None, String::new(), "n".into());
    let forgotten = node.directory.begin_staging("v", 1).unwrap();
    for pass in ["first", "second"] {
        fs::write(node.directory.begin_staging("v", 2).unwrap().join(pass), "").unwrap();
        assert!(matches!(activate(), Err(Error::NotStaged(_))));
        node.directory.finish_staging("v", 2).unwrap();
    }
    assert_eq!((node.state(), forgotten.exists()), (Some(State::Live), false));
    activate().and_then(|()| activate()).unwrap();
    node.directory.retire("v", 2, false).unwrap();
    node.mount().await.unwrap();
    assert_eq!(fs::read_dir(node.path("volumes/v")).unwrap().count(), 2);
    assert_eq!(node.state(), Some(State::Held));

    node.annotate(json!({EPOCH: "1"})).await;
    assert!(matches!(node.mount().await, Err(Error::OtherEpoch { .. })));
    assert_eq!(local_volumes::missing(&node.client.all().get("n").await.unwrap()).count(), 0);
}

#[tokio::test]
async fn an_earlier_copy_is_reactivated_without_erasing_another() {
    let node = Fixture::new().await;
    let epochs = || node.directory.copies("v").unwrap().iter().map(|copy| copy.epoch).collect::<Vec<_>>();
    let activate = async |epoch: u64, from| {
        node.annotate(json!({EPOCH: epoch.to_string()})).await;
        let volume: PersistentVolume = node.client.all().get("v").await.unwrap();
        (0..2).try_for_each(|_| node.directory.activate(&volume, epoch, from, String::new(), "n".into()))
    };
    fs::write(node.path("volumes/v/first"), "").unwrap();
    activate(1, Some(0)).await.unwrap();
    fs::write(node.directory.begin_staging("v", 2).unwrap().join("second"), "").unwrap();
    assert_eq!(epochs(), [1]);
    node.directory.finish_staging("v", 2).unwrap();
    activate(2, None).await.unwrap();
    assert!(matches!(activate(3, Some(0)).await, Err(Error::NoCopy { .. })));
    assert_eq!(epochs(), [2, 1]);

    activate(3, Some(1)).await.unwrap();
    // Undo the last rename, as if the agent had crashed before it.
    fs::rename(node.path("volumes/v"), node.path("volumes/.trash/v.epoch-1")).unwrap();
    assert_eq!(epochs(), [1, 2]);
    activate(3, Some(1)).await.unwrap();
    node.mount().await.unwrap();
    assert!(node.path("volumes/v/first").exists() && node.path("volumes/.trash/v.epoch-2/second").exists());

    fs::rename(node.path("volumes/.trash/v.epoch-2"), node.path("volumes/.trash/.erasing-v.epoch-2"))
        .unwrap();
    assert_eq!(epochs(), [3]);
    assert_eq!(node.directory.copies("other").unwrap(), []);
}

#[tokio::test]
async fn a_retired_copy_is_never_reused_and_expires_only_after_a_move() {
    for (keep, state) in [(true, Some(State::Held)), (false, None)] {
        let node = Fixture::new().await;
        node.directory.retire("v", 1, keep).unwrap();
        // The PersistentVolume still has its epoch from before the volume move (0), as if the cluster state
        // had been restored from an earlier backup.
        assert!(matches!(node.mount().await, Err(Error::DataMissing { .. })));
        node.sweep(PERIOD + 1).await;
        assert_eq!(node.state(), state);
    }
}

#[tokio::test]
async fn a_retired_copy_with_a_damaged_record_never_expires() {
    let node = Fixture::new().await;
    fs::write(node.path("volumes/.records/v"), "damaged").unwrap();
    node.directory.retire("v", 1, false).unwrap();
    node.sweep(PERIOD + 1).await;
    assert_eq!(node.state(), Some(State::Held));
}

#[tokio::test]
async fn a_copy_that_has_changed_in_the_trash_is_not_restored() {
    for (script, is_intact) in [
        ("cp -a . ../new; rm -r $PWD; mv ../new $PWD", true),
        ("rm row", false),
        ("mv a/table b", false),
        ("echo 2 >a/table", false),
        (": >a/table; touch -r a a/table", false),
    ] {
        let node = Fixture::new().await;
        let sh = |dir: &str, script: &str| {
            let mut command = std::process::Command::new("sh");
            assert!(command.args(["-ec", script]).current_dir(node.path(dir)).status().unwrap().success());
        };
        sh("volumes/v", "mkdir a b; echo 1 >a/table; touch -d 2001-01-01 a b a/table");
        node.directory.retire("v", 1, false).unwrap();
        sh("volumes/.trash/v.epoch-0", script);
        assert_eq!(node.directory.copies("v").unwrap().len(), usize::from(is_intact), "{script}");
        node.annotate(json!({EPOCH: "2"})).await;
        let volume: PersistentVolume = node.client.all().get("v").await.unwrap();
        let outcome = node.directory.activate(&volume, 2, Some(0), String::new(), "n".into());
        assert_eq!(outcome.is_ok(), is_intact, "{script}");
        node.sweep(PERIOD + 1).await;
        assert!(!node.path("volumes/.records/.fingerprint-v.epoch-0").is_symlink(), "{script}");
    }
}
