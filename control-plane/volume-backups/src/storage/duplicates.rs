//! Refuses uploads that declare data which the repository already has.
//!
//! restic assumes that all copies of a blob are equal: a restore reads any of them, and a prune keeps one
//! without reading it. A false copy would therefore corrupt earlier backups. An honest client skips the
//! blobs that are indexed. Packs are checked as well as index files, because a repair indexes every pack.
//! Verifying a copy is not enough, because restic's decompressor can reject data that ours accepts.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::{
    sync::{Mutex, OwnedMappedMutexGuard, OwnedMutexGuard},
    task::spawn_blocking,
    time::Instant,
};

use super::{
    Storage,
    contents::Verifier,
    format::{Blob, Fingerprint, MasterKey},
};
use crate::Error;

/// Maximum number of blobs in a repository, and in all idle cached indexes together. Each takes
/// about 15 bytes of memory.
const IDS_MAX: usize = 20_000_000;
/// How long an unused index stays cached, so that a backup need not load it again while pods are frozen.
const IDLE_MAX: Duration = Duration::from_secs(600);
/// The number of index files that are downloaded at once.
const DOWNLOADS_MAX: usize = 4;

/// The indexes of the repositories that recently received uploads.
#[derive(Default)]
pub(super) struct Indexes {
    by_volume: parking_lot::Mutex<BTreeMap<String, (Instant, SharedIndex)>>,
    /// Files are decoded one at a time, to bound memory.
    decoding: Arc<Mutex<()>>,
}

type SharedIndex = Arc<Mutex<Option<Index>>>;

struct Index {
    /// The repository's config file, which changes if the repository is replaced.
    config: Bytes,
    key: Arc<MasterKey>,
    verifier: Arc<Verifier>,
    /// The names of the index files that `ids` was read from.
    files: BTreeSet<String>,
    ids: BTreeSet<Fingerprint>,
}

impl Storage {
    /// Fails with [`Error::InvalidUpload`] if a new file is malformed, declares a blob that is indexed, or
    /// fails the checks in [`contents`](super::contents). `id` is the SHA-256 of `content`.
    pub(crate) async fn check_upload(
        &self,
        volume: &str,
        kind: &str,
        id: &str,
        content: Bytes,
    ) -> Result<(), Error> {
        let malformed = Error::InvalidUpload("it is not in restic's repository format");
        match kind {
            "data" => {
                let index = self.current_index(volume).await?;
                let blobs = self.indexes.decode(MasterKey::read_pack, &index.key, content.clone()).await?;
                let blobs = blobs.ok_or(malformed)?;
                index.require_new(blobs.iter())?;
                let verifier = index.verifier.clone();
                drop(index);
                verifier.verify_pack(&self.verifications, id, content, blobs).await
            }
            "index" => {
                let index = self.current_index(volume).await?;
                // restic repeats an upload if the response is lost.
                if index.files.contains(id) {
                    return Ok(());
                }
                let packs = self.indexes.decode(MasterKey::read_index, &index.key, content).await?;
                let packs = packs.ok_or(malformed)?;
                index.require_new(packs.iter().flat_map(|pack| &pack.blobs))?;
                // The index stays locked, so that only one decoded file per volume is in memory.
                self.verify_index(volume, &index.key, packs).await
            }
            // A backup starts with a lock, so this also loads the index before the pods are frozen.
            "locks" | "snapshots" => {
                let key = self.current_index(volume).await?.key.clone();
                let is_valid = self.indexes.decode(MasterKey::is_small_record, &key, content).await?;
                if is_valid { Ok(()) } else { Err(malformed) }
            }
            _ => Ok(()),
        }
    }

