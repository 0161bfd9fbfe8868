//! The disk implementation backed by the local file system.

use std::fs;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use super::{Disk, File};
use crate::limits::BYTES_PER_INODE_MAX;

/// Chunk size for zero-filling, in bytes. It is kept small because a larger write creates a large folio (a
/// multi-page unit) in the page cache, and every later append would mark the whole folio dirty.
const ZEROS: usize = 4 << 10;

/// The local file system, accessed through the standard library. `sync` uses fdatasync.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

impl Disk for RealDisk {
    fn create_dir(&self, path: &Path) -> io::Result<()> {
        fs::create_dir_all(path)?;
        match path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            Some(parent) => self.sync_dir(parent),
            None => Ok(()),
        }
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        let names = fs::read_dir(directory)?.map(|item| Ok(item?.file_name().to_string_lossy().into_owned()));
        names.collect()
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        open(fs::OpenOptions::new().create(true).truncate(true), path)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        open(&mut fs::OpenOptions::new(), path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn sync_dir(&self, directory: &Path) -> io::Result<()> {
        fs::File::open(directory)?.sync_all()
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        let file = fs::OpenOptions::new().write(true).create(true).truncate(false).open(path)?;
        file.try_lock().map_err(io::Error::from)?;
        Ok(Box::new(file))
    }

    fn free_bytes(&self, directory: &Path) -> io::Result<u64> {
        let found = rustix::fs::statvfs(directory)?;
        // A file system without a fixed number of inodes, such as Btrfs, reports none.
        let inodes = if found.f_files == 0 { u64::MAX } else { found.f_favail };
        Ok(found.f_bavail.saturating_mul(found.f_frsize).min(inodes.saturating_mul(BYTES_PER_INODE_MAX)))
    }
}

/// Opens a file with readahead disabled, because readahead creates large folios (see [`ZEROS`]). The log
/// already reads in large chunks.
fn open(options: &mut fs::OpenOptions, path: &Path) -> io::Result<Arc<dyn File>> {
    let file = options.read(true).write(true).open(path)?;
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::Random);
    Ok(Arc::new(file))
}

impl File for fs::File {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let mut read = 0;
        while read < buffer.len() {
            match FileExt::read_at(self, &mut buffer[read..], offset + read as u64) {
                Ok(0) => break,
                Ok(some) => read += some,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(read)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn preallocate(&self, size: u64) -> io::Result<()> {
        let zeros = [0; ZEROS];
        let mut at = self.metadata()?.len();
        while at < size {
            let some = (size - at).min(ZEROS as u64);
            self.write_all_at(&zeros[..some as usize], at)?;
            at += some;
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }
}
