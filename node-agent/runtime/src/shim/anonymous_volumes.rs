//! Anonymous volumes for an image's `VOLUME` entries. As in containerd, each is a host directory that is
//! initialized from the image, stays writable under a read-only root, and is deleted with its container.
//!
//! The image is untrusted, so its symlinks are resolved first. No process runs in the container yet, so a
//! resolved path cannot be swapped for a symlink afterward.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};

use libcontainer::oci_spec::runtime::Mount;
use rustix::fs::{AtFlags, CWD, FileType, Mode, SeekFrom, Timespec, Timestamps, XattrFlags, seek};

use super::protocol::AnonymousVolumes;
use crate::error::{Error, Result};
use crate::limits::{LAYER_DEPTH_MAX, PATH_BYTES_MAX, SYMLINKS_MAX};
use crate::lsm::relabel::relabel;
use crate::spec::mounts::bind;
use crate::sys::files;

/// Creates the volumes from the mounted root file system, and adds them to the container's OCI spec.
///
/// An image `VOLUME` at or below another mount is skipped, because it would hide the pod's data or part of
/// `/proc`, `/sys` or `/dev`.
pub fn add(
    volumes: &AnonymousVolumes,
    root: &Path,
    label: Option<&str>,
    mounts: &mut Vec<Mount>,
) -> Result<()> {
    if volumes.paths.is_empty() {
        return Ok(());
    }
    let taken = mounts.iter().map(|mount| resolve(root, mount.destination())).collect::<Result<Vec<_>>>()?;
    let wanted =
        volumes.paths.iter().map(|path| resolve(root, path.as_ref())).collect::<Result<BTreeSet<_>>>()?;
    let is_free = |path: &PathBuf| {
        let is_directory = fs::symlink_metadata(root.join(path))
            .map_or_else(|error| error.kind() == io::ErrorKind::NotFound, |found| found.is_dir());
        is_directory && !path.as_os_str().is_empty() && !taken.iter().any(|other| path.starts_with(other))
    };
    let mut copier = Copier { bytes_left: volumes.bytes_max, linked: BTreeMap::new() };
    for (number, path) in wanted.into_iter().filter(is_free).enumerate() {
        let (source, place) = (root.join(&path), volumes.directory.join(number.to_string()));
        files::create_private_dir(&volumes.directory)?;
        copier.linked.clear();
        let created = if source.exists() {
            copier.copy(&source, &place, 0)
        } else {
            // Use the owner of the root directory, because the container's root user may not be the host's.
            fs::create_dir(&place).and_then(|()| set_attributes(&place, &fs::metadata(root)?))
        };
        let destination = Path::new("/").join(path);
        created.map_err(Error::file("copying the image's volume", &destination))?;
        label.map_or(Ok(()), |label| relabel(&place, label))?;
        mounts.insert(number, bind(&*destination.to_string_lossy(), place, &["rbind", "rprivate", "rw"]));
    }
    Ok(())
}

/// Resolves symlinks in `path` as if chrooted to `root`, and returns the result relative to `root`. The path
/// need not exist.
pub fn resolve(root: &Path, path: &Path) -> Result<PathBuf> {
    resolve_with(path, |inside| root.join(inside))
}

/// Like [`resolve`], but `locate` returns the host path of each path relative to the container's root.
pub fn resolve_with(path: &Path, locate: impl Fn(&Path) -> PathBuf) -> Result<PathBuf> {
    let (mut resolved, mut rest, mut links) = (PathBuf::new(), PathBuf::from(path), 0);
    loop {
        let mut parts = rest.components();
        let Some(first) = parts.next() else { return Ok(resolved) };
        let mut next = parts.as_path().to_path_buf();
        match first {
            Component::RootDir | Component::Prefix(_) => resolved.clear(),
            Component::CurDir => {}
            Component::ParentDir => {
                resolved.pop();
            }
            Component::Normal(name) => match fs::read_link(locate(&resolved.join(name))) {
                Ok(target) => (next, links) = (target.join(&next), links + 1),
                Err(_) => resolved.push(name),
            },
        }
        if links > SYMLINKS_MAX || next.as_os_str().len() > PATH_BYTES_MAX {
            return Err(Error::Image("a mount path is too long, or contains too many links".into()));
        }
        rest = next;
    }
}

