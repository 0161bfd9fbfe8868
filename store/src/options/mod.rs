//! The options of a member: what `kontiki store` takes as flags, and a service that embeds the store as a struct.
//!
//! Where etcd has the same option, the default is that of etcd, or the documentation of the field says why it is not.

mod tls;
mod tls_versions;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Error;
use crate::auth::{jwt, password};
use crate::backup::directory::Retention;
use crate::limits::FILES_RESERVED;
pub use tls::{AllowedClients, Tls, TlsFiles};
pub use tls_versions::{TlsVersion, TlsVersions};

/// Whether a member founds a new cluster or joins one that runs; etcd's `--initial-cluster-state`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClusterState {
    /// All members of `members` start together for the first time.
    #[default]
    New,
    /// The cluster runs, and this member was added to it.
    Existing,
}

/// The kind of token that a client gets when it logs in; etcd's `--auth-token`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TokenKind {
    /// A random text. All members know which user it stands for.
    #[default]
    Simple,
    /// A JSON Web Token. Its signature proves which user it stands for, so that no member has to remember it.
    Jwt(jwt::Settings),
}

impl TokenKind {
    /// What signs and verifies JSON Web Tokens, if that is the kind.
    pub(crate) fn signer(&self) -> Result<Option<jwt::Signer>, Error> {
        match self {
            Self::Simple => Ok(None),
            Self::Jwt(settings) => jwt::Signer::new(settings).map(Some),
        }
    }
}

