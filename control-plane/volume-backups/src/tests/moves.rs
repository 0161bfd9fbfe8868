//! Backups and moves lose no write and cause no outage (invariant D7).

use client::{
    local_volumes::CREATED_ON,
    volume_tasks::{Action, EPOCH, HOLD, VolumeTask},
};
use serde_json::{Value, json};

use super::{
    cluster::{Cluster, assert_has, is_activation, is_download, is_last_upload, is_upload},
    fakes::VOLUME_BYTES,
};
use crate::resources::{BackupLocation, VolumeOperation};

const STEPS: [fn(&Action) -> bool; 4] = [is_upload, is_download, is_last_upload, is_activation];

pub(super) fn move_to_b() -> Value {
    json!({"type": "Move", "node": "b"})
}

async fn moving() -> Cluster {
    let mut cluster = Cluster::new().await;
    cluster.add_pod(&["v"]).await;
    cluster.request(move_to_b()).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn a_move_copies_the_rest_only_after_the_pod_has_terminated() {
    let mut cluster = moving().await;
    cluster.fails_over = true;
    cluster.until(is_download).await;
    assert!(cluster.has_pod().await);
    cluster.write("v", "new").await;
    cluster.until(is_last_upload).await;
    // This fails if the first pod still exists.
    cluster.add_pod(&["v"]).await;
    cluster.until(is_activation).await;
    assert_eq!(cluster.read("v").await, "held");
    assert_eq!(cluster.world().catalogs["v"].backups.len(), 1);
    assert_eq!(cluster.finish().await, "Succeeded: Moved from node a to node b");
    assert_eq!(cluster.read("v").await, "new on b");
    assert!(!cluster.has_pod().await, "the replacement was bound to the old node");
    assert_eq!(cluster.count(|action| *action == Action::Retire { keep: false }), 1);
    assert_eq!(cluster.tasks().await, []);
}

#[tokio::test(start_paused = true)]
async fn a_volume_without_a_directory_moves_only_if_it_was_never_mounted() {
    let mut cluster = Cluster::new().await;
    cluster.world().copies.clear();
    assert_has(&cluster.run(move_to_b()).await, "node a does not have the data");
    cluster.annotate("v", json!({CREATED_ON: null})).await;
    cluster.request(move_to_b()).await;
    cluster.until(is_upload).await;
    // The node creates the directory.
    cluster.write("v", "empty").await;
    assert_eq!(cluster.finish().await, "Succeeded: Moved from node a to node b");
    assert_eq!(cluster.read("v").await, "empty on b");
}

#[tokio::test(start_paused = true)]
async fn a_large_move_ends_with_a_backup_only_if_its_delta_fails_and_survives_its_target() {
    for (failing, backups) in [
        ((|_| false) as fn(&Action) -> bool, 0),
        (|action| matches!(action, Action::SendDelta { .. }), 1),
        (|action| matches!(action, Action::ApplyDelta { .. }), 1),
    ] {
        let mut cluster = Cluster::new().await;
        cluster.world().apparent_bytes = VOLUME_BYTES;
        cluster.failing = failing;
        cluster.back_up("v", "old").await;
        cluster.request(move_to_b()).await;
        cluster.until(is_download).await;
        cluster.write("v", "new").await;
        assert_eq!(cluster.finish().await.matches("copied whole files").count(), backups);
        assert_eq!(cluster.count(is_last_upload), backups);
        assert_eq!(cluster.read("v").await, "new on b");

        cluster.set_ready("b", false).await;
        cluster.run(json!({"type": "Restore"})).await;
        assert_eq!(cluster.read("v").await, "new on a");
    }
}

#[tokio::test(start_paused = true)]
async fn only_backups_are_limited_to_the_cores_of_a_slot() {
    let mut cluster = Cluster::new().await;
    cluster.back_up("v", "one").await;
    cluster.merge::<BackupLocation>(BackupLocation::NAME, json!({"spec": {"coresPerSlot": 3}})).await;
    cluster.back_up("v", "two").await;
    cluster.run(move_to_b()).await;
    let cores: Vec<_> = cluster.world().log.iter().map(|task| task.cores).collect();
    assert_eq!(cores[..6], [2, 3, 0, 0, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_move_returns_to_its_source_and_leaves_nothing_behind() {
    for (index, step) in STEPS.into_iter().enumerate() {
        for cause in ["failure", "cancel", "deletion", "dead target"] {
            let mut cluster = moving().await;
            cluster.until(step).await;
            let (client, name) = (cluster.client.clone(), cluster.latest.clone());
            match cause {
                "failure" => cluster.failing = step,
                "cancel" => cluster.merge::<VolumeOperation>(&name, json!({"spec": {"cancel": true}})).await,
                "deletion" => client.all::<VolumeOperation>().delete(&name).await.unwrap(),
                _ => cluster.set_ready("b", false).await,
            }
            if cause == "deletion" {
                cluster.settle().await;
                assert_eq!(client.all::<VolumeOperation>().get_opt(&name).await.unwrap(), None);
            } else {
                assert_has(&cluster.finish().await, "Failed");
            }
            assert_eq!(cluster.read("v").await, "old on a", "{cause} at step {index}");
            assert_eq!(cluster.has_pod().await, index < 2);
            cluster.set_ready("b", true).await;
            cluster.settle().await;
            assert!(cluster.world().staged.is_empty(), "{cause} at step {index}");
            assert_eq!(cluster.tasks().await, []);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_volumes_of_a_pod_switch_together_after_a_crash_between_them() {
    for (is_target_alive, expected) in [(true, "old on b"), (false, "old on a")] {
        let mut cluster = Cluster::new().await;
        cluster.add_volume("w").await;
        cluster.add_pod(&["v", "w"]).await;
        cluster.request(move_to_b()).await;
        cluster.until(is_last_upload).await;
        cluster.world().unpatchable = "w";
        cluster.settle().await;
        assert_has(&cluster.result().await, "Switching");
        assert_eq!([cluster.read("v").await, cluster.read("w").await], ["held"; 2]);
        cluster.stop_controller();
        cluster.world().unpatchable = "";
        cluster.set_ready("b", is_target_alive).await;
        cluster.finish().await;
        assert_eq!([cluster.read("v").await, cluster.read("w").await], [expected; 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_move_stops_for_a_new_pod_that_it_would_break() {
    for (claims, is_managed, refusal) in
        [(&["v", "w"][..], true, "also uses volume w"), (&["v"], false, "no controller")]
    {
        let mut cluster = Cluster::new().await;
        cluster.add_volume("w").await;
        cluster.request(move_to_b()).await;
        cluster.until(is_download).await;
        cluster.add_pod(claims).await;
        if !is_managed {
            cluster.merge_pod(json!({"metadata": {"ownerReferences": null}})).await;
        }
        assert_has(&cluster.finish().await, refusal);
        assert!(cluster.has_pod().await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_move_waits_for_the_disruption_budget_without_blocking_mounts() {
    for (refusals, later, result) in [
        ((true, true), (false, false), "Succeeded"),
        ((false, true), (false, false), "Succeeded"),
        ((true, true), (true, true), "Failed: no progress for 10 min: a PodDisruptionBudget"),
        ((false, true), (false, true), "Failed: a PodDisruptionBudget"),
    ] {
        let mut cluster = moving().await;
        cluster.world().refuses_evictions = refusals;
        cluster.settle().await;
        assert_eq!((cluster.read("v").await.as_str(), cluster.has_pod().await), ("old on a", true));
        cluster.world().refuses_evictions = later;
        assert_has(&cluster.finish().await, result);
    }
}

#[tokio::test(start_paused = true)]
async fn a_named_target_must_fit_the_pods_before_the_copy_and_before_the_eviction() {
    let mut cluster = moving().await;
    cluster.until(is_download).await;
    cluster.world().unfit_node = "b";
    assert_has(&cluster.finish().await, "Insufficient cpu");
    assert_has(&cluster.run(move_to_b()).await, "Insufficient cpu");
    let plan = cluster.run(json!({"type": "Move", "dryRun": true})).await;
    assert_eq!(plan, "Succeeded: Would move from node a to node c; pods to delete: p");
    assert_eq!((cluster.count(is_upload), cluster.has_pod().await), (1, true));
}

#[tokio::test(start_paused = true)]
async fn two_moves_cannot_claim_the_same_free_space() {
    let mut cluster = moving().await;
    cluster.add_volume("w").await;
    cluster.world().free_bytes.insert("b".into(), VOLUME_BYTES * 3 / 2);
    cluster.until(is_upload).await;
    let result = cluster.run(json!({"type": "Move", "volume": "w", "node": "b"})).await;
    assert_eq!(result, "Failed: node b lacks disk space: 100 MiB are needed, and 50 MiB can be used");
    assert_eq!(cluster.read("v").await, "old on b");
    cluster.world().free_bytes.insert("b".into(), VOLUME_BYTES / 2);
    assert_has(&cluster.run(json!({"type": "Move", "volume": "w"})).await, "to node c");
}

#[tokio::test(start_paused = true)]
async fn a_step_times_out_only_without_progress() {
    let mut cluster = moving().await;
    let task = cluster.until(is_last_upload).await;
    for heartbeat in [1, 2, 3, 4, 4, 4] {
        assert_eq!(cluster.read("v").await, "held");
        cluster.age(400).await;
        cluster.set_status::<VolumeTask>(&task, json!({"heartbeat": heartbeat})).await;
        cluster.reconcile().await;
    }
    assert_has(&cluster.result().await, "Failed: no progress for 10 min: uploading the last changes");
    assert_eq!(cluster.read("v").await, "old on a");
}

#[tokio::test(start_paused = true)]
async fn only_a_step_that_does_not_disturb_pods_is_tried_again() {
    let mut cluster = Cluster::new().await;
    let result = cluster.run(json!({"type": "Backup"})).await;
    assert_eq!(result, "Succeeded: Created backup old1; pods were frozen for 7 ms");
    cluster.world().log.clear();
    cluster.failing = is_upload;
    assert_has(&cluster.run(json!({"type": "Backup"})).await, "Failed");
    assert_eq!((cluster.count(is_upload), cluster.operation().await.status.frozen_milliseconds), (1, 30_000));

    cluster.world().log.clear();
    cluster.request(move_to_b()).await;
    cluster.settle().await;
    assert_has(&cluster.result().await, "waiting to try again");
    assert_has(&cluster.finish().await, "Failed");
    assert_eq!(cluster.count(is_upload), 5);
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_location_does_not_block_a_volume_that_has_switched() {
    let mut cluster = moving().await;
    cluster.until(is_activation).await;
    cluster.world().is_location_down = true;
    cluster.settle().await;
    assert_eq!(cluster.read("v").await, "old on b");
    cluster.world().is_location_down = false;
    assert_has(&cluster.finish().await, "Succeeded");
    assert_eq!(cluster.world().catalogs["v"].node, "b");
}

#[tokio::test(start_paused = true)]
async fn a_hold_without_an_operation_is_released() {
    for (epoch, expected) in [("0", "old on a"), ("5", "staged on a")] {
        let mut cluster = Cluster::new().await;
        cluster.world().staged.insert(("a".into(), "v".into(), 5), "staged".into());
        let hold = "it is being moved or restored";
        cluster.annotate("v", json!({EPOCH: epoch, HOLD: hold})).await;
        cluster.settle().await;
        assert_eq!(cluster.read("v").await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_move_waits_for_the_grace_period_unless_the_source_dies() {
    let mut cluster = moving().await;
    cluster.merge_pod(json!({"spec": {"terminationGracePeriodSeconds": 3600}})).await;
    cluster.world().refuses_evictions = (true, true);
    cluster.settle().await;
    cluster.world().refuses_evictions = (false, false);
    cluster.reconcile().await;
    cluster.age(3000).await;
    cluster.reconcile().await;
    assert_eq!(cluster.result().await, "Stopping: stopping the pods");
    cluster.set_ready("a", false).await;
    cluster.reconcile().await;
    assert_has(&cluster.result().await, "Failed: node a is not ready");
}

#[tokio::test(start_paused = true)]
async fn a_node_name_in_the_pod_template_restricts_a_move_but_not_a_recovery() {
    for (type_, pinned, result, data) in [
        ("Move", "a", "remove nodeName", "old on a"),
        ("Move", "c", "Succeeded", "old on c"),
        ("Restore", "a", "Succeeded", "old on b"),
    ] {
        let mut cluster = Cluster::new().await;
        let spec = json!({"selector": {}, "template": {"spec": {"nodeName": pinned, "containers": []}}});
        let owner = json!({"metadata": {"namespace": "ns", "name": "s"}, "spec": spec});
        cluster.create::<k8s_openapi::api::apps::v1::StatefulSet>(owner).await;
        cluster.back_up("v", "old").await;
        cluster.add_pod(&["v"]).await;
        cluster.set_ready("a", type_ == "Move").await;
        assert_has(&cluster.run(json!({"type": type_})).await, result);
        assert_eq!((cluster.read("v").await.as_str(), cluster.has_pod().await), (data, data == "old on a"));
    }
}
