//! Tests of repository access control and backup retention.

use std::collections::BTreeSet;

use apiserver::endpoint::Call;
use client::{
    volume_backups::{Backup, Catalog},
    volume_tasks::{Action, Mode, Phase, Spec, VolumeTask},
};
use futures::TryStreamExt as _;
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

use crate::{
    backup::{Key, Options, hex},
    volumes::{
        Error, Repositories as _,
        endpoint::{
            self,
            Grant::{Append, Read},
        },
        plan::{DAY, expire},
        storage::Storage,
    },
};

#[test]
fn only_an_unfinished_task_grants_access_and_only_to_its_node() {
    let task = |action| {
        VolumeTask::new("t".into(), Spec { node_name: "a".into(), volume: "w".into(), epoch: 0, action })
    };
    let grants = |task: &VolumeTask| {
        [("a", "w"), ("a", "v"), ("b", "w")].map(|(node, name)| endpoint::grant(task, node, name))
    };
    let mut backup = task(Action::Backup { mode: Mode::Live });
    assert_eq!(grants(&backup), [Some(Append), None, None]);
    assert_eq!(grants(&task(super::restore("s"))), [None, Some(Read), None]);
    assert_eq!(grants(&task(Action::Retire { keep: true })), [None; 3]);
    backup.status.phase = Phase::Failed;
    assert_eq!(grants(&backup), [None; 3]);
}

#[tokio::test]
async fn a_node_can_neither_change_nor_delete_a_backup() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { location: dir.path().display().to_string(), ..Options::default() };
    let (storage, id) = (Storage::new(options, dir.path().to_owned()), hex(&Sha256::digest("good")));
    for (grant, method, path, body, code) in [
        (Append, "POST", "keys/ID", "good", 200),
        (Append, "POST", "", "", 200),
        (Append, "HEAD", "keys/ID", "", 404),
        (Append, "POST", "config", "good", 200),
        (Append, "POST", "config", "evil", 403),
        (Append, "POST", "", "", 403),
        (Append, "POST", "keys/ID", "good", 403),
        (Read, "POST", "data/ID", "good", 403),
        (Append, "POST", "data/ID", "good", 200),
        (Append, "POST", "data/ID", "evil", 400),
        (Append, "DELETE", "data/ID", "", 403),
        (Append, "POST", "snapshots/ID", "good", 200),
        (Append, "DELETE", "snapshots/ID", "", 403),
        (Append, "DELETE", "locks/ID", "", 200),
        (Append, "DELETE", "locks/../config", "", 404),
        (Append, "POST", "kontiki.json", "{}", 404),
        (Read, "GET", "data/ID", "", 200),
        (Read, "GET", "../v/config", "", 404),
    ] {
        let call = Call {
            caller: registry::Caller::new("node", &[]),
            method: method.parse().unwrap(),
            path: path.replace("ID", &id),
            query: Default::default(),
            headers: Default::default(),
            extensions: Default::default(),
            body: body.into(),
        };
        let result = endpoint::execute(&storage, grant, "v", &call.path, &call).await;
        assert_eq!(result.map_or_else(|status| status.code, |_| 200), code, "{method} {path}");
    }
    assert_eq!(storage.list("v/data").await.unwrap().len(), 1);
    assert!(matches!(storage.catalog("v").await, Err(Error::NoCatalog)));
}

#[tokio::test]
async fn a_range_of_a_file_is_read_in_chunks() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { location: dir.path().display().to_string(), ..Options::default() };
    let (storage, content) = (Storage::new(options, dir.path().to_owned()), b"1234567".repeat(100_000));
    storage.write("v/pack", content.clone().into()).await.unwrap();
    for (header, expected, count) in [("bytes=1-2", 1..3, 1), ("bytes=2-", 2..700_000, 2)] {
        let range = endpoint::parse_range(&header.parse().unwrap()).unwrap();
        let part = storage.stream("v/pack", range).await.unwrap().unwrap();
        let chunks: Vec<_> = part.chunks.try_collect().await.unwrap();
        assert_eq!((&part.range, chunks.len()), (&expected, count));
        assert!(chunks.concat() == content[expected.start as usize..expected.end as usize], "{header}");
    }
}

