//! Tests members that use the memory engine with a data directory, alone and next to RocksDB.

use std::cell::Cell;
use std::sync::Arc;

use raft::disk::{Crash, SimDisk};
use store::{Dependencies, Error, Listeners, Options, Server, Sizes, StorageEngine};
use store_client::testing::{list, put};

use crate::cluster::{Cluster, put_with_retries, wait_until};
use crate::single::{quick, restart_with};

thread_local! {
    /// The engine that [`quick`] selects in the current test.
    pub static ENGINE: Cell<Option<StorageEngine>> = const { Cell::new(None) };
}

/// Runs tests of the calling module a second time, with the memory engine in place of RocksDB.
macro_rules! also_on_memory_engine {
    ($($test:ident,)*) => {
        mod memory_engine {
            $(#[test]
            fn $test() {
                crate::engines::ENGINE.set(Some(store::StorageEngine::Memory));
                super::$test();
            })*
        }
    };
}
pub(crate) use also_on_memory_engine;

/// A log that is purged after a few writes.
const SMALL_LOG: Sizes = Sizes {
    log_segment_bytes: 4 << 10,
    log_keep_bytes: 4 << 10,
    log_keep_absent_ms: 0,
    snapshot_bytes: 4 << 10,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_stays_with_the_engine_that_wrote_it() {
    use StorageEngine::{Memory, RocksDb};
    for (first, other, file) in [(None, Memory, "db-0"), (Some(Memory), RocksDb, "content")] {
        let scratch = tempfile::tempdir().unwrap();
        let start =
            |engine| Server::start(quick(Options::single(scratch.path())).configure(|it| it.engine = engine));
        let server = start(first).await.unwrap();
        put(&server.handle(), "k", "v").await;
        server.stop().await.unwrap();
        assert!(scratch.path().join("state").join(file).exists());

        let refused = start(Some(other)).await.unwrap_err();
        assert!(
            matches!(&refused, Error::Directory { detail, .. } if detail.contains("written by")),
            "{refused}"
        );
        assert_eq!(list(&start(None).await.unwrap().handle(), "", 0).await, ["k=v"]);
    }
}

/// The run includes the first start, several checkpoints and log purges, and the shutdown (invariant S2).
#[tokio::test(start_paused = true)]
async fn acknowledged_writes_survive_a_crash_at_every_disk_operation() {
    for step in 0.. {
        let scratch = tempfile::tempdir().unwrap();
        let options = quick(Options::single(scratch.path()))
            .configure(|it| (it.engine, it.snapshot_entries) = (Some(StorageEngine::Memory), 4));
        let start = |disk: &SimDisk| {
            let (disk, work) = (Arc::new(disk.clone()), raft::Work::Inline);
            let raft = raft::Environment { disk, work, ..raft::Environment::default() };
            let dependencies = Dependencies { raft, sizes: Some(SMALL_LOG), ..Dependencies::default() };
            Server::start_with(options.clone(), Listeners::default(), dependencies)
        };
        let (disk, mut acknowledged, mut is_complete) = (SimDisk::default(), Vec::new(), false);
        disk.crash_after(step);
        if let Ok(server) = start(&disk).await {
            for number in 10..26 {
                let (key, value) = (format!("k{number}"), "v".repeat(400));
                if server.handle().put(key.clone(), value.clone()).await.is_err() {
                    break;
                }
                acknowledged.push(format!("{key}={value}"));
            }
            let purged = server.handle().raft().status().purged_index;
            is_complete = server.stop().await.is_ok() && disk.operations() < step;
            assert!(!is_complete || (purged.0 > 4 && acknowledged.len() == 16), "{purged:?}");
        }
        for crash in [Crash::Nothing, Crash::Torn(step)] {
            let disk = disk.duplicate();
            disk.crash(crash);
            let server = start(&disk).await.unwrap_or_else(|error| panic!("{step}, {crash:?}: {error:?}"));
            let found = list(&server.handle(), "k", 0).await;
            assert!(found.starts_with(&acknowledged), "{step}, {crash:?}: {} keys", found.len());
            server.stop().await.unwrap();
        }
        if is_complete {
            return;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_with_either_engine_catch_up_from_a_snapshot() {
    let dependencies = Dependencies { sizes: Some(SMALL_LOG), ..Dependencies::default() };
    let mixed = |options: Options| {
        let engine = if options.name == "c" { StorageEngine::RocksDb } else { StorageEngine::Memory };
        options.configure(|it| (it.engine, it.snapshot_entries) = (Some(engine), 5))
    };
    let mut cluster = Cluster::start_on(mixed, dependencies.clone()).await;
    for absent in ["a", "c"] {
        put_with_retries(&cluster.handle(absent), absent, "before").await;
        let applied = cluster.handle(absent).raft().status().applied;
        cluster.stop(absent).await;
        wait_until("the others to purge their logs", async || {
            put_with_retries(&cluster.handle("b"), absent, &"after".repeat(200)).await;
            cluster
                .servers
                .values()
                .all(|server| server.handle().raft().status().purged_index.0 > applied.0 + 10)
        })
        .await;
        // The second start follows a crash, and depends on the installed snapshot.
        for _ in 0..2 {
            drop(cluster.servers.remove(absent));
            let server = restart_with(cluster.options[absent].clone(), dependencies.clone()).await;
            server.handle().ready().await.unwrap();
            cluster.servers.insert(absent.to_owned(), server);
            cluster.agree().await;
        }
    }
}
