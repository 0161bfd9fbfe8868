//! Backups of a server: one encrypted archive with the store, the shared keys and the configuration.
//!
//! ```text
//!   schedule, or `now` ──► snapshot + keys + configuration ──► archive ──► directory or S3 ──► read back ──► prune
//!   restore ◄── archive            restore::from_survivor ◄── the store of a stopped server
//! ```
//!
//! Each server backs up for itself, so any server that survives has backups. It does so only while a majority is behind it: a server
//! that is cut off must not make old data look new. In its data directory it keeps:
//!
//! | path | what |
//! |---|---|
//! | `backups/` | the archives, unless another location is set |
//! | `backup-state/status.json` | the [`Status`] |
//! | `backup-state/server.json` | the [`Source`] |
//! | `backup-state/socket` | where [`ClusterAdmin::backup`](crate::ClusterAdmin::backup) and [`save_snapshot`] reach the server, also while its API is down |
//!
//! An embedded server makes no backups unless `kontiki::Builder::backups` asks for them.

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
pub mod restore;
pub(crate) mod s3;
pub mod service;
mod socket;
#[cfg(test)]
mod tests;
pub mod volumes;

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

pub use archive::{Manifest, Verified};
pub use choice::choose;
pub use error::Error;
pub use key::Key;
pub(crate) use location::check_room;
pub use location::{Entry, Location};
pub use recovery::{open_source, restore_into};
pub use s3::S3Error;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
pub(crate) use socket::now;
pub use socket::{is_served, save_snapshot};

use crate::files::failed;

const STATE: &str = "backup-state";
const STATUS: &str = "status.json";
const SOURCE: &str = "server.json";

/// When and where a server makes backups.
#[derive(Clone, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct Options {
    /// A directory, or `s3://BUCKET/PREFIX`. `backups` in the data directory when empty.
    pub location: String,
    /// Time between two backups; six hours by default. With zero, backups are made only on request.
    pub interval: Duration,
    /// How many backups this server keeps; eight by default, and at least one.
    pub retention: usize,
    /// URL of the S3 server. That of AWS for the region when not set.
    pub s3_endpoint: Option<String>,
    /// Region of the bucket; `AWS_REGION` or `us-east-1` when not set.
    pub s3_region: Option<String>,
    /// CA certificates of the S3 server. The system's when not set.
    pub s3_ca_file: Option<PathBuf>,
    /// File with `aws_access_key_id` and `aws_secret_access_key`. The `AWS_*` variables or the machine's role when not set.
    pub s3_credentials_file: Option<PathBuf>,
    /// The proxy through which an S3 server with HTTPS is reached. A server takes it from its own options.
    pub http_proxy: apiserver::HttpProxy,
    /// Further files and directories to put into each backup.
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

/// A server as it was last started: what the commands need to know of it, and what a restored server takes over.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Source {
    /// Its name.
    pub name: String,
    /// Where the other members of the store reach it.
    pub peer_url: Option<String>,
    /// The cluster token of its store.
    pub cluster_token: String,
    /// Its `kontiki::Options`. They are JSON here, so that a version with other options can read the rest.
    pub options: serde_json::Value,
    /// Its backup options, with the location filled in.
    pub backups: Options,
}

/// A backup that was written, read back and decrypted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Made {
    /// Its path or URL.
    pub location: String,
    /// When it was begun, in milliseconds since 1970 UTC.
    pub unix_ms: u64,
    /// The revision of the store in it.
    pub revision: i64,
    /// Its size.
    pub bytes: u64,
}

impl Made {
    /// Its age in milliseconds, or `None` if it is dated more than a minute in the future, because the clock was set back.
    pub fn age_ms(&self, now_unix_ms: u64) -> Option<u64> {
        (self.unix_ms <= now_unix_ms.saturating_add(60_000))
            .then_some(now_unix_ms.saturating_sub(self.unix_ms))
    }
}

/// How the backups of a server are doing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    /// Where they go.
    pub location: String,
    /// Seconds between two of them; 0 if there is no schedule.
    pub interval_s: u64,
    /// The last good one.
    pub last: Option<Made>,
    /// The name of a later one that is intact, but has an object that could not be decrypted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unverified: Option<String>,
    /// Why the last attempt failed, if it did.
    pub failure: Option<String>,
}

impl Status {
    /// Whether a scheduled backup is missing: the last one is two intervals old or of unknown age, or the first one has failed.
    pub fn is_overdue(&self, now_unix_ms: u64) -> bool {
        let is_old = |last: &Made| last.age_ms(now_unix_ms).is_none_or(|age| age / 2000 >= self.interval_s);
        self.interval_s > 0 && self.last.as_ref().map_or(self.failure.is_some(), is_old)
    }
}

/// The status that the server of this directory wrote last; it need not run. `None` if it has never had backups.
pub fn status(data_dir: &Path) -> Result<Option<Status>, Error> {
    read_json(&data_dir.join(STATE).join(STATUS))
}

/// The server of this directory, as it was last started.
pub fn source(data_dir: &Path) -> Result<Source, Error> {
    read_json(&data_dir.join(STATE).join(SOURCE))?.ok_or_else(|| Error::NoServer(data_dir.to_owned()))
}

fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, Error> {
    match fs::read(path) {
        Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(None),
        read => {
            let parsed = read.and_then(|text| Ok(serde_json::from_slice(&text)?));
            Ok(Some(parsed.map_err(failed("read", path))?))
        }
    }
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
