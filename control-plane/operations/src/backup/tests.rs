//! In-process backup and restore tests.

use std::fs;

use k8s_openapi::api::{
    admissionregistration::v1::ValidatingWebhookConfiguration,
    coordination::v1::Lease,
    core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Secret},
};
use kontiki::ControlPlane;
use serde_json::{from_value, json};

use super::{
    restore::{Archive, Member, Pending},
    *,
};

async fn start(dir: &Path, name: &str) -> Result<ControlPlane, kontiki::Error> {
    let mut options = kontiki::backup::Options::default();
    (options.interval, options.retention) = (Duration::ZERO, 2);
    ControlPlane::builder()
        .data_dir(dir)
        .name(name)
        .without_scheduler()
        .without_controllers()
        .backups(options)
        .start()
        .await
}

async fn create_cluster(dir: &Path, name: &str) -> ControlPlane {
    crate::lineage::create(dir).unwrap();
    start(dir, name).await.unwrap()
}

pub(crate) async fn restore(archive: &str, key: &Key, dir: &Path) -> Result<Pending, Error> {
    let (archive, key, dir) = (archive.to_owned(), key.clone(), dir.to_owned());
    let restore = move || {
        let (location, name) = Location::of_archive(&archive, &Options::default())?;
        let member = Member { name: "new".to_owned(), peer_url: "http://127.0.0.1:0".to_owned() };
        Archive::open(&location, &name.unwrap(), &key)?.restore(&dir, member)
    };
    tokio::task::spawn_blocking(restore).await.unwrap()
}

async fn chosen(dir: &Path) -> Result<(String, Verified), Error> {
    let (backups, key) = (dir.join("backups"), Key::of_cluster(&dir.join("pki"))?);
    let location = move || Location::open(backups.to_str().unwrap(), &Options::default());
    tokio::task::spawn_blocking(move || choose(&location()?, &key, &|_| {})).await.unwrap()
}

