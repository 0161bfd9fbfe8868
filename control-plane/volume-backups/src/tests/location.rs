//! Tests of the checks of the backup location.

use api::identity::SERVER_LEASE;
use client::{volume_backups::RESTORED, volume_tasks::VolumeTask};
use k8s_openapi::{
    api::{coordination::v1::Lease, core::v1::PersistentVolume},
    apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition,
};
use serde_json::json;

use super::{
    cluster::{Cluster, assert_has, is_upload},
    fakes::CRASHING,
};
use crate::{
    CHECK_PERIOD, Catalog, Report,
    objects::DAY,
    resources::{BackupLocation, DEFINITIONS, VolumeBackup},
    snapshots::Snapshot,
};

/// Returns a cluster with the backups `a1` and `b2`.
async fn backed_up() -> Cluster {
    let mut cluster = Cluster::new().await;
    cluster.back_up("v", "a").await;
    cluster.back_up("v", "b").await;
    cluster
}

/// Waits for the background checks, and returns the state of each backup.
async fn backups(cluster: &mut Cluster) -> String {
    cluster.reconcile().await;
    tokio::time::sleep(3 * CHECK_PERIOD).await;
    let objects = cluster.client.all::<VolumeBackup>().list().await.unwrap();
    let states = objects.iter().map(|VolumeBackup { spec, status, .. }| {
        format!("{} {}", spec.snapshot, status.conditions.get(VolumeBackup::RESTORABLE).unwrap().reason)
    });
    states.collect::<Vec<_>>().join(", ")
}

