//! Rejects a data directory with an unsupported format before modifying it.

use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::identity;
use crate::mvcc::meta::FORMAT;

/// A data directory is in a format that this version does not read. The directory has not been modified.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{} was written by {} version of Kontiki (data format {found}; this version reads format {supported}) and was left \
     untouched: run the version that wrote it, or start with an empty data directory",
    path.display(),
    if found < supported { "an older" } else { "a newer" }
)]
#[non_exhaustive]
pub struct UnsupportedFormat {
    /// The data directory.
    pub path: PathBuf,
    /// The directory's format version, or 0 if none is recorded.
    pub found: u8,
    /// The format that this version reads and writes.
    pub supported: u8,
}

impl UnsupportedFormat {
    #[doc(hidden)]
    pub fn new(path: &Path, found: u8, supported: u8) -> Self {
        Self { path: path.to_owned(), found, supported }
    }
}

/// Checks a data directory's format without modifying it. Succeeds for an unused or unreadable directory;
/// [`Server::start`](crate::Server::start) reports read errors with their cause.
pub fn check_format(directory: &Path) -> Result<(), UnsupportedFormat> {
    /// The only field of `member.json` that all formats share.
    #[derive(Deserialize)]
    struct Marker {
        #[serde(default)]
        format: u8,
    }
    let content = std::fs::read(directory.join(identity::FILE)).unwrap_or_default();
    match serde_json::from_slice(&content) {
        Ok(Marker { format: FORMAT }) | Err(_) => Ok(()),
        Ok(Marker { format }) => Err(UnsupportedFormat::new(directory, format, FORMAT)),
    }
}
