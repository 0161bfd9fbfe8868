//! Decides whether a backup location is outside this machine.

use std::{fs, path::Path};

/// File system types that are local, although their source need not be a device.
const LOCAL_TYPES: [&str; 7] = ["bcachefs", "ecryptfs", "fuse.mergerfs", "overlay", "ramfs", "tmpfs", "zfs"];

/// Whether `location` is an S3 URL, or on a mount that neither a disk nor the memory of this machine provides.
/// It does not access the location, so it works while a share hangs, and does not follow symbolic links.
pub fn is_remote(location: &str) -> bool {
    let mounts = fs::read("/proc/self/mounts").unwrap_or_default();
    location.starts_with("s3://") || is_on_share(&String::from_utf8_lossy(&mounts), location.as_ref())
}

fn is_on_share(mounts: &str, directory: &Path) -> bool {
    let mount = mounts.lines().rev().find_map(|line| {
        let mut fields = line.split(' ');
        let (source, point, kind) = (fields.next()?, fields.next()?.replace("\\040", " "), fields.next()?);
        (point != "/" && directory.starts_with(&point)).then_some((Path::new(source), point, kind))
    });
    mount.is_some_and(|(source, point, kind)| {
        let is_disk = source.starts_with("/dev") && source.exists() && source != "/dev/fuse";
        !is_disk && !LOCAL_TYPES.contains(&kind) && !Path::new("/var/lib/kontiki").starts_with(point)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_separate_mount_that_is_not_local_is_a_share() {
        let mounts =
            "a /var xfs\nb /nas autofs\nc:/ /nas nfs4\nd /nas/ram tmpfs\n/dev/null /disk ext4\ne / ext4";
        assert!(is_on_share(mounts, "/nas/kontiki".as_ref()));
        for local in ["", "/srv", "/var/backups", "/nas2", "/nas/ram/a", "/disk"] {
            assert!(!is_on_share(mounts, local.as_ref()), "{local}");
        }
    }
}
