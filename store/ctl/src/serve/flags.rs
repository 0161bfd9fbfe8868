//! A member's server flags and their conversion to store [`Options`].

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::ArgAction;
use store::auth::password;
use store::backup::directory::Retention;
use store::{
    AllowedClients, ClusterState, Error, Options, RAFT_LOG_FILTER, Tls, TlsFiles, TlsVersion, TlsVersions,
};
use store_client::limits::{TXN_BYTES_MAX, TXN_OPS_MAX};

use super::{IgnoredFlags, advertised_address, auth_token, config_file, refuse, urls};
use crate::go_flags::GoBoolean as _;

/// The peer URL that etcd listens on and advertises by default.
const DEFAULT_PEER_URL: &str = "http://localhost:2380";

/// The highest `--bcrypt-cost` that etcd accepts.
const BCRYPT_COST_MAX: u64 = 31;

/// Runs one member of a replicated key-value store that speaks the etcd v3 API.
#[derive(Clone, Debug, clap::Args)]
pub struct Flags {
    /// YAML configuration file with these flags as keys. If set, command-line flags are ignored.
    #[arg(long, env = "ETCD_CONFIG_FILE")]
    pub config_file: Option<PathBuf>,
    /// Log level: error, warn, info, debug, or a filter as in `store=debug`.
    #[arg(long, env = "ETCD_LOG_LEVEL", default_value = "info")]
    pub log_level: String,
    /// Log format: text, or one JSON object per line.
    #[arg(long, env = "ETCD_LOG_FORMAT", default_value = "console", value_parser = ["console", "json", ""])]
    pub log_format: String,
    /// A name for this member; must be among the names of --initial-cluster.
    #[arg(long, env = "ETCD_NAME", default_value = "default")]
    pub name: String,
    /// Data directory of this member. [default: NAME.kontiki]
    #[arg(long, env = "ETCD_DATA_DIR")]
    pub data_dir: Option<PathBuf>,
    /// URLs to listen on for clients, separated by commas.
    #[arg(
        long,
        env = "ETCD_LISTEN_CLIENT_URLS",
        value_delimiter = ',',
        action = ArgAction::Set,
        default_value = "http://localhost:2379"
    )]
    pub listen_client_urls: Vec<String>,
    /// Client URLs to advertise. [default: --listen-client-urls, unless those are wildcard addresses]
    #[arg(long, env = "ETCD_ADVERTISE_CLIENT_URLS", value_delimiter = ',', action = ArgAction::Set)]
    pub advertise_client_urls: Vec<String>,
    /// URLs to listen on for peers, separated by commas.
    #[arg(
        long,
        env = "ETCD_LISTEN_PEER_URLS",
        value_delimiter = ',',
        action = ArgAction::Set,
        default_value = DEFAULT_PEER_URL
    )]
    pub listen_peer_urls: Vec<String>,
    /// URLs that serve only /metrics and /health, separated by commas; https uses --cert-file.
    #[arg(long, env = "ETCD_LISTEN_METRICS_URLS", value_delimiter = ',', action = ArgAction::Set)]
    pub listen_metrics_urls: Vec<String>,
    /// Peer URLs to advertise. [default: the first of --listen-peer-urls; for a wildcard address, the address
    /// of the default route]
    #[arg(long, env = "ETCD_INITIAL_ADVERTISE_PEER_URLS")]
    pub initial_advertise_peer_urls: Option<String>,
    /// The initial members as NAME=URL, separated by commas. [default: this member alone]
    #[arg(long, env = "ETCD_INITIAL_CLUSTER", value_delimiter = ',', action = ArgAction::Set)]
    pub initial_cluster: Vec<String>,
    /// `new` to bootstrap a cluster, `existing` to join one that this member was added to.
    #[arg(long, env = "ETCD_INITIAL_CLUSTER_STATE", default_value = "new", value_parser = ["new", "existing"])]
    pub initial_cluster_state: String,
    /// Cluster token, which distinguishes clusters with the same URLs.
    #[arg(long, env = "ETCD_INITIAL_CLUSTER_TOKEN", default_value = "etcd-cluster")]
    pub initial_cluster_token: String,
    /// Heartbeat interval in milliseconds.
    #[arg(long, env = "ETCD_HEARTBEAT_INTERVAL", default_value_t = 100)]
    pub heartbeat_interval: u64,
    /// Election timeout in milliseconds.
    #[arg(long, env = "ETCD_ELECTION_TIMEOUT", default_value_t = 1000)]
    pub election_timeout: u64,
    /// Number of log entries that triggers a snapshot. A snapshot is also taken after 24 MiB of entries.
    #[arg(long, env = "ETCD_SNAPSHOT_COUNT", default_value_t = 100_000)]
    pub snapshot_count: u64,
    /// Unit of --auto-compaction-retention: periodic for time, or revision.
    #[arg(long, env = "ETCD_AUTO_COMPACTION_MODE", default_value = "periodic", value_parser = ["periodic", "revision"])]
    pub auto_compaction_mode: String,
    /// History to retain: a number of hours, a duration such as 30m, or a number of revisions. 0 keeps
    /// everything.
    #[arg(long, env = "ETCD_AUTO_COMPACTION_RETENTION", default_value = "4h")]
    pub auto_compaction_retention: String,
    /// If this member is found corrupt and the other members agree, rejoin as a new member. The corrupt data
    /// is kept while disk space allows.
    #[arg(long, env = "ETCD_REPLACE_DAMAGED", go_boolean = true)]
    pub replace_damaged: bool,
    /// Directory for scheduled backups of this member.
    #[arg(long, env = "ETCD_BACKUP_DIR")]
    pub backup_dir: Option<PathBuf>,
    /// Time between two backups, as in 1h or 15m.
    #[arg(long, env = "ETCD_BACKUP_INTERVAL", default_value = "1h", value_parser = backup_interval)]
    pub backup_interval: Duration,
    /// Backups to keep: a number, or an age as in 72h.
    #[arg(long, env = "ETCD_BACKUP_RETENTION", default_value = "24", value_parser = backup_retention)]
    pub backup_retention: Retention,
    /// Maximum number of operations in one transaction.
    #[arg(long, env = "ETCD_MAX_TXN_OPS", default_value_t = 128)]
    pub max_txn_ops: usize,
    /// Maximum request size in bytes.
    #[arg(long, env = "ETCD_MAX_REQUEST_BYTES", default_value_t = 3 << 19)]
    pub max_request_bytes: usize,
    /// Maximum number of concurrent streams on one client connection.
    #[arg(long, env = "ETCD_MAX_CONCURRENT_STREAMS", default_value_t = 100_000)]
    pub max_concurrent_streams: u32,
    /// Maximum number of client connections; 0 for as many as the limit of open files allows.
    #[arg(long, env = "ETCD_MAX_CONCURRENT_CONNECTIONS", default_value_t = 0)]
    pub max_concurrent_connections: usize,
    /// Idle time after which a client gets a keepalive ping; 0 disables pings.
    #[arg(long, env = "ETCD_GRPC_KEEPALIVE_INTERVAL", default_value = "10s", value_parser = go_duration::parse_with_days)]
    pub grpc_keepalive_interval: Duration,
    /// Timeout for the response to a keepalive ping.
    #[arg(long, env = "ETCD_GRPC_KEEPALIVE_TIMEOUT", default_value = "20s", value_parser = go_duration::parse_with_days)]
    pub grpc_keepalive_timeout: Duration,
    /// Log a warning if applying a batch of commands takes longer than this.
    #[arg(
        long,
        alias = "experimental-warning-apply-duration",
        env = "ETCD_WARNING_APPLY_DURATION",
        default_value = "100ms",
        value_parser = go_duration::parse_with_days
    )]
    pub warning_apply_duration: Duration,
    /// Log a warning if a unary request takes longer than this.
    #[arg(
        long,
        alias = "experimental-warning-unary-request-duration",
        env = "ETCD_WARNING_UNARY_REQUEST_DURATION",
        default_value = "300ms",
        value_parser = go_duration::parse_with_days
    )]
    pub warning_unary_request_duration: Duration,
    /// Interval of progress notifications on idle watches that request them.
    #[arg(
        long,
        alias = "experimental-watch-progress-notify-interval",
        env = "ETCD_WATCH_PROGRESS_NOTIFY_INTERVAL",
        default_value = "10m",
        value_parser = go_duration::parse_with_days
    )]
    pub watch_progress_notify_interval: Duration,
    /// Interval of corruption checks, which compare the members' hashes; 0 disables them.
    #[arg(
        long,
        alias = "experimental-corrupt-check-time",
        env = "ETCD_CORRUPT_CHECK_TIME",
        default_value = "10m",
        value_parser = go_duration::parse_with_days
    )]
    pub corrupt_check_time: Duration,
    /// How long all members must run a newer version before the cluster version is upgraded, as in 24h.
    /// Until then each member can be rolled back.
    #[arg(long, env = "ETCD_UPGRADE_DELAY", default_value = "24h", value_parser = go_duration::parse_with_days)]
    pub upgrade_delay: Duration,
    /// Enable the gRPC gateway, which serves the API as JSON over HTTP.
    #[arg(long, env = "ETCD_ENABLE_GRPC_GATEWAY", go_boolean = true)]
    pub enable_grpc_gateway: bool,
    /// Server certificate for client connections (PEM file).
    #[arg(long, env = "ETCD_CERT_FILE", requires = "key_file")]
    pub cert_file: Option<PathBuf>,
    /// Key of --cert-file.
    #[arg(long, env = "ETCD_KEY_FILE")]
    pub key_file: Option<PathBuf>,
    /// CA certificate for verifying clients. If set, clients must present a certificate.
    #[arg(long, env = "ETCD_TRUSTED_CA_FILE")]
    pub trusted_ca_file: Option<PathBuf>,
    /// Require a client certificate signed by --trusted-ca-file; its common name is the user.
    #[arg(long, env = "ETCD_CLIENT_CERT_AUTH", go_boolean = false)]
    pub client_cert_auth: bool,
    /// Type of authentication tokens: simple, or
    /// jwt,sign-method=RS256,priv-key=FILE,pub-key=FILE,ttl=10m. An empty value disables password logins.
    #[arg(long, env = "ETCD_AUTH_TOKEN", default_value = "simple")]
    pub auth_token: String,
    /// Seconds for which a simple token is valid after its last use.
    #[arg(long, env = "ETCD_AUTH_TOKEN_TTL", default_value_t = 300)]
    pub auth_token_ttl: u64,
    /// Cost of password hashing, 4 to 24; each step doubles it. (Passwords are hashed with PBKDF2, not
    /// bcrypt.)
    #[arg(long, env = "ETCD_BCRYPT_COST", default_value_t = u64::from(password::COST_DEFAULT))]
    pub bcrypt_cost: u64,
    /// Certificate revocation list for clients (PEM file).
    #[arg(long, env = "ETCD_CLIENT_CRL_FILE")]
    pub client_crl_file: Option<PathBuf>,
    /// Allowed hostnames or IP addresses. A client certificate must be valid for at least one.
    #[arg(long, env = "ETCD_CLIENT_CERT_ALLOWED_HOSTNAME", value_delimiter = ',', requires = "trusted_ca_file", action = ArgAction::Set)]
    pub client_cert_allowed_hostname: Vec<String>,
    /// Allowed common names for client certificates. etcd has this setting only in its configuration file.
    #[arg(long, hide = true, value_delimiter = ',', requires = "trusted_ca_file", conflicts_with = "client_cert_allowed_hostname", action = ArgAction::Set)]
    pub client_cert_allowed_cn: Vec<String>,
    /// Without --cert-file, serve clients with a self-signed certificate.
    #[arg(long, hide = true, env = "ETCD_AUTO_TLS", go_boolean = false)]
    pub auto_tls: bool,
    /// Without --peer-cert-file, encrypt peer connections but do not authenticate peers.
    #[arg(long, hide = true, env = "ETCD_PEER_AUTO_TLS", go_boolean = false)]
    pub peer_auto_tls: bool,
    /// Peer certificate (PEM file).
    #[arg(long, env = "ETCD_PEER_CERT_FILE", requires_all = ["peer_key_file", "peer_trusted_ca_file"])]
    pub peer_cert_file: Option<PathBuf>,
    /// Key of --peer-cert-file.
    #[arg(long, env = "ETCD_PEER_KEY_FILE")]
    pub peer_key_file: Option<PathBuf>,
    /// Client certificate for connecting to peers (PEM file). [default: --peer-cert-file]
    #[arg(long, env = "ETCD_PEER_CLIENT_CERT_FILE", requires_all = ["peer_client_key_file", "peer_cert_file"])]
    pub peer_client_cert_file: Option<PathBuf>,
    /// Key of --peer-client-cert-file.
    #[arg(long, env = "ETCD_PEER_CLIENT_KEY_FILE", requires = "peer_client_cert_file")]
    pub peer_client_key_file: Option<PathBuf>,
    /// CA certificate that verifies peer certificates. Members always verify each other.
    #[arg(long, env = "ETCD_PEER_TRUSTED_CA_FILE")]
    pub peer_trusted_ca_file: Option<PathBuf>,
    /// Accepted for compatibility: with --peer-cert-file, members always verify each other.
    #[arg(long, env = "ETCD_PEER_CLIENT_CERT_AUTH", go_boolean = false)]
    pub peer_client_cert_auth: bool,
    /// Certificate revocation list for peers (PEM file).
    #[arg(long, env = "ETCD_PEER_CRL_FILE")]
    pub peer_crl_file: Option<PathBuf>,
    /// Allowed common names for peer certificates.
    #[arg(long, env = "ETCD_PEER_CERT_ALLOWED_CN", value_delimiter = ',', requires = "peer_cert_file", conflicts_with = "peer_cert_allowed_hostname", action = ArgAction::Set)]
    pub peer_cert_allowed_cn: Vec<String>,
    /// Allowed hostnames or IP addresses. A peer certificate must be valid for at least one.
    #[arg(long, env = "ETCD_PEER_CERT_ALLOWED_HOSTNAME", value_delimiter = ',', requires = "peer_cert_file", action = ArgAction::Set)]
    pub peer_cert_allowed_hostname: Vec<String>,
    /// Minimum TLS version: TLS1.2 or TLS1.3.
    #[arg(long, env = "ETCD_TLS_MIN_VERSION", default_value = "TLS1.2")]
    pub tls_min_version: String,
    /// Maximum TLS version.
    #[arg(long, env = "ETCD_TLS_MAX_VERSION", default_value = "TLS1.3")]
    pub tls_max_version: String,
    /// Comma-separated TLS 1.2 cipher suites, using Go's names. [default: all without known weaknesses]
    #[arg(long, env = "ETCD_CIPHER_SUITES", value_delimiter = ',', action = ArgAction::Set)]
    pub cipher_suites: Vec<String>,
    /// etcd flags that have no effect in Kontiki.
    #[command(flatten)]
    pub ignored: IgnoredFlags,
}

