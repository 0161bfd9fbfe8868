//! A small tmpfs for one member, which tests can fill.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use rustix::fs::{FallocateFlags, fallocate, statvfs};

use crate::store_faults::limits::DISK_NEARLY_FULL_MIB;

/// A size-limited tmpfs, unmounted on drop.
pub struct SmallDisk {
    place: PathBuf,
}

impl SmallDisk {
    /// Creates a directory and mounts the disk on it. Requires root.
    pub fn mount(place: &Path, size_mib: u64) -> anyhow::Result<Self> {
        fs::create_dir(place)?;
        let size = format!("size={size_mib}m");
        let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(place).status();
        ensure!(mounted.context("running mount")?.success(), "a small disk cannot be mounted");
        Ok(Self { place: place.to_owned() })
    }

    /// Fills the disk until its free space is below the members' threshold.
    pub fn nearly_fill(&self) -> anyhow::Result<()> {
        let leave = DISK_NEARLY_FULL_MIB << 20;
        while self.free_bytes()? > leave {
            self.grow((self.free_bytes()? - leave).max(BLOCK))?;
        }
        Ok(())
    }

    /// Fills the disk completely.
    pub fn fill(&self) -> anyhow::Result<()> {
        loop {
            let free = self.free_bytes()?;
            if free < BLOCK {
                return Ok(());
            }
            // Grow the filler file in small steps. The file system rolls back a failed allocation, and a
            // server would mistake a large rollback for freed space.
            match self.grow(free.min(1 << 20)) {
                Ok(()) => {}
                // The member used some of the free space after it was measured, so measure again.
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Frees the space that was filled.
    pub fn clear(&self) -> anyhow::Result<()> {
        Ok(fs::remove_file(self.filler())?)
    }

    /// Changes the number of free inodes.
    pub fn set_free_inodes(&self, count: u64) -> anyhow::Result<()> {
        let disk = statvfs(&self.place)?;
        let options = format!("remount,nr_inodes={}", disk.f_files - disk.f_ffree + count);
        let mounted = Command::new("mount").args(["-o", &options]).arg(&self.place).status();
        ensure!(mounted.context("running mount")?.success(), "the disk cannot be remounted");
        Ok(())
    }

    fn filler(&self) -> PathBuf {
        self.place.join("filler")
    }

    fn free_bytes(&self) -> anyhow::Result<u64> {
        let disk = statvfs(&self.place)?;
        Ok(disk.f_bavail * disk.f_frsize)
    }

    fn grow(&self, bytes: u64) -> io::Result<()> {
        let file = File::options().create(true).append(true).open(self.filler())?;
        Ok(fallocate(&file, FallocateFlags::empty(), file.metadata()?.len(), bytes)?)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Best effort: a failed unmount does not affect the test result.
        let _mounted = Command::new("umount").arg("-l").arg(&self.place).status();
    }
}

/// The allocation unit of tmpfs, in bytes.
const BLOCK: u64 = 4096;
