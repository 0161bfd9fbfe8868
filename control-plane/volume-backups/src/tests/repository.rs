//! Tests of repository access, limits, checks and retention.

use std::{collections::BTreeSet, path::Path};

use apiserver::endpoint::Call;
use client::volume_tasks::{Action, Mode, Phase, Spec, VolumeTask};
use futures::TryStreamExt as _;
use operations::backup::{self, Key, Options, hex};
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};

use crate::{
    Backup, Catalog, Error, Files, Repositories as _,
    endpoint::{
        self,
        Grant::{Append, Read},
    },
    location::plan::{Space, cleanup, drop_damaged, expire, sample},
    objects::DAY,
    quota::Quotas,
    resources::{BackupLocation, LocationSpec},
    storage::{Server, Storage},
};

pub(super) const APPEND: endpoint::Grant = Append(String::new());

fn server(dir: &Path, name: &str) -> Server {
    Server { name: name.into(), data_dir: dir.into(), pki_dir: dir.into(), has_location: true }
}

/// Opens `dir` as both the location and the data directory, with a new backup key.
pub(super) fn open(dir: &Path, name: &str) -> Storage {
    std::fs::write(dir.join("backup.key"), operations::pki::new_backup_key()).unwrap();
    let mut options = Options::default();
    options.location = dir.display().to_string();
    Storage::new(options, server(dir, name))
}

/// Sends a node's request to the repository `v`, and returns the status code.
pub(super) async fn request(
    storage: &Storage,
    grant: &endpoint::Grant,
    method: &str,
    path: &str,
    body: &[u8],
) -> u16 {
    let call = Call {
        caller: registry::Caller::new("node", &[]),
        method: method.parse().unwrap(),
        path: path.into(),
        query: Default::default(),
        headers: Default::default(),
        extensions: Default::default(),
        body: body.to_vec().into(),
    };
    let result = endpoint::execute(storage, &Quotas::default(), grant, "v", path, &call).await;
    result.map_or_else(|status| status.code, |_| 200)
}

#[test]
fn only_an_unfinished_task_grants_access_and_only_to_its_node() {
    let task = |action| {
        VolumeTask::new(
            "t".into(),
            Spec { node_name: "a".into(), volume: "w".into(), epoch: 0, action, cores: 0 },
        )
    };
    let grants = |task: &VolumeTask| {
        [("a", "w"), ("a", "v"), ("b", "w")].map(|(node, name)| endpoint::grant(task, node, name))
    };
    let mut backup = task(Action::Backup { mode: Mode::Live });
    assert_eq!(grants(&backup), [Some(APPEND), None, None]);
    assert_eq!(
        grants(&task(Action::Restore { repository: "v".into(), snapshot: "s".into() })),
        [None, Some(Read), None]
    );
    assert_eq!(grants(&task(Action::Retire { keep: true })), [None, None, None]);
    backup.status.phase = Phase::Failed;
    assert_eq!(grants(&backup), [None, None, None]);
}

#[tokio::test]
async fn a_node_can_neither_change_nor_delete_a_backup() {
    const GOOD: &str = "good";
    let dir = tempfile::tempdir().unwrap();
    let (storage, id) = (open(dir.path(), "a"), hex(&Sha256::digest(GOOD)));
    storage.set_catalog("v", &Catalog::default()).await.unwrap();
    storage.write(&format!("v/data/{}/{id}", &id[..2]), GOOD.into()).await.unwrap();
    for (grant, method, path, body, code) in [
        (APPEND, "POST", "keys/ID", GOOD, 200),
        (APPEND, "POST", "", "", 200),
        (APPEND, "HEAD", "keys/ID", "", 404),
        (APPEND, "POST", "config", GOOD, 200),
        (APPEND, "POST", "config", "evil", 403),
        (APPEND, "POST", "", "", 403),
        (APPEND, "POST", "keys/ID", GOOD, 403),
        (Read, "POST", "data/ID", GOOD, 403),
        (APPEND, "POST", "data/ID", "evil", 400),
        (APPEND, "DELETE", "data/ID", "", 403),
        (APPEND, "DELETE", "snapshots/ID", "", 403),
        (APPEND, "DELETE", "locks/ID", "", 200),
        (APPEND, "DELETE", "locks/../config", "", 404),
        (APPEND, "POST", "kontiki.json", "{}", 404),
        (Read, "GET", "data/ID", "", 200),
        (Read, "GET", "../v/config", "", 404),
    ] {
        let found = request(&storage, &grant, method, &path.replace("ID", &id), body.as_bytes()).await;
        assert_eq!(found, code, "{method} {path}");
    }
    assert_eq!(storage.list("v/data").await.unwrap().len(), 1);
}

