//! The file system abstraction below the log: positional file I/O, directory entries and their durability.
//!
//! This module must not interpret file contents or names. It has two implementations: [`RealDisk`], and
//! [`SimDisk`] for tests, which tracks unsynced data and injects crashes and I/O errors.
//!
//! Both implementations provide these guarantees, which the log relies on:
//!
//! - The effects of [`File::write_at`] and [`File::preallocate`] are durable after [`File::sync`]. Before
//!   that, any subset may survive a crash.
//! - Creations, renames and removals are durable after [`Disk::sync_dir`] of their directory. Before that,
//!   any prefix of them may survive a crash.
//! - Writing to a preallocated and synced region needs no additional space.

mod real;
mod sim;

#[cfg(test)]
mod tests;

use std::io;
use std::path::Path;
use std::sync::Arc;

use futures::future::BoxFuture;

pub use real::RealDisk;
pub use sim::{Crash, FaultCounts, SimDisk};

/// A file system. Paths may be absolute or relative, but callers must always use the same path for the same
/// file.
pub trait Disk: Send + Sync + 'static {
    /// Durably creates a directory and its parents, unless they already exist.
    fn create_dir(&self, path: &Path) -> io::Result<()>;

    /// Lists the names in a directory, in unspecified order.
    fn list(&self, directory: &Path) -> io::Result<Vec<String>>;

    /// Creates an empty file, replacing any existing one.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>>;

    /// Opens an existing file.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>>;

    /// Renames a file within its file system, replacing any existing target. Open handles stay valid.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file. Open handles stay valid.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Makes a directory's entries durable.
    fn sync_dir(&self, directory: &Path) -> io::Result<()>;

    /// Locks a file exclusively until the returned guard is dropped. Fails if it is already locked.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>>;

    /// Returns the available bytes on the file system that contains `directory`, or fewer if it is short of
    /// inodes.
    fn free_bytes(&self, directory: &Path) -> io::Result<u64>;

    /// Awaited before opening a log, and before each write if the log has no writer thread. Simulated disks
    /// inject latency and stalls here.
    fn ready(&self) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
}

/// An open file. Readers and one writer may use it at the same time.
pub trait File: Send + Sync {
    /// Returns the file length in bytes.
    fn size(&self) -> io::Result<u64>;

    /// Reads from `offset` until `buffer` is full or the file ends. Returns the number of bytes read.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize>;

    /// Writes all of `bytes` at an offset.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Extends the file by writing zeros, so that later writes in that region change no metadata. If the disk
    /// fills up, the file keeps the length written so far.
    fn preallocate(&self, size: u64) -> io::Result<()>;

    /// Makes all writes durable. After a failure, the state of all writes since the last successful sync is
    /// unknown.
    fn sync(&self) -> io::Result<()>;
}
