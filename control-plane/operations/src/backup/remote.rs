//! Decides whether a backup location is outside this machine.

use std::{fs, path::Path};

/// Network file systems. An unknown type counts as local, because a false warning loses no data.
const NETWORK_TYPES: &str = "beegfs ceph cifs lustre nfs nfs4 smb3 \
    fuse.ceph-fuse fuse.gcsfuse fuse.glusterfs fuse.juicefs fuse.rclone fuse.s3fs fuse.sshfs";

/// Whether `location` is an S3 URL, or on a mount that another machine provides to the server in `data_dir`.
/// It does not access the location, so it works while a share hangs, and does not follow symbolic links.
pub fn is_remote(location: &str, data_dir: &Path) -> bool {
    let mounts = fs::read("/proc/self/mounts").unwrap_or_default();
    let data_dir = data_dir.canonicalize().unwrap_or_else(|_| data_dir.to_owned());
    location.starts_with("s3://")
        || is_on_share(&String::from_utf8_lossy(&mounts), location.as_ref(), &data_dir)
}

fn is_on_share(mounts: &str, directory: &Path, data_dir: &Path) -> bool {
    let verdict = mounts.lines().rev().find_map(|line| {
        let [source, point, kind, options, ..] = line.split(' ').collect::<Vec<_>>()[..] else { return None };
        let point = point.replace("\\040", " ");
        (point != "/" && directory.starts_with(&point)).then(|| {
            if NETWORK_TYPES.split(' ').any(|known| known == kind) {
                return !is_own_export(options);
            }
            // A container sees its host's directories on a disk that it does not have. bcachefs lists several.
            let is_absent = |disk: &str| disk.starts_with("/dev/") && !Path::new(disk).exists();
            !kind.starts_with("fuse") && source.split(':').all(is_absent) && !data_dir.starts_with(&point)
        })
    });
    verdict == Some(true)
}

/// Whether an NFS client has the address of its server. A custom port on the loopback address is a TLS tunnel.
fn is_own_export(options: &str) -> bool {
    let option = |key| options.split(',').find_map(|option| option.strip_prefix(key));
    option("addr=").is_some_and(|server| {
        option("clientaddr=") == Some(server) && (server != "127.0.0.1" || option("port=").is_none())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mount_from_another_machine_is_a_share() {
        for (mounts, expected) in [
            ("a /srv autofs rw\nb:/ /srv nfs4 clientaddr=10.0.0.1,addr=10.0.0.2\nc / ext4 rw", true),
            ("a:/ /srv nfs4 clientaddr=10.0.0.1,addr=10.0.0.1", false),
            ("a:/ /srv nfs4 clientaddr=127.0.0.1,addr=127.0.0.1", false),
            ("a:/ /srv nfs4 port=20049,clientaddr=127.0.0.1,addr=127.0.0.1", true),
            ("a:/ /srv nfs4 rw\nb /srv/nas tmpfs rw", false),
            ("a:/ /srv/n nfs4 rw", false),
            ("a: /srv/nas fuse.sshfs rw", true),
            ("a /srv/nas fuse.gocryptfs rw", false),
            ("a /srv/nas virtiofs rw", false),
            ("/dev/null /srv/nas ext4 rw", false),
            ("/dev/null:/dev/zero /srv/nas bcachefs rw", false),
            ("/dev/absent /srv/nas ext4 rw", true),
            ("/dev/absent /srv ext4 rw", false),
        ] {
            assert_eq!(
                is_on_share(mounts, "/srv/nas/a".as_ref(), "/srv/data".as_ref()),
                expected,
                "{mounts}"
            );
        }
    }
}
