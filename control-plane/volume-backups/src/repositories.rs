//! The controller's access to the backup location.

use std::collections::BTreeMap;

use async_trait::async_trait;

use super::{Catalog, Error};

/// The sizes of restic's files in a repository, by path: `config`, or `KIND/…/ID`, where the kind is `keys`,
/// `index`, `data` or `snapshots`.
pub type Files = BTreeMap<String, u64>;

/// The properties of a backup location.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Probe {
    /// Whether the location is known to be outside this machine, or shared with another one.
    pub is_remote: bool,
    /// Whether the location is a directory that another server also uses.
    pub is_shared: bool,
    /// The space left for backups, if the location reports it.
    pub available_bytes: Option<u64>,
    /// Why a directory cannot be written. Buckets are not tested, because they may keep every version of a file.
    pub write_error: Option<String>,
}

/// The restic repositories in the backup location, keyed by volume name. Every call ends, even if the location
/// hangs. An error says nothing about the data.
#[async_trait]
pub trait Repositories: Send + Sync {
    /// The configured directory or URL. Empty if the server uses its data directory instead.
    fn url(&self) -> &str;
    /// Reads the location's identity. An empty mount point has none.
    async fn id(&self) -> Result<Option<String>, Error>;
    /// Gives the location a new, unique identity, and returns it.
    async fn create_id(&self) -> Result<String, Error>;
    /// Examines the location.
    async fn probe(&self) -> Result<Probe, Error>;
    /// Lists the repositories, including those of deleted volumes.
    async fn volumes(&self) -> Result<Vec<String>, Error>;
    /// Reads a catalog, if it exists.
    async fn catalog(&self, volume: &str) -> Result<Option<Catalog>, Error>;
    /// Replaces a catalog atomically.
    async fn set_catalog(&self, volume: &str, catalog: &Catalog) -> Result<(), Error>;
    /// Lists the files of a repository.
    async fn files(&self, volume: &str) -> Result<Files, Error>;
    /// Reads a file other than `config`, and returns whether it exists and does not match its hash.
    async fn is_corrupt(&self, volume: &str, file: &str) -> Result<bool, Error>;
    /// Hides a corrupt file from restic and from [`Self::files`], but keeps it for manual salvage.
    async fn quarantine(&self, volume: &str, file: &str) -> Result<(), Error>;
    /// Deletes a snapshot, but not its data.
    async fn forget(&self, volume: &str, snapshot: &str) -> Result<(), Error>;
    /// Removes stale locks, and all locks of nodes. The caller ensures that no node is writing.
    async fn unlock(&self, volume: &str) -> Result<(), Error>;
    /// Returns true if every indexed pack exists, and the data of every snapshot is indexed. Reads no file
    /// contents. False can also be the result of a transient error.
    async fn check(&self, volume: &str) -> Result<bool, Error>;
    /// Makes the index match the packs that exist, so that the next backup uploads lost data again.
    async fn repair_index(&self, volume: &str) -> Result<(), Error>;
    /// Returns whether the index has all data of a snapshot, regardless of whether the packs exist.
    async fn is_indexed(&self, volume: &str, snapshot: &str) -> Result<bool, Error>;
    /// Deletes the data that no snapshot refers to. Fails if a snapshot is incomplete, or with
    /// [`Error::UnverifiedDuplicates`]. The caller ensures that no node is writing.
    async fn prune(&self, volume: &str) -> Result<(), Error>;
}
