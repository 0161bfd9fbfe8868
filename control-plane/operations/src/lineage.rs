//! Records which cluster a server's data directory belongs to, so that data loss is never mistaken for a
//! first start (invariant D2).
//!
//! [`create`] records the permission to create a cluster in `lineage.json`. The first start replaces it with
//! the cluster's [`Lineage`] and the addresses of the other members. The permission is stored in the data
//! directory, so losing the directory does not grant it again.
//!
//! | `lineage.json` | store | other members | the server |
//! |---|---|---|---|
//! | permits a new cluster | | | creates it |
//! | otherwise | present | | resumes, unless the store belongs to another cluster |
//! | otherwise | missing | known | gets the data from them |
//! | otherwise | missing | none | refuses to start |

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use async_recursion::async_recursion as boxed;
use client::error::chain;
use registry::encryption::Encryption;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use tracing::{debug, warn};

use crate::{
    ServerOptions,
    files::{self, FileError, failed, write_json, write_private},
};

/// The file name of the lineage record in a data directory.
pub const FILE: &str = "lineage.json";
/// Annotation on the `kube-system` namespace that holds [`Lineage::generation`].
pub const GENERATION: &str = "kontiki.io/restore-generation";
/// Store key of the `kube-system` namespace.
const NAMESPACE_KEY: &str = "/registry/core/namespaces/kube-system";
/// Paths outside the store whose existence shows that a server has used a directory.
const TRACES: [&str; 4] = [FILE, "joined.json", "backup-state", "restoring"];
/// Interval for comparing the lineage record with the in-memory store membership.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// The identity of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// The UID of the namespace `kube-system`. Restores and key rotations preserve it.
    pub cluster: String,
    /// The revision at which the cluster was last restored, or 0.
    pub generation: i64,
}

/// How a server starts its store member. The `BTreeSet` in a variant holds the other members' peer URLs from
/// the last run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    /// Creates a new cluster.
    Found,
    /// Resumes from its existing data.
    Resume(BTreeSet<String>),
    /// Has no data, and replicates it from the other members.
    Join(BTreeSet<String>),
}

