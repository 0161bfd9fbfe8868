//! Recovery uses the newest complete copy (invariant D6).

use client::{
    Object,
    local_volumes::{self, CREATED_ON, MISSING},
    volume_backups::{RECOVERY, RESTORED, SOURCE},
    volume_tasks::{Action, HOLD},
};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use serde_json::{Value, json};

use super::{
    cluster::{Cluster, assert_has, is_activation, is_download, is_last_upload, is_upload},
    fakes::VOLUME_BYTES,
    moves::move_to_b,
};
use crate::{CHECK_PERIOD, list, mark_restored, resources::VolumeOperation, snapshots};

fn restore() -> Value {
    json!({"type": "Restore"})
}

/// Volume `v` has the backups `one1` and `two2`, and the data `new`.
async fn backed_up() -> Cluster {
    let mut cluster = Cluster::new().await;
    cluster.back_up("v", "one").await;
    cluster.back_up("v", "two").await;
    cluster.write("v", "new").await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn the_out_of_service_taint_restores_the_newest_backup_if_the_claim_opted_in() {
    let mut cluster = backed_up().await;
    cluster.add_pod(&["v"]).await;
    // The clock was set back between the backups.
    cluster.world().catalogs.get_mut("v").unwrap().backups[1].time -= 1000;
    let taint = json!({"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"});
    cluster.merge::<Node>("a", json!({"spec": {"taints": [taint]}})).await;
    cluster.set_ready("a", false).await;
    cluster.settle().await;
    assert_eq!(cluster.read("v").await, "new on a");

    let opt_in = json!({"metadata": {"annotations": {RECOVERY: "automatic"}}});
    cluster.client.namespaced::<PersistentVolumeClaim>("ns").merge("v", &opt_in).await.unwrap();
    cluster.fails_over = true;
    cluster.settle().await;
    assert_eq!((cluster.read("v").await.as_str(), cluster.has_pod().await), ("two on b", false));
    assert_eq!(cluster.tasks().await[0].spec.action, Action::Retire { keep: true });
}

#[tokio::test(start_paused = true)]
async fn a_restore_without_overwrite_stops_if_the_node_returns() {
    for step in [is_download, is_activation] {
        let mut cluster = backed_up().await;
        assert_has(&cluster.run(restore()).await, "add --overwrite");
        cluster.set_ready("a", false).await;
        cluster.request(restore()).await;
        cluster.until(step).await;
        cluster.set_ready("a", true).await;
        assert_has(&cluster.finish().await, "add --overwrite");
        assert_eq!(cluster.read("v").await, "new on a");
    }
}

#[tokio::test(start_paused = true)]
async fn recovery_after_a_rollback_ignores_the_rejected_backups_and_copies() {
    let mut cluster = backed_up().await;
    let result =
        cluster.run(json!({"type": "Restore", "backup": "one", "overwrite": true, "node": "b"})).await;
    assert_has(&result, "Succeeded: Restored backup one1 on node b; up to");
    cluster.set_ready("b", false).await;
    cluster.run(restore()).await;
    assert_has(&cluster.read("v").await, "one on");
    cluster.run(json!({"type": "Restore", "backup": "two", "overwrite": true})).await;
    assert_has(&cluster.read("v").await, "two on");
    assert!(!cluster.world().catalogs["v"].backups[1].rejected);
}

#[tokio::test(start_paused = true)]
async fn recovery_after_a_move_uses_its_source_only_if_the_final_backup_is_unusable() {
    for (event, expected, downloads) in [
        ("modified trash", "new on", 1),
        ("full disks", "new on a", 0),
        ("failing downloads", "new on a", 3),
        ("damaged final backup", "new on a", 0),
        ("purged trash", "new on", 1),
        ("dead source", "new on c", 1),
        ("later backup", "later on", 1),
    ] {
        let mut cluster = backed_up().await;
        cluster.world().apparent_bytes = 1;
        cluster.run(move_to_b()).await;
        let last = cluster.world().catalogs["v"].backups[2].snapshot.clone();
        match event {
            "damaged final backup" => _ = cluster.world().lost.insert(last),
            "purged trash" => cluster.world().copies.retain(|key, _| key.0 != "a"),
            "dead source" => cluster.set_ready("a", false).await,
            "later backup" => cluster.back_up("v", "later").await,
            "full disks" => cluster.world().free_bytes = [("a".into(), 0), ("c".into(), 0)].into(),
            "failing downloads" => cluster.failing = is_download,
            _ => cluster.world().copies.values_mut().for_each(String::clear),
        }
        cluster.set_ready("b", false).await;
        tokio::time::sleep(2 * CHECK_PERIOD).await;
        cluster.stop_controller();
        cluster.run(restore()).await;
        assert_has(&cluster.read("v").await, expected);
        assert_eq!(cluster.count(is_download) - 2, downloads, "{event}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_restore_changes_its_plan_when_a_newer_copy_appears() {
    let mut cluster = backed_up().await;
    cluster.set_ready("a", false).await;
    cluster.run(json!({"type": "Restore", "node": "b"})).await;
    cluster.set_ready("b", false).await;
    cluster.request(json!({"type": "Restore", "node": "c"})).await;
    cluster.until(is_download).await;
    cluster.set_ready("a", true).await;
    assert_has(&cluster.finish().await, "only node a has the newest copy");
    cluster.failing = |action| *action == Action::Inspect;
    assert_has(&cluster.run(json!({"type": "Restore", "node": "c"})).await, "Failed: node a");
    cluster.failing = |_| false;
    assert_has(&cluster.run(restore()).await, "Restored the copy that node a had kept");
    assert_eq!(cluster.read("v").await, "new on a");
    assert!(cluster.world().staged.is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_final_backup_of_an_abandoned_plan_does_not_replace_a_newer_kept_copy() {
    let mut cluster = backed_up().await;
    cluster.add_volume("w").await;
    cluster.write("w", "early").await;
    cluster.add_pod(&["v", "w"]).await;
    cluster.request(json!({"type": "Restore", "overwrite": true, "node": "b"})).await;
    cluster.until(is_activation).await;
    cluster.stop_controller();
    cluster.world().catalogs.get_mut("v").unwrap().backups.pop();
    cluster.world().apparent_bytes = VOLUME_BYTES;
    cluster.until(is_upload).await;
    cluster.write("w", "late").await;
    assert_has(&cluster.finish().await, "Succeeded");
    assert_eq!(cluster.read("w").await, "late on b");

    cluster.set_ready("b", false).await;
    cluster.run(json!({"type": "Restore", "volume": "w"})).await;
    assert_eq!(cluster.read("w").await, "late on a");
}

#[tokio::test(start_paused = true)]
async fn only_damage_makes_a_restore_fall_back_to_an_older_backup() {
    for (is_damaged, backup, result, data) in [
        (true, None, "were lost; the newer backup two2 is damaged", "one on b"),
        (true, Some("two"), "Failed: backup two2 is damaged", "new on a"),
        (false, None, "Failed: node b", "new on a"),
    ] {
        let mut cluster = backed_up().await;
        cluster.set_ready("a", false).await;
        cluster.request(json!({"type": "Restore", "node": "b", "backup": backup})).await;
        cluster.until(is_download).await;
        cluster.failing = |action| matches!(action, Action::Restore { snapshot, .. } if snapshot == "two2");
        cluster.world().corrupt.extend(is_damaged.then(|| "two2".to_owned()));
        assert_has(&cluster.finish().await, result);
        assert_eq!(cluster.read("v").await, data);
    }
}

#[tokio::test(start_paused = true)]
async fn a_restore_reverts_another_volume_of_the_pod_only_if_its_data_is_lost() {
    for (node, is_ready, expected) in
        [("a", true, "kept on a"), ("b", true, "kept on b"), ("b", false, "saved on b")]
    {
        let mut cluster = backed_up().await;
        cluster.add_volume("w").await;
        cluster.back_up("w", "saved").await;
        cluster.write("w", "kept").await;
        cluster.add_pod(&["v", "w"]).await;
        cluster.set_ready("a", is_ready).await;
        cluster.run(json!({"type": "Restore", "overwrite": true, "node": node})).await;
        assert_eq!([cluster.read("v").await, cluster.read("w").await], [&format!("two on {node}"), expected]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_rollback_whose_node_dies_blocks_neither_the_node_nor_a_restore() {
    for returns in [true, false] {
        let mut cluster = backed_up().await;
        cluster.request(json!({"type": "Restore", "backup": "one", "overwrite": true})).await;
        cluster.until(is_activation).await;
        cluster.set_ready("a", false).await;
        assert_has(&cluster.finish().await, "Node a activates the new copy when it can");
        cluster.set_ready("a", returns).await;
        if !returns {
            cluster.request(restore()).await;
        }
        cluster.settle().await;
        assert_has(&cluster.read("v").await, "one on");
    }
}

#[tokio::test(start_paused = true)]
async fn a_volume_without_backups_does_not_prevent_the_restore_of_another() {
    let mut cluster = backed_up().await;
    cluster.add_volume("w").await;
    cluster.add_pod(&["v", "w"]).await;
    cluster.set_ready("a", false).await;
    assert_has(&cluster.run(restore()).await, "were lost. Volume w has no backup");
    assert_eq!(cluster.read("v").await, "two on b");
}

#[tokio::test(start_paused = true)]
async fn a_copy_with_an_unknown_later_epoch_is_newer_data() {
    let mut cluster = backed_up().await;
    cluster.world().copies = [(("a".into(), "v".into(), 9), "new".into())].into();
    assert_has(&cluster.run(restore()).await, "add --overwrite");
}

#[tokio::test(start_paused = true)]
async fn a_rollback_rejects_later_backups_even_after_a_long_outage_of_the_location() {
    let mut cluster = backed_up().await;
    cluster.request(json!({"type": "Restore", "backup": "one", "overwrite": true})).await;
    cluster.until(is_activation).await;
    cluster.world().is_location_down = true;
    cluster.settle().await;
    cluster.age(100_000).await;
    cluster.settle().await;
    assert_eq!(cluster.read("v").await, "one on a");
    cluster.world().is_location_down = false;
    cluster.finish().await;
    assert!(cluster.world().catalogs["v"].backups[1].rejected);
}

#[tokio::test(start_paused = true)]
async fn a_restore_needs_space_for_the_data_but_not_for_holes() {
    let mut cluster = Cluster::new().await;
    cluster.world().apparent_bytes = 100 << 30;
    cluster.back_up("v", "one").await;
    for (free_mib, result) in [(99, "lacks disk space"), (101, "Succeeded")] {
        cluster.world().free_bytes.insert("a".into(), free_mib << 20);
        assert_has(&cluster.run(json!({"type": "Restore", "overwrite": true})).await, result);
    }
}

#[tokio::test(start_paused = true)]
async fn a_rollback_on_a_cordoned_node_says_how_to_restart_the_pods() {
    let mut cluster = backed_up().await;
    cluster.merge::<Node>("a", json!({"spec": {"unschedulable": true}})).await;
    assert_has(&cluster.run(json!({"type": "Restore", "overwrite": true})).await, "lost; uncordon node a");
}

/// The volume and the latest request, as a cluster backup has them.
async fn save(cluster: &Cluster) -> (Value, Value) {
    let volume = json!(cluster.client.all::<PersistentVolume>().get("v").await.unwrap());
    (volume, json!(cluster.operation().await))
}

async fn restore_cluster(cluster: &mut Cluster, (mut volume, operation): (Value, Value)) {
    async fn replace<K: Object>(cluster: &Cluster, mut object: Value) {
        cluster.client.all::<K>().delete(api::meta::name(&object)).await.unwrap();
        object["metadata"]["resourceVersion"].take();
        cluster.create::<K>(object).await;
    }
    cluster.stop_controller();
    cluster.world().log.clear();
    mark_restored(&mut volume);
    replace::<VolumeOperation>(cluster, operation).await;
    replace::<PersistentVolume>(cluster, volume).await;
    assert_eq!(cluster.read("v").await, "held");
}

#[tokio::test(start_paused = true)]
async fn a_restored_cluster_learns_how_a_move_ended_and_does_not_repeat_it() {
    for step in [None, Some(is_last_upload as fn(&Action) -> bool), Some(is_activation)] {
        for has_moved in [true, false] {
            let mut cluster = Cluster::new().await;
            cluster.request(move_to_b()).await;
            if let Some(step) = step {
                cluster.until(step).await;
            }
            let saved = save(&cluster).await;
            cluster.set_ready("b", has_moved).await;
            cluster.finish().await;
            cluster.set_ready("b", true).await;
            cluster.write("v", "new").await;
            restore_cluster(&mut cluster, saved).await;
            cluster.finish().await;
            assert_eq!(cluster.read("v").await, if has_moved { "new on b" } else { "new on a" });
            assert_eq!(cluster.count(is_upload) + cluster.count(is_download), 0);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_restored_cluster_recovers_missing_data_but_leaves_an_unknown_node_alone() {
    for (is_known, expected) in [(true, "old on b"), (false, "new on b")] {
        let mut cluster = Cluster::new().await;
        cluster.request(move_to_b()).await;
        let saved = save(&cluster).await;
        cluster.finish().await;
        cluster.write("v", "new").await;
        restore_cluster(&mut cluster, saved).await;
        if is_known {
            cluster.world().copies.clear();
            local_volumes::annotate(&cluster.client, "b", MISSING, "v", Some("")).await.unwrap();
        } else {
            cluster.client.all::<Node>().delete("b").await.unwrap();
        }
        cluster.settle().await;
        assert_eq!(cluster.read("v").await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_restored_cluster_learns_from_the_backups_that_a_volume_was_mounted() {
    let mut cluster = backed_up().await;
    cluster.annotate("v", json!({CREATED_ON: null})).await;
    let saved = save(&cluster).await;
    restore_cluster(&mut cluster, saved).await;
    cluster.settle().await;
    let volume = cluster.client.all::<PersistentVolume>().get("v").await.unwrap();
    assert_eq!(json!(volume)["metadata"]["annotations"][CREATED_ON], "a");
}

#[tokio::test(start_paused = true)]
async fn a_recovery_in_place_stops_the_pods_only_if_their_data_has_reappeared() {
    for (is_lost, expected) in [(true, "two on a"), (false, "new on a")] {
        let mut cluster = backed_up().await;
        cluster.add_pod(&["v"]).await;
        let saved = save(&cluster).await;
        restore_cluster(&mut cluster, saved).await;
        cluster.world().copies.retain(|_, _| !is_lost);
        local_volumes::annotate(&cluster.client, "a", MISSING, "v", Some("")).await.unwrap();
        cluster.settle().await;
        assert_eq!((&*cluster.read("v").await, cluster.has_pod().await), (expected, is_lost));
    }
}

#[tokio::test(start_paused = true)]
async fn a_restored_volume_and_a_new_request_wait_for_the_location() {
    let mut cluster = backed_up().await;
    let saved = save(&cluster).await;
    restore_cluster(&mut cluster, saved).await;
    cluster.world().is_location_down = true;
    cluster.request(move_to_b()).await;
    cluster.settle().await;
    assert_eq!(cluster.read("v").await, "held");
    cluster.world().is_location_down = false;
    assert_has(&cluster.finish().await, "Succeeded");
}

#[tokio::test(start_paused = true)]
async fn the_status_says_how_to_use_a_restored_volume_without_the_location() {
    let mut cluster = backed_up().await;
    let saved = save(&cluster).await;
    restore_cluster(&mut cluster, saved).await;
    cluster.world().is_location_down = true;
    cluster.settle().await;
    let status = list(&cluster.client).await.unwrap()[0].to_string();
    assert_has(&status, &format!("kubectl annotate pv v {RESTORED}- {HOLD}-"));
    cluster.annotate("v", json!({RESTORED: null, HOLD: null})).await;
    cluster.settle().await;
    assert_eq!(cluster.read("v").await, "new on a");
    assert_eq!(list(&cluster.client).await.unwrap()[0].failure, None);
}

#[tokio::test(start_paused = true)]
async fn nothing_runs_if_another_cluster_has_moved_the_volume() {
    let mut cluster = backed_up().await;
    cluster.world().catalogs.get_mut("v").unwrap().epoch = 1;
    for type_ in ["Backup", "Move", "Restore"] {
        assert_has(&cluster.run(json!({"type": type_})).await, "newer copy");
    }
}

#[tokio::test(start_paused = true)]
async fn a_volume_snapshot_pins_a_backup_and_fills_a_new_volume() {
    let mut cluster = Cluster::new().await;
    let spec = json!({"source": {"persistentVolumeClaimName": "v"}});
    cluster.write("v", "one").await;
    cluster
        .create::<snapshots::Snapshot>(json!({"metadata": {"namespace": "ns", "name": "s"}, "spec": spec}))
        .await;
    cluster.settle().await;
    let snapshot = cluster.client.namespaced::<snapshots::Snapshot>("ns").get("s").await.unwrap();
    assert_eq!(snapshot.fields["status"]["readyToUse"], true);
    cluster.back_up("v", "two").await;

    cluster.add_volume("w").await;
    cluster.annotate("w", json!({SOURCE: "s", HOLD: "new", CREATED_ON: null})).await;
    cluster.add_pod(&["w"]).await;
    cluster.until(is_activation).await;
    assert_eq!(cluster.read("w").await, "held");
    cluster.settle().await;
    assert_eq!((cluster.read("w").await.as_str(), cluster.has_pod().await), ("one on a", true));

    assert!(snapshots::pinned_backups(&cluster.client, "v").await.unwrap().contains("one1"));
    cluster.client.namespaced::<snapshots::Snapshot>("ns").delete("s").await.unwrap();
    cluster.settle().await;
    assert!(snapshots::pinned_backups(&cluster.client, "v").await.unwrap().is_empty());
}