struct Copier {
    bytes_left: u64,
    /// The first copy of each hard-linked file, by source device and inode.
    linked: BTreeMap<(u64, u64), PathBuf>,
}

impl Copier {
    /// Copies a tree without following symlinks. Devices and sockets are skipped.
    fn copy(&mut self, from: &Path, to: &Path, depth: usize) -> io::Result<()> {
        let found = fs::symlink_metadata(from)?;
        let inode = (found.dev(), found.ino());
        // Every entry counts as at least 512 bytes, the size of its tar header.
        let first_name = self.linked.get(&inode).cloned();
        let allocated = found.len().min(found.blocks() * 512);
        let bytes = if found.is_file() && first_name.is_none() { allocated.max(512) } else { 512 };
        let left = self.bytes_left.checked_sub(bytes).filter(|_| depth <= LAYER_DEPTH_MAX);
        self.bytes_left = left.ok_or_else(|| io::Error::other("the volumes are too large or too deep"))?;
        if let Some(first_name) = first_name {
            return fs::hard_link(first_name, to);
        }
        if found.is_dir() {
            fs::create_dir(to)?;
            for entry in fs::read_dir(from)? {
                let name = entry?.file_name();
                self.copy(&from.join(&name), &to.join(&name), depth + 1)?;
            }
        } else if found.is_symlink() {
            std::os::unix::fs::symlink(fs::read_link(from)?, to)?;
        } else if found.is_file() {
            copy_sparse(&File::open(from)?, &File::create_new(to)?, found.len())?;
            if found.nlink() > 1 {
                self.linked.insert(inode, to.to_path_buf());
            }
        } else if found.file_type().is_fifo() {
            rustix::fs::mknodat(CWD, to, FileType::Fifo, Mode::empty(), 0)?;
        } else {
            return Ok(());
        }
        set_attributes(to, &found)?;
        copy_extended_attributes(from, to)
    }
}

/// Copies the attributes that a layer can have: file capabilities, ACLs and `user.*`.
fn copy_extended_attributes(from: &Path, to: &Path) -> io::Result<()> {
    let mut names = vec![0_u8; rustix::fs::llistxattr_query(from).unwrap_or(0)];
    if names.is_empty() {
        return Ok(());
    }
    let length = rustix::fs::llistxattr(from, &mut names[..])?;
    let prefixes = ["security.capability", "system.posix_acl_", "user."];
    for name in names[..length].split(|byte| *byte == 0) {
        if prefixes.iter().any(|prefix| name.starts_with(prefix.as_bytes()))
            && let Ok(size) = rustix::fs::lgetxattr_query(from, name)
        {
            let mut value = vec![0_u8; size];
            let size = rustix::fs::lgetxattr(from, name, &mut value[..])?;
            rustix::fs::lsetxattr(to, name, &value[..size], XattrFlags::empty())?;
        }
    }
    Ok(())
}

/// Copies a file and keeps its holes, which do not count toward the image's size.
fn copy_sparse(from: &File, mut to: &File, length: u64) -> io::Result<()> {
    let mut end = 0;
    loop {
        let start = match seek(from, SeekFrom::Data(end)) {
            Err(rustix::io::Errno::NXIO) => return to.set_len(length),
            start => start?,
        };
        end = seek(from, SeekFrom::Hole(start))?;
        seek(from, SeekFrom::Start(start))?;
        seek(to, SeekFrom::Start(start))?;
        io::copy(&mut from.take(end - start), &mut to)?;
    }
}