/// An error that prevents a server from starting with a data directory.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No cluster was created in this directory, or all of its data was lost.
    #[error(
        "{0} holds no cluster. If it should, mount its disk; if the data is lost, run `kontiki reset-server` when other servers run, and `kontiki restore` otherwise. To create a new, empty cluster, run `kontiki init --data-dir {0}` (`Builder::create_cluster` in the library)"
    )]
    NoCluster(PathBuf),
    /// The store in this directory is gone, and no other member is known.
    #[error(
        "{0}/store is missing, and this server has no peer to replicate from. Move the store back, or \
         stop the server, move {0} aside (it contains pki/backup.key, and by default the backups) and \
         run `kontiki restore`"
    )]
    StoreLost(PathBuf),
    /// A cluster cannot be created in this directory.
    #[error("{0} already belongs to a cluster, and a new one needs an unused directory")]
    AlreadyUsed(PathBuf),
    /// The store was replaced with another cluster's store.
    #[error(
        "the store in {dir} belongs to cluster {found}, and the rest of the directory to {expected}: move the correct store back, or delete {dir}/{FILE} to accept this one"
    )]
    ForeignStore {
        /// The data directory.
        dir: PathBuf,
        /// The cluster that the store belongs to.
        found: String,
        /// The recorded cluster.
        expected: String,
    },
    /// The `lineage.json` file cannot be read or written.
    #[error(transparent)]
    File(#[from] FileError),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "camelCase")]
enum Record {
    New,
    Member { lineage: Lineage, peers: BTreeSet<String> },
}

/// Returns the paths of the store in a server's data directory.
pub fn store_layout(data_dir: &Path) -> store::Layout {
    store::Layout(data_dir.join("store"))
}

/// Permits the next server in this directory to create a cluster. Idempotent until the cluster is created.
pub fn create(data_dir: &Path) -> Result<(), Error> {
    match read(data_dir)? {
        Some(Record::New) => Ok(()),
        _ if has_traces(data_dir) => Err(Error::AlreadyUsed(data_dir.to_owned())),
        _ => Ok(write_json(&data_dir.join(FILE), &Record::New)?),
    }
}

/// Whether no server appears to have used this directory. Pass `pki_dir` if the keys are stored elsewhere.
pub fn is_unused(data_dir: &Path, pki_dir: Option<&Path>) -> bool {
    !has_traces(data_dir) && !pki_dir.is_some_and(|keys| usage_marker_path(data_dir, keys).exists())
}

/// Decides how a server starts. `has_peers` is whether other members are configured. Writes nothing.
pub fn decide(data_dir: &Path, has_peers: bool) -> Result<Start, Error> {
    let store = store_layout(data_dir);
    let has_store = store.identity().exists() && (store.raft().exists() || store.database().exists());
    plan(read(data_dir)?, has_store, has_peers).ok_or_else(|| match has_traces(data_dir) {
        true => Error::StoreLost(data_dir.to_owned()),
        false => Error::NoCluster(data_dir.to_owned()),
    })
}

fn plan(record: Option<Record>, has_store: bool, has_peers: bool) -> Option<Start> {
    let peers = match record {
        Some(Record::New) => return Some(Start::Found),
        Some(Record::Member { peers, .. }) => peers,
        None => BTreeSet::new(),
    };
    if has_store {
        return Some(Start::Resume(peers));
    }
    (has_peers || !peers.is_empty()).then_some(Start::Join(peers))
}

/// The cluster that a data directory belongs to, if that is recorded.
pub fn of(data_dir: &Path) -> Option<Lineage> {
    match read(data_dir).ok()?? {
        Record::Member { lineage, .. } => Some(lineage),
        Record::New => None,
    }
}

/// Removes the lineage record when a directory joins a cluster or is restored from a backup.
pub(crate) fn forget(data_dir: &Path) -> Result<(), FileError> {
    files::remove(&data_dir.join(FILE))
}

/// Keeps a running server's lineage record up to date.
pub struct Recorder {
    options: ServerOptions,
    store: store::Handle,
    encryption: Encryption,
    lineage: Option<Lineage>,
    written: Option<Record>,
}

impl Recorder {
    /// Opens the lineage record, and fails if the store belongs to another cluster. Needs no quorum, so it
    /// can be called before the server handles its first request.
    #[boxed]
    pub async fn open(
        options: ServerOptions,
        store: store::Handle,
        encryption: Encryption,
    ) -> Result<Self, Error> {
        let written = read(&options.data_dir)?;
        let recorder = Self { options, store, encryption, lineage: None, written };
        recorder.check().await?;
        Ok(recorder)
    }

    /// Writes the lineage record if it has changed. The local store member must have caught up. If the disk
    /// is full, the write is deferred.
    #[boxed]
    pub async fn update(&mut self) -> Result<(), Error> {
        if self.lineage.is_none() {
            self.lineage = self.check().await?;
        }
        let Some(lineage) = self.lineage.clone() else { return Ok(()) };
        let mut members = self.store.raft().status().members;
        members.remove(&self.store.member_id());
        let peers = members.into_values().map(|(member, _)| member.peer_url).collect();
        let record = Record::Member { lineage, peers };
        if self.written.as_ref() == Some(&record) {
            return Ok(());
        }
        let ServerOptions { data_dir, pki_dir, .. } = &self.options;
        if let Err(why) = save(data_dir, &record) {
            debug!(error = chain(&why), "cannot record the cluster yet");
            return Ok(());
        }
        self.written = Some(record);
        if !pki_dir.starts_with(data_dir)
            && let Err(why) = write_private(&usage_marker_path(data_dir, pki_dir), b"")
        {
            debug!(error = chain(&why), "cannot mark the keys as used");
        }
        Ok(())
    }

    /// Records membership changes. Returns only on error.
    #[boxed]
    pub async fn run(mut self) -> Result<(), Error> {
        loop {
            tokio::time::sleep(UPDATE_INTERVAL).await;
            self.update().await?;
        }
    }

    async fn check(&self) -> Result<Option<Lineage>, Error> {
        match (&self.written, self.stored_lineage().await) {
            (Some(Record::Member { lineage, .. }), Some(found)) if lineage.cluster != found.cluster => {
                let (dir, expected) = (self.options.data_dir.clone(), lineage.cluster.clone());
                Err(Error::ForeignStore { dir, found: found.cluster, expected })
            }
            (_, found) => Ok(found),
        }
    }

    async fn stored_lineage(&self) -> Option<Lineage> {
        let found = self.store.maintenance().inspect(NAMESPACE_KEY.into()).await.ok()??;
        let json = self.encryption.decode(&found.key, &found.value).await.ok()??;
        let namespace: Value = api::json::from_slice(&json).ok()?;
        let generation =
            namespace["metadata"]["annotations"][GENERATION].as_str().and_then(|text| text.parse().ok());
        Some(Lineage { cluster: api::meta::uid(&namespace).to_owned(), generation: generation.unwrap_or(0) })
    }
}

/// Returns the path of a marker file in an external PKI directory, which records that `data_dir` was used. If
/// `data_dir` is lost, the marker prevents creating an empty cluster with the same keys, which existing nodes
/// would trust.
pub fn usage_marker_path(data_dir: &Path, pki_dir: &Path) -> PathBuf {
    let path = std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_owned());
    let hash = Sha256::digest(path.as_os_str().as_encoded_bytes());
    pki_dir.join(format!(".used-by-{hash:.16x}"))
}