/// Options of a [`Server`](crate::Server). [`Options::single`] and [`Options::member`] fill in what most need.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Options {
    /// The name of this member; `default`.
    pub name: String,
    /// The data directory, which holds everything of this member. It is created if it is missing. Each member needs its
    /// own.
    pub data_dir: PathBuf,
    /// Whether the log and the state are kept in memory, and lost when the member ends; false. `data_dir` is ignored.
    /// Such a member cannot come back: it has to be removed from its cluster, and another one added.
    pub in_memory: bool,
    /// The founding members, this one included: name and peer URL. After the first start the members are part of the
    /// data, and this option has no effect.
    pub members: BTreeMap<String, String>,
    /// Whether the cluster is new or runs already.
    pub cluster_state: ClusterState,
    /// Distinguishes clusters whose members have the same URLs; `kontiki`.
    pub cluster_token: String,
    /// Where the other members reach this one: `https://host:port`, or `http://host:port` without TLS.
    pub peer_url: String,
    /// Where clients reach this member. Clients that list the members are told these URLs.
    pub client_urls: Vec<String>,
    /// Addresses to listen on for the other members. None if the caller serves
    /// [`peer_routes`](crate::Server::peer_routes) itself.
    pub listen_peer: Vec<SocketAddr>,
    /// Addresses to listen on for etcd clients. None if there are none, or if the caller serves
    /// [`client_routes`](crate::Server::client_routes) itself.
    pub listen_client: Vec<SocketAddr>,
    /// Addresses to listen on for clients without TLS, although `client_tls` is set.
    pub listen_client_plain: Vec<SocketAddr>,
    /// The certificate and key for connections between members, in both directions.
    pub peer_tls: Option<Tls>,
    /// The certificate and key of the listeners for clients.
    pub client_tls: Option<Tls>,
    /// The versions of TLS and the cipher suites of all listeners.
    pub tls_versions: TlsVersions,
    /// Milliseconds between two heartbeats of the leader; 100, as etcd. Should be about one round trip between members,
    /// or more.
    pub heartbeat_interval_ms: u64,
    /// Milliseconds without a heartbeat after which a member starts an election; 1000, as etcd. Each member adds up to
    /// a quarter at random.
    pub election_timeout_ms: u64,
    /// Log entries after which the state is flushed to disk, so that a restart need not replay them; 100 000. 24 MiB of
    /// commands have the same effect.
    pub snapshot_entries: u64,
    /// Whether a member that finds its data corrupt is replaced by a new member in the same directory when it starts,
    /// if the others agree; true. The corrupt data is set aside while there is room.
    pub replace_damaged: bool,
    /// Seconds for which every revision can be read; 14 400. Revisions that clients compact sooner stay readable
    /// through [`history`](crate::history). 0 keeps everything until a client compacts.
    pub history_window_s: u64,
    /// How many revisions before the newest can be read, however old they are; 0 for no such limit.
    pub history_revisions: i64,
    /// Which keys can be read as they were for longer than the window; none. Give the same to all members: each keeps
    /// what its own options say.
    pub history_retention: store_client::past::Retention,
    /// Operations that one transaction of an etcd client may have; 128, as etcd.
    pub txn_ops_max: usize,
    /// The kind of token that a client gets when it logs in; simple tokens.
    pub auth_token: TokenKind,
    /// Whether a client is the user that the common name of its certificate names. Has an effect only if clients must
    /// show certificates.
    pub client_cert_names: bool,
    /// Seconds after its last use for which a simple token is valid; 300, as etcd.
    pub auth_token_ttl_s: u64,
    /// How much work it is to hash a password, from 4 to 24; 10, as etcd. One more doubles the work.
    pub bcrypt_cost: u8,
    /// Bytes that one request of an etcd client may have; 1.5 MiB, as etcd.
    pub request_bytes_max: usize,
    /// Whether clients may also send JSON over HTTP, as to etcd's gRPC gateway; true.
    pub gateway: bool,
    /// Addresses to listen on for requests of metrics and health, and nothing else.
    pub listen_metrics: Vec<SocketAddr>,
    /// The same with TLS, using `client_tls`.
    pub listen_metrics_tls: Vec<SocketAddr>,
    /// Milliseconds between two progress notifications of a watch without events, if the client asked for them; 600
    /// 000, as etcd.
    pub progress_notify_interval_ms: u64,
    /// Milliseconds that applying a batch of commands may take before a warning is logged; 100, as etcd.
    pub warning_apply_duration_ms: u64,
    /// Milliseconds that a unary request may take before a warning is logged; 300, as etcd.
    pub warning_unary_request_duration_ms: u64,
    /// How many clients may be connected; 0 for as many as the limit of open files allows, but at least 16.
    pub connections_max: usize,
    /// Milliseconds within which a new connection must send its first request, the TLS handshake included; 10 000.
    pub first_request_timeout_ms: u64,
    /// Requests that may be under way on one connection; 100 000. Some clients open one for each watch.
    pub streams_max: u32,
    /// Milliseconds of silence after which a client is sent an HTTP/2 ping; 10 000. 0 never pings.
    pub keepalive_interval_ms: u64,
    /// Milliseconds that a client has to answer the ping; 20 000, as etcd.
    pub keepalive_timeout_ms: u64,
    /// Free bytes of the disk below which puts are refused, while deletes and compactions go on; 256 MiB. The database
    /// needs this space to free the space of what was deleted.
    pub free_bytes_min: u64,
    /// Seconds between two checks that all members have the same data; 600. 0 never checks.
    pub hash_check_interval_s: u64,
    /// Seconds for which all members must have run a new version before the cluster uses formats that the old version
    /// does not know; 86 400. Until then each member can go back to the old version. A cluster that was just founded
    /// does not wait.
    pub upgrade_delay_s: u64,
    /// While this file exists, this member does not raise the cluster's level. When it is removed there is no delay. Give it to all
    /// members: the leader decides. `None` by default.
    pub upgrade_hold_file: Option<PathBuf>,
    /// A directory into which this member writes backups of itself; `None` for no backups.
    pub backup_dir: Option<PathBuf>,
    /// Seconds between two backups; 3600.
    pub backup_interval_s: u64,
    /// Which backups are kept; the newest 24.
    pub backup_retention: Retention,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            name: "default".to_owned(),
            data_dir: PathBuf::new(),
            in_memory: false,
            members: BTreeMap::new(),
            cluster_state: ClusterState::New,
            cluster_token: "kontiki".to_owned(),
            peer_url: String::new(),
            client_urls: Vec::new(),
            listen_peer: Vec::new(),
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
    /// A cluster of one in this directory, without listeners.
    pub fn single(data_dir: impl Into<PathBuf>) -> Self {
        let peer_url = "http://127.0.0.1:0".to_owned();
        Self {
            data_dir: data_dir.into(),
            members: BTreeMap::from([("default".to_owned(), peer_url.clone())]),
            peer_url,
            ..Self::default()
        }
    }

    /// A cluster of one that keeps everything in memory, without listeners.
    pub fn in_memory() -> Self {
        Self { in_memory: true, ..Self::single("") }
    }

    /// A founding member of a new cluster.
    pub fn member(name: &str, data_dir: impl Into<PathBuf>, members: BTreeMap<String, String>) -> Self {
        let peer_url = members.get(name).cloned().unwrap_or_default();
        Self { name: name.to_owned(), data_dir: data_dir.into(), members, peer_url, ..Self::default() }
    }

    /// How many clients may be connected.
    pub(crate) fn connections_max(&self) -> usize {
        let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        let left = files.unwrap_or(u64::MAX).saturating_sub(FILES_RESERVED).max(16);
        match self.connections_max {
            0 => usize::try_from(left).unwrap_or(usize::MAX),
            max => max,
        }
    }

    /// When to ping a silent client; `None` for never.
    pub(crate) fn keepalive_interval(&self) -> Option<Duration> {
        let asks = self.keepalive_interval_ms > 0 && self.keepalive_timeout_ms > 0;
        asks.then(|| Duration::from_millis(self.keepalive_interval_ms))
    }

    /// How long a client has to answer a ping.
    pub(crate) fn keepalive_timeout(&self) -> Duration {
        Duration::from_millis(self.keepalive_timeout_ms)
    }

    /// Whether clients must show certificates whose common names are names of users.
    pub(crate) fn certificates_name_users(&self) -> bool {
        self.client_cert_names && self.client_tls.as_ref().is_some_and(|tls| tls.ca_pem.is_some())
    }

    /// Refuses options that contradict each other.
    pub fn validate(&self) -> Result<(), Error> {
        let refuse = |option, detail: String| Err(Error::Options { option, detail });
        if self.data_dir.as_os_str().is_empty() && !self.in_memory {
            return refuse("data_dir", "must be set".to_owned());
        }
        if self.name.is_empty() {
            return refuse("name", "must not be empty".to_owned());
        }
        if self.peer_url.is_empty() {
            return refuse("peer_url", format!("{} is not among the founding members", self.name));
        }
        if !(password::COST_MIN..=password::COST_MAX).contains(&self.bcrypt_cost) {
            let (min, max) = (password::COST_MIN, password::COST_MAX);
            return refuse("bcrypt_cost", format!("must be {min} to {max}, is {}", self.bcrypt_cost));
        }
        if self.auth_token_ttl_s == 0 {
            return refuse("auth_token_ttl_s", "a token must live for a second at least".to_owned());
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
        if self.peer_tls.as_ref().is_some_and(|tls| tls.ca_pem.is_none()) {
            return refuse("peer_tls", "peers must be verified: the authority is missing".to_owned());
        }
        Ok(())
    }

    /// Refuses options that contradict each other and matter only when a member starts for the first time. As in etcd,
    /// they have no effect later.
    pub(crate) fn validate_founding(&self) -> Result<(), Error> {
        if self.cluster_state == ClusterState::New && self.members.get(&self.name) != Some(&self.peer_url) {
            let detail = format!("must list {} at {}, has {:?}", self.name, self.peer_url, self.members);
            return Err(Error::Options { option: "members", detail });
        }
        Ok(())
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
        check(Options::member("b", "/d", members.clone()), "peer_url");
        check(
            Options { peer_url: "http://h:2".into(), ..Options::member("a", "/d", members.clone()) },
            "members",
        );
        check(Options { client_urls: vec!["h:1".into()], ..Options::member("a", "/d", members) }, "urls");
        let secure = BTreeMap::from([("a".to_owned(), "https://h:1".to_owned())]);
        check(Options::member("a", "/d", secure), "peer_tls");
    }
}
