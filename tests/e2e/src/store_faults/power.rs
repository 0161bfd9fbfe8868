//! A disk of one member that can lose its power: what was written and never synced is gone then, in the files of the engine, too.
//!
//! It is a file system on a file. Written pages stay in the machine's memory until somebody syncs them or they are half a minute old, so
//! a copy of that file, taken when nobody writes any more, is what a disk would hold after a power cut.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::ensure;
use harness::process::output;

use crate::store_faults::limits::POWERED_DISK_BYTES;

/// Written and never synced, so that it must be lost.
const WITNESS: &[u8] = b"nobody has synced this";

/// Unmounted when dropped.
pub struct PoweredDisk {
    place: PathBuf,
    content: PathBuf,
}

impl PoweredDisk {
    /// Mounts an empty disk at a directory, which it makes; needs root.
    pub fn mount(place: &Path) -> anyhow::Result<Self> {
        fs::create_dir(place)?;
        let disk = Self { place: place.to_owned(), content: place.with_extension("ext4") };
        File::create(&disk.content)?.set_len(POWERED_DISK_BYTES)?;
        output(Command::new("mkfs.ext4").args(["-q", "-F", "-m", "0"]).arg(&disk.content))?;
        disk.switch_on()?;
        Ok(disk)
    }

    /// Cuts the power, and switches it on again. The member must not run.
    pub fn lose_power(&self) -> anyhow::Result<()> {
        let (after, witness) = (self.content.with_extension("after"), self.place.join("witness"));
        fs::write(&witness, WITNESS)?;
        output(Command::new("cp").arg("--sparse=always").args([&self.content, &after]))?;
        // This syncs what was lost, into a file that is thrown away.
        output(Command::new("umount").arg(&self.place))?;
        fs::rename(after, &self.content)?;
        self.switch_on()?;
        let kept = fs::read(&witness).is_ok_and(|content| content == WITNESS);
        ensure!(!kept, "invalid run: what was never synced outlived the power");
        Ok(())
    }

    fn switch_on(&self) -> anyhow::Result<()> {
        // Nothing is written because it is time.
        output(Command::new("mount").args(["-o", "loop,commit=600"]).args([&self.content, &self.place]))
            .map(drop)
    }
}

impl Drop for PoweredDisk {
    fn drop(&mut self) {
        // Who waits for the disk sees it in the list of mounts; the test has its verdict.
        let _mounted = Command::new("umount").arg("-l").arg(&self.place).status();
    }
}

/// What the machine lacks for such disks, if anything.
pub fn missing() -> Option<&'static str> {
    let has_loops = Path::new("/dev/loop-control").exists();
    match Command::new("mkfs.ext4").arg("-V").output() {
        Ok(_) if has_loops => None,
        Ok(_) => Some("loop devices"),
        Err(_) => Some("mkfs.ext4"),
    }
}
