//! Classifies the data directory of a [replica](crate::Replicas), and keeps two marker files in it.
//!
//! | file | meaning |
//! |---|---|
//! | `creating` | This replica began to create a cluster, which has had no other member and no user yet. |
//! | `replica-url` | The data belongs to the replica with this peer URL. Others refuse a copy of it. |

use std::fs;
use std::io;
use std::path::Path;

use super::{RAFT, STATE, damage, identity, known_peers, set_aside};
use crate::private_files;

const CREATING: &str = "creating";
const URL: &str = "replica-url";

/// What a data directory holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// No sign of a cluster that was ever in use.
    Unused,
    /// Signs that a cluster existed, but not enough to run a member.
    Remains,
    /// A member's data.
    Member,
}

/// Classifies a directory without modifying it. An unreadable directory is an error, and never counts as
/// unused (invariant D2).
pub fn content(directory: &Path) -> io::Result<Content> {
    let has = |name| directory.join(name).try_exists();
    let (has_log, has_state) = (has_files(&directory.join(RAFT))?, has_files(&directory.join(STATE))?);
    Ok(if set_aside::is_interrupted(directory)? {
        Content::Remains
    } else if has(CREATING)? {
        Content::Unused
    } else if has_log || (has_state && has(identity::FILE)?) {
        Content::Member
    } else if has_state
        || has(identity::FILE)?
        || has(known_peers::FILE)?
        || has(URL)?
        || has(damage::FILE)?
        || set_aside::replaced_at(directory).is_some()
    {
        Content::Remains
    } else {
        Content::Unused
    })
}

/// Records that the data written from now on belongs to an unfinished cluster.
pub fn begin_creation(directory: &Path) -> io::Result<()> {
    private_files::create_dir(directory)?;
    durable_file::write(&directory.join(CREATING), b"")
}

/// Records that the directory holds a member of a real cluster, at `peer_url`.
pub fn claim(directory: &Path, peer_url: &str) -> io::Result<()> {
    // Writing only once lets a replica restart on a full disk.
    if owner(directory)?.as_deref() != Some(peer_url) {
        durable_file::write(&directory.join(URL), peer_url)?;
    }
    remove(directory, CREATING)
}

/// Returns the peer URL that the directory was [claimed](claim) for.
pub fn owner(directory: &Path) -> io::Result<Option<String>> {
    match fs::read_to_string(directory.join(URL)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        url => url.map(Some),
    }
}

/// Makes room for a new member. Leftover data is [set aside](set_aside).
pub fn vacate(directory: &Path) -> io::Result<()> {
    if set_aside::is_interrupted(directory)?
        || has_files(&directory.join(RAFT))?
        || has_files(&directory.join(STATE))?
    {
        set_aside::move_data(directory)?;
    }
    [identity::FILE, damage::FILE, URL, CREATING].into_iter().try_for_each(|name| remove(directory, name))
}

fn has_files(directory: &Path) -> io::Result<bool> {
    Ok(!set_aside::content(directory)?.is_empty())
}

fn remove(directory: &Path, name: &str) -> io::Result<()> {
    match fs::remove_file(directory.join(name)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| durable_file::sync_directory(directory)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_trace_of_a_cluster_prevents_a_first_start() {
        for (files, expected) in [
            ("lock raft/lost+found", Content::Unused),
            ("creating member.json raft/log state/db", Content::Unused),
            ("member.json", Content::Remains),
            ("others.json", Content::Remains),
            ("replica-url", Content::Remains),
            ("state/db", Content::Remains),
            ("member.json state/db", Content::Member),
            ("raft/log", Content::Member),
        ] {
            let scratch = tempfile::tempdir().unwrap();
            for file in files.split(' ').map(|file| scratch.path().join(file)) {
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(file, "").unwrap();
            }
            assert_eq!(content(scratch.path()).unwrap(), expected, "{files}");
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        content(file.path()).unwrap_err();
    }
}