/// Writes the lineage record. If the write fails, for example on a full disk, the permission to create a
/// cluster is still revoked by deleting the old record, which needs no disk space.
fn save(data_dir: &Path, record: &Record) -> Result<(), FileError> {
    let written = write_json(&data_dir.join(FILE), record);
    if written.is_err() && read(data_dir)? == Some(Record::New) {
        forget(data_dir)?;
        durable_file::sync_directory(data_dir).map_err(failed("sync", data_dir))?;
    }
    written
}

fn has_traces(data_dir: &Path) -> bool {
    let store = store_layout(data_dir);
    store.identity().exists()
        || store.raft().exists()
        || TRACES.iter().any(|name| data_dir.join(name).exists())
}

/// Reads `lineage.json`. A corrupt file is treated as missing, so that a server with an intact store can
/// still start.
fn read(data_dir: &Path) -> Result<Option<Record>, FileError> {
    let path = data_dir.join(FILE);
    let text = match fs::read(&path) {
        Err(why) if why.kind() == io::ErrorKind::NotFound => return Ok(None),
        text => text.map_err(failed("read", &path))?,
    };
    Ok(api::json::from_slice(&text).inspect_err(|why| warn!(%why, "{FILE} is damaged")).ok())
}

#[cfg(test)]
mod tests {
    use kontiki::{ControlPlane, Error::Lineage as Refused, LineageError as Error};

    use super::*;

    #[test]
    fn bootstrapping_a_cluster_requires_permission() {
        let (none, other) = (BTreeSet::new, || BTreeSet::from(["https://b:2380".to_owned()]));
        let member =
            |peers| Some(Record::Member { lineage: Lineage { cluster: "a".into(), generation: 0 }, peers });
        for (record, has_store, has_peers, expected) in [
            (Some(Record::New), false, false, Some(Start::Found)),
            (Some(Record::New), true, true, Some(Start::Found)),
            (None, false, false, None),
            (None, false, true, Some(Start::Join(none()))),
            (None, true, false, Some(Start::Resume(none()))),
            (member(none()), false, false, None),
            (member(other()), false, false, Some(Start::Join(other()))),
            (member(other()), true, false, Some(Start::Resume(other()))),
        ] {
            assert_eq!(plan(record.clone(), has_store, has_peers), expected, "{record:?}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_server_refuses_a_lost_store_a_foreign_store_and_a_lost_directory() {
        let scratch = tempfile::tempdir().unwrap();
        let [ours, theirs, keys] = ["ours", "theirs", "pki"].map(|name| scratch.path().join(name));
        let server = |dir: &Path| {
            let builder = ControlPlane::builder().data_dir(dir).generic().without_controllers();
            builder.configure(|options| options.pki_dir = Some(keys.clone()))
        };
        for dir in [&theirs, &ours] {
            assert!(is_unused(dir, Some(&keys)));
            server(dir).create_cluster().start().await.unwrap().stop().await.unwrap();
        }
        fs::remove_dir_all(ours.join("store")).unwrap();
        assert!(matches!(server(&ours).start().await, Err(Refused(Error::StoreLost(_)))));
        assert!(matches!(server(&ours).create_cluster().start().await, Err(Refused(Error::AlreadyUsed(_)))));

        let moved = scratch.path().join("moved");
        fs::rename(&ours, &moved).unwrap();
        assert!(matches!(server(&ours).start().await, Err(Refused(Error::NoCluster(_)))));
        assert!(!is_unused(&ours, Some(&keys)));

        fs::rename(theirs.join("store"), moved.join("store")).unwrap();
        assert!(matches!(server(&moved).start().await, Err(Refused(Error::ForeignStore { .. }))));
    }

    #[test]
    fn bootstrap_permission_is_consumed_even_if_the_record_write_fails() {
        let scratch = tempfile::tempdir().unwrap();
        // The record's path fits within `PATH_MAX` but the temporary file's path does not, so the write fails
        // even for root.
        let mut dir = scratch.path().to_owned();
        while dir.as_os_str().len() < 4050 {
            dir.push("d".repeat(20));
        }
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join(FILE), r#"{"state": "new"}"#).unwrap();
        assert_eq!(decide(&dir, false).unwrap(), Start::Found);
        let lineage = Lineage { cluster: "a".into(), generation: 0 };
        save(&dir, &Record::Member { lineage, peers: BTreeSet::new() }).unwrap_err();
        decide(&dir, false).unwrap_err();
    }
}
