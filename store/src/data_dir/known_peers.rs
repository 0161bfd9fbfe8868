//! The peer URLs of the other members, written into `others.json` while the member runs.
//!
//! A member with a damaged state cannot read the membership, and its options may list only initial members
//! that have since been removed. This file lets it find current peers, so that it can rejoin as a new member.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;

pub(super) const FILE: &str = "others.json";

/// Returns the saved URLs. Best effort: the set is empty if the file cannot be read.
pub fn read(directory: &Path) -> BTreeSet<String> {
    let content = fs::read(directory.join(FILE)).ok();
    content.and_then(|content| serde_json::from_slice(&content).ok()).unwrap_or_default()
}

/// Saves the URLs atomically.
pub fn write(directory: &Path, urls: &BTreeSet<String>) -> io::Result<()> {
    durable_file::write(&directory.join(FILE), serde_json::to_vec_pretty(urls)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_file_is_treated_as_empty() {
        let scratch = tempfile::tempdir().unwrap();
        assert_eq!(read(scratch.path()), BTreeSet::new());
        let urls = BTreeSet::from(["http://a:1".to_owned(), "http://b:1".to_owned()]);
        write(scratch.path(), &urls).unwrap();
        assert_eq!(read(scratch.path()), urls);
        fs::write(scratch.path().join(FILE), "{").unwrap();
        assert_eq!(read(scratch.path()), BTreeSet::new());
    }
}