impl Flags {
    /// Returns the flags from `--config-file` if it is set, or else these flags.
    pub fn resolve(self) -> Result<Self, Error> {
        match &self.config_file {
            Some(path) => Self::from_file(path),
            None => Ok(self),
        }
    }

    /// Reads the flags from an etcd configuration file.
    pub fn from_file(path: &Path) -> Result<Self, Error> {
        config_file::read(path)
    }

    /// Converts `--log-level` to a tracing filter.
    pub fn log_filter(&self) -> String {
        match self.log_level.to_ascii_lowercase().as_str() {
            // These etcd levels are more severe than `error`, which is tracing's highest.
            "panic" | "fatal" | "dpanic" => format!("error,{RAFT_LOG_FILTER}"),
            // openraft logs enough to fill a disk, so its logs must be enabled explicitly, as in
            // `debug,openraft=debug`.
            level @ ("debug" | "info" | "warn" | "error") => format!("{level},{RAFT_LOG_FILTER}"),
            _ => self.log_level.clone(),
        }
    }

    /// Whether logs are written as JSON lines.
    pub fn logs_json(&self) -> bool {
        self.log_format == "json"
    }

    /// Warnings about values that are replaced, and about settings that protect less than they seem to.
    pub(super) fn warnings(&self) -> Vec<String> {
        let limit = |flag: &str, requested: usize, max: usize| {
            (requested > max).then(|| format!("--{flag}={requested}: the store enforces a maximum of {max}"))
        };
        let when = |applies: bool, warning: &str| applies.then(|| warning.to_owned());
        let cost = self.password_cost();
        let has_plain_peers = self.listen_peer_urls.iter().any(|url| !urls::is_tls(&urls::normalize(url)));
        let warnings = [
            limit("max-request-bytes", self.max_request_bytes, TXN_BYTES_MAX),
            limit("max-txn-ops", self.max_txn_ops, TXN_OPS_MAX),
            when(
                u64::from(cost) != self.bcrypt_cost,
                &format!("--bcrypt-cost is out of range: using {cost}"),
            ),
            when(self.auth_token_ttl == 0, "--auth-token-ttl is 0: using the default"),
            when(
                self.lacks_client_ca(),
                "--client-cert-auth and --client-crl-file have no effect without --trusted-ca-file and https://",
            ),
            when(
                self.peer_auto_tls && self.peer_cert_file.is_none(),
                "--peer-auto-tls: peers are not authenticated",
            ),
            when(
                self.peer_cert_file.is_some() && has_plain_peers,
                "--listen-peer-urls: peers that connect to an http:// URL are not authenticated",
            ),
        ];
        warnings.into_iter().flatten().collect()
    }