async fn has_old_lease(server: &ControlPlane) -> bool {
    server.client().namespaced::<Lease>("kube-system").get_opt("kontiki-old").await.unwrap().is_some()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_snapshot_reports_the_reason_and_leaves_no_file() {
    let scratch = tempfile::tempdir().unwrap();
    let (dir, file) = (scratch.path().join("server"), scratch.path().join("snapshot"));
    let server = create_cluster(&dir, "server").await;
    let store = server.store().unwrap();
    // Write more than an export buffers, so that an unread snapshot stays in progress.
    for key in 0..8 {
        store.put(key.to_string(), vec![0_u8; 1 << 20]).await.unwrap();
    }
    while !is_served(&dir) {
        tokio::task::yield_now().await;
    }
    let unread: Vec<_> =
        std::iter::from_fn(|| store.maintenance().image_without_catching_up().ok()).collect();
    let refusal = save_snapshot(&dir, &file).await.unwrap_err().to_string();
    assert!(refusal.contains("already in progress"), "{refusal}");
    assert!(!file.exists());
    drop(unread);
    server.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_recovers_secrets_and_keys_without_overwriting() {
    let scratch = tempfile::tempdir().unwrap();
    let (old_dir, new_dir) = (scratch.path().join("old"), scratch.path().join("new"));
    let old = create_cluster(&old_dir, "old").await;
    let secret =
        serde_json::json!({"metadata": {"namespace": "default", "name": "kept"}, "stringData": {"a": "b"}});
    old.client().create(&serde_json::from_value::<Secret>(secret).unwrap()).await.unwrap();
    // Advance the revision well beyond that of a new cluster. Encrypted data does not compress, so the backup is also
    // large enough for a restore to start before it finds that the end is missing.
    for number in 0..50 {
        let more = serde_json::json!({"metadata": {"namespace": "default", "name": format!("s{number}")},
            "stringData": {"a": "b".repeat(4000)}});
        old.client().create(&serde_json::from_value::<Secret>(more).unwrap()).await.unwrap();
    }
    while !has_old_lease(&old).await {
        tokio::task::yield_now().await;
    }
    let share = scratch.path().join("share");
    let check_share = |dir: &Path| check_mounted(share.to_str().unwrap(), dir);
    crate::files::write_private(&share.join("identity/id"), b"id").unwrap();
    check_share(&old_dir).unwrap();
    let (first, _, completed) =
        (now(&old_dir).await.unwrap(), now(&old_dir).await.unwrap(), now(&old_dir).await.unwrap());
    assert!(!Path::new(&first.location).exists());
    assert_eq!(fs::read_dir(old_dir.join("backups")).unwrap().count(), 2);
    assert_eq!(status(&old_dir).unwrap().unwrap().last.as_ref(), Some(&completed));
    assert!(
        save_snapshot(&old_dir, &scratch.path().join("snap")).await.unwrap().revision >= completed.revision
    );
    let (key, ca) = (Key::of_cluster(&old_dir.join("pki")).unwrap(), old.pki().ca().to_owned());
    old.stop().await.unwrap();

    let refusal = restore(&completed.location, &key, &old_dir).await.err().unwrap().to_string();
    assert!(refusal.contains("overwrites nothing"), "{refusal}");
    let (whole, cut) = (fs::read(&completed.location).unwrap(), scratch.path().join("cut"));
    fs::write(&cut, &whole[..whole.len() - 20]).unwrap();
    assert!(matches!(restore(cut.to_str().unwrap(), &key, &new_dir).await, Err(Error::Damaged(_))));
    assert_eq!(fs::read_dir(&new_dir).unwrap().count(), 0);

    let pending = restore(&completed.location, &key, &new_dir).await.unwrap();
    assert!(start(&new_dir, "new").await.err().unwrap().to_string().contains("is incomplete"));
    pending.finish().unwrap();
    fs::remove_dir_all(&share).unwrap();
    assert!(matches!(check_share(&new_dir), Err(Error::Unmounted(..))), "the share was never mounted here");
    let new = start(&new_dir, "new").await.unwrap();
    assert_eq!(new.pki().ca(), ca);
    assert_eq!(
        new.client().namespaced::<Secret>("default").get("kept").await.unwrap().data.unwrap()["a"].0,
        b"b"
    );
    assert!(new.store().unwrap().revision().0 > completed.revision + 1_000_000_000);
    assert!(!has_old_lease(&new).await);
    let [before, after] = [&old_dir, &new_dir].map(|dir| crate::lineage::of(dir).unwrap());
    assert!(after.cluster == before.cluster && after.generation > before.generation);
    new.stop().await.unwrap();

    fs::remove_dir_all(new_dir.join("pki")).unwrap();
    assert!(start(&new_dir, "new").await.err().unwrap().to_string().contains("no keys"));
    assert!(!new_dir.join("pki").exists());

    fs::remove_dir_all(old_dir.join("store")).unwrap();
    // Force the creation of an empty cluster with the old keys.
    fs::remove_dir_all(old_dir.join(STATE)).unwrap();
    crate::lineage::forget(&old_dir).unwrap();
    let emptied = create_cluster(&old_dir, "old").await;
    for _ in 0..2 {
        now(&old_dir).await.unwrap();
    }
    assert!(Path::new(&completed.location).exists(), "backups of an empty store replace those with data");
    assert!(matches!(chosen(&old_dir).await, Err(Error::SeveralClusters(_))));
    emptied.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_cancels_pending_erasures_even_if_a_webhook_is_down() {
    let scratch = tempfile::tempdir().unwrap();
    let (old_dir, new_dir) = (scratch.path().join("old"), scratch.path().join("new"));
    let old = create_cluster(&old_dir, "old").await;
    let (client, size, modes) = (old.client(), json!({"storage": "1Gi"}), ["ReadWriteOnce"]);
    let cases = [("bound", "Delete"), ("released", "Retain"), ("ending", "Retain"), ("deleted", "Retain")];
    for (name, _) in cases {
        let claim = json!({"metadata": {"namespace": "default", "name": name, "finalizers": ["a.io/b"]},
            "spec": {"accessModes": modes, "resources": {"requests": size}}});
        let claim: PersistentVolumeClaim = client.create(&from_value(claim).unwrap()).await.unwrap();
        let uid = if name == "released" { "gone" } else { client::refs::uid(&claim) };
        let volume = json!({"metadata": {"name": name, "finalizers": ["a.io/b"]},
            "spec": {"accessModes": modes, "capacity": size, "hostPath": {"path": "/tmp/v"},
                "persistentVolumeReclaimPolicy": "Delete", "claimRef": {"namespace": "default", "name": name, "uid": uid}}});
        client.create::<PersistentVolume>(&from_value(volume).unwrap()).await.unwrap();
    }
    let deletion = client::DeleteParams::default();
    client.namespaced::<PersistentVolumeClaim>("default").delete_with("ending", &deletion).await.unwrap();
    client.all::<PersistentVolume>().delete_with("deleted", &deletion).await.unwrap();
    let node =
        json!({"metadata": {"name": "n", "annotations": {"removed-volume.kontiki.io/v": "", "other": ""}}});
    client.create::<Node>(&from_value(node).unwrap()).await.unwrap();
    let webhook = json!({"metadata": {"name": "down"}, "webhooks": [{"name": "down.a.io", "sideEffects": "None",
        "admissionReviewVersions": ["v1"], "clientConfig": {"url": "https://127.0.0.1:1"},
        "rules": [{"operations": ["*"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["nodes", "persistentvolumes"]}]}]});
    client.create::<ValidatingWebhookConfiguration>(&from_value(webhook).unwrap()).await.unwrap();
    let (completed, key) = (now(&old_dir).await.unwrap(), Key::of_cluster(&old_dir.join("pki")).unwrap());
    old.stop().await.unwrap();

    restore(&completed.location, &key, &new_dir).await.unwrap().finish().unwrap();
    let new = start(&new_dir, "new").await.unwrap();
    for (name, policy) in cases {
        let spec = new.client().all::<PersistentVolume>().get(name).await.unwrap().spec.unwrap();
        assert_eq!(spec.persistent_volume_reclaim_policy.unwrap(), policy, "{name}");
    }
    let annotations = new.client().all::<Node>().get("n").await.unwrap().metadata.annotations.unwrap();
    assert_eq!(annotations.keys().collect::<Vec<_>>(), ["other"]);
    new.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undecryptable_backup_is_kept_but_evicts_no_verified_one_and_is_not_chosen() {
    let scratch = tempfile::tempdir().unwrap();
    // Use a path that is too long for a Unix socket address.
    let dir = &scratch.path().join("d".repeat(100));
    let server = create_cluster(dir, "old").await;
    let token = json!({"metadata": {"namespace": "kube-system", "name": "bootstrap-token-abcdef"}});
    server.client().create::<Secret>(&from_value(token).unwrap()).await.unwrap();
    let (good, cut) = (now(dir).await.unwrap(), now(dir).await.unwrap());
    fs::File::options().write(true).open(&cut.location).unwrap().set_len(cut.bytes - 20).unwrap();

    let token = json!({"metadata": {"namespace": "kube-system", "name": "bootstrap-token-ghijkl"}});
    server.client().create::<Secret>(&from_value(token).unwrap()).await.unwrap();
    fs::write(dir.join("pki/encryption.yaml"), registry::encryption::new_configuration()).unwrap();
    for _ in 0..3 {
        let refused = now(dir).await.unwrap_err().to_string();
        assert!(refused.contains("cannot be decrypted"), "{refused}");
        assert!(dir.join("backups").join(status(dir).unwrap().unwrap().unverified.unwrap()).exists());
        assert_eq!(fs::read_dir(dir.join("backups")).unwrap().count(), 3);
    }
    server.stop().await.unwrap();

    let (name, verified) = chosen(dir).await.unwrap();
    assert!(good.location.ends_with(&name));
    assert_eq!(verified.join_tokens, ["abcdef"]);

    let (status, key) = (status(dir).unwrap().unwrap(), Key::of_cluster(&dir.join("pki")).unwrap());
    let inspect = move || {
        Location::open(&status.location, &Options::default())?.inspect(&status.unverified.unwrap(), &key)
    };
    let (content, undecryptable) = tokio::task::spawn_blocking(inspect).await.unwrap().unwrap();
    assert!(undecryptable.is_some());
    assert_eq!(content.join_tokens, ["abcdef", "ghijkl"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unverified_backup_outlives_the_next_verified_one_and_then_expires() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let server = create_cluster(dir, "old").await;
    let first = now(dir).await.unwrap();
    let secret = json!({"metadata": {"namespace": "default", "name": "only-copy"}});
    server.client().create::<Secret>(&from_value(secret).unwrap()).await.unwrap();
    let path = dir.join("pki/encryption.yaml");
    let keys = fs::read(&path).unwrap();
    fs::write(&path, registry::encryption::new_configuration()).unwrap();
    now(dir).await.unwrap_err();
    let unverified = dir.join("backups").join(status(dir).unwrap().unwrap().unverified.unwrap());

    fs::write(&path, keys).unwrap();
    for is_kept in [true, false] {
        now(dir).await.unwrap();
        assert_eq!([unverified.exists(), Path::new(&first.location).exists()], [is_kept; 2]);
    }
    server.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_probes_the_servers_of_later_backups_too() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let server = create_cluster(dir, "old").await;
    let before = now(dir).await.unwrap();
    let raft = server.store().unwrap().raft().clone();
    let (mut member, _) = raft.status().members.into_values().next().unwrap();
    (member.name, member.peer_url) = ("later".to_owned(), "https://127.0.0.1:1".to_owned());
    raft.add_learner(store::MemberId(7), member.clone()).await.unwrap();
    now(dir).await.unwrap();
    server.stop().await.unwrap();

    let (location, name) = Location::of_archive(&before.location, &Options::default()).unwrap();
    let (name, key) = (name.unwrap(), Key::of_cluster(&dir.join("pki")).unwrap());
    let archive = Archive::open(&location, &name, &key).unwrap();
    assert!(archive.old_servers.contains(&member.peer_url));

    for (year, is_later) in [(1999, false), (2999, true)] {
        let damaged = Entry::new(format!("{year}-01-01T00:00:00Z").parse().unwrap(), "other", &key, 1);
        fs::write(location.path_of(&damaged.name), "").unwrap();
        let mut archive = Archive::open(&location, &name, &key).unwrap();
        assert!(archive.old_servers.contains(&member.peer_url));
        // Another test may have taken the stopped server's port.
        archive.old_servers.clear();
        let checked = archive.check_old_servers(false).await;
        assert_eq!(matches!(checked, Err(Error::UnknownServers(_))), is_later, "{checked:?}");
        archive.check_old_servers(true).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_ignores_servers_that_left_before_its_backup() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let server = create_cluster(dir, "old").await;
    let (raft, id) = (server.store().unwrap().raft().clone(), store::MemberId(7));
    let (mut member, _) = raft.status().members.into_values().next().unwrap();
    (member.name, member.peer_url) = ("left".to_owned(), "https://127.0.0.1:1".to_owned());
    raft.add_learner(id, member.clone()).await.unwrap();
    let before = now(dir).await.unwrap();
    raft.remove(id).await.unwrap();
    // Backups are compared by revision, which a membership change does not advance.
    server.store().unwrap().put("key".to_owned(), vec![0_u8]).await.unwrap();
    let after = now(dir).await.unwrap();
    server.stop().await.unwrap();

    let key = Key::of_cluster(&dir.join("pki")).unwrap();
    for (backup, is_probed) in [(before, true), (after, false)] {
        let (location, name) = Location::of_archive(&backup.location, &Options::default()).unwrap();
        let archive = Archive::open(&location, &name.unwrap(), &key).unwrap();
        assert_eq!(archive.old_servers.contains(&member.peer_url), is_probed);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_server_without_a_raft_port_prevents_a_restore() {
    let (old, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    // No other test uses this IP address, so the port stays free.
    let listen = std::net::TcpListener::bind("127.0.78.1:0").unwrap().local_addr().unwrap();
    let builder = ControlPlane::builder()
        .generic()
        .without_controllers()
        .backups(kontiki::backup::Options::default())
        .configure(|options| options.listen = listen);
    let server = builder.clone().data_dir(old.path()).create_cluster().start().await.unwrap();
    while !is_served(old.path()) {
        tokio::task::yield_now().await;
    }
    let (backup, key) = (now(old.path()).await.unwrap(), server.admin().unwrap().backup_key().unwrap());
    let builder = builder.data_dir(new.path());
    let refusal = client::error::chain(&builder.restore(&backup.location, &key, false).await.unwrap_err());
    assert!(refusal.contains(&format!("{listen} is still running")), "{refusal}");
    server.stop().await.unwrap();
    builder.restore(&backup.location, &key, false).await.unwrap();
}
