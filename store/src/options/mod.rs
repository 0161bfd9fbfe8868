//! Member options, set by the flags of `kontiki store` or directly by an embedding service.
//!
//! Defaults match etcd's equivalent options, unless a field's documentation explains the difference.

mod tls;
mod tls_versions;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Error;
use crate::auth::{jwt, password};
use crate::backup::directory::Retention;
use crate::engine::StorageEngine;
use crate::limits::{FILES_RESERVED, IN_MEMORY_HISTORY_BYTES, IN_MEMORY_QUOTA_BYTES_MIN};
pub use tls::{AllowedClients, Tls, TlsFiles};
pub use tls_versions::{TlsVersion, TlsVersions};

/// Whether a member bootstraps a new cluster or joins a running one, like etcd's `--initial-cluster-state`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClusterState {
    /// Bootstraps a new cluster from the members listed in `members`.
    #[default]
    New,
    /// This member has been added to a running cluster.
    Existing,
}

/// The kind of token that a client gets when it logs in; etcd's `--auth-token`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum TokenKind {
    /// A random string whose mapping to a user is replicated to all members.
    #[default]
    Simple,
    /// A signed JSON Web Token, which members do not need to store.
    Jwt(jwt::Settings),
    /// No tokens. Every login fails, so users can authenticate only with client certificates.
    Disabled,
}

impl TokenKind {
    /// Creates the JWT signer. Returns `None` for other kinds.
    pub(crate) fn signer(&self) -> Result<Option<jwt::Signer>, Error> {
        match self {
            Self::Simple | Self::Disabled => Ok(None),
            Self::Jwt(settings) => jwt::Signer::new(settings).map(Some),
        }
    }
}

