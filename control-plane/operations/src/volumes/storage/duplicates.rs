//! Refuses uploads that declare data which the repository already has.
//!
//! restic assumes that all copies of a blob are equal: a restore reads any of them, and a prune keeps one
//! without reading it. A false copy would therefore corrupt earlier backups. An honest client skips the
//! blobs that are indexed. Packs are checked as well as index files, because a repair indexes every pack.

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
    format::{ENCRYPTED_BYTES_MIN, Fingerprint, MasterKey},
};
use crate::volumes::Error;

/// Maximum number of blobs and packs in a repository, and in all idle cached indexes together. Each takes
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
type Reader = fn(&MasterKey, &[u8]) -> Option<Vec<Fingerprint>>;

struct Index {
    /// The repository's config file, which changes if the repository is replaced.
    config: Bytes,
    key: Arc<MasterKey>,
    /// The names of the index files that `ids` was read from.
    files: BTreeSet<String>,
    ids: BTreeSet<Fingerprint>,
}

impl Storage {
    /// Fails with [`Error::InvalidUpload`] if a new file is malformed, or declares a blob or pack that is indexed.
    pub(in crate::volumes) async fn check_upload(
        &self,
        volume: &str,
        kind: &str,
        id: &str,
        content: Bytes,
    ) -> Result<(), Error> {
        let malformed = Error::InvalidUpload("it is not in restic's repository format");
        let reader: Reader = match kind {
            "data" => MasterKey::read_pack,
            "index" => MasterKey::read_index,
            // restic panics on such a file, and then cannot check or repair the repository.
            "locks" | "snapshots" if content.len() < ENCRYPTED_BYTES_MIN => return Err(malformed),
            "locks" => {
                // A first pass may upload nothing else. Load the index now, before the pods are frozen.
                _ = self.current_index(volume).await;
                return Ok(());
            }
            _ => return Ok(()),
        };
        let index = self.current_index(volume).await?;
        // restic repeats an upload if the response is lost.
        if kind == "index" && index.files.contains(id) {
            return Ok(());
        }
        let ids = self.indexes.decode(reader, &index.key, content).await?.ok_or(malformed)?;
        if ids.iter().any(|id| index.ids.contains(id)) {
            return Err(Error::InvalidUpload("it could replace data of an earlier backup"));
        }
        index.require_room(ids.len())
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
                let key = MasterKey::parse(&self.master_key(volume).await?).ok_or_else(unreadable)?;
                Index { config, key: Arc::new(key), files: BTreeSet::new(), ids: BTreeSet::new() }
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
            let ids = self.indexes.decode(MasterKey::read_index, &index.key, content).await?;
            let ids = ids.ok_or_else(|| Error::Corrupt(format!("index/{name}")))?;
            index.require_room(ids.len())?;
            index.ids.extend(ids);
            index.files.insert(name);
        }
        Ok(())
    }
}

impl Index {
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

    async fn decode(
        &self,
        reader: Reader,
        key: &Arc<MasterKey>,
        content: Bytes,
    ) -> Result<Option<Vec<Fingerprint>>, Error> {
        let (turn, key) = (Arc::clone(&self.decoding).lock_owned().await, Arc::clone(key));
        let decode = move || {
            let _turn = turn;
            reader(&key, &content)
        };
        Ok(spawn_blocking(decode).await?)
    }
}
