//! The peer URLs of the other members, written into `others.json` while the member runs.
//!
//! A member whose state is damaged cannot look up who the other members are, and its options may name only those that
//! founded the cluster, long ago. With this file it still finds members that can replace it.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;

const FILE: &str = "others.json";

/// The URLs that were written last. None if the file cannot be read: nothing depends on it.
pub fn read(directory: &Path) -> BTreeSet<String> {
    let content = fs::read(directory.join(FILE)).ok();
    content.and_then(|content| serde_json::from_slice(&content).ok()).unwrap_or_default()
}

/// Writes the URLs down.
pub fn write(directory: &Path, urls: &BTreeSet<String>) -> io::Result<()> {
    durable_file::write(&directory.join(FILE), serde_json::to_vec_pretty(urls)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_cannot_be_read_is_as_good_as_none() {
        let scratch = tempfile::tempdir().unwrap();
        assert_eq!(read(scratch.path()), BTreeSet::new());
        let urls = BTreeSet::from(["http://a:1".to_owned(), "http://b:1".to_owned()]);
        write(scratch.path(), &urls).unwrap();
        assert_eq!(read(scratch.path()), urls);
        fs::write(scratch.path().join(FILE), "{").unwrap();
        assert_eq!(read(scratch.path()), BTreeSet::new());
    }
}
