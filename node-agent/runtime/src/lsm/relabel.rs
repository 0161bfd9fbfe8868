//! Applies an SELinux label to all files in a volume. Containers can modify the volume concurrently, so files
//! are accessed by descriptor and symlinks are never followed.

use std::ffi::CString;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{Dir, FileType, Mode, OFlags, XattrFlags};
use rustix::io::Errno;

use crate::error::{Error, Result};
use crate::limits::RELABEL_DEPTH_MAX;
use crate::sys::files::fd_path;

/// The extended attribute that stores a file's SELinux label.
const ATTRIBUTE: &str = "security.selinux";

/// System directories that are never relabeled, because a container label would make them unusable by the
/// host.
const SYSTEM_DIRECTORIES: [&str; 15] = [
    "/", "/bin", "/boot", "/dev", "/etc", "/home", "/lib", "/lib64", "/proc", "/root", "/run", "/sbin",
    "/sys", "/usr", "/var",
];

/// Labels a file or directory tree. Does nothing on a file system that is read-only or lacks label support,
/// such as NFS.
pub fn relabel(path: &Path, label: &str) -> Result<()> {
    set_attribute(path, ATTRIBUTE, label)
}

fn set_attribute(path: &Path, name: &str, value: &str) -> Result<()> {
    if SYSTEM_DIRECTORIES.iter().any(|directory| path == Path::new(directory)) {
        return Err(Error::Invalid(format!("SELinux relabeling of {} is not allowed", path.display())));
    }
    let labelled = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).and_then(|top| {
        // The top directory is labeled last, so if it already has the label, an earlier relabel of the whole
        // tree completed.
        let mut present = [0; 256];
        let length = rustix::fs::getxattr(fd_path(&top), name, &mut present).unwrap_or(0);
        if present[..length].strip_suffix(&[0]).unwrap_or(&present[..length]) == value.as_bytes() {
            return Ok(());
        }
        Walk { name, value, device: rustix::fs::fstat(&top)?.st_dev }.label(&top, RELABEL_DEPTH_MAX)
    });
    match labelled {
        Ok(()) | Err(Errno::NOTSUP | Errno::ROFS) => Ok(()),
        Err(error) => Err(Error::file("relabeling", path)(error.into())),
    }
}

struct Walk<'a> {
    name: &'a str,
    value: &'a str,
    /// The volume's device ID, used to skip nested mounts.
    device: u64,
}

impl Walk<'_> {
    fn label(&self, file: &OwnedFd, depth_left: usize) -> rustix::io::Result<()> {
        let status = rustix::fs::fstat(file)?;
        if FileType::from_raw_mode(status.st_mode).is_dir() {
            if status.st_dev != self.device {
                return Ok(());
            }
            let depth_left = depth_left.checked_sub(1).ok_or(Errno::LOOP)?;
            for name in entries(file)? {
                let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                match rustix::fs::openat(file, &name, flags, Mode::empty()) {
                    Err(Errno::NOENT) => {}
                    child => self.label(&child?, depth_left)?,
                }
            }
        }
        rustix::fs::setxattr(fd_path(file), self.name, self.value.as_bytes(), XattrFlags::empty())
    }
}

fn entries(directory: &OwnedFd) -> rustix::io::Result<Vec<CString>> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let all = Dir::new(rustix::fs::openat(directory, ".", flags, Mode::empty())?)?;
    let mut names =
        all.map(|entry| Ok(entry?.file_name().to_owned())).collect::<rustix::io::Result<Vec<_>>>()?;
    names.retain(|name| !matches!(name.as_bytes(), b"." | b".."));
    Ok(names)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn relabeling_is_recursive_and_does_not_follow_symlinks() {
        // Stands in for the SELinux attribute, so that the test works without SELinux.
        const NAME: &str = "trusted.label";
        let parent = tempfile::tempdir().unwrap();
        if rustix::fs::setxattr(parent.path(), NAME, b"", XattrFlags::empty()).is_err() {
            test_support::skip("root or extended attributes");
            return;
        }
        let at = |path: &str| parent.path().join(path);
        for directory in ["volume/a/b", "host"] {
            fs::create_dir_all(at(directory)).unwrap();
        }
        for file in ["volume/a/b/file", "host/secret"] {
            fs::write(at(file), "").unwrap();
        }
        std::os::unix::fs::symlink(at("host"), at("volume/folder")).unwrap();
        std::os::unix::fs::symlink(at("host/secret"), at("volume/link")).unwrap();
        let label = |path: &str| {
            let mut text = [0; 16];
            let length = rustix::fs::lgetxattr(at(path), NAME, &mut text).unwrap_or(0);
            String::from_utf8_lossy(&text[..length]).into_owned()
        };
        for value in ["one", "two"] {
            set_attribute(&at("volume"), NAME, value).unwrap();
            assert_eq!(["volume", "volume/a/b/file", "volume/link"].map(label), [value; 3]);
        }
        assert_eq!(["host", "host/secret"].map(label), [""; 2]);
    }

    #[test]
    fn system_directories_are_not_relabeled() {
        let refused = set_attribute(Path::new("/proc/"), "trusted.label", "a").unwrap_err();
        assert!(refused.chain().contains("is not allowed"));
    }
}
