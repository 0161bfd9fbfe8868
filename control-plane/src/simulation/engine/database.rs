//! A storage engine whose disk can run low on space.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use store::engine::{Batch, Blocking, Engine, Error, Reader, memory::MemoryEngine};

/// The store compares the real disk's free space with the space that its engine needs. This engine therefore
/// simulates a shortage by needing more than any disk has.
pub(super) struct Database {
    pub(super) engine: MemoryEngine,
    pub(super) is_low_on_space: Arc<AtomicBool>,
}

impl Engine for Database {
    fn compaction_space_bytes(&self) -> u64 {
        if self.is_low_on_space.load(Ordering::Relaxed) { u64::MAX / 2 } else { 0 }
    }

    fn reader_at(&self, blocking: Blocking) -> Arc<dyn Reader> {
        self.engine.reader_at(blocking)
    }

    fn write_at(&self, blocking: Blocking, batch: &Batch) -> Result<(), Error> {
        self.engine.write_at(blocking, batch)
    }

    fn flush(&self) -> Result<bool, Error> {
        self.engine.flush()
    }

    fn flush_deletions(&self, bytes: u64) -> Result<bool, Error> {
        self.engine.flush_deletions(bytes)
    }

    fn checkpoint(&self, into: &Path, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.engine.checkpoint(into, key)
    }

    fn convert(&self, image: &Path) -> Result<(), Error> {
        self.engine.convert(image)
    }

    fn restore(&self, from: &Path) -> Result<(), Error> {
        self.engine.restore(from)
    }

    fn size_bytes(&self) -> u64 {
        self.engine.size_bytes()
    }

    fn close(&self) -> Result<(), Error> {
        self.engine.close()
    }
}