/// Options for a [`Server`](crate::Server). [`Options::single`] and [`Options::member`] cover the common
/// cases.
///
/// ```
/// let options = kontiki_store::Options::single("/var/lib/example").configure(|it| it.history_window_s = 600);
/// assert!(options.validate().is_ok());
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Options {
    /// The name of this member. Default: `default`.
    pub name: String,
    /// The directory for all of this member's data, created if missing. Must not be shared between members.
    pub data_dir: PathBuf,
    /// Keep the log and state in memory and ignore `data_dir`. The data is lost on exit, so a member that
    /// restarts is replaced by a new one; see `replace_damaged`. Default: false.
    pub in_memory: bool,
    /// The storage engine for `data_dir`. A directory that another engine wrote is refused. Default: `None`,
    /// which means the engine that wrote the directory. A new directory then uses RocksDB if the `rocksdb`
    /// feature is enabled, and otherwise the memory engine.
    pub engine: Option<StorageEngine>,
    /// The size of the keys and history, in bytes, at which puts are rejected if the member is `in_memory` or
    /// uses [`StorageEngine::Memory`]. At least 64 MiB. A member also holds what its peers accept, so configure
    /// all members alike. Default: 0, which means a quarter of the process's memory limit, but at most 1 GiB
    /// with a data directory.
    pub in_memory_quota_bytes: u64,
    /// The initial members, including this one, as a map from name to peer URL. After the first start, the
    /// stored membership is used instead.
    pub members: BTreeMap<String, String>,
    /// Whether to bootstrap a new cluster or join an existing one.
    pub cluster_state: ClusterState,
    /// Distinguishes clusters whose members have the same URLs. Default: `kontiki`.
    pub cluster_token: String,
    /// The URL advertised to peers: `https://host:port`, or `http://host:port` without TLS.
    pub peer_url: String,
    /// The URLs advertised to clients in the member list.
    pub client_urls: Vec<String>,
    /// Listen addresses for peers. Leave empty to serve [`peer_routes`](crate::Server::peer_routes) yourself.
    pub listen_peer: Vec<SocketAddr>,
    /// Peer listen addresses that use plaintext even if `peer_tls` is set. Their peers are not authenticated.
    pub listen_peer_plain: Vec<SocketAddr>,
    /// Listen addresses for etcd clients. Leave empty to serve no clients, or to serve
    /// [`client_routes`](crate::Server::client_routes) yourself.
    pub listen_client: Vec<SocketAddr>,
    /// Client listen addresses that use plaintext even if `client_tls` is set.
    pub listen_client_plain: Vec<SocketAddr>,
    /// The certificate and key for connections between members, in both directions.
    pub peer_tls: Option<Tls>,
    /// The certificate and key for the client listeners.
    pub client_tls: Option<Tls>,
    /// The TLS versions and cipher suites for all listeners.
    pub tls_versions: TlsVersions,
    /// The leader's heartbeat interval in milliseconds. Should be at least the round-trip time between
    /// members. Default: 100, as in etcd.
    pub heartbeat_interval_ms: u64,
    /// Milliseconds without a heartbeat before a member starts an election, plus up to 25% jitter. Default:
    /// 1000, as in etcd. Reads and writes time out after 5 s plus two election timeouts.
    pub election_timeout_ms: u64,
    /// The number of log entries after which the state is flushed, which bounds replay at restart. 24 MiB of
    /// commands also trigger a flush. Default: 100,000.
    pub snapshot_entries: u64,
    /// Whether a member that finds corrupt data at startup asks its peers to replace it with a new member in
    /// the same directory. The corrupt data is kept while space allows. Also applies to an in-memory member
    /// that restarts. Default: true.
    pub replace_damaged: bool,
    /// How long every revision stays readable, in seconds. Revisions that clients compact earlier remain
    /// available through the history API. 0 keeps everything until a client compacts. The memory engine
    /// shortens the window to stay within the `bytes_max` of `history_retention`. Default: 14,400.
    pub history_window_s: u64,
    /// The number of past revisions to keep when compacting by count, regardless of age. 0 disables this
    /// limit.
    pub history_revisions: i64,
    /// How often to compact to `history_revisions`, in seconds. History is unbounded in between. Default: 0,
    /// which compacts within a second once the number is exceeded by 10%.
    pub history_revisions_interval_s: u64,
    /// Rules that retain the history of some keys for longer than `history_window_s`. Each member applies its
    /// own rules, so configure all members alike. Default: none.
    pub history_retention: store_client::past::Retention,
    /// Maximum operations per transaction from an etcd client. Default: 128, as in etcd.
    pub txn_ops_max: usize,
    /// The kind of token issued at login. Default: simple tokens.
    pub auth_token: TokenKind,
    /// Whether to use the common name of a client certificate as the user name. Applies only if client
    /// certificates are required.
    pub client_cert_names: bool,
    /// How long a simple token stays valid after its last use, in seconds. Default: 300, as in etcd.
    pub auth_token_ttl_s: u64,
    /// The password hashing cost, from 4 to 24. Each increment doubles the work. Default: 10, as in etcd.
    pub bcrypt_cost: u8,
    /// Maximum size of an etcd client request in bytes. Default: 1.5 MiB, as in etcd.
    pub request_bytes_max: usize,
    /// Whether to accept JSON over HTTP, like etcd's gRPC gateway. Default: true.
    pub gateway: bool,
    /// Listen addresses that serve only the metrics and health endpoints.
    pub listen_metrics: Vec<SocketAddr>,
    /// Like `listen_metrics`, but with TLS using `client_tls`.
    pub listen_metrics_tls: Vec<SocketAddr>,
    /// The interval in milliseconds between progress notifications to idle watches that request them.
    /// Each stream adds up to 10%. Default, and the meaning of 0: 600,000, as in etcd.
    pub progress_notify_interval_ms: u64,
    /// Log a warning if applying a batch of commands takes longer than this many milliseconds. Default: 100,
    /// as in etcd.
    pub warning_apply_duration_ms: u64,
    /// Log a warning if a unary request takes longer than this many milliseconds. Default: 300, as in etcd.
    pub warning_unary_request_duration_ms: u64,
    /// Maximum number of client connections. 0 derives it from the open file limit, with a minimum of 16.
    pub connections_max: usize,
    /// The timeout in milliseconds for a connection's first request, including the TLS handshake. Default:
    /// 10,000.
    pub first_request_timeout_ms: u64,
    /// Maximum concurrent streams per connection. Some clients open one per watch. Default: 100,000.
    pub streams_max: u32,
    /// Idle time in milliseconds before a client is sent an HTTP/2 ping. 0 disables pings. Default: 10,000.
    pub keepalive_interval_ms: u64,
    /// The timeout in milliseconds for a ping response. Default: 20,000, as in etcd.
    pub keepalive_timeout_ms: u64,
    /// Free disk space in bytes below which puts are rejected. Deletes and compactions continue, and the
    /// database needs this space to reclaim deleted data. Default: 256 MiB.
    pub free_bytes_min: u64,
    /// The interval in seconds between checks that all members have the same data. 0 disables them.
    /// Default: 600.
    pub hash_check_interval_s: u64,
    /// How long all members must run a new version before the cluster enables its formats, in seconds. Until
    /// then, members can be rolled back. A newly bootstrapped cluster does not wait. Default: 86,400.
    pub upgrade_delay_s: u64,
    /// While this file exists, this member does not enable a new version's formats (raise the cluster level).
    /// Removing the file skips the upgrade delay. Set this option on all members, because only the current
    /// leader's file has an effect. Default: `None`.
    pub upgrade_hold_file: Option<PathBuf>,
    /// The directory for this member's scheduled backups. `None` disables them.
    pub backup_dir: Option<PathBuf>,
    /// The interval between backups in seconds. Default: 3600.
    pub backup_interval_s: u64,
    /// The backup retention policy. Default: keep the newest 24.
    pub backup_retention: Retention,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            name: "default".to_owned(),
            data_dir: PathBuf::new(),
            in_memory: false,
            engine: None,
            in_memory_quota_bytes: 0,
            members: BTreeMap::new(),
            cluster_state: ClusterState::New,
            cluster_token: "kontiki".to_owned(),
            peer_url: String::new(),
            client_urls: Vec::new(),
            listen_peer: Vec::new(),
            listen_peer_plain: Vec::new(),
            listen_client: Vec::new(),
            listen_client_plain: Vec::new(),
            peer_tls: None,
            client_tls: None,
            tls_versions: TlsVersions::default(),
            heartbeat_interval_ms: 100,
            election_timeout_ms: 1000,
            snapshot_entries: 100_000,
            replace_damaged: true,
            history_window_s: 14_400,
            history_revisions: 0,
            history_revisions_interval_s: 0,
            history_retention: store_client::past::Retention::default(),
            txn_ops_max: 128,
            auth_token: TokenKind::Simple,
            client_cert_names: false,
            auth_token_ttl_s: 300,
            bcrypt_cost: password::COST_DEFAULT,
            request_bytes_max: 3 << 19,
            gateway: true,
            listen_metrics: Vec::new(),
            listen_metrics_tls: Vec::new(),
            progress_notify_interval_ms: 600_000,
            warning_apply_duration_ms: 100,
            warning_unary_request_duration_ms: 300,
            connections_max: 0,
            first_request_timeout_ms: 10_000,
            streams_max: 100_000,
            keepalive_interval_ms: 10_000,
            keepalive_timeout_ms: 20_000,
            free_bytes_min: 256 << 20,
            hash_check_interval_s: 600,
            upgrade_delay_s: 86_400,
            upgrade_hold_file: None,
            backup_dir: None,
            backup_interval_s: 3600,
            backup_retention: Retention::Count(24),
        }
    }
}