    /// Converts the flags to store options, reading the key and certificate files.
    pub fn options(&self) -> Result<Options, Error> {
        let (history_window_s, history_revisions) = match self.auto_compaction_mode.as_str() {
            "revision" => (0, revisions(&self.auto_compaction_retention)?),
            _ => (seconds(&self.auto_compaction_retention)?, 0),
        };
        let mut options = Options::default();
        options.name = self.name.clone();
        options.data_dir = self.data_directory()?;
        self.set_advertised_urls(&mut options)?;
        self.set_certificates(&mut options)?;
        self.set_listeners(&mut options)?;
        options.cluster_state = match self.initial_cluster_state.as_str() {
            "existing" => ClusterState::Existing,
            _ => ClusterState::New,
        };
        options.cluster_token = self.initial_cluster_token.clone();
        options.tls_versions = self.tls_versions()?;
        options.heartbeat_interval_ms = self.heartbeat_interval;
        options.election_timeout_ms = self.election_timeout;
        if self.snapshot_count > 0 {
            options.snapshot_entries = self.snapshot_count;
        }
        options.replace_damaged = self.replace_damaged;
        options.backup_dir = self.backup_dir.clone();
        options.backup_interval_s = self.backup_interval.as_secs();
        options.backup_retention = self.backup_retention;
        options.history_window_s = history_window_s;
        options.history_revisions = history_revisions;
        options.history_revisions_interval_s = crate::limits::REVISION_COMPACTION_INTERVAL_S;
        options.auth_token = auth_token::parse(&self.auth_token)?;
        if self.auth_token_ttl > 0 {
            options.auth_token_ttl_s = self.auth_token_ttl;
        }
        options.bcrypt_cost = self.password_cost();
        options.client_cert_names = self.client_cert_auth;
        options.txn_ops_max = self.max_txn_ops;
        options.request_bytes_max = self.max_request_bytes;
        options.gateway = self.enable_grpc_gateway;
        options.streams_max = self.max_concurrent_streams;
        options.connections_max = self.max_concurrent_connections;
        options.keepalive_interval_ms = milliseconds(self.grpc_keepalive_interval);
        options.keepalive_timeout_ms = milliseconds(self.grpc_keepalive_timeout);
        options.warning_apply_duration_ms = milliseconds(self.warning_apply_duration);
        if !self.warning_unary_request_duration.is_zero() {
            options.warning_unary_request_duration_ms = milliseconds(self.warning_unary_request_duration);
        }
        options.progress_notify_interval_ms = milliseconds(self.watch_progress_notify_interval);
        options.hash_check_interval_s = whole_seconds(self.corrupt_check_time);
        options.upgrade_delay_s = self.upgrade_delay.as_secs();
        Ok(options)
    }