#[tokio::test]
async fn a_former_leader_does_not_offer_the_repository_on_its_own_disk() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path(), "a");
    storage.set_catalog("v", &Catalog::default()).await.unwrap();
    let own = storage.create_id().await.unwrap();
    for (current, is_offered) in [(own.as_str(), true), ("", true), ("other", false)] {
        assert_eq!(endpoint::password(&storage, "v", current).await.is_ok(), is_offered, "{current}");
    }
}

#[tokio::test]
async fn a_range_of_a_file_is_read_in_chunks() {
    let dir = tempfile::tempdir().unwrap();
    let (storage, content) = (open(dir.path(), "a"), b"1234567".repeat(100_000));
    storage.write("v/pack", content.clone().into()).await.unwrap();
    for (header, expected, count) in [("bytes=1-2", 1..3, 1), ("bytes=2-", 2..700_000, 2)] {
        let range = endpoint::parse_range(&header.parse().unwrap()).unwrap();
        let part = storage.stream("v/pack", range).await.unwrap().unwrap();
        let chunks: Vec<_> = part.chunks.try_collect().await.unwrap();
        assert_eq!((&part.range, chunks.len()), (&expected, count));
        assert!(chunks.concat() == content[expected.start as usize..expected.end as usize], "{header}");
    }
}

/// Opens a bucket whose requests arrive at the listener.
async fn open_bucket(dir: &Path) -> (Storage, tokio::net::TcpListener) {
    std::fs::write(dir.join("keys"), "aws_access_key_id=a\naws_secret_access_key=s").unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut options = Options::default();
    options.location = "s3://bucket".into();
    options.s3_endpoint = Some(format!("http://{}", listener.local_addr().unwrap()));
    options.s3_credentials_file = Some(dir.join("keys"));
    (Storage::new(options, server(dir, "a")), listener)
}

#[tokio::test]
async fn a_range_of_an_object_is_forwarded_before_all_of_it_has_arrived() {
    let dir = tempfile::tempdir().unwrap();
    let (storage, listener) = open_bucket(dir.path()).await;
    let respond = async {
        let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
        while !lines.next_line().await.unwrap().unwrap().is_empty() {}
        let start = b"HTTP/1.1 206 OK\r\ncontent-length: 2\r\ncontent-range: bytes 1-2/3\r\n\r\na";
        lines.get_mut().write_all(start).await.unwrap();
        lines.into_inner()
    };
    let (part, mut server) = tokio::join!(storage.stream("v/pack", 1..9), respond);
    let mut part = part.unwrap().unwrap();
    assert_eq!((part.range, part.chunks.try_next().await.unwrap()), (1..3, Some("a".into())));
    server.write_all(b"b").await.unwrap();
    assert_eq!(part.chunks.try_collect::<Vec<_>>().await.unwrap(), ["b"]);
}

#[tokio::test]
async fn only_stale_locks_of_other_processes_are_removed() {
    let dir = tempfile::tempdir().unwrap();
    let (storage, repository) = (open(dir.path(), "a"), dir.path().join("volumes/v"));
    let [stale, held] = ["0", "1"].map(|digit| repository.join("locks").join(digit.repeat(64)));
    std::fs::create_dir_all(repository.join("locks")).unwrap();
    for (path, seconds) in [(&stale, 3600), (&held, 100)] {
        let time = std::time::SystemTime::now() - std::time::Duration::from_secs(seconds);
        std::fs::File::create(path).unwrap().set_modified(time).unwrap();
    }
    storage.unlock("v").await.unwrap();
    assert_eq!((stale.exists(), held.exists()), (false, true));
}

