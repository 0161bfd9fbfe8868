//! A disk that simulates power loss: all data that was not fsynced is lost, including in RocksDB's files.
//!
//! The disk is a loop-mounted file system. Dirty pages stay in the page cache until they are fsynced or 30
//! seconds old. A copy of the backing file, taken after writes have stopped, therefore holds what a real disk
//! would hold after a power loss.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::ensure;
use harness::process::output;

use crate::store_faults::limits::POWERED_DISK_BYTES;

/// Data that is written without fsync, to verify that the simulated power loss discards it.
const WITNESS: &[u8] = b"nobody has synced this";

/// A disk that can simulate power loss, unmounted on drop.
pub struct PoweredDisk {
    place: PathBuf,
    content: PathBuf,
}

impl PoweredDisk {
    /// Creates a directory and mounts an empty disk on it. Requires root.
    pub fn mount(place: &Path) -> anyhow::Result<Self> {
        fs::create_dir(place)?;
        let disk = Self { place: place.to_owned(), content: place.with_extension("ext4") };
        File::create(&disk.content)?.set_len(POWERED_DISK_BYTES)?;
        output(Command::new("mkfs.ext4").args(["-q", "-F", "-m", "0"]).arg(&disk.content))?;
        disk.switch_on()?;
        Ok(disk)
    }

    /// Discards all unsynced data and remounts the disk. The member must be stopped.
    pub fn lose_power(&self) -> anyhow::Result<()> {
        let (after, witness) = (self.content.with_extension("after"), self.place.join("witness"));
        fs::write(&witness, WITNESS)?;
        output(Command::new("cp").arg("--sparse=always").args([&self.content, &after]))?;
        // Unmounting flushes the dirty pages to the old backing file, which is then replaced.
        output(Command::new("umount").arg(&self.place))?;
        fs::rename(after, &self.content)?;
        self.switch_on()?;
        let kept = fs::read(&witness).is_ok_and(|content| content == WITNESS);
        ensure!(!kept, "invalid run: what was never synced outlived the power");
        Ok(())
    }

    fn switch_on(&self) -> anyhow::Result<()> {
        // A long commit interval prevents periodic journal flushes.
        output(Command::new("mount").args(["-o", "loop,commit=600"]).args([&self.content, &self.place]))
            .map(drop)
    }
}

impl Drop for PoweredDisk {
    fn drop(&mut self) {
        // Best effort: a failed unmount does not affect the test result.
        let _mounted = Command::new("umount").arg("-l").arg(&self.place).status();
    }
}

/// Returns a missing prerequisite of power-loss disks, if any.
pub fn missing() -> Option<&'static str> {
    let has_loops = Path::new("/dev/loop-control").exists();
    match Command::new("mkfs.ext4").arg("-V").output() {
        Ok(_) if has_loops => None,
        Ok(_) => Some("loop devices"),
        Err(_) => Some("mkfs.ext4"),
    }
}