impl Options {
    /// Options for a single-member cluster in `data_dir`, without listeners.
    pub fn single(data_dir: impl Into<PathBuf>) -> Self {
        let peer_url = "http://127.0.0.1:0".to_owned();
        Self {
            data_dir: data_dir.into(),
            members: BTreeMap::from([("default".to_owned(), peer_url.clone())]),
            peer_url,
            ..Self::default()
        }
    }

    /// Options for an in-memory single-member cluster, without listeners. Its history budget is 64 MiB.
    pub fn in_memory() -> Self {
        Self { in_memory: true, ..Self::single("") }
            .configure(|it| it.history_retention.bytes_max = IN_MEMORY_HISTORY_BYTES)
    }

    /// Options for an initial member of a new cluster.
    pub fn member(name: &str, data_dir: impl Into<PathBuf>, members: BTreeMap<String, String>) -> Self {
        let peer_url = members.get(name).cloned().unwrap_or_default();
        Self { name: name.to_owned(), data_dir: data_dir.into(), members, peer_url, ..Self::default() }
    }

    /// Options for [`Replicas::start`](crate::Replicas::start), which fills in the peers and their TLS.
    pub fn replica(name: &str, data_dir: impl Into<PathBuf>) -> Self {
        Self::member(name, data_dir, BTreeMap::new())
    }