#[tokio::test]
async fn locks_expire_by_the_clock_of_the_location() {
    let dir = tempfile::tempdir().unwrap();
    let (storage, listener) = open_bucket(dir.path()).await;
    let [stale, held] = ["0", "1"].map(|digit| format!("volumes/v/locks/{}", digit.repeat(64)));
    let locks = [(&stale, "00"), (&held, "58")].map(|(key, minute)| {
        let time = format!("<LastModified>1970-01-01T00:{minute}:00Z</LastModified>");
        format!("<Contents><Key>{key}</Key><Size>0</Size>{time}</Contents>")
    });
    let headers = "connection: close\r\netag: e\r\nlast-modified: Thu, 01 Jan 1970 01:00:00 GMT";
    // Only a deletion names a lock.
    let mut requests = String::new();
    let serve = async {
        loop {
            let (mut stream, mut head) = (BufReader::new(listener.accept().await.unwrap().0), String::new());
            while stream.read_line(&mut head).await.unwrap() > 2 {}
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            (&mut stream).take(length.unwrap_or(0)).read_to_string(&mut head).await.unwrap();
            requests += &head;
            let body = match head.split(' ').next() {
                Some("GET") if head.contains("node-locks") => "<ListBucketResult/>".to_owned(),
                Some("GET") => format!("<ListBucketResult>{}</ListBucketResult>", locks.concat()),
                Some("POST") => "<DeleteResult><Deleted><Key>k</Key></Deleted></DeleteResult>".to_owned(),
                _ => String::new(),
            };
            let reply =
                format!("HTTP/1.1 200 OK\r\n{headers}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            stream.write_all(reply.as_bytes()).await.unwrap();
        }
    };
    tokio::select! {
        result = storage.unlock("v") => result.unwrap(),
        () = serve => {}
    }
    assert_eq!((requests.contains(&stale), requests.contains(&held)), (true, false));
}

#[tokio::test]
async fn a_modified_or_copied_catalog_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path(), "a");
    let catalog = Catalog { node: "good".into(), ..Catalog::default() };
    storage.set_catalog("v", &catalog).await.unwrap();
    assert_eq!(storage.catalog("v").await.unwrap(), Some(catalog));
    let text = std::fs::read_to_string(dir.path().join("volumes/v/kontiki.json")).unwrap();
    for (volume, forged) in
        [("v", text.replace("good", "evil")), ("v", text.replace("\"mac", "\"x")), ("w", text)]
    {
        storage.write(&format!("{volume}/kontiki.json"), forged.into()).await.unwrap();
        assert!(matches!(storage.catalog(volume).await, Err(Error::ForgedCatalog(_))));
    }
}

#[test]
fn retention_thins_old_backups_and_keeps_pinned_ones() {
    let at = |time: i64| Backup { snapshot: time.to_string(), time, ..Backup::default() };
    let (mut backups, pinned) = (Vec::new(), BTreeSet::from(["900".to_owned()]));
    for time in (0..=10 * DAY).step_by(900) {
        backups.push(at(time));
        expire(&mut backups, &pinned, 3 * DAY);
    }
    assert_eq!(backups[..4], [900, 7 * DAY, 8 * DAY, 9 * DAY].map(at));
    assert_eq!(backups.len(), 3 + 23 + 5);
    backups.push(at(400 * DAY));
    expire(&mut backups, &pinned, 3 * DAY);
    assert!(backups.contains(&at(8 * DAY)), "one clock jump expires nothing");
    for time in (400 * DAY + 900..=404 * DAY).step_by(900) {
        backups.push(at(time));
        expire(&mut backups, &pinned, 3 * DAY);
        assert_eq!(backups.contains(&at(8 * DAY)), time <= 401 * DAY + 900, "{time}");
    }
}