    fn data_directory(&self) -> Result<PathBuf, Error> {
        let [own, etcds] = ["kontiki", "etcd"].map(|suffix| PathBuf::from(format!("{}.{suffix}", self.name)));
        match &self.data_dir {
            Some(directory) => Ok(directory.clone()),
            // The binary has replaced etcd's. An empty store would look like data loss to its clients.
            None if etcds.exists() && !own.exists() => {
                let why = format!(
                    "{} is etcd's data directory; restore a snapshot of it, or name another directory",
                    etcds.display()
                );
                Err(refuse("data-dir", &why))
            }
            None => Ok(own),
        }
    }

    fn set_advertised_urls(&self, options: &mut Options) -> Result<(), Error> {
        let flag = "initial-advertise-peer-urls";
        let list: Vec<_> = self.initial_advertise_peer_urls.iter().flat_map(|list| list.split(',')).collect();
        let given = urls::parse(flag, &list)?;
        let listen_peer = urls::parse("listen-peer-urls", &self.listen_peer_urls)?;
        let peer_url = match (given.as_slice(), listen_peer.first()) {
            ([url], _) => url.clone(),
            ([], Some(url)) => advertised_address::advertised(url),
            ([], None) => return Err(refuse("listen-peer-urls", "at least one is needed")),
            _ => return Err(refuse(flag, "a member can have only one peer URL")),
        };
        // As in etcd, the default value follows `--name` even if it is spelled out.
        let is_default =
            self.name != "default" && self.initial_cluster == [format!("default={DEFAULT_PEER_URL}")];
        let listed: &[String] = if is_default { &[] } else { &self.initial_cluster };
        let members = initial_members(listed, &self.name, &peer_url);
        options.members = members.map_err(|why| refuse("initial-cluster", &why.to_string()))?;
        // The other members derive this member's ID from the spelling in `--initial-cluster`.
        let is_own = |listed: &&String| {
            **listed == peer_url
                || urls::resolve_alike(listed, &peer_url)
                || given.is_empty() && urls::resolve_alike(listed, DEFAULT_PEER_URL)
        };
        options.peer_url = options.members.get(&self.name).filter(is_own).unwrap_or(&peer_url).clone();
        options.client_urls = urls::parse("advertise-client-urls", &self.advertise_client_urls)?;
        if options.client_urls.is_empty() {
            options.client_urls = urls::parse("listen-client-urls", &self.listen_client_urls)?;
            if !options.client_urls.iter().all(|url| advertised_address::is_advertisable(url)) {
                let why = "is required when --listen-client-urls has a wildcard address";
                return Err(refuse("advertise-client-urls", why));
            }
        }
        Ok(())
    }

