//! Tests of administrator requests against the volume controller.

use client::{
    volume_backups::{Request, Verb},
    volume_tasks::Phase,
};
use k8s_openapi::api::core::v1::Node;

use super::{Cluster, MOVE, restore};
use crate::volumes::{
    admin::{Error, Plan},
    list,
};

async fn plan(cluster: &Cluster, verb: Verb, overwrite: bool) -> Result<Plan, Error> {
    let backups = cluster.location.catalogs.lock().get("v").cloned().unwrap_or_default().backups;
    Plan::new(&cluster.client, "v", Request { verb, ..Request::default() }, backups, overwrite).await
}

async fn start(cluster: &mut Cluster, verb: Verb) -> Plan {
    let plan = plan(cluster, verb, false).await.unwrap();
    plan.submit(&cluster.client).await.unwrap();
    cluster.run().await;
    plan
}

#[tokio::test(start_paused = true)]
async fn a_restore_follows_its_dry_run_and_does_not_replace_newer_data() {
    let mut cluster = Cluster::new().await;
    cluster.add_pod().await;
    assert_eq!(list(&cluster.client).await.unwrap()[0].backup_age(), "none");
    assert!(matches!(plan(&cluster, Verb::Restore, true).await, Err(Error::Impossible(_))));
    start(&mut cluster, Verb::Backup).await;
    cluster.succeed("a", "one").await;
    let listed = list(&cluster.client).await.unwrap().remove(0);
    assert!(listed.is_named("ns/v") && listed.backup_age_seconds.is_some(), "{listed:?}");
    assert!(matches!(plan(&cluster, Verb::Restore, false).await, Err(Error::HasNewerData(_))));
    plan(&cluster, Verb::Restore, true).await.unwrap();

    let mut node = Box::new(cluster.client.get::<Node>("", "a").await.unwrap());
    node.status = Some(Default::default());
    cluster.client.update_status(&*node).await.unwrap();
    let restoring = start(&mut cluster, Verb::Restore).await;
    let text = restoring.to_string();
    assert!(text.starts_with("Would restore backup one on node b") && text.ends_with("delete: p"), "{text}");
    assert!(matches!(plan(&cluster, Verb::Restore, false).await, Err(Error::Busy)));
    assert_eq!(cluster.succeed("b", "").await, restore("one"));
    cluster.succeed("b", "").await;
    let outcome = restoring.wait(&cluster.client, |_, _| {}).await.unwrap();
    assert!(outcome.starts_with("Restored backup one on node b"), "{outcome}");
    assert!(matches!(restoring.submit(&cluster.client).await, Err(Error::Busy)), "the plan is outdated");
}

#[tokio::test(start_paused = true)]
async fn waiting_ends_when_a_request_stalls_or_is_canceled_or_fails() {
    let mut cluster = Cluster::new().await;
    let queued = plan(&cluster, Verb::Move, false).await.unwrap();
    queued.submit(&cluster.client).await.unwrap();
    assert!(matches!(queued.wait(&cluster.client, |_, _| {}).await, Err(Error::Stalled)));
    start(&mut cluster, Verb::Cancel).await;
    assert!(matches!(queued.wait(&cluster.client, |_, _| {}).await, Err(Error::Superseded)));

    let backup = start(&mut cluster, Verb::Backup).await;
    cluster.finish("a", Phase::Failed, "partial").await;
    assert!(matches!(backup.wait(&cluster.client, |_, _| {}).await, Err(Error::Failed(_))));

    let moving = start(&mut cluster, Verb::Move).await;
    for (node, id) in &MOVE[..4] {
        cluster.succeed(node, id).await;
    }
    cluster.finish("b", Phase::Failed, "").await;
    assert!(matches!(moving.wait(&cluster.client, |_, _| {}).await, Err(Error::Unfinished(_))));
    assert!(matches!(plan(&cluster, Verb::Cancel, false).await, Err(Error::NothingToCancel)));
}
