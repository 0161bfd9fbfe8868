//! Storage and size limits for members that keep their data in memory.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use raft::disk::{Disk, File};
use store_client::past::Rule;

use crate::Error;
use crate::engine::{StorageEngine, memory::MemoryEngine};
use crate::limits::{
    CHECKPOINTED_QUOTA_BYTES_DEFAULT_MAX, IN_MEMORY_QUOTA_BYTES_MIN, IN_MEMORY_QUOTA_DIVISOR, IN_MEMORY_SIZES,
};
use crate::member::Dependencies;
use crate::options::Options;

/// The state and the log of an in-memory member. Clones share them; see [`Dependencies::memory`].
#[derive(Clone)]
pub struct Memory {
    /// The root of all paths on `disk`.
    directory: PathBuf,
    engine: MemoryEngine,
    disk: Arc<MemoryDisk>,
}

impl Default for Memory {
    fn default() -> Self {
        let directory = std::env::temp_dir().join(format!("kontiki-{:032x}", rand::random::<u128>()));
        Self { directory, engine: MemoryEngine::volatile(), disk: Arc::default() }
    }
}

/// Configures in-memory storage for the state and the log.
pub fn prepare(options: &mut Options, dependencies: &mut Dependencies) -> Result<Scratch, Error> {
    if options.backup_dir.is_some() {
        let detail = "an in-memory member does not support scheduled backups".to_owned();
        return Err(Error::Options { option: "backup_dir", detail });
    }
    let Memory { directory, engine, disk } = dependencies.memory.take().unwrap_or_default();
    let scratch = Scratch::create(directory)?;
    options.data_dir.clone_from(&scratch.0);
    dependencies.engine = Some(Arc::new(engine));
    dependencies.raft.disk = disk;
    // Run work inline, because there is no disk I/O to block on. Disable the periodic hash check, which would
    // sleep on the calling thread and exists to detect disk corruption.
    dependencies.raft.work = raft::Work::Inline;
    options.hash_check_interval_s = 0;
    dependencies.sizes.get_or_insert(IN_MEMORY_SIZES);
    options.engine = Some(StorageEngine::Memory);
    Ok(scratch)
}

/// Completes the options that bound the memory engine's size, with or without a data directory.
pub fn set_limits(options: &mut Options) {
    if options.in_memory_quota_bytes == 0 {
        let max = if options.in_memory { u64::MAX } else { CHECKPOINTED_QUOTA_BYTES_DEFAULT_MAX };
        let share = crate::process::memory::bytes_max() as u64 / IN_MEMORY_QUOTA_DIVISOR;
        options.in_memory_quota_bytes = share.clamp(IN_MEMORY_QUOTA_BYTES_MIN, max);
    }
    if options.history_window_s > 0 && options.history_retention.rules.is_empty() {
        // This rule retains no more than the window does, but the history budget applies only with a rule.
        options
            .history_retention
            .rules
            .push(Rule { prefix: String::new(), seconds: options.history_window_s });
    }
}

/// A private temporary directory, removed on drop. It is needed because Raft transfers snapshots as files,
/// and is used only while a lagging member catches up.
pub struct Scratch(PathBuf);

impl Scratch {
    fn create(path: PathBuf) -> Result<Self, Error> {
        match DirBuilder::new().mode(0o700).create(&path) {
            Ok(()) => Ok(Self(path)),
            Err(error) => Err(Error::Directory { path, detail: error.to_string() }),
        }
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            tracing::debug!(%error, "the directory for snapshots could not be removed");
        }
    }
}

/// In-memory storage for the log files. Unlike the simulated disk, it keeps a single copy of each file and
/// frees deleted files.
#[derive(Default)]
struct MemoryDisk(Mutex<BTreeMap<PathBuf, Arc<MemoryFile>>>);

#[derive(Default)]
struct MemoryFile(Mutex<Vec<u8>>);