    /// Applies `change` and returns the result, to set fields within an expression.
    #[must_use]
    pub fn configure(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    /// Whether a running member keeps all data in memory, with or without a data directory.
    pub(crate) fn has_memory_engine(&self) -> bool {
        self.engine == Some(StorageEngine::Memory)
    }

    /// Returns the effective client connection limit.
    pub(crate) fn connections_max(&self) -> usize {
        let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        let left = files.unwrap_or(u64::MAX).saturating_sub(FILES_RESERVED).max(16);
        match self.connections_max {
            0 => usize::try_from(left).unwrap_or(usize::MAX),
            max => max,
        }
    }

    /// Returns the idle time before a ping, or `None` if pings are disabled.
    pub(crate) fn keepalive_interval(&self) -> Option<Duration> {
        let is_enabled = self.keepalive_interval_ms > 0 && self.keepalive_timeout_ms > 0;
        is_enabled.then(|| Duration::from_millis(self.keepalive_interval_ms))
    }

    /// Returns etcd's request timeout, which allows for a slow disk and two elections.
    pub(crate) fn request_timeout(&self) -> Duration {
        Duration::from_millis(self.request_timeout_ms())
    }

    /// Returns the timeout for a ping response.
    pub(crate) fn keepalive_timeout(&self) -> Duration {
        Duration::from_millis(self.keepalive_timeout_ms)
    }

    /// Whether client certificates are required and their common names are used as user names.
    pub(crate) fn certificates_name_users(&self) -> bool {
        self.client_cert_names && self.client_tls.as_ref().is_some_and(|tls| tls.ca_pem.is_some())
    }

    /// Checks that the options are valid and consistent.
    pub fn validate(&self) -> Result<(), Error> {
        let refuse = |option, detail: String| Err(Error::Options { option, detail });
        if self.data_dir.as_os_str().is_empty() && !self.in_memory {
            return refuse("data_dir", "must be set".to_owned());
        }
        if self.in_memory && self.engine == Some(StorageEngine::RocksDb) {
            return refuse("engine", "RocksDB needs a data directory, but `in_memory` is set".to_owned());
        }
        if (1..IN_MEMORY_QUOTA_BYTES_MIN).contains(&self.in_memory_quota_bytes) {
            return refuse(
                "in_memory_quota_bytes",
                format!("must be 0 or at least {IN_MEMORY_QUOTA_BYTES_MIN}"),
            );
        }
        if self.name.is_empty() {
            return refuse("name", "must not be empty".to_owned());
        }
        if self.peer_url.is_empty() {
            return refuse("peer_url", format!("{} is not among the initial members", self.name));
        }
        if !(password::COST_MIN..=password::COST_MAX).contains(&self.bcrypt_cost) {
            let (min, max) = (password::COST_MIN, password::COST_MAX);
            return refuse("bcrypt_cost", format!("must be {min} to {max}, is {}", self.bcrypt_cost));
        }
        if self.auth_token_ttl_s == 0 {
            return refuse("auth_token_ttl_s", "must be at least 1 second".to_owned());
        }
        let urls = self.members.values().chain(&self.client_urls).chain([&self.peer_url]);
        for url in urls {
            if !url.starts_with("http://") && !url.starts_with("https://") {
                return refuse("urls", format!("{url} must begin with http:// or https://"));
            }
        }
        self.tls_versions.validate()?;
        if self.peer_url.starts_with("https://") && self.peer_tls.is_none() {
            return refuse("peer_tls", format!("{} needs a certificate", self.peer_url));
        }
        if self.peer_tls.as_ref().is_some_and(|tls| tls.ca_pem.is_none() && !tls.is_insecure) {
            return refuse("peer_tls", "a CA certificate is required to verify peers".to_owned());
        }
        Ok(())
    }

    /// Validates the options that, as in etcd, apply only to a member's first start.
    pub(crate) fn validate_founding(&self) -> Result<(), Error> {
        if self.cluster_state == ClusterState::New && self.members.get(&self.name) != Some(&self.peer_url) {
            let detail = format!("must list {} at {}, has {:?}", self.name, self.peer_url, self.members);
            return Err(Error::Options { option: "members", detail });
        }
        // Members with the same URL would share an ID, and each might form a cluster by itself.
        let mut seen = BTreeSet::new();
        if let Some(url) = self.members.values().find(|url| !seen.insert(*url)) {
            return Err(Error::Options { option: "members", detail: format!("has the duplicate URL {url}") });
        }
        Ok(())
    }

    /// The timeout of reads and writes. As in etcd, it leaves time for an election.
    pub(crate) fn request_timeout_ms(&self) -> u64 {
        crate::limits::REQUEST_WORK_MS + 2 * self.election_timeout_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contradicting_options_are_refused_by_name() {
        let members = BTreeMap::from([("a".to_owned(), "http://h:1".to_owned())]);
        assert!(Options::member("a", "/d", members.clone()).validate().is_ok());
        assert!(Options::single("/d").validate().is_ok());
        let check = |options: Options, expect: &str| match options.validate().and(options.validate_founding())
        {
            Err(Error::Options { option, .. }) => assert_eq!(option, expect),
            other => panic!("{other:?}"),
        };
        check(Options::default(), "data_dir");
        check(Options { in_memory_quota_bytes: 1, ..Options::in_memory() }, "in_memory_quota_bytes");
        check(Options { engine: Some(StorageEngine::RocksDb), ..Options::in_memory() }, "engine");
        check(Options::member("b", "/d", members.clone()), "peer_url");
        check(
            Options { peer_url: "http://h:2".into(), ..Options::member("a", "/d", members.clone()) },
            "members",
        );
        check(Options { client_urls: vec!["h:1".into()], ..Options::member("a", "/d", members) }, "urls");
        let twins = ["a", "b"].map(|name| (name.to_owned(), "http://h:1".to_owned()));
        check(Options::member("a", "/d", twins.into()), "members");
        let secure = BTreeMap::from([("a".to_owned(), "https://h:1".to_owned())]);
        check(Options::member("a", "/d", secure), "peer_tls");
    }
}