#[test]
fn damaged_and_rejected_backups_do_not_displace_good_ones() {
    // One letter per day: good, damaged or rejected.
    for (before, after) in
        [("gggg", "123"), ("ggggrrdd", "1234567"), ("rrgg", "123"), ("dd", "01"), ("ddgd", "23")]
    {
        let backups = before.chars().zip(0..).map(|(kind, day)| Backup {
            snapshot: format!("{day}"),
            time: day * DAY,
            damaged: kind == 'd',
            rejected: kind == 'r',
            ..Backup::default()
        });
        let mut backups: Vec<Backup> = backups.collect();
        expire(&mut backups, &BTreeSet::new(), DAY);
        drop_damaged(&mut backups, false);
        assert_eq!(backups.into_iter().map(|backup| backup.snapshot).collect::<String>(), after, "{before}");
    }
}

#[test]
fn damaged_backups_are_dropped_early_only_for_lack_of_space() {
    for (room, has_leftovers, expected) in
        [(None, true, false), (Some(5), false, false), (Some(5), true, true), (Some(0), false, true)]
    {
        let backups = vec![Backup { damaged: true, bytes: 10, ..Backup::default() }];
        let catalog = Catalog { backups, has_leftovers, ..Catalog::default() };
        assert_eq!(cleanup(&catalog, room, true, DAY).drops_damaged, expected, "{room:?}");
        for is_live in [false, true] {
            let dropped = drop_damaged(
                &mut catalog.backups.clone(),
                cleanup(&catalog, room, is_live, DAY).drops_newest,
            );
            assert_eq!(!dropped.is_empty(), expected && has_leftovers && is_live, "{room:?}");
        }
    }
}

#[test]
fn consecutive_samples_cover_every_file_once() {
    let files: Files = (0..100_u8).map(|n| (hex(&Sha256::digest([n])), 16 << 20)).collect();
    let samples: Vec<Files> = (1000..1064).map(|round| sample(files.clone(), round)).collect();
    assert_eq!(samples.iter().map(Files::len).sum::<usize>(), files.len());
    assert!(samples.iter().all(|sample| sample.len() < 10));
    assert_eq!(samples.into_iter().flatten().collect::<Files>(), files);
}

#[test]
fn a_namespace_leaves_room_for_others_and_for_cluster_backups() {
    let space = |used: u64| Space {
        limits: LocationSpec::default(),
        available_bytes: Some(1000 - used),
        used_bytes: [("evil".to_owned(), used)].into(),
    };
    assert_eq!(space(0).room("evil").unwrap(), Some(675));
    assert!(matches!(space(675).room("evil"), Err(Error::OverQuota(_))));
    assert_eq!(space(675).room("shop").unwrap(), Some(168));
    assert!(matches!(space(900).room("shop"), Err(Error::Full)));
    let mut bucket = Space { available_bytes: None, ..space(900) };
    assert_eq!(bucket.room("evil").unwrap(), None);
    bucket.limits.bytes_per_namespace = serde_json::from_str("\"1Ki\"").unwrap();
    assert_eq!(bucket.room("evil").unwrap(), Some(124));
}

#[tokio::test]
async fn concurrent_uploads_share_the_room_of_their_namespace() {
    let dir = tempfile::tempdir().unwrap();
    let (storage, quotas) = (open(dir.path(), "a"), Quotas::default());
    for (volume, claim, reserve_bytes, expected) in [
        ("u", "a/u", 0, 200),
        ("v", "a/v", 0, 200),
        ("w", "b/w", 0, 200),
        ("u", "a/u", 0, 403),
        ("x", "c/x", 1 << 60, 403),
    ] {
        let catalog =
            Catalog { claim: claim.into(), bytes_max: Some(25_000), reserve_bytes, ..Catalog::default() };
        storage.set_catalog(volume, &catalog).await.unwrap();
        let result = quotas.charge(&storage, volume, "task", 10_000).await;
        assert_eq!(result.map_or_else(|error| api::Status::from(error).code, |()| 200), expected, "{volume}");
    }
    assert!(quotas.refusal("u", "task").contains("namespace a") && quotas.refusal("u", "next").is_empty());
    quotas.charge(&storage, "v", "task", 15_000).await.unwrap();
}