#[tokio::test]
async fn a_range_of_an_object_is_forwarded_before_all_of_it_has_arrived() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("keys"), "aws_access_key_id=a\naws_secret_access_key=s").unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let options = Options {
        location: "s3://bucket".into(),
        s3_endpoint: Some(format!("http://{}", listener.local_addr().unwrap())),
        s3_credentials_file: Some(dir.path().join("keys")),
        ..Options::default()
    };
    let storage = Storage::new(options, dir.path().to_owned());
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
async fn locks_expire_by_the_clock_of_the_location() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { location: dir.path().display().to_string(), ..Options::default() };
    let (storage, repository) = (Storage::new(options, dir.path().to_owned()), dir.path().join("volumes/v"));
    let [stale, held] = ["0", "1"].map(|digit| repository.join("locks").join(digit.repeat(64)));
    std::fs::create_dir_all(repository.join("locks")).unwrap();
    for (path, seconds) in [(&stale, 0), (&held, 3500), (&repository.join("kontiki.json"), 3600)] {
        let time = std::time::UNIX_EPOCH + std::time::Duration::from_secs(seconds);
        std::fs::File::create(path).unwrap().set_modified(time).unwrap();
    }
    storage.unlock("v").await.unwrap();
    assert_eq!((stale.exists(), held.exists()), (false, true));
}

#[tokio::test]
async fn a_modified_or_copied_catalog_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("backup.key"), Key::generate().to_string()).unwrap();
    let options = Options { location: dir.path().display().to_string(), ..Options::default() };
    let storage = Storage::new(options, dir.path().to_owned());
    let catalog = Catalog { node: "good".into(), ..Catalog::default() };
    storage.set_catalog("v", &catalog).await.unwrap();
    assert_eq!(storage.catalog("v").await.unwrap(), Some(catalog));
    let text = std::fs::read_to_string(dir.path().join("volumes/v/kontiki.json")).unwrap();
    for (volume, forged) in
        [("v", text.replace("good", "evil")), ("v", text.replace("mac", "x")), ("w", text)]
    {
        storage.write(&format!("{volume}/kontiki.json"), forged.into()).await.unwrap();
        assert!(matches!(storage.catalog(volume).await, Err(Error::ForgedCatalog)));
    }
}

#[test]
fn retention_thins_old_backups_and_keeps_pinned_ones() {
    let at = |time: i64| Backup { snapshot: time.to_string(), time, bytes: 0 };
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

#[tokio::test]
async fn pruning_deletes_only_the_data_of_forgotten_snapshots() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("backup.key"), Key::generate().to_string()).unwrap();
    let options = Options { location: dir.path().display().to_string(), ..Options::default() };
    let storage = Storage::new(options, dir.path().to_owned());
    let restic = async |arguments: &[&str]| {
        let output = storage.restic("v").await.unwrap().args(arguments).current_dir(&dir).output().await;
        let output = output.expect("`make test` installs restic");
        assert!(output.status.success(), "{output:?}");
    };
    let packs = async || -> BTreeSet<String> {
        storage.list("v/data").await.unwrap().into_iter().map(|entry| entry.name).collect()
    };
    let back_up = async |name: &str| {
        std::fs::write(dir.path().join(name), name).unwrap();
        restic(&["backup", name]).await;
        (storage.snapshots("v").await.unwrap(), packs().await)
    };
    restic(&["init"]).await;
    let (expired, expired_packs) = back_up("old").await;
    let (_, all_packs) = back_up("new").await;
    assert!(!expired_packs.is_empty() && expired_packs != all_packs);

    storage.forget("v", &expired[0]).await.unwrap();
    storage.prune("v").await.unwrap();
    assert_eq!(packs().await, &all_packs - &expired_packs);
    let failed = storage.prune("missing").await;
    assert!(matches!(&failed, Err(Error::Prune(why)) if why.contains("volumes/missing")), "{failed:?}");
}