impl Disk for MemoryDisk {
    fn create_dir(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        let files = self.0.lock();
        let inside = files.keys().filter(|path| path.parent() == Some(directory));
        Ok(inside.filter_map(|path| Some(path.file_name()?.to_string_lossy().into_owned())).collect())
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let file = Arc::new(MemoryFile::default());
        self.0.lock().insert(path.to_owned(), Arc::clone(&file));
        Ok(file)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let file: Arc<MemoryFile> = self.0.lock().get(path).cloned().ok_or(io::ErrorKind::NotFound)?;
        Ok(file)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut files = self.0.lock();
        let file = files.remove(from).ok_or(io::ErrorKind::NotFound)?;
        files.insert(to.to_owned(), file);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.lock().remove(path).ok_or(io::ErrorKind::NotFound)?;
        Ok(())
    }

    fn sync_dir(&self, _directory: &Path) -> io::Result<()> {
        Ok(())
    }

    fn lock(&self, _path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        Ok(Box::new(()))
    }

    fn free_bytes(&self, _directory: &Path) -> io::Result<u64> {
        Ok(u64::MAX)
    }
}

impl File for MemoryFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.lock().len() as u64)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let content = self.0.lock();
        let rest = content.get(offset as usize..).unwrap_or_default();
        let length = rest.len().min(buffer.len());
        buffer[..length].copy_from_slice(&rest[..length]);
        Ok(length)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.preallocate(offset + bytes.len() as u64)?;
        self.0.lock()[offset as usize..][..bytes.len()].copy_from_slice(bytes);
        Ok(())
    }

    fn preallocate(&self, size: u64) -> io::Result<()> {
        let mut content = self.0.lock();
        let size = content.len().max(size as usize);
        content.resize(size, 0);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use store_client::{Kv, LeaseId, Op, Txn};
    use tokio::time::sleep;

    use super::*;
    use crate::{Listeners, LockError, Server};

    /// Starts a member with the smallest quota, with or without a data directory.
    async fn start(
        directory: Option<&Path>,
        memory: &Memory,
        configure: impl FnOnce(&mut Options),
    ) -> Server {
        let options = directory.map_or_else(Options::in_memory, Options::single).configure(|it| {
            (it.engine, it.in_memory_quota_bytes) = (Some(StorageEngine::Memory), IN_MEMORY_QUOTA_BYTES_MIN);
            it.free_bytes_min = 0;
        });
        // A writer thread would let paused time run ahead of it.
        let raft = raft::Environment { work: raft::Work::Inline, ..raft::Environment::default() };
        let dependencies = Dependencies { raft, memory: Some(memory.clone()), ..Dependencies::default() };
        Server::start_with(options.configure(configure), Listeners::default(), dependencies).await.unwrap()
    }

    fn log_bytes(memory: &Memory) -> u64 {
        memory.disk.0.lock().values().map(|file| file.size().unwrap()).sum()
    }

    #[tokio::test(start_paused = true)]
    async fn the_log_is_bounded_even_if_commands_change_nothing() {
        let memory = Memory::default();
        let member = start(None, &memory, |_| {}).await;
        let store = member.handle();
        // The quota does not see these commands, because their put never runs.
        let txn = Txn { failure: vec![Op::put("key", vec![7; 1 << 20])], ..Txn::default() };
        for _ in 0..64 {
            store.txn(txn.clone()).await.unwrap();
            sleep(Duration::from_millis(10)).await;
            let bytes = log_bytes(&memory);
            assert!(bytes < 2 * IN_MEMORY_SIZES.log_keep_bytes, "{bytes}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_member_in_memory_fills_many_segments_and_has_no_directory() {
        let server = Server::start(Options::in_memory()).await.unwrap();
        let member = server.handle();
        let mut revisions = Vec::new();
        for _ in 0..24 {
            let put = Op::put("key", vec![7_u8; 300_000]);
            revisions
                .push(member.txn(Txn { success: vec![put], ..Txn::default() }).await.unwrap().revision.0);
        }
        assert_eq!(revisions[23] - revisions[0], 23);
        assert!(!member.options().data_dir.exists());
        server.stop().await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn overwriting_a_key_needs_bounded_memory_and_is_never_refused() {
        for (in_memory_quota_bytes, bytes_max) in [(0, 140 << 20), (IN_MEMORY_QUOTA_BYTES_MIN, 48 << 20)] {
            let server =
                Server::start(Options { in_memory_quota_bytes, ..Options::in_memory() }).await.unwrap();
            let member = server.handle();
            for _ in 0..200 {
                member.put("key", vec![7; 1 << 20]).await.unwrap();
                sleep(Duration::from_millis(500)).await;
                assert!(member.machine().engine().size_bytes() < bytes_max, "{in_memory_quota_bytes}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn every_retention_setting_bounds_memory_or_refuses_puts() {
        // (history window, revisions, prefix of a rule, whether the client compacts, whether puts are refused)
        for setting @ (window_s, revisions, prefix, compacts, refuses) in [
            (14_400, 0, None, false, false),
            (14_400, 0, None, true, false),
            (14_400, 0, Some("key"), false, false),
            (14_400, 0, Some("other"), false, false),
            (0, 10, None, false, false),
            (0, 0, Some("key"), true, false),
            (0, 1000, None, false, true),
            (0, 0, None, false, true),
        ] {
            for directory in [None, Some(tempfile::tempdir().unwrap())] {
                let memory = Memory::default();
                let server = start(directory.as_ref().map(|it| it.path()), &memory, |it| {
                    (it.history_window_s, it.history_revisions) = (window_s, revisions);
                    let rule = prefix.map(|prefix| Rule { prefix: prefix.to_owned(), seconds: 86_400 });
                    it.history_retention.rules.extend(rule);
                });
                let server = server.await;
                let (member, mut refused) = (server.handle(), false);
                for _ in 0..72 {
                    match member.put("key", vec![7; 1 << 20]).await {
                        Ok(revision) if compacts => drop(member.compact(revision).await),
                        Ok(_) => {}
                        Err(store_client::Error::NoSpace(_)) => refused = true,
                        Err(error) => panic!("{error}"),
                    }
                    sleep(Duration::from_millis(500)).await;
                    let bytes = member.machine().engine().size_bytes();
                    assert!(bytes < IN_MEMORY_QUOTA_BYTES_MIN + (2 << 20), "{setting:?} in {directory:?}");
                    let bytes = log_bytes(&memory);
                    assert!(
                        bytes < 2 * IN_MEMORY_SIZES.log_keep_bytes,
                        "{setting:?}: a log of {bytes} bytes"
                    );
                }
                assert_eq!(refused, refuses, "{setting:?} in {directory:?}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_member_refuses_puts_leases_and_locks_until_keys_are_deleted() {
        let scratch = tempfile::tempdir().unwrap();
        for (directory, history_window_s) in [(None, 0), (None, 14_400), (Some(scratch.path()), 14_400)] {
            let server =
                start(directory, &Memory::default(), |it| it.history_window_s = history_window_s).await;
            let member = server.handle();
            let empty = member.machine().engine().size_bytes();
            let session = member.session(Duration::from_secs(5)).await.unwrap();
            assert!(member.machine().engine().size_bytes() > empty, "leases count against the quota");
            let lock = session.lock("held").await.unwrap();
            for key in 0..64 {
                member.put(key.to_string(), vec![7; 1 << 20]).await.unwrap();
            }
            // The first refusal precedes the periodic check.
            for _ in 0..2 {
                assert!(matches!(member.put("key", "").await, Err(store_client::Error::NoSpace(_))));
                sleep(Duration::from_secs(10)).await;
            }
            assert!(member.is_full());
            assert!(matches!(member.lease_grant(LeaseId(0), 60).await, Err(store_client::Error::NoSpace(_))));
            assert!(matches!(
                session.lock("new").await,
                Err(LockError::Store(store_client::Error::NoSpace(_)))
            ));
            assert!(!session.is_lost(), "renewals need no memory");
            lock.release().await.unwrap();
            for key in 0..32 {
                assert!(member.delete(key.to_string()).await.unwrap());
            }
            if history_window_s == 0 {
                member.compact(member.revision()).await.unwrap();
            }
            sleep(Duration::from_secs(10)).await;
            member.put("key", "").await.unwrap();
        }
    }
}