    /// Locks and updates a volume's cached index. Cancellation keeps the part that has been loaded.
    async fn current_index(
        &self,
        volume: &str,
    ) -> Result<OwnedMappedMutexGuard<Option<Index>, Index>, Error> {
        let unreadable = || Error::Unreadable(volume.to_owned());
        let mut cached = self.indexes.of(volume).lock_owned().await;
        let (config, directory) = (format!("{volume}/config"), format!("{volume}/index"));
        let (config, files) = tokio::try_join!(self.read(&config), self.list(&directory))?;
        let config = config.ok_or_else(unreadable)?;
        let index = match cached.take() {
            Some(index) if index.config == config => index,
            _ => {
                let key = Arc::new(MasterKey::parse(&self.master_key(volume).await?).ok_or_else(unreadable)?);
                let verifier = Arc::new(Verifier::new(key.clone()));
                Index { config, key, verifier, files: BTreeSet::new(), ids: BTreeSet::new() }
            }
        };
        let mut index = OwnedMutexGuard::map(cached, |cached| cached.insert(index));
        self.refresh(volume, &mut index, files.into_iter().map(|file| file.name).collect()).await?;
        Ok(index)
    }

    /// Updates a cached index to match `files`. Other servers add files too, and prunes and repairs replace them.
    async fn refresh(&self, volume: &str, index: &mut Index, files: BTreeSet<String>) -> Result<(), Error> {
        if !index.files.is_subset(&files) {
            (index.files, index.ids) = Default::default();
        }
        let download = |name: String| async move {
            self.read(&format!("{volume}/index/{name}")).await.map(|content| (name, content))
        };
        let mut downloads = stream::iter(&files - &index.files).map(download).buffered(DOWNLOADS_MAX).boxed();
        while let Some((name, content)) = downloads.try_next().await? {
            let content = content.ok_or_else(|| Error::Location("the index is being replaced".into()))?;
            let packs = self.indexes.decode(MasterKey::read_index, &index.key, content).await?;
            let packs = packs.ok_or_else(|| Error::Corrupt(format!("index/{name}")))?;
            let ids = packs.iter().flat_map(|pack| &pack.blobs).map(Blob::fingerprint);
            index.require_room(ids.clone().count())?;
            index.ids.extend(ids);
            index.files.insert(name);
        }
        Ok(())
    }
}

impl Index {
    fn require_new<'a>(&self, blobs: impl Iterator<Item = &'a Blob> + Clone) -> Result<(), Error> {
        if blobs.clone().any(|blob| self.ids.contains(&blob.fingerprint())) {
            return Err(Error::InvalidUpload("it could replace data of an earlier backup"));
        }
        self.require_room(blobs.count())
    }

    fn require_room(&self, ids: usize) -> Result<(), Error> {
        if self.ids.len() + ids > IDS_MAX {
            return Err(Error::InvalidUpload("the repository has too many chunks"));
        }
        Ok(())
    }
}

impl Indexes {
    pub(super) fn evict_idle(&self) {
        self.by_volume.lock().retain(|_, (used, _)| used.elapsed() < IDLE_MAX);
    }

    fn of(&self, volume: &str) -> SharedIndex {
        let mut all = self.by_volume.lock();
        let index = all.remove(volume).map(|(_, index)| index).unwrap_or_default();
        let mut idle_ids = 0;
        all.retain(|_, (_, other)| {
            let Ok(other) = other.try_lock() else { return true };
            idle_ids += other.as_ref().map_or(0, |other| other.ids.len());
            idle_ids <= IDS_MAX
        });
        all.insert(volume.to_owned(), (Instant::now(), Arc::clone(&index)));
        index
    }

    async fn decode<T: Send + 'static>(
        &self,
        reader: fn(&MasterKey, &[u8]) -> T,
        key: &Arc<MasterKey>,
        content: Bytes,
    ) -> Result<T, Error> {
        let (turn, key) = (Arc::clone(&self.decoding).lock_owned().await, Arc::clone(key));
        let decode = move || {
            let _turn = turn;
            reader(&key, &content)
        };
        Ok(spawn_blocking(decode).await?)
    }
}