#[tokio::test]
async fn the_mac_ignores_the_order_of_fields() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path(), "a");
    let key = Key::of_cluster(dir.path()).unwrap();
    let signed = r#"{"epoch":2,"later":1,"node":"a: b"}"#;
    let catalog = "{\n    \"node\": \"a: b\",\n    \"later\": 1,\n    \"epoch\": 2\n  }";
    let file = format!("{{\"catalog\": {catalog}, \"mac\": \"{}\"}}", key.catalog_mac("v", signed));
    storage.write("v/kontiki.json", file.into()).await.unwrap();
    assert_eq!(storage.catalog("v").await.unwrap().unwrap().epoch, 2);
    storage.set_catalog("v", &Catalog::default()).await.unwrap();
    let file = storage.read("v/kontiki.json").await.unwrap().unwrap();
    let file: serde_json::Value = serde_json::from_slice(&file).unwrap();
    assert_eq!(file["mac"], key.catalog_mac("v", &api::json::canonical(&file["catalog"])));
}

#[tokio::test]
async fn a_local_directory_is_remote_once_another_server_shares_it() {
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    for (name, expected) in [("a", false), ("a", false), ("b", true)] {
        let storage = open(dir.path(), name);
        storage.announce().await.unwrap();
        assert_eq!(storage.probe().await.unwrap().is_remote, expected);
    }
}

#[tokio::test]
async fn default_locations_are_shared_once_two_of_them_link_to_one_directory() {
    let dir = tempfile::tempdir().unwrap();
    let shared = dir.path().join("shared");
    std::fs::create_dir(&shared).unwrap();
    for (name, expected) in [("a", false), ("b", true)] {
        let link = dir.path().join(name);
        std::os::unix::fs::symlink(&shared, &link).unwrap();
        let mut options = Options::default();
        options.location = link.display().to_string();
        let storage = Storage::new(options, Server { has_location: false, ..server(dir.path(), name) });
        storage.announce().await.unwrap();
        assert_eq!(storage.probe().await.unwrap().is_shared, expected);
    }
}

#[tokio::test]
async fn a_probe_reports_a_failed_write() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path(), "a");
    // Permissions would not stop root, but a directory with the file's name does.
    let obstacle = dir.path().join("identity/servers").join(hex(&Sha256::digest("a")));
    std::fs::create_dir_all(&obstacle).unwrap();
    assert!(storage.probe().await.unwrap().write_error.is_some());
    std::fs::remove_dir(obstacle).unwrap();
    assert_eq!(storage.probe().await.unwrap().write_error, None);
}

#[tokio::test]
async fn cluster_backups_refuse_a_directory_only_while_its_identity_is_missing() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path(), "a");
    let is_usable = |location| backup::check_mounted(location, dir.path()).is_ok();
    assert!(is_usable(storage.url()));
    storage.create_id().await.unwrap();
    storage.probe().await.unwrap();
    storage.delete(backup::ID).await.unwrap();
    assert!(!is_usable(storage.url()) && is_usable("/another/location"));
    storage.create_id().await.unwrap();
    assert!(is_usable(storage.url()));
}

#[tokio::test]
async fn cluster_backups_refuse_the_mount_point_of_a_share_that_only_other_servers_have_seen() {
    for (suffix, is_remote, is_refused) in [("/other", true, false), ("", false, false), ("", true, true)] {
        let dir = tempfile::tempdir().unwrap();
        let storage = open(dir.path(), "a");
        let mut location = BackupLocation::default();
        location.status.url = format!("{}{suffix}", storage.url());
        location.status.conditions.set(BackupLocation::REACHABLE, true, "Checked", "");
        location.status.conditions.set(BackupLocation::REMOTE, is_remote, "Checked", "");
        assert_eq!(storage.expect_share(&location).await.unwrap(), is_refused);
        assert_eq!(backup::check_mounted(storage.url(), dir.path()).is_err(), is_refused);
    }
}

