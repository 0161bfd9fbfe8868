//! Converts each kind of backup to an image that can be [restored](super::restore).

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use super::directory::Directory;
use super::etcd::{self, ChecksumPolicy};
use super::{Error, file, stopped};

/// The kind of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A snapshot file in Kontiki's format.
    Image,
    /// A directory of scheduled backups.
    Directory,
    /// An etcd snapshot. Unrecognized files are also treated as etcd snapshots, and fail when read.
    Etcd,
}

impl Kind {
    /// Detects the kind of the backup at `path`.
    pub fn of(path: &Path) -> Result<Self, Error> {
        Ok(match path.is_dir() {
            true => Self::Directory,
            false if file::is_image(path)? => Self::Image,
            false => Self::Etcd,
        })
    }
}

/// An image file. If it is the result of a conversion, it is removed on drop.
pub struct Image {
    path: PathBuf,
    is_temporary: bool,
}

impl Image {
    /// Converts `source`, using temporary files next to the directory `target`. `backup` selects a backup in a
    /// directory, and defaults to the newest. Blocks.
    pub fn of(
        source: &Path,
        backup: Option<&str>,
        sum: ChecksumPolicy,
        target: &Path,
    ) -> Result<Self, Error> {
        let kind = Kind::of(source)?;
        if kind == Kind::Image {
            return Ok(Self { path: source.to_owned(), is_temporary: false });
        }
        let (image, scratch) = Self::temporary(target)?;
        if kind == Kind::Etcd {
            etcd::image(source, sum, &image.path, &scratch)?;
            return Ok(image);
        }
        let directory = Directory::existing(source)?;
        let name = match backup {
            Some(name) => Some(name.to_owned()),
            None => directory.names()?.pop(),
        };
        let name = name.ok_or_else(|| Error::Refused(format!("{} holds no backup", source.display())))?;
        directory.image(&name, &image.path, &scratch)?;
        Ok(image)
    }

    /// Like [`of`](Self::of), for the data directory of a [stopped] member.
    pub async fn of_stopped(data_dir: &Path, target: &Path) -> Result<Self, Error> {
        let (image, scratch) = Self::temporary(target)?;
        stopped::image(data_dir, &image.path, &scratch).await?;
        Ok(image)
    }

    /// Returns the path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns an image that is yet to be written, and a path for scratch space.
    fn temporary(target: &Path) -> Result<(Self, PathBuf), Error> {
        let above = file::parent(target);
        fs::create_dir_all(above).map_err(Error::file("create", above))?;
        let image = Self { path: hidden_sibling(target, ".image"), is_temporary: true };
        Ok((image, hidden_sibling(target, ".scratch")))
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        if self.is_temporary {
            // Best effort: the file does not exist if the conversion failed.
            drop(fs::remove_file(&self.path));
        }
    }
}

/// Returns a hidden sibling of `path` with the suffix `ending`.
pub fn hidden_sibling(path: &Path, ending: &str) -> PathBuf {
    let mut name = OsString::from(".");
    name.push(path.file_name().unwrap_or_default());
    name.push(ending);
    path.with_file_name(name)
}