    /// Replaces the temporary certificate of `--auto-tls` with the one in the data directory. This is apart
    /// from [`options`](Self::options) because it writes files.
    pub(super) fn persist_certificate(&self, options: &mut Options) -> Result<(), Error> {
        if self.auto_tls && options.client_tls.as_ref().is_some_and(|tls| tls.files.is_none()) {
            let urls = urls::parse("listen-client-urls", &self.listen_client_urls)?;
            let hosts = urls.iter().filter_map(|url| Some(url.split_once("://")?.1.rsplit_once(':')?.0));
            let hosts =
                hosts.filter(|host| !host.is_empty()).map(|host| host.trim_matches(['[', ']']).to_owned());
            options.client_tls = Some(Tls::self_signed_in(&options.data_dir, hosts.collect())?);
        }
        Ok(())
    }

    fn set_certificates(&self, options: &mut Options) -> Result<(), Error> {
        options.peer_tls = tls(
            &self.peer_cert_file,
            &self.peer_key_file,
            self.peer_client_cert_file.clone().zip(self.peer_client_key_file.clone()),
            self.peer_trusted_ca_file.as_deref(),
            self.peer_crl_file.as_deref(),
            allowed_clients(&self.peer_cert_allowed_cn, &self.peer_cert_allowed_hostname),
        )?;
        // As with etcd, clients must have a certificate as soon as --trusted-ca-file is given.
        options.client_tls = tls(
            &self.cert_file,
            &self.key_file,
            None,
            self.trusted_ca_file.as_deref(),
            self.client_crl_file.as_deref().filter(|_| self.trusted_ca_file.is_some()),
            allowed_clients(&self.client_cert_allowed_cn, &self.client_cert_allowed_hostname),
        )?;
        for (flag, is_set, ca, tls) in [
            ("peer-auto-tls", self.peer_auto_tls, &self.peer_trusted_ca_file, &mut options.peer_tls),
            ("auto-tls", self.auto_tls, &self.trusted_ca_file, &mut options.client_tls),
        ] {
            if is_set && tls.is_none() {
                if ca.is_some() {
                    return Err(refuse(flag, "verifies no certificates, so the trusted CA would be ignored"));
                }
                *tls = Some(Tls::insecure_self_signed()?);
            }
        }
        Ok(())
    }

    /// Sets the listen addresses. As with etcd, the scheme of a URL says whether it is served with TLS.
    fn set_listeners(&self, options: &mut Options) -> Result<(), Error> {
        let addresses = |flag: &'static str, list: &[String], tls: Option<&Tls>, needed: &str| {
            let found = urls::addresses(flag, list)?;
            if tls.is_none() && !found.tls.is_empty() {
                return Err(refuse(flag, &format!("https:// needs {needed}")));
            }
            Ok(found)
        };
        let (tls, needed) = (options.client_tls.as_ref(), "--cert-file and --key-file");
        let clients = addresses("listen-client-urls", &self.listen_client_urls, tls, needed)?;
        let metrics = addresses("listen-metrics-urls", &self.listen_metrics_urls, tls, needed)?;
        let (tls, needed) = (options.peer_tls.as_ref(), "--peer-cert-file and --peer-key-file");
        let peers = addresses("listen-peer-urls", &self.listen_peer_urls, tls, needed)?;
        if self.lacks_client_ca() && !(clients.tls.is_empty() && metrics.tls.is_empty()) {
            let flag = if self.client_cert_auth { "client-cert-auth" } else { "client-crl-file" };
            return Err(refuse(flag, "--trusted-ca-file is needed to verify client certificates"));
        }
        if urls::is_tls(&options.peer_url) && peers.tls.is_empty() {
            let why = format!("has no https:// URL, but the member advertises {}", options.peer_url);
            return Err(refuse("listen-peer-urls", &why));
        }
        (options.listen_client, options.listen_client_plain) = match options.client_tls {
            Some(_) => (clients.tls, clients.plain),
            None => (clients.plain, Vec::new()),
        };
        (options.listen_peer, options.listen_peer_plain) = match options.peer_tls {
            Some(_) => (peers.tls, peers.plain),
            None => (peers.plain, Vec::new()),
        };
        (options.listen_metrics_tls, options.listen_metrics) = (metrics.tls, metrics.plain);
        Ok(())
    }

    /// Whether a flag asks to verify client certificates, but none names a CA.
    fn lacks_client_ca(&self) -> bool {
        (self.client_cert_auth || self.client_crl_file.is_some()) && self.trusted_ca_file.is_none()
    }

    /// Returns the hashing cost. As in etcd, an invalid `--bcrypt-cost` selects the default.
    fn password_cost(&self) -> u8 {
        let is_valid = (u64::from(password::COST_MIN)..=BCRYPT_COST_MAX).contains(&self.bcrypt_cost);
        let cost = u8::try_from(self.bcrypt_cost).ok().filter(|_| is_valid);
        cost.map_or(password::COST_DEFAULT, |cost| cost.min(password::COST_MAX))
    }

    fn tls_versions(&self) -> Result<TlsVersions, Error> {
        let mut versions = TlsVersions::default();
        versions.min = tls_version("tls-min-version", &self.tls_min_version, TlsVersion::V12)?;
        versions.max = tls_version("tls-max-version", &self.tls_max_version, TlsVersion::V13)?;
        versions.cipher_suites = self.cipher_suites.iter().filter(|name| !name.is_empty()).cloned().collect();
        Ok(versions)
    }
}