fn set_attributes(path: &Path, like: &Metadata) -> io::Result<()> {
    std::os::unix::fs::lchown(path, Some(like.uid()), Some(like.gid()))?;
    if !like.is_symlink() {
        // Set the mode after the owner, because chown clears the setuid bit.
        fs::set_permissions(path, fs::Permissions::from_mode(like.mode() & 0o7777))?;
    }
    let time = Timespec { tv_sec: like.mtime(), tv_nsec: 0 };
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the destination and source of each mount for an image with these volumes, given existing
    /// mounts at `/dev` and `/var/run/own`.
    fn mounts(directory: &Path, paths: &[&str], bytes_max: u64) -> Result<Vec<(String, PathBuf)>> {
        let root = directory.join("root");
        for path in ["data/below", "dev", "run/own", "var"] {
            fs::create_dir_all(root.join(path)).unwrap();
        }
        fs::write(root.join("data/file"), [7; 10_000]).unwrap();
        fs::set_permissions(root.join("data/file"), fs::Permissions::from_mode(0o640)).unwrap();
        fs::hard_link(root.join("data/file"), root.join("data/again")).unwrap();
        for (link, target) in [
            ("data/out", "/etc"),
            ("devices", "/dev"),
            ("var/run", "../run"),
            ("up", "../../../etc"),
            ("loop", "loop"),
        ] {
            std::os::unix::fs::symlink(target, root.join(link)).unwrap();
        }
        let paths = paths.iter().map(ToString::to_string).collect();
        let volumes = AnonymousVolumes { paths, directory: directory.join("volumes"), bytes_max };
        let mut all = vec![bind("/dev", "/host", &[]), bind("/var/run/own", "/host", &[])];
        add(&volumes, &root, None, &mut all)?;
        let added = all[..all.len() - 2].iter();
        Ok(added.map(|it| (it.destination().display().to_string(), it.source().clone().unwrap())).collect())
    }

    #[test]
    fn a_volume_is_a_copy_that_hides_no_other_mount_and_has_nothing_of_the_host() {
        let directory = tempfile::tempdir().unwrap();
        let paths = ["/data/", "data", "/", "/devices", "/dev/x", "/run/own/data", "/up", "/data/file"];
        let found = mounts(directory.path(), &paths, 15_000).unwrap();
        assert_eq!(found.iter().map(|(path, _)| path).collect::<Vec<_>>(), ["/data", "/etc"]);
        let (data, etc) = (&found[0].1, &found[1].1);
        let file = fs::metadata(data.join("file")).unwrap();
        assert_eq!((file.len(), file.mode() & 0o777, file.nlink()), (10_000, 0o640, 2));
        assert_eq!(fs::read_link(data.join("out")).unwrap(), Path::new("/etc"));
        assert_eq!(fs::read_dir(etc).unwrap().count(), 0);
    }

    #[test]
    fn holes_are_kept_and_take_nothing_from_the_budget() {
        use std::os::unix::fs::FileExt;

        let directory = tempfile::tempdir().unwrap();
        let [from, to] = ["from", "to"].map(|name| directory.path().join(name));
        let file = File::create(&from).unwrap();
        file.set_len(8 << 20).unwrap();
        for offset in [0, 4 << 20] {
            file.write_all_at(b"data", offset).unwrap();
        }
        Copier { bytes_left: 1 << 20, linked: BTreeMap::new() }.copy(&from, &to, 0).unwrap();
        assert!(fs::read(&from).unwrap() == fs::read(&to).unwrap());
        assert!(to.metadata().unwrap().blocks() * 512 < 1 << 20);
    }

    #[test]
    fn fifos_and_extended_attributes_are_copied() {
        let directory = tempfile::tempdir().unwrap();
        let [from, to] = ["from", "to"].map(|name| directory.path().join(name));
        fs::create_dir(&from).unwrap();
        rustix::fs::mknodat(CWD, from.join("pipe"), FileType::Fifo, Mode::RUSR, 0).unwrap();
        // Some file systems have no extended attributes.
        let is_set = rustix::fs::lsetxattr(&from, "user.kind", b"data", XattrFlags::empty()).is_ok();
        Copier { bytes_left: 1 << 20, linked: BTreeMap::new() }.copy(&from, &to, 0).unwrap();
        assert!(to.join("pipe").metadata().unwrap().file_type().is_fifo());
        assert_eq!(rustix::fs::lgetxattr_query(&to, "user.kind").ok(), is_set.then_some(4));
    }

    #[test]
    fn endless_links_and_large_copies_are_refused() {
        for (path, why) in [("/loop", "too many links"), ("/data", "too large")] {
            let directory = tempfile::tempdir().unwrap();
            assert!(mounts(directory.path(), &[path], 5_000).unwrap_err().chain().contains(why), "{path}");
        }
    }
}