/// Runs restic with the current key, and returns its output.
pub(super) async fn restic(storage: &Storage, dir: &Path, arguments: &[&str]) -> Vec<u8> {
    let mut command = storage.restic("v", &Key::of_cluster(dir).unwrap()).await.unwrap();
    let output =
        command.args(arguments).current_dir(dir).output().await.expect("`make test` installs restic");
    assert!(output.status.success(), "{output:?}");
    output.stdout
}

/// Backs up a file, and returns the snapshot and the new packs, smallest first.
pub(super) async fn back_up(storage: &Storage, dir: &Path, name: &str) -> (String, Vec<String>) {
    std::fs::write(dir.join(name), name).unwrap();
    let before = storage.files("v").await.unwrap();
    restic(storage, dir, &["backup", "--force", name]).await;
    let mut new = storage.files("v").await.unwrap();
    new.retain(|file, _| !before.contains_key(file));
    let mut packs: Vec<String> = new.keys().filter(|file| file.starts_with("data/")).cloned().collect();
    packs.sort_by_key(|pack| new[pack]);
    (new.keys().find_map(|file| file.strip_prefix("snapshots/")).unwrap().to_owned(), packs)
}

#[tokio::test]
async fn after_a_key_change_pruning_deletes_only_the_data_of_forgotten_snapshots() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path(), "a");
    storage.set_catalog("v", &Catalog::default()).await.unwrap();
    restic(&storage, dir.path(), &["init"]).await;
    let (expired, _) = back_up(&storage, dir.path(), "old").await;

    let storage = open(dir.path(), "a");
    assert!(storage.catalog("v").await.unwrap().is_some());
    std::fs::remove_file(dir.path().join("backup-state/used-keys")).unwrap();
    assert!(storage.catalog("v").await.unwrap().is_some());
    let (_, mut kept) = back_up(&storage, dir.path(), "new").await;
    kept.sort();

    storage.forget("v", &expired).await.unwrap();
    storage.prune("v").await.unwrap();
    let files = storage.files("v").await.unwrap().into_keys();
    assert_eq!(files.filter(|file| file.starts_with("data/")).collect::<Vec<_>>(), kept);
    let failed = storage.prune("missing").await;
    assert!(
        matches!(&failed, Err(Error::ResticFailed(_, why)) if why.contains("volumes/missing")),
        "{failed:?}"
    );
    assert!(storage.is_indexed("missing", &expired).await.is_err(), "an error is not damage");
}

mod nightly {
    use super::*;

    #[tokio::test]
    async fn the_data_of_a_corrupt_pack_is_uploaded_again_after_a_repair() {
        let dir = tempfile::tempdir().unwrap();
        let storage = open(dir.path(), "a");
        restic(&storage, dir.path(), &["init"]).await;
        let (intact, _) = back_up(&storage, dir.path(), "intact").await;
        let (damaged, packs) = back_up(&storage, dir.path(), "damaged").await;
        // The first round corrupts the contents, and the second the tree.
        for pack in packs {
            assert!(!storage.is_corrupt("v", &pack).await.unwrap());
            storage.write(&format!("v/{pack}"), "rot".into()).await.unwrap();
            assert!(storage.is_corrupt("v", &pack).await.unwrap());
            storage.quarantine("v", &pack).await.unwrap();
            assert!(!storage.check("v").await.unwrap());
            storage.repair_index("v").await.unwrap();
            assert!(storage.is_indexed("v", &intact).await.unwrap());
            assert!(!storage.is_indexed("v", &damaged).await.unwrap());
        }
        let (new, _) = back_up(&storage, dir.path(), "damaged").await;
        assert!(storage.is_indexed("v", &new).await.unwrap());
        storage.forget("v", &damaged).await.unwrap();
        storage.prune("v").await.unwrap();
        assert!(storage.check("v").await.unwrap());
    }
}
