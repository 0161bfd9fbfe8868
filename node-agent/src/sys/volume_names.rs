//! The reserved names next to volume directories.

use std::path::{Path, PathBuf};

/// The directory, next to the volume directories, that holds deleted volumes. They keep their quota project
/// IDs.
pub(crate) const TRASH: &str = ".trash";
/// The name prefix of temporary clones.
pub(crate) const CLONE: &str = ".clone-";

/// The location of a directory's temporary clone.
pub(crate) fn clone_path(path: &Path) -> PathBuf {
    path.with_file_name(format!("{CLONE}{}", path.file_name().unwrap_or_default().display()))
}
