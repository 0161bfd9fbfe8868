//! Holds local raw block devices open while pods use them.
//!
//! Containers access a device by its number. If a disk is unplugged while no process has it open, the kernel
//! can give that number to another disk, which the containers could then overwrite.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::{Path, PathBuf},
};

use parking_lot::Mutex;

use super::csi::layout::is_csi_path;

/// The open devices, by the path of their symlink in a pod's directory.
static OPEN: Mutex<BTreeMap<PathBuf, File>> = Mutex::new(BTreeMap::new());

/// Opens the device that the symlink `at` leads to, if possible. CSI devices are held while they are published
/// instead. Idempotent. Performs blocking I/O.
pub(super) fn hold(at: &Path) {
    let is_open = OPEN.lock().contains_key(at);
    if !is_open
        && fs::read_link(at).is_ok_and(|to| !is_csi_path(&to))
        && let Ok(device) = File::open(at)
    {
        OPEN.lock().insert(at.to_owned(), device);
    }
}

/// Closes a pod's devices. Performs blocking I/O.
pub(super) fn release(pod_dir: &Path) {
    let links: Vec<PathBuf> = OPEN.lock().keys().filter(|at| at.starts_with(pod_dir)).cloned().collect();
    for at in links {
        // The last close of a device waits for its writes, so it must not hold the lock.
        let device = OPEN.lock().remove(&at);
        drop(device);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_stays_open_until_its_pod_releases_it() {
        let pods = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let links = pods.each_ref().map(|pod| pod.path().join("disk"));
        for at in &links {
            std::os::unix::fs::symlink("/dev/null", at).unwrap();
            hold(at);
        }
        release(pods[0].path());
        assert_eq!(links.map(|at| OPEN.lock().contains_key(&at)), [false, true]);
    }
}
