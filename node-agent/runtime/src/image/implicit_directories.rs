//! Implicit directories: parent directories that have no entry of their own in a layer archive.
//!
//! overlayfs shows the attributes of the topmost directory, so a layer with only `tmp/file` would make `/tmp`
//! writable only by root. Layers are unpacked concurrently, so these directories inherit their owner and mode
//! once the image is complete.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, ResolveFlags, XattrFlags};
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};
use crate::limits::LAYER_IMPLICIT_DIRECTORIES_MAX;

/// A layer's implicit directories, ordered by depth.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImplicitDirectories(BTreeSet<(usize, String)>);

impl ImplicitDirectories {
    pub(super) fn insert(&mut self, path: &Path) {
        self.0.extend(key(path));
        if self.0.len() > LAYER_IMPLICIT_DIRECTORIES_MAX {
            self.0.pop_last();
        }
    }

    pub(super) fn remove(&mut self, path: &Path) {
        if let Some(key) = key(path) {
            self.0.remove(&key);
        }
    }

    /// Copies each directory's owner, mode and ACLs from the nearest of the `lower` layers, which are listed
    /// lowest first. Idempotent.
    pub fn inherit(&self, layer: &Path, lower: &[PathBuf]) -> Result<()> {
        for (_, path) in &self.0 {
            let mut candidates = lower.iter().rev().map(|root| open(root, path));
            // A file, link or whiteout hides the layers below it.
            let nearest = candidates
                .find(|found| !matches!(found, Err(error) if error.kind() == io::ErrorKind::NotFound));
            if let (Some(Ok(from)), Ok(to)) = (nearest, open(layer, path)) {
                copy_attributes(&from, &to)
                    .map_err(Error::file("setting the owner and mode of", layer.join(path)))?;
            }
        }
        Ok(())
    }
}

fn key(path: &Path) -> Option<(usize, String)> {
    Some((path.components().count(), path.to_str()?.to_owned()))
}

fn open(root: &Path, path: &str) -> io::Result<File> {
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    Ok(File::from(durable_file::resolve::openat2(File::open(root)?, path, flags, Mode::empty(), resolve)?))
}

fn attribute(file: &File, name: &str) -> Option<Vec<u8>> {
    let mut value = vec![0_u8; rustix::fs::fgetxattr_query(file, name).ok()?];
    rustix::fs::fgetxattr(file, name, &mut value[..]).ok()?;
    Some(value)
}

fn copy_attributes(from: &File, to: &File) -> io::Result<()> {
    let (wanted, found) = (from.metadata()?, to.metadata()?);
    let is_same = (wanted.uid(), wanted.gid(), wanted.mode()) == (found.uid(), found.gid(), found.mode());
    let acls = ["system.posix_acl_access", "system.posix_acl_default"].into_iter();
    let acls: Vec<_> = acls.filter_map(|name| Some((name, attribute(from, name)?))).collect();
    if is_same && acls.is_empty() {
        return Ok(());
    }
    fchown(to, Some(wanted.uid()), Some(wanted.gid()))?;
    for (name, value) in acls {
        rustix::fs::fsetxattr(to, name, &value, XattrFlags::empty())?;
    }
    to.set_permissions(wanted.permissions())?;
    // Fsync this directory, because the background flush of its layer may already have finished.
    to.sync_all()
}