async fn location(cluster: &Cluster) -> BackupLocation {
    cluster.client.all().get(BackupLocation::NAME).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_lost_pack_damages_its_backups_until_it_returns() {
    let mut cluster = backed_up().await;
    cluster.world().lost.insert("b2".into());
    assert_eq!(backups(&mut cluster).await, "a1 Checked, b2 Damaged");
    assert!(!location(&cluster).await.status.conditions.is_true(BackupLocation::INTACT));
    cluster.world().lost.clear();
    assert_eq!(backups(&mut cluster).await, "a1 Checked, b2 Checked");
    let before = location(&cluster).await;
    assert!(before.status.conditions.is_true(BackupLocation::INTACT));
    backups(&mut cluster).await;
    assert_eq!(location(&cluster).await, before, "an unchanged status is not written");
}

#[tokio::test(start_paused = true)]
async fn a_corrupt_backup_is_found_by_a_sample_and_kept_for_a_week() {
    let mut cluster = backed_up().await;
    cluster.stop_controller();
    cluster.world().corrupt.insert("b2".into());
    assert_eq!(backups(&mut cluster).await, "a1 Checked, b2 Damaged");
    cluster.back_up("v", "c").await;
    cluster.back_up("v", "d").await;
    assert!(cluster.world().snapshots.contains_key("b2"));
    cluster.world().catalogs.get_mut("v").unwrap().damage_found -= 8 * DAY;
    cluster.back_up("v", "e").await;
    assert_eq!(backups(&mut cluster).await, "a1 Checked, c3 Checked, d4 Checked, e5 Checked");
    assert!(!cluster.world().snapshots.contains_key("b2"));
}

#[tokio::test(start_paused = true)]
async fn an_incomplete_backup_is_not_recorded_and_its_leftovers_are_pruned() {
    let mut cluster = backed_up().await;
    cluster.world().lost.extend((3..9).map(|attempt| format!("b{attempt}")));
    assert_has(&cluster.run(json!({"type": "Backup"})).await, "data is missing");
    assert_eq!(backups(&mut cluster).await, "a1 Checked, b2 Checked");
    let world = cluster.world();
    assert!(world.snapshots.len() == 2 && world.prunes > 0 && !world.catalogs["v"].has_leftovers);
}

#[tokio::test(start_paused = true)]
async fn a_prune_waits_for_the_deletion_of_a_finished_upload_task() {
    let mut cluster = backed_up().await;
    cluster.request(json!({"type": "Backup"})).await;
    let task = cluster.until(is_upload).await;
    cluster.merge::<VolumeTask>(&task, json!({"metadata": {"finalizers": ["example.com/slow"]}})).await;
    cluster.finish().await;
    let before = cluster.world().prunes;
    assert_eq!(prunes_after_failed_backup(&mut cluster).await, before);
    cluster.merge::<VolumeTask>(&task, json!({"metadata": {"finalizers": null}})).await;
    assert_eq!(prunes_after_failed_backup(&mut cluster).await, before + 1);
}

#[tokio::test(start_paused = true)]
async fn false_copies_neither_stop_backups_nor_cause_repeated_full_reads() {
    let mut cluster = backed_up().await;
    cluster.world().has_false_copies = true;
    let before = cluster.world().prunes;
    assert_eq!(prunes_after_failed_backup(&mut cluster).await, before + 1);
    cluster.back_up("v", "c").await;
    assert_eq!(backups(&mut cluster).await, "a1 Checked, b2 Checked, c3 Checked");
    assert_eq!(cluster.world().prunes, before + 1);
}

/// Lets a new leader clean up the leftovers of a backup, and returns the total number of prunes.
async fn prunes_after_failed_backup(cluster: &mut Cluster) -> usize {
    cluster.stop_controller();
    cluster.world().catalogs.get_mut("v").unwrap().has_leftovers = true;
    cluster.reconcile().await;
    tokio::time::sleep(3 * CHECK_PERIOD).await;
    cluster.world().prunes
}

#[tokio::test(start_paused = true)]
async fn an_error_is_not_damage_and_a_new_leader_recreates_the_objects() {
    let mut cluster = backed_up().await;
    cluster.stop_controller();
    cluster.client.all::<VolumeBackup>().delete("v-a1").await.unwrap();
    cluster.world().is_restic_failing = true;
    assert_eq!(backups(&mut cluster).await, "a1 Unverified, b2 Unverified");
    assert!(!cluster.world().catalogs["v"].has_damage());
    cluster.world().is_restic_failing = false;
    assert_eq!(backups(&mut cluster).await, "a1 Checked, b2 Checked");
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_crashes_the_check_is_deleted() {
    let mut cluster = backed_up().await;
    cluster.stop_controller();
    cluster.world().snapshots.insert(CRASHING.into(), ("v".into(), String::new()));
    // A newer epoch shows that another cluster may be writing to the repository.
    cluster.world().catalogs.get_mut("v").unwrap().epoch += 1;
    assert_eq!(backups(&mut cluster).await, "a1 Unverified, b2 Unverified");
    assert_eq!(cluster.world().snapshots.len(), 3);
    cluster.world().catalogs.get_mut("v").unwrap().epoch -= 1;
    assert_eq!(backups(&mut cluster).await, "a1 Checked, b2 Checked");
    assert_eq!(cluster.world().snapshots.len(), 2);
    cluster.back_up("v", "c").await;
}

#[tokio::test(start_paused = true)]
async fn a_lost_catalog_is_rebuilt_and_unknown_snapshots_are_kept() {
    for (is_invalid, fails_over) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut cluster = backed_up().await;
        cluster.run(json!({"type": "Restore", "backup": "a", "overwrite": true})).await;
        cluster.fails_over = fails_over;
        cluster.world().catalogs.clear();
        cluster.world().corrupt.extend(is_invalid.then(|| Catalog::FILE.to_owned()));
        cluster.world().snapshots.insert("x".into(), ("v".into(), String::new()));
        cluster.set_ready("a", false).await;
        assert_has(&cluster.run(json!({"type": "Restore"})).await, "Restored backup a1");
        cluster.back_up("v", "c").await;
        assert_eq!(cluster.world().snapshots.len(), 4);
        assert_eq!(cluster.world().lost.contains(Catalog::FILE), is_invalid);
    }
}

#[tokio::test(start_paused = true)]
async fn a_restored_cluster_rebuilds_no_catalog_until_the_volume_is_confirmed() {
    let mut cluster = backed_up().await;
    cluster.stop_controller();
    cluster.annotate("v", json!({RESTORED: "true"})).await;
    cluster.world().catalogs.clear();
    assert_eq!(backups(&mut cluster).await, "a1 Unverified, b2 Unverified");
    assert_has(&json!(location(&cluster).await).to_string(), "volumes/v in the backup location has no");
    assert!(cluster.world().catalogs.is_empty());
    cluster.annotate("v", json!({RESTORED: null})).await;
    assert_eq!(backups(&mut cluster).await, "a1 Checked, b2 Checked");
}

#[tokio::test(start_paused = true)]
async fn an_empty_mount_point_is_used_only_after_the_administrator_accepts_it() {
    let mut cluster = backed_up().await;
    cluster.world().has_no_id = true;
    cluster.world().catalogs.clear();
    cluster.world().snapshots.clear();
    assert_has(&cluster.run(json!({"type": "Backup"})).await, "To accept a new location");
    assert!(!location(&cluster).await.status.conditions.is_true(BackupLocation::REACHABLE));
    assert!(cluster.world().catalogs.is_empty());
    cluster.set_status::<BackupLocation>(BackupLocation::NAME, json!({"id": null})).await;
    cluster.back_up("v", "c").await;
    assert_eq!(backups(&mut cluster).await, "c3 Checked");
}

#[tokio::test(start_paused = true)]
async fn several_servers_back_up_to_a_local_directory_only_if_they_share_it() {
    let mut cluster = Cluster::new().await;
    let labels = json!({SERVER_LEASE: "true"});
    let lease =
        |name: &str| json!({"metadata": {"namespace": "kube-system", "name": name, "labels": labels}});
    cluster.world().is_local = true;
    cluster.create::<Lease>(lease("kontiki-a")).await;
    let mut abandoned = lease("kontiki-former");
    abandoned["spec"] = json!({"renewTime": "2020-01-01T00:00:00.000000Z"});
    cluster.create::<Lease>(abandoned).await;
    cluster.back_up("v", "a").await;
    cluster.create::<Lease>(lease("kontiki-b")).await;
    assert_has(&cluster.run(json!({"type": "Backup"})).await, "would be lost with one server's disk");
    assert_eq!(cluster.count(is_upload), 1);
    cluster.world().is_shared = true;
    cluster.back_up("v", "b").await;
    assert!(!location(&cluster).await.status.conditions.is_true(BackupLocation::REMOTE));
}

#[tokio::test(start_paused = true)]
async fn the_repository_of_a_deleted_volume_counts_toward_its_namespace() {
    let mut cluster = backed_up().await;
    cluster.stop_controller();
    let catalog = cluster.world().catalogs["v"].clone();
    cluster.world().catalogs.insert("deleted".into(), catalog);
    cluster.world().snapshots.insert("x".into(), ("deleted".into(), String::new()));
    cluster.merge::<BackupLocation>(BackupLocation::NAME, json!({"spec": {"bytesPerNamespace": "10"}})).await;
    assert_has(&cluster.run(json!({"type": "Backup"})).await, "namespace ns has no space left");
    cluster.world().catalogs.remove("deleted");
    cluster.back_up("v", "c").await;
    assert_eq!(cluster.world().catalogs["v"].bytes_max, Some(10));
}

#[tokio::test(start_paused = true)]
async fn the_backups_of_a_volume_that_the_cluster_does_not_know_are_reported() {
    let mut cluster = backed_up().await;
    let catalog = Catalog { claim: "ns/later".into(), ..cluster.world().catalogs["v"].clone() };
    cluster.world().catalogs.insert("newer".into(), catalog);
    backups(&mut cluster).await;
    assert_eq!(json!(location(&cluster).await.status.absent_volumes), json!({"newer": "ns/later"}));
    assert!(Report::read(&cluster.client).await.unwrap().has_absent_volumes);
}

#[tokio::test(start_paused = true)]
async fn no_backup_is_restorable_while_a_pack_cannot_be_read() {
    let mut cluster = backed_up().await;
    cluster.stop_controller();
    cluster.world().unreadable = "data/b2";
    assert_eq!(backups(&mut cluster).await, "a1 Unverified, b2 Unverified");
    cluster.world().unreadable = "";
    assert_eq!(backups(&mut cluster).await, "a1 Checked, b2 Checked");
}

#[tokio::test(start_paused = true)]
async fn an_outdated_catalog_does_not_turn_backups_into_leftovers() {
    let mut cluster = backed_up().await;
    cluster.world().catalogs.get_mut("v").unwrap().backups.pop();
    cluster.back_up("v", "c").await;
    assert_eq!(backups(&mut cluster).await, "a1 Checked, b2 Checked, c3 Checked");
}

#[tokio::test(start_paused = true)]
async fn a_read_only_location_is_reported_and_its_backups_still_protect() {
    let mut cluster = backed_up().await;
    for error in [Some("read-only".to_owned()), None] {
        cluster.world().write_error.clone_from(&error);
        backups(&mut cluster).await;
        let report = Report::read(&cluster.client).await.unwrap();
        assert_eq!((report.location_faults, &report.volumes[0].unprotected), (Vec::from_iter(error), &None));
    }
}

#[tokio::test(start_paused = true)]
async fn the_backups_of_a_deleted_volume_are_checked_while_it_has_a_snapshot() {
    let (mut cluster, spec) = (Cluster::new().await, json!({"source": {"persistentVolumeClaimName": "v"}}));
    cluster.create::<Snapshot>(json!({"metadata": {"namespace": "ns", "name": "s"}, "spec": spec})).await;
    cluster.settle().await;
    cluster.client.all::<PersistentVolume>().delete("v").await.unwrap();
    cluster.world().lost.insert("old1".into());
    assert_eq!(backups(&mut cluster).await, "old1 Damaged");
    assert!(!location(&cluster).await.status.conditions.is_true(BackupLocation::INTACT));
    cluster.client.namespaced::<Snapshot>("ns").delete("s").await.unwrap();
    assert_eq!(backups(&mut cluster).await, "");
    assert!(location(&cluster).await.status.conditions.is_true(BackupLocation::INTACT));
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_is_not_ready_while_its_backup_is_damaged() {
    let (mut cluster, spec) = (Cluster::new().await, json!({"source": {"persistentVolumeClaimName": "v"}}));
    cluster.create::<Snapshot>(json!({"metadata": {"namespace": "ns", "name": "s"}, "spec": spec})).await;
    cluster.settle().await;
    cluster.back_up("v", "new").await;
    cluster.world().lost.insert("old1".into());
    for is_ready in [false, true] {
        backups(&mut cluster).await;
        let status = &cluster.client.namespaced::<Snapshot>("ns").get("s").await.unwrap().fields["status"];
        assert_eq!((&status["readyToUse"], status["error"].is_null()), (&json!(is_ready), is_ready));
        cluster.world().lost.clear();
    }
}

#[tokio::test(start_paused = true)]
async fn a_deleted_definition_is_installed_again() {
    let mut cluster = Cluster::new().await;
    cluster.reconcile().await;
    let definitions = cluster.client.all::<CustomResourceDefinition>();
    for name in DEFINITIONS {
        let uid = definitions.get(name).await.unwrap().metadata.uid;
        definitions.delete(name).await.unwrap();
        tokio::time::sleep(2 * CHECK_PERIOD).await;
        assert_ne!(definitions.get(name).await.unwrap().metadata.uid, uid);
    }
}
