//! Detects changes to a directory tree.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Lists `path` and everything below it, each with a hash of its content, mode, owner and time of last
/// change.
pub fn directory_state(path: &Path) -> Vec<(PathBuf, u64)> {
    let metadata = fs::symlink_metadata(path).expect("the path exists");
    let content = metadata.is_file().then(|| fs::read(path).expect("the file is readable"));
    let mut hasher = DefaultHasher::new();
    (content, metadata.mode(), metadata.uid(), metadata.ctime(), metadata.ctime_nsec()).hash(&mut hasher);
    let mut state = vec![(path.to_owned(), hasher.finish())];
    if metadata.is_dir() {
        for entry in fs::read_dir(path).expect("the directory is readable") {
            state.extend(directory_state(&entry.expect("the directory is readable").path()));
        }
    }
    state.sort();
    state
}
