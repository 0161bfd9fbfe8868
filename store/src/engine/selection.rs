//! Selects the engine for a directory, and opens it. A directory stays with the engine that created it.

use std::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;

use raft::disk::{Disk, RealDisk};
use serde::{Deserialize, Serialize};

use super::memory::{MemoryEngine, checkpoint};
#[cfg(feature = "rocksdb")]
use super::rocks::RocksEngine;
use super::{CURRENT, DATABASE_PREFIX, Engine, Error};

const NO_ROCKSDB: &str = "the `rocksdb` engine requires the cargo feature `rocksdb`";

/// The storage engine of a member with a data directory; see [`Options::engine`](crate::Options::engine).
/// Both engines give the same durability guarantees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum StorageEngine {
    /// Keeps the data on disk, and needs the same memory whatever its size. Requires the `rocksdb` feature.
    RocksDb,
    /// Keeps all data in memory, up to a [quota](crate::Options::in_memory_quota_bytes). The data directory
    /// holds the Raft log and a checkpoint of the data. Needs no C++ compiler.
    Memory,
}

impl fmt::Display for StorageEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::RocksDb => "`rocksdb`",
            Self::Memory => "`memory`",
        })
    }
}

impl StorageEngine {
    const DEFAULT: Self = if cfg!(feature = "rocksdb") { Self::RocksDb } else { Self::Memory };

    /// Returns the engine that wrote `directory`. For an unused directory, returns the `requested` engine or
    /// the default. Modifies nothing.
    pub(crate) fn select(disk: &dyn Disk, directory: &Path, requested: Option<Self>) -> io::Result<Self> {
        match (Self::detect(disk, directory)?, requested) {
            (Some(found), Some(requested)) if found != requested => Err(io::Error::other(format!(
                "it was written by the {found} engine, not {requested}: to change the engine, replace this \
                 member or restore a backup"
            ))),
            (Some(Self::RocksDb), _) if !cfg!(feature = "rocksdb") => {
                Err(io::Error::other(format!("it was written by RocksDB, and {NO_ROCKSDB}")))
            }
            (None, Some(Self::RocksDb)) if !cfg!(feature = "rocksdb") => Err(io::Error::other(NO_ROCKSDB)),
            (found, _) => Ok(found.or(requested).unwrap_or(Self::DEFAULT)),
        }
    }

    fn detect(disk: &dyn Disk, directory: &Path) -> io::Result<Option<Self>> {
        let names = match disk.list(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            names => names?,
        };
        let has = |name: &str| names.iter().any(|found| found == name);
        match (has(checkpoint::FILE), names.iter().any(|name| name.starts_with(DATABASE_PREFIX))) {
            (true, true) => Err(io::Error::other("it has files of both storage engines")),
            (true, false) => Ok(Some(Self::Memory)),
            (false, true) => Ok(Some(Self::RocksDb)),
            (false, false) if has(CURRENT) => {
                let mut name = [0; checkpoint::FILE.len()];
                disk.open(&directory.join(CURRENT))?.read_at(0, &mut name)?;
                Ok(Some(if name == checkpoint::FILE.as_bytes() { Self::Memory } else { Self::RocksDb }))
            }
            (false, false) => Ok(None),
        }
    }

    /// Opens a directory for which this engine was [selected](Self::select), for log replay: compactions are
    /// deferred until [`Engine::resume_compactions`]. RocksDB ignores `disk`.
    pub(crate) fn open_for_replay(
        self,
        disk: Arc<dyn Disk>,
        directory: &Path,
    ) -> Result<Arc<dyn Engine>, Error> {
        match self {
            Self::Memory => Ok(Arc::new(MemoryEngine::open(disk, directory)?)),
            #[cfg(feature = "rocksdb")]
            Self::RocksDb => Ok(Arc::new(RocksEngine::open_for_replay(directory)?)),
            #[cfg(not(feature = "rocksdb"))]
            Self::RocksDb => Err(Error::new("open its directory", NO_ROCKSDB)),
        }
    }
}

/// Opens or creates the database in `directory`. Without a `requested` engine, this uses the one that wrote
/// the directory, or the default.
pub fn open(directory: &Path, requested: Option<StorageEngine>) -> Result<Arc<dyn Engine>, Error> {
    let selected = StorageEngine::select(&RealDisk, directory, requested);
    let selected = selected.map_err(|source| Error::new("open its directory", source))?;
    let engine = selected.open_for_replay(Arc::new(RealDisk), directory)?;
    engine.resume_compactions()?;
    Ok(engine)
}

/// Opens a [checkpoint](Engine::checkpoint) of either engine as a scratch copy: writes may or may not modify
/// it.
pub(crate) fn open_checkpoint(directory: &Path) -> Result<Arc<dyn Engine>, Error> {
    if directory.join(checkpoint::FILE).exists() {
        return Ok(Arc::new(MemoryEngine::copy_of(directory)?));
    }
    #[cfg(feature = "rocksdb")]
    return Ok(Arc::new(RocksEngine::open_checkpoint(directory)?));
    #[cfg(not(feature = "rocksdb"))]
    Err(Error::new("read a snapshot or backup of RocksDB", NO_ROCKSDB))
}