/// An invalid entry of `--initial-cluster`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MalformedMember {
    #[error("{0} is not NAME=URL")]
    Unnamed(String),
    #[error("{0} is listed twice, but a member can have only one peer URL")]
    Repeated(String),
}

/// Parses `--initial-cluster` into peer URLs by name. An empty list means the member `name` alone.
pub(crate) fn initial_members(
    list: &[String],
    name: &str,
    url: &str,
) -> Result<BTreeMap<String, String>, MalformedMember> {
    if list.is_empty() {
        return Ok(BTreeMap::from([(name.to_owned(), urls::normalize(url))]));
    }
    let mut members = BTreeMap::new();
    for member in list.iter().filter(|member| !member.is_empty()) {
        let (name, url) = member.split_once('=').ok_or_else(|| MalformedMember::Unnamed(member.clone()))?;
        let (name, url) = (name.trim(), urls::normalize(url));
        if members.insert(name.to_owned(), url.clone()).is_some_and(|earlier| earlier != url) {
            return Err(MalformedMember::Repeated(name.to_owned()));
        }
    }
    Ok(members)
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Rounds up, because zero would disable the setting.
fn whole_seconds(duration: Duration) -> u64 {
    milliseconds(duration).div_ceil(1000)
}

/// Parses an etcd TLS version name. An empty string selects `default`.
fn tls_version(option: &'static str, text: &str, default: TlsVersion) -> Result<TlsVersion, Error> {
    match text {
        "" => Ok(default),
        "TLS1.2" => Ok(TlsVersion::V12),
        "TLS1.3" => Ok(TlsVersion::V13),
        _ => Err(refuse(option, &format!("{text} is neither TLS1.2 nor TLS1.3"))),
    }
}

fn backup_interval(text: &str) -> Result<Duration, String> {
    let interval = age(text).filter(|interval| interval.as_secs() > 0);
    interval.ok_or_else(|| format!("{text:?} is not a duration of at least one second, such as 15m"))
}

/// Parses a backup count (`7`) or a maximum age (`72h`, `30m`, `90s`).
fn backup_retention(text: &str) -> Result<Retention, String> {
    let wrong = || format!("{text:?} is neither a number of backups nor an age as in 72h");
    if let Ok(count) = text.parse::<usize>() {
        return if count > 0 { Ok(Retention::Count(count)) } else { Err(wrong()) };
    }
    age(text).map(|age| Retention::Seconds(age.as_secs())).ok_or_else(wrong)
}

/// Parses a nonzero duration such as `72h`, `30m` or `90s`.
fn age(text: &str) -> Option<Duration> {
    go_duration::parse_with_days(text).ok().filter(|age| !age.is_zero())
}

fn tls(
    cert: &Option<PathBuf>,
    key: &Option<PathBuf>,
    outgoing: Option<(PathBuf, PathBuf)>,
    ca: Option<&Path>,
    crl: Option<&Path>,
    allowed_clients: AllowedClients,
) -> Result<Option<Tls>, Error> {
    let (Some(cert), Some(key)) = (cert.clone(), key.clone()) else { return Ok(None) };
    let mut files = TlsFiles::new(cert, key, ca.map(Path::to_owned));
    files.outgoing = outgoing;
    files.crl = crl.map(Path::to_owned);
    let mut tls = Tls::from_files(files)?;
    tls.allowed_clients = allowed_clients;
    Ok(Some(tls))
}

fn allowed_clients(common_names: &[String], hosts: &[String]) -> AllowedClients {
    let named = |names: &[String]| names.iter().filter(|name| !name.is_empty()).cloned().collect();
    let mut allowed = AllowedClients::default();
    allowed.common_names = named(common_names);
    allowed.hosts = named(hosts);
    allowed
}

/// Parses `--auto-compaction-retention` as a revision count.
fn revisions(text: &str) -> Result<i64, Error> {
    let count = text.parse::<i64>().ok().filter(|count| *count >= 0);
    count.ok_or_else(|| {
        refuse(
            "auto-compaction-retention",
            &format!("{text} is not a number of revisions, which --auto-compaction-mode=revision requires"),
        )
    })
}

/// Parses `--auto-compaction-retention` as a number of hours or a duration, and returns seconds.
fn seconds(text: &str) -> Result<u64, Error> {
    let hours = text.parse::<u64>().ok().map(|hours| hours.checked_mul(3600));
    let read = hours.map(|seconds| seconds.ok_or_else(|| format!("{text} hours is out of range")));
    let read = read.unwrap_or_else(|| {
        go_duration::parse_with_days(text).map(whole_seconds).map_err(|error| error.to_string())
    });
    read.map_err(|detail| refuse("auto-compaction-retention", &detail))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(clap::Parser)]
    struct Command {
        #[command(flatten)]
        flags: Flags,
    }

    fn options(arguments: &[&str]) -> Result<Options, Error> {
        let all = ["kontiki-store"].iter().chain(arguments);
        <Command as clap::Parser>::try_parse_from(all).unwrap().flags.options()
    }

    #[test]
    fn flags_match_etcd_semantics() {
        let options = options(&[
            "--name=b",
            "--listen-peer-urls=http://127.0.0.1:2480",
            "--listen-client-urls=http://127.0.0.1:2479,http://[::1]:2479",
            "--advertise-client-urls=http://b:2479",
            "--initial-cluster=a=http://127.0.0.1:2380,b=http://127.0.0.1:2480",
            "--auto-compaction-retention=30m",
            "--client-cert-auth=false",
            "--experimental-warning-apply-duration=1s",
            "--max-concurrent-streams=7",
            "--logger",
            "zap",
            "--pre-vote",
            "--enable-grpc-gateway",
        ])
        .unwrap();
        options.validate().unwrap();
        assert_eq!(options.members.len(), 2);
        assert_eq!(options.peer_url, "http://127.0.0.1:2480");
        assert_eq!(options.listen_client.len(), 2);
        assert_eq!(options.client_urls, ["http://b:2479"]);
        assert_eq!(options.history_window_s, 1800);
        assert_eq!(
            (options.warning_apply_duration_ms, options.streams_max, options.gateway),
            (1000, 7, true)
        );
        assert_eq!(options.data_dir, Path::new("b.kontiki"));
    }

    #[test]
    fn the_default_initial_cluster_follows_the_name() {
        let options = options(&["--name=b", "--initial-cluster=default=http://localhost:2380"]).unwrap();
        assert_eq!(options.members, BTreeMap::from([("b".to_owned(), DEFAULT_PEER_URL.to_owned())]));
    }

    #[test]
    fn history_is_kept_by_time_or_by_number() {
        let by_number =
            options(&["--auto-compaction-mode=revision", "--auto-compaction-retention=1000"]).unwrap();
        assert_eq!((by_number.history_window_s, by_number.history_revisions), (0, 1000));
        assert_eq!(by_number.history_revisions_interval_s, 300);
        let unclear = options(&["--auto-compaction-mode=revision"]).unwrap_err();
        assert!(unclear.to_string().contains("4h is not a number"), "{unclear}");
    }

    #[test]
    fn unsupported_flags_are_rejected_unless_harmless() {
        let check = |argument: &str| {
            let all = ["kontiki-store", argument];
            <Command as clap::Parser>::try_parse_from(all).unwrap().flags.ignored.check()
        };
        for harmless in [
            "--force-new-cluster=0",
            "--enable-v2=False",
            "--pre-vote=T",
            "--cors=*",
            "--quota-backend-bytes=0",
            "--unsafe-no-fsync=false",
        ] {
            assert_eq!(check(harmless).unwrap(), Vec::<String>::new(), "{harmless}");
        }
        for refused in ["--enable-v2=1", "--force-new-cluster", "--wal-dir=/d"] {
            let error = check(refused).unwrap_err().to_string();
            assert!(error.contains("not supported"), "{refused}: {error}");
        }
        let ignored = check("--quota-backend-bytes=8589934592").unwrap();
        assert!(ignored[0].starts_with("--quota-backend-bytes is ignored: there is no quota"), "{ignored:?}");
    }

    #[test]
    fn wildcard_addresses_are_not_advertised_to_peers() {
        let options = options(&["--listen-peer-urls=http://0.0.0.0:2380"]).unwrap();
        assert!(advertised_address::is_advertisable(&options.peer_url), "{}", options.peer_url);
        options.validate().unwrap();
    }

    #[test]
    fn invalid_flags_are_reported() {
        for (arguments, expect) in [
            (["--initial-cluster=a"], "initial-cluster"),
            (["--auto-compaction-retention=soon"], "auto-compaction-retention"),
            (["--listen-client-urls=http://127.0.0.1"], "listen-client-urls"),
            (["--initial-cluster=a=http://a:1,a=http://b:1"], "initial-cluster"),
            (["--initial-advertise-peer-urls=http://a:1,http://b:1"], "initial-advertise-peer-urls"),
            (["--listen-peer-urls=https://127.0.0.1:2380"], "listen-peer-urls"),
            (["--listen-metrics-urls= HTTPS://127.0.0.1:2381"], "listen-metrics-urls"),
            (["--listen-client-urls=https://127.0.0.1:2379"], "listen-client-urls"),
            (["--listen-client-urls=http://0.0.0.0:2379"], "advertise-client-urls"),
            (["--advertise-client-urls=http://:2379"], "advertise-client-urls"),
            (["--tls-min-version=TLS1.1"], "tls-min-version"),
        ] {
            assert!(matches!(options(&arguments), Err(Error::Options { option, .. }) if option == expect));
        }
    }

    #[test]
    fn retention_is_a_number_or_an_age() {
        let table = [
            ("7", Some(Retention::Count(7))),
            ("72h", Some(Retention::Seconds(259_200))),
            ("30m", Some(Retention::Seconds(1800))),
            ("0", None),
            ("-1h", None),
            ("soon", None),
        ];
        for (text, expect) in table {
            assert_eq!(backup_retention(text).ok(), expect, "{text}");
        }
    }

    #[test]
    fn settings_that_would_not_verify_certificates_are_refused() {
        for (line, expect) in [
            ("--auto-tls --client-cert-auth --listen-client-urls=https://127.0.0.1:1", "client-cert-auth"),
            ("--auto-tls --client-crl-file=r --listen-client-urls=https://127.0.0.1:1", "client-crl-file"),
            ("--auto-tls --trusted-ca-file=ca", "auto-tls"),
            ("--peer-auto-tls --peer-trusted-ca-file=ca", "peer-auto-tls"),
            ("--peer-auto-tls --initial-advertise-peer-urls=https://127.0.0.1:2380", "listen-peer-urls"),
        ] {
            let refused = options(&line.split(' ').collect::<Vec<_>>());
            assert!(matches!(refused, Err(Error::Options { option, .. }) if option == expect), "{line}");
        }
    }

    #[test]
    fn the_automatic_certificate_is_kept_in_the_data_directory() {
        let scratch = tempfile::tempdir().unwrap();
        let directory = format!("--data-dir={}", scratch.path().display());
        let line = ["kontiki-store", "--auto-tls", "--listen-client-urls=https://localhost:1", &directory];
        let flags = <Command as clap::Parser>::try_parse_from(line).unwrap().flags;
        let start = || {
            let mut options = flags.options().unwrap();
            flags.persist_certificate(&mut options).unwrap();
            options.client_tls.unwrap().cert_pem
        };
        let first = start();
        assert_eq!(start(), first);
        assert_eq!(std::fs::read_to_string(scratch.path().join("fixtures/client/cert.pem")).unwrap(), first);
    }

    #[test]
    fn peer_listeners_follow_their_schemes() {
        let listen = "--listen-peer-urls=https://127.0.0.1:1,http://127.0.0.1:2";
        let options = options(&["--peer-auto-tls", "--auto-tls=False", listen]).unwrap();
        options.validate().unwrap();
        assert!(options.peer_tls.is_some() && options.client_tls.is_none());
        assert_eq!((options.listen_peer[0].port(), options.listen_peer_plain[0].port()), (1, 2));
    }

    #[test]
    fn values_that_etcd_replaces_are_replaced() {
        let zeros = ["--snapshot-count=0", "--auth-token-ttl=0", "--bcrypt-cost=0", "--client-cert-auth"];
        let found = options(&zeros).unwrap();
        assert_eq!((found.snapshot_entries, found.auth_token_ttl_s, found.bcrypt_cost), (100_000, 300, 10));
        for (cost, expected) in [("--bcrypt-cost=4", 4), ("--bcrypt-cost=31", 24), ("--bcrypt-cost=300", 10)]
        {
            assert_eq!(options(&[cost]).unwrap().bcrypt_cost, expected);
        }
    }

    #[test]
    fn the_peer_url_is_spelled_as_in_the_initial_cluster() {
        for (flag, expected) in [
            ("--initial-advertise-peer-urls=http://127.0.0.1:2380", "http://localhost:2380"),
            ("--listen-peer-urls=http://0.0.0.0:2380", "http://localhost:2380"),
            ("--initial-advertise-peer-urls=http://127.0.0.1:2480", "http://127.0.0.1:2480"),
        ] {
            let found = options(&["--initial-cluster=default=http://localhost:2380", flag]).unwrap();
            assert_eq!(found.peer_url, expected, "{flag}");
        }
    }

    #[test]
    fn etcds_default_directory_is_not_overlooked() {
        let scratch = tempfile::tempdir().unwrap();
        let name = format!("--name={}/a", scratch.path().display());
        std::fs::create_dir(scratch.path().join("a.etcd")).unwrap();
        assert!(matches!(options(&[&name]), Err(Error::Options { option: "data-dir", .. })));
        std::fs::create_dir(scratch.path().join("a.kontiki")).unwrap();
        options(&[&name]).unwrap();
    }

    #[test]
    fn unusual_values_mean_the_same_as_in_etcd() {
        let line = "kontiki-store --initial-cluster=default=http://localhost:2380, --quota-backend-bytes -1 \
                    --log-level=INFO --warning-unary-request-duration=0s --corrupt-check-time=500ms \
                    --auto-compaction-retention=500ms";
        let flags = <Command as clap::Parser>::try_parse_from(line.split(' ')).unwrap().flags;
        assert_eq!(flags.log_filter(), format!("info,{RAFT_LOG_FILTER}"));
        let found = flags.options().unwrap();
        assert_eq!((found.members.len(), found.warning_unary_request_duration_ms), (1, 300));
        assert_eq!((found.hash_check_interval_s, found.history_window_s), (1, 1));
    }
}
