//! Tests users and tokens across members, snapshots and restored clusters.

use store::Options;
use store_client::Kv;

use super::{
    BOTH, DENIED, NO_USER, READ, Store, cheap, enable, error_of, get, grant_role, line, login, put,
    revoke_role,
};
use crate::backup::{plan, save};
use crate::cluster::{Cluster, put_with_retries, simulated_disk, wait_for};

/// Starts a cluster with authentication enabled, in which user `ann` can read and write key `a`.
async fn cluster() -> Cluster {
    let adjust = |options: Options| options.configure(|it| it.bcrypt_cost = 4);
    let cluster = Cluster::start_on(adjust, simulated_disk()).await;
    let leader = cluster.leader().await;
    // Wait until the cluster accepts writes.
    put_with_retries(&cluster.handle(&leader), "a", "0").await;
    enable(&line(&cluster.client_urls[0], None).await, &[("ann", &[(BOTH, "a", "")])]).await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_is_immediately_valid_on_every_member() {
    let mut cluster = cluster().await;
    let urls = cluster.client_urls.clone();
    for round in 0..5 {
        let issuer = line(&urls[round % 3], None).await;
        let token = login(issuer, "ann", "ann").await.unwrap();
        for url in &urls {
            let ann = line(url, Some(token.clone())).await;
            put(&ann, "a", "1").await.unwrap();
            assert_eq!(error_of(&get(&ann, "b").await), DENIED);
        }
    }
    let root = login(line(&urls[0], None).await, "root", "root").await.unwrap();
    let token = login(line(&urls[0], None).await, "ann", "ann").await.unwrap();
    // A role change acknowledged by one member takes effect on all members immediately.
    for round in 0..10 {
        let (here, there) = (&urls[round % 3], &urls[(round + 1) % 3]);
        let root = line(here, Some(root.clone())).await;
        let ann = line(there, Some(token.clone())).await;
        revoke_role(&root, "ann", "ann").await.unwrap();
        assert_eq!(error_of(&put(&ann, "a", "no").await), DENIED, "written after the right was lost");
        assert_eq!(error_of(&get(&ann, "a").await), DENIED, "read after the right was lost");
        grant_role(&root, "ann", "ann").await.unwrap();
        put(&ann, "a", "yes").await.unwrap();
        assert_eq!(get(&ann, "a").await.unwrap().as_deref(), Some("yes"));
    }

    // Tokens survive the loss of the leader.
    let leader = cluster.leader().await;
    drop(cluster.servers.remove(&leader));
    let next = cluster.leader().await;
    put_with_retries(&cluster.handle(&next), "a", "2").await;
    let ann = line(&cluster.options[&next].client_urls[0], Some(token)).await;
    put(&ann, "a", "3").await.unwrap();
    assert_eq!(error_of(&put(&ann, "b", "3").await), DENIED);
    let follower = cluster.follower(&next);
    let anonymous = line(&cluster.options[&follower].client_urls[0], None).await;
    assert_eq!(error_of(&get(&anonymous, "a").await), NO_USER);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cluster_has_the_users_and_not_the_tokens() {
    let scratch = tempfile::tempdir().unwrap();
    let store = Store::start().await;
    store.with_users(&[("ann", &[(BOTH, "a", ""), (READ, "b", "c")])]).await;
    let token = login(store.anonymous().await, "ann", "ann").await.unwrap();
    let ann = line(&store.url, Some(token.clone())).await;
    put(&ann, "a", "1").await.unwrap();
    let image = scratch.path().join("image");
    save(&store.server.handle(), &image).await;
    let target = scratch.path().join("new");
    store::backup::restore::run(&plan(&image, target.clone())).unwrap();

    let restored = Store::start_with(cheap(Options::single(&target))).await;
    let old = line(&restored.url, Some(token)).await;
    assert_eq!(error_of(&get(&old, "a").await), super::BAD_TOKEN);
    assert_eq!(error_of(&get(&restored.anonymous().await, "a").await), NO_USER);
    let ann = restored.user("ann").await;
    assert_eq!(get(&ann, "a").await.unwrap().as_deref(), Some("1"));
    assert_eq!(get(&ann, "b").await.unwrap(), None);
    assert_eq!(error_of(&put(&ann, "b", "1").await), DENIED);
    restored.user("root").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_gets_an_image_gets_the_users() {
    // Snapshot frequently, so that a member that was offline needs a snapshot.
    let adjust = |options: Options| {
        options.configure(|it| {
            it.bcrypt_cost = 4;
            it.snapshot_entries = 20;
        })
    };
    let mut cluster = Cluster::start_with(adjust).await;
    let leader = cluster.leader().await;
    put_with_retries(&cluster.handle(&leader), "a", "0").await;
    let away = cluster.follower(&leader);
    cluster.stop(&away).await;
    let url = cluster.options[&leader].client_urls[0].clone();
    let anonymous = line(&url, None).await;
    enable(&anonymous, &[]).await;
    let token = login(anonymous, "root", "root").await.unwrap();
    for number in 0..100 {
        put_with_retries(&cluster.handle(&leader), "a", &number.to_string()).await;
    }
    cluster.handle(&leader).raft().snapshot().await.unwrap();
    wait_for("the log to be let go", || {
        // Simulate low disk space. Otherwise, the leader would retain log entries for the member that
        // recently went offline.
        let handle = cluster.handle(&leader);
        handle.raft().set_low_disk_space(true);
        (handle.raft().status().purged_index.0 > 50).then_some(())
    })
    .await;
    let options = cluster.options[&away].clone();
    cluster.servers.insert(away.clone(), crate::single::restart(options.clone()).await);
    let back = cluster.handle(&away);
    back.read_revision().await.unwrap();
    let root = line(&options.client_urls[0], Some(token)).await;
    assert_eq!(get(&root, "a").await.unwrap().as_deref(), Some("99"));
    let anonymous = line(&options.client_urls[0], None).await;
    assert_eq!(error_of(&get(&anonymous, "a").await), NO_USER);
}
