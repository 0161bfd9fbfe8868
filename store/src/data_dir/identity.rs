//! The member and cluster IDs, and the `member.json` file that stores them.
//!
//! As in etcd, the initial members derive their IDs from the cluster token and the peer URLs, so they know
//! each other's IDs without communicating. A member added later is assigned its ID by the cluster. In both
//! cases the IDs are stored in the data directory and never change.

use std::collections::BTreeMap;
use std::hash::Hasher as _;
use std::io;
use std::path::Path;

use raft::{Member, MemberId};
use serde::{Deserialize, Serialize};

pub(super) const FILE: &str = "member.json";

/// The ids of a member and of its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The member ID.
    pub id: MemberId,
    /// The cluster ID.
    pub cluster_id: u64,
}

/// The content of `member.json`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Record {
    format: u8,
    id: MemberId,
    cluster_id: u64,
    /// The token of the cluster that the member belongs to.
    pub cluster_token: String,
}

impl Record {
    /// Returns the member and cluster IDs.
    pub fn identity(&self) -> Identity {
        Identity { id: self.id, cluster_id: self.cluster_id }
    }
}

/// Reads `member.json`; `None` if no member has used the directory yet.
pub fn read(directory: &Path) -> io::Result<Option<Record>> {
    match std::fs::read(directory.join(FILE)) {
        Ok(content) => Ok(Some(serde_json::from_slice(&content)?)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Replaces `member.json` atomically.
pub fn write(directory: &Path, identity: Identity, cluster_token: &str) -> io::Result<()> {
    let Identity { id, cluster_id } = identity;
    let record =
        Record { format: crate::mvcc::meta::FORMAT, id, cluster_id, cluster_token: cluster_token.to_owned() };
    durable_file::write(&directory.join(FILE), serde_json::to_vec_pretty(&record)?)
}

/// Whether a member has used the directory before.
pub fn exists(directory: &Path) -> bool {
    directory.join(FILE).exists()
}

/// Maps the library's default cluster token to that of the commands, which is etcd's. A directory that one of
/// them created or restored then opens with the defaults of the other.
pub fn canonical_token(cluster_token: &str) -> &str {
    if cluster_token == "kontiki" { "etcd-cluster" } else { cluster_token }
}

/// Derives the ID of an initial member.
pub fn founder_id(cluster_token: &str, peer_url: &str) -> MemberId {
    MemberId(hash(&[cluster_token, peer_url]))
}

/// Derives the cluster ID from the initial members.
pub fn initial_cluster_id<'a>(cluster_token: &'a str, peer_urls: impl Iterator<Item = &'a str>) -> u64 {
    let mut texts = vec![cluster_token];
    texts.extend(peer_urls);
    texts[1..].sort_unstable();
    hash(&texts)
}

/// Returns the description of an initial member, which is identical on all members. It has no client URLs
/// until the member starts and publishes them.
pub fn founder(name: &str, peer_url: &str) -> Member {
    Member { name: name.to_owned(), peer_url: peer_url.to_owned(), client_urls: Vec::new() }
}

/// The members of a cluster that starts from a restored backup.
pub struct RestoredCluster {
    cluster_id: u64,
    names: BTreeMap<String, MemberId>,
    /// The initial membership, identical on all members.
    pub members: BTreeMap<MemberId, Member>,
}

impl RestoredCluster {
    /// Derives the IDs of `members` (name to peer URL). `origin` identifies the restored state, so the IDs
    /// differ from those of the source cluster and of clusters restored from other states.
    pub fn new(cluster_token: &str, members: &BTreeMap<String, String>, origin: &str) -> Self {
        let mut texts: Vec<&str> = members.values().map(String::as_str).collect();
        texts.sort_unstable();
        texts.insert(0, cluster_token);
        texts.insert(1, origin);
        let id = |url: &String| MemberId(hash(&[cluster_token, origin, url]));
        let names: BTreeMap<String, MemberId> =
            members.iter().map(|(name, url)| (name.clone(), id(url))).collect();
        let members = members.iter().map(|(name, url)| (names[name], founder(name, url))).collect();
        Self { cluster_id: hash(&texts), names, members }
    }

    /// Returns the identity of the named member.
    pub fn identity(&self, name: &str) -> Option<Identity> {
        self.names.get(name).map(|id| Identity { id: *id, cluster_id: self.cluster_id })
    }
}

/// FNV-1a over length-prefixed strings; never zero. It need not be cryptographic, but must never change,
/// because the initial member IDs are derived from it.
fn hash(texts: &[&str]) -> u64 {
    let mut hasher = fnv::FnvHasher::default();
    for text in texts {
        hasher.write(&(text.len() as u64).to_le_bytes());
        hasher.write(text.as_bytes());
    }
    hasher.finish().max(1)
}
