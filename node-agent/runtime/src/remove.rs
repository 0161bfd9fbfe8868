//! Removes the remaining mounts and cgroups of a permanently stopped node. Sandboxes must be removed first.
//! This module removes the resources that the sandboxes shared, and anything left by a crash.

use std::{
    io,
    path::{Path, PathBuf},
};

use durable_file::mounts::mount_points_under;

use crate::error::{Error, Result};
use crate::sys::{cgroup::Layout, mounts};

/// Unmounts everything inside `directories`, and removes the cgroup `group` recursively. Succeeds if nothing
/// exists. If one of the directories is itself a mount point, it stays mounted, because it is a disk that the
/// operator mounted.
pub fn leftovers(directories: &[PathBuf], group: &str) -> Result<()> {
    unmount_inside(directories)?;
    Layout::detect()?.remove(group)
}

/// The mount points strictly below a canonical path, the oldest first.
pub fn mounts_inside(directory: &Path) -> io::Result<Vec<PathBuf>> {
    Ok(mount_points_under(directory)?.into_iter().filter(|point| point != directory).collect())
}

fn unmount_inside(directories: &[PathBuf]) -> Result<()> {
    for directory in directories {
        let points = mounts_inside(directory).map_err(Error::file("reading", "/proc/self/mountinfo"))?;
        for point in points.iter().rev().filter(|point| !directories.contains(point)) {
            mounts::unmount(point)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_operators_disks_stay_mounted() {
        if !rustix::process::geteuid().is_root() {
            test_support::skip("root");
            return;
        }
        let root = tempfile::tempdir().unwrap();
        let data = root.path().canonicalize().unwrap();
        let points = ["", "photos", "agent", "agent/volumes", "agent/pod"].map(|name| data.join(name));
        for point in &points {
            std::fs::create_dir_all(point).unwrap();
            mounts::tmpfs(point, "size=1m").unwrap();
        }
        unmount_inside(&points[2..4]).unwrap();
        let mounted = mount_points_under(&data).unwrap();
        mounts::unmount_below(&data).unwrap();
        assert_eq!(points.map(|point| mounted.contains(&point)), [true, true, true, true, false]);
    }
}
