//! Backups of a server: one encrypted archive with the store, the shared keys and the configuration.
//!
//! ```text
//!   schedule, or `now` ──► snapshot + keys + configuration ──► archive ──► directory or S3 ──► read back ──► prune
//!   restore ◄── archive            restore::from_survivor ◄── the store of a stopped server
//! ```
//!
//! Each server creates its own backups, so any surviving server has some. Backups require a quorum, so that a
//! partitioned server cannot make stale data look recent. The data directory contains:
//!
//! | path | content |
//! |---|---|
//! | `backups/` | the archives, unless another location is set |
//! | `backup-state/status.json` | the [`Status`] |
//! | `backup-state/server.json` | the [`Source`] |
//! | `backup-state/socket` | where [`ClusterAdmin::backup`](crate::ClusterAdmin::backup) and [`save_snapshot`] reach the server, also while its API is down |
//!
//! An embedded server creates backups only if they are enabled with `kontiki::Builder::backups`.

mod archive;
mod choice;
#[cfg(feature = "multicluster")]
pub mod clusterset;
mod create;
mod error;
pub mod fence;
mod key;
mod location;
mod objects;
pub mod probe;
mod recovery;
mod remote;
pub mod restore;
pub mod s3;
pub mod service;
mod socket;
#[cfg(test)]
pub(crate) mod tests;
pub mod volumes;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

pub use archive::{Manifest, Verified};
pub use choice::choose;
pub use error::Error;
pub use key::Key;
pub use location::{Entry, FREE_BYTES_MIN, ID, Location, check_mounted, expect_share};
pub use recovery::{open_source, restore_into};
pub use remote::is_remote;
pub use s3::S3Error;
use serde::{Deserialize, Serialize};
pub(crate) use socket::now;
pub use socket::{is_served, save_snapshot};

use crate::files::read_json;

const STATE: &str = "backup-state";
const STATUS: &str = "status.json";
const SOURCE: &str = "server.json";

/// Backup schedule and location of a server.
#[derive(Clone, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct Options {
    /// A directory or `s3://BUCKET/PREFIX`. If empty, `backups` in the data directory.
    pub location: String,
    /// Interval between backups; six hours by default. Zero means on request only.
    pub interval: Duration,
    /// The number of backups that this server retains. Default 8, minimum 1.
    pub retention: usize,
    /// URL of the S3 server. Defaults to the AWS endpoint for the region.
    pub s3_endpoint: Option<String>,
    /// Region of the bucket; `AWS_REGION` or `us-east-1` when not set.
    pub s3_region: Option<String>,
    /// CA certificates of the S3 server. Defaults to the system trust store.
    pub s3_ca_file: Option<PathBuf>,
    /// File with `aws_access_key_id` and `aws_secret_access_key`. Defaults to the `AWS_*` variables or the
    /// instance role.
    pub s3_credentials_file: Option<PathBuf>,
    /// Proxy for HTTPS requests to S3. A server sets this from its own options.
    #[doc(hidden)]
    pub http_proxy: apiserver::HttpProxy,
    /// Additional files and directories to include in each backup.
    pub configuration: Vec<PathBuf>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            location: String::new(),
            interval: Duration::from_secs(6 * 3600),
            retention: 8,
            s3_endpoint: None,
            s3_region: None,
            s3_ca_file: None,
            s3_credentials_file: None,
            http_proxy: apiserver::HttpProxy::default(),
            configuration: Vec::new(),
        }
    }
}

/// A server's configuration at its last start. CLI commands read it, and a restored server inherits it.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Source {
    /// Server name.
    pub name: String,
    /// Peer URL of the server's store member.
    pub peer_url: Option<String>,
    /// Cluster token of the store.
    pub cluster_token: String,
    /// The server's `kontiki::Options`, as untyped JSON so that a version with different options can still
    /// read the other fields.
    pub options: serde_json::Value,
    /// Backup options, with the location resolved.
    pub backups: Options,
}

/// A backup that was written, read back and decrypted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct CompletedBackup {
    /// Path or URL of the archive.
    pub location: String,
    /// Start time of the backup, in milliseconds since the Unix epoch.
    pub unix_ms: u64,
    /// Store revision of the snapshot.
    pub revision: i64,
    /// Archive size in bytes.
    pub bytes: u64,
}

impl CompletedBackup {
    /// Returns the age in milliseconds, or `None` if the backup is dated more than a minute in the future
    /// because the clock was set back.
    pub fn age_ms(&self, now_unix_ms: u64) -> Option<u64> {
        (self.unix_ms <= now_unix_ms.saturating_add(60_000))
            .then_some(now_unix_ms.saturating_sub(self.unix_ms))
    }
}

/// Backup status of a server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    /// Backup directory or S3 URL.
    pub location: String,
    /// Backup interval in seconds; 0 if there is no schedule.
    pub interval_s: u64,
    /// The last verified backup.
    pub last: Option<CompletedBackup>,
    /// Name of a backup newer than `last` that is intact but contains an undecryptable object.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unverified: Option<String>,
    /// Why the last attempt failed, if it did.
    pub failure: Option<String>,
}

impl Status {
    /// Returns whether a scheduled backup is overdue: the last backup is at least two intervals old or has an
    /// unknown age, or the first attempt failed.
    pub fn is_overdue(&self, now_unix_ms: u64) -> bool {
        let is_old =
            |last: &CompletedBackup| last.age_ms(now_unix_ms).is_none_or(|age| age / 2000 >= self.interval_s);
        self.interval_s > 0 && self.last.as_ref().map_or(self.failure.is_some(), is_old)
    }
}

/// Reads the last recorded backup status, or `None` if backups were never enabled. The server need not be
/// running.
pub fn status(data_dir: &Path) -> Result<Option<Status>, Error> {
    Ok(read_json(&data_dir.join(STATE).join(STATUS))?)
}

/// Reads the configuration that the server in `data_dir` recorded at its last start.
pub fn source(data_dir: &Path) -> Result<Source, Error> {
    read_json(&data_dir.join(STATE).join(SOURCE))?.ok_or_else(|| Error::NoServer(data_dir.to_owned()))
}

/// Encodes bytes as lowercase hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
