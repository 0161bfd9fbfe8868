//! `kontiki server`

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use anyhow::Context;
use clap::Args;
use host::{config::Role, disk_reserve, service::settings};
use kontiki::{Cidrs, CloudProvider, Component, ControlPlane, Options, Peer, program};

use super::join::{Join, SERVER_DIR};

/// Run one server in the foreground: store, API server, scheduler and controllers.
///
/// Without --join and with an unused data directory, this creates a cluster. If --advertise is set, other
/// servers can join it with a token from `kontiki token create --server`.
///
/// Unlike `kontiki install`, this inherits only the network settings. Give all servers the same values for
/// the flags that `kontiki help install` lists as cluster-wide.
#[derive(Args)]
pub struct Server {
    /// JSON configuration file; flags override its settings
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    join: Join,
    /// Name of this server [default: server-1; with --join the host name]
    #[arg(long)]
    name: Option<String>,
    /// Data directory of this server [default with --join: /var/lib/kontiki]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Directory of the CAs and keys that all servers share [default: DATA_DIR/pki]
    #[arg(long, value_name = "DIR")]
    pki_dir: Option<PathBuf>,
    /// Listen address of the Kubernetes API [default: 0.0.0.0:6443]
    #[arg(long, value_name = "ADDRESS:PORT")]
    listen: Option<SocketAddr>,
    /// Address advertised to nodes, pods and other servers; `auto` (`auto6` for IPv6) detects it and tracks
    /// changes [default with --join: auto]
    #[arg(long, value_name = "ADDRESS", value_parser = parse_advertise)]
    advertise: Option<IpAddr>,
    /// Virtual IP of the API: an unused address in the servers' network, held by a healthy server. Joining
    /// servers inherit it
    #[arg(long, value_name = "ADDRESS")]
    virtual_ip: Option<IpAddr>,
    /// Additional DNS names and IP addresses for the API server certificate, such as those of a load balancer
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    tls_san: Vec<String>,
    /// Initial cluster member; repeat for each member, including this server. All members need the same keys
    #[arg(long = "peer", value_name = "NAME=URL", value_parser = parse_peer, conflicts_with = "join")]
    peers: Vec<Peer>,
    /// Listen address for Raft peers [default: port 2380 of --advertise]
    #[arg(long, value_name = "ADDRESS:PORT")]
    listen_peer: Option<SocketAddr>,
    /// Listen address of the etcd API; clients need a certificate signed by the store CA
    #[arg(long, value_name = "ADDRESS:PORT")]
    listen_etcd: Option<SocketAddr>,
    /// Pod CIDRs: IPv4, IPv6, or both separated by a comma [default: 10.244.0.0/16]
    #[arg(long, value_name = "CIDRS")]
    cluster_cidr: Option<Cidrs>,
    /// Service CIDRs, with the same address families as the pod CIDRs [default: 10.96.0.0/16]
    #[arg(long, value_name = "CIDRS")]
    service_cidr: Option<Cidrs>,
    /// With `external`, Services of type LoadBalancer without a class are left to a cloud-controller-manager
    #[arg(long, value_name = "external")]
    cloud_provider: Option<CloudProvider>,
    /// Encryption of pod traffic between nodes; joining machines inherit it [default: none]
    #[arg(long, value_name = "wireguard|none")]
    pod_encryption: Option<kontiki::PodEncryption>,
    /// Scheduler profiles and extenders, as a KubeSchedulerConfiguration
    #[arg(long, value_name = "FILE")]
    scheduler_config: Option<PathBuf>,
    /// Controllers to run: `foo` enables one, `-foo` disables it, and `*` enables all others. [default: *]
    #[arg(long, value_name = "NAMES", value_delimiter = ',', allow_hyphen_values = true)]
    controllers: Option<Vec<String>>,
    /// Run no scheduler, controllers or other plugins, so that an object that they cannot process can be
    /// removed
    #[arg(long)]
    no_plugins: bool,
    /// Directory of manifests that are applied and pruned [default on an installed machine:
    /// /etc/kontiki/manifests]
    #[arg(long, value_name = "DIR")]
    manifests_dir: Option<PathBuf>,
    /// Built-in components to disable: ingress, servicelb, local-storage, dns, pod-network, service-proxy,
    /// network-policy, history, monitoring, console, retained-logs
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    disable: Vec<Component>,
    /// Existing Prometheus for the console: a URL or NAMESPACE/SERVICE:PORT [default: the add-on from
    /// `kontiki addon`, if enabled]
    #[arg(long, value_name = "LOCATION")]
    prometheus: Option<String>,
    /// How long the store retains every revision, subject to --history-size-mb [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = go_duration::parse_with_days)]
    history_window: Option<Duration>,
    /// Retention of old values per resource, such as 7d,pods=1h,secrets=0
    /// [default: 3d, and 4h for pods, Leases, Events and endpoints]
    #[arg(long, value_name = "RULES", value_delimiter = ',')]
    history_retention: Vec<String>,
    /// Size limit in megabytes for old values outside --history-window; above it, the oldest values of the
    /// largest namespace are dropped [default: 512]
    #[arg(long, value_name = "MB")]
    history_size_mb: Option<u64>,
    /// After a manual upgrade: how long servers can roll back to the old binary and keep serving its
    /// Kubernetes version [default: 24h]
    #[arg(long, value_name = "DURATION", value_parser = go_duration::parse_with_days)]
    upgrade_delay: Option<Duration>,
    /// Proxy for HTTPS requests to OpenID Connect issuers and S3
    #[arg(long, value_name = "URL")]
    https_proxy: Option<String>,
    /// Domains, addresses and CIDRs that bypass the proxy, in addition to the cluster's own
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    no_proxy: Vec<String>,
    /// Encryption at rest, as an EncryptionConfiguration [default: PKI_DIR/encryption.yaml]
    #[arg(long, value_name = "FILE")]
    encryption_provider_config: Option<PathBuf>,
    /// JWT and OpenID Connect authenticators, as an AuthenticationConfiguration
    #[arg(long, value_name = "FILE")]
    authentication_config: Option<PathBuf>,
    /// Issuer of service account tokens; if repeated, the first is used for new tokens and all are accepted
    #[arg(long, value_name = "URL")]
    service_account_issuer: Vec<String>,
    /// Static token file in kube-apiserver's format; a token is valid until it is removed and all servers are
    /// restarted
    #[arg(long, value_name = "FILE")]
    token_auth_file: Option<PathBuf>,
    /// Admission plugins to enable in addition to the default ones: AlwaysPullImages, DenyServiceExternalIPs
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    enable_admission_plugins: Vec<String>,
    #[command(flatten)]
    console: ConsoleFlags,
    #[command(flatten)]
    access: Access,
    #[command(flatten)]
    audit: Audit,
    #[command(flatten)]
    backups: super::backup::Schedule,
}

/// Web console flags.
#[derive(Args)]
struct ConsoleFlags {
    /// Listen address of the web console [default: port 7443 at the address of --listen]
    #[arg(long, value_name = "ADDRESS:PORT")]
    console_listen: Option<SocketAddr>,
    /// External address of the console, which other consoles in a cluster set link to [default: the virtual
    /// IP or advertised address, with the console port]
    #[arg(long, value_name = "HOST:PORT")]
    console_address: Option<String>,
    /// OpenID Connect client ID of the console: an audience of an issuer in --authentication-config. Its
    /// redirect URI is https://HOST:7443/callback
    #[arg(long, value_name = "ID")]
    console_oidc_client_id: Option<String>,
    /// File with the console's OpenID Connect client secret, unless it is a public client
    #[arg(long, value_name = "FILE")]
    console_oidc_client_secret_file: Option<PathBuf>,
    /// Scopes that the console requests in addition to openid [default: profile,email]
    #[arg(long, value_name = "SCOPES", value_delimiter = ',')]
    console_oidc_scopes: Vec<String>,
}

impl ConsoleFlags {
    fn apply(self, options: &mut Options, joins: bool) {
        // A joining server with the default listen address later switches to the wildcard address, so the
        // console must use the wildcard address too.
        let is_open = joins && options.listen == Options::default().listen;
        let address = if is_open { IpAddr::from([0u8; 4]) } else { options.listen.ip() };
        let usual = SocketAddr::new(address, console::PORT);
        options.console_listen = self.console_listen.or(options.console_listen).or(Some(usual));
        options.console_address = self.console_address.or(options.console_address.take());
        options.console_oidc_client_id =
            self.console_oidc_client_id.or(options.console_oidc_client_id.take());
        options.console_oidc_client_secret_file =
            self.console_oidc_client_secret_file.or(options.console_oidc_client_secret_file.take());
        options.console_oidc_scopes.extend(self.console_oidc_scopes);
        options.console_files = crate::console::files();
    }
}

/// Authentication, authorization and concurrency flags. All but the last are named as in kube-apiserver.
#[derive(Args)]
struct Access {
    /// Kubeconfig of a webhook for token authentication
    #[arg(long, value_name = "FILE")]
    authentication_token_webhook_config_file: Option<PathBuf>,
    /// API version of the TokenReviews sent to the webhook, v1 or v1beta1 [default: v1beta1]
    #[arg(long, value_name = "VERSION")]
    authentication_token_webhook_version: Option<String>,
    /// CA certificate of authenticating proxies, which pass the user in X-Remote-User and X-Remote-Group
    #[arg(long, value_name = "FILE")]
    requestheader_client_ca_file: Option<PathBuf>,
    /// Allowed common names in the client certificates of authenticating proxies [default: any]
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    requestheader_allowed_names: Option<Vec<String>>,
    /// The chain of authorizers, as an AuthorizationConfiguration [default: Node and RBAC]
    #[arg(long, value_name = "FILE")]
    authorization_config: Option<PathBuf>,
    /// Concurrency limit of API Priority and Fairness, in seats; most requests take one [default: 600]
    #[arg(long, value_name = "SEATS")]
    concurrency_limit: Option<usize>,
}

impl Access {
    fn apply(self, options: &mut Options) {
        options.authorization_config = self.authorization_config.or(options.authorization_config.take());
        options.concurrency_limit = self.concurrency_limit.unwrap_or(options.concurrency_limit);
        let to = &mut options.delegated_authentication;
        to.token_webhook_config_file =
            self.authentication_token_webhook_config_file.or(to.token_webhook_config_file.take());
        to.requestheader_client_ca_file =
            self.requestheader_client_ca_file.or(to.requestheader_client_ca_file.take());
        if let Some(version) = self.authentication_token_webhook_version {
            to.token_webhook_version = version;
        }
        if let Some(names) = self.requestheader_allowed_names {
            to.requestheader_allowed_names = names;
        }
    }
}

/// Audit flags, named as in kube-apiserver.
#[derive(Args)]
struct Audit {
    /// Audit policy [default: writes, reads of Secrets, exec and denied requests]
    #[arg(long, value_name = "FILE")]
    audit_policy_file: Option<PathBuf>,
    /// Audit log file; - for standard output, /dev/null for none [default: DATA_DIR/audit/audit.log]
    #[arg(long, value_name = "FILE")]
    audit_log_path: Option<PathBuf>,
    /// Size in megabytes at which the audit log is rotated [default: 100]
    #[arg(long, value_name = "MB")]
    audit_log_maxsize: Option<u64>,
    /// Number of rotated audit logs to keep [default: 10]
    #[arg(long, value_name = "NUMBER")]
    audit_log_maxbackup: Option<usize>,
    /// Days to keep rotated audit logs [default: 30]
    #[arg(long, value_name = "DAYS")]
    audit_log_maxage: Option<u64>,
    /// Kubeconfig of an audit webhook
    #[arg(long, value_name = "FILE")]
    audit_webhook_config_file: Option<PathBuf>,
}

fn parse_advertise(text: &str) -> anyhow::Result<IpAddr> {
    match text {
        "auto" => Ok(IpAddr::from([0u8; 4])),
        "auto6" => Ok(IpAddr::from([0u8; 16])),
        address => address.parse().context("expected an IP address, `auto` or `auto6`"),
    }
}

fn parse_peer(text: &str) -> anyhow::Result<Peer> {
    let (name, url) =
        text.split_once('=').context("expected NAME=URL, such as server-1=https://10.0.0.1:2380")?;
    Ok(Peer { name: name.to_owned(), url: url.to_owned() })
}

impl Server {
    /// Runs the server. `shared` holds the cluster-wide settings of an installed server.
    pub fn run(self, shared: Option<settings::Values>) -> anyhow::Result<()> {
        program::start_log();
        program::raise_file_limit();
        let mut builder = self.join.apply(ControlPlane::builder());
        if let Some(name) = &self.name {
            builder = builder.name(name);
        }
        let mut backups = self.backups.options();
        backups.configuration.extend(self.config.clone().filter(|_| shared.is_some()));
        let mut options = self.options()?;
        options.upgrades = super::run::supervised_role().is_some();
        backups.configuration.push(options.data_dir.join(host::restore::CONFIG_COPY));
        builder = builder.backups(backups);
        if let Some(values) = shared {
            builder = settings::serve(builder, values);
        }
        let data_dir = options.data_dir.clone();
        // The systemd service restarts unattended, so it must never create a cluster. Only `kontiki install`
        // or `kontiki init` does that.
        let may_create = super::run::supervised_role().is_none() && options.join_address.is_none();
        if may_create && operations::lineage::is_unused(&data_dir, options.pki_dir.as_deref()) {
            builder = builder.create_cluster();
        }
        kontiki::data_format::check_server(&data_dir)?;
        disk_reserve::release_if_full(&data_dir);
        // The machine identity check detects a copied data directory. Skip it for a server started by
        // `kontiki run`, which has already run the check as root, and for the servers of `kontiki up`, which
        // share one parent directory and can only be copied together.
        let is_local = data_dir.ancestors().any(|dir| dir.join("cluster.json").exists());
        if super::run::supervised_role().is_none() && !is_local {
            operations::identity::check_server(&data_dir)?;
        }
        program::block_on(async move {
            let stop = program::shutdown_token()?;
            let Some(server) = stop.run_until_cancelled(builder.options(options).spawn()).await else {
                return anyhow::Ok(());
            };
            let server = server.context("the server cannot start")?;
            Ok(disk_reserve::hold_during(&data_dir, Role::Server, server.run(stop)).await?)
        })?
    }

    /// Validates the options, except those that depend on the machine's network or come from the cluster.
    pub fn check(mut self) -> anyhow::Result<()> {
        let inherits = self.join.is_requested();
        self.data_dir = Some(SERVER_DIR.into());
        let (mut options, defaults) = (self.options()?, Options::default());
        if inherits {
            (options.cluster_cidr, options.service_cidr) = (defaults.cluster_cidr, defaults.service_cidr);
        }
        (options.advertise, options.virtual_ip) = (options.service_cidr.primary().addr(), None);
        Ok(options.validate()?)
    }

    fn options(self) -> anyhow::Result<Options> {
        let mut options = Options::default();
        let mut has_listen = false;
        if let Some(path) = &self.config {
            options = program::read_config(path)?;
            has_listen = program::read_config::<serde_json::Value>(path)?.get("listen").is_some();
        }
        // Listen on port 6443 instead of the library's default, a free loopback port. A joining server with a
        // configuration file keeps that default, and later adopts the cluster's port.
        if !has_listen && (self.config.is_none() || !self.join.is_requested()) {
            options.listen = SocketAddr::from(([0, 0, 0, 0], 6443));
        }
        options.enabled_controllers = self.controllers.unwrap_or(options.enabled_controllers);
        options.plugins &= !self.no_plugins;
        options.data_dir = self.data_dir.unwrap_or(options.data_dir);
        if self.join.is_requested() && options.data_dir.as_os_str().is_empty() {
            options.data_dir = SERVER_DIR.into();
        }
        options.join_address = self.join.address();
        options.virtual_ip = self.virtual_ip.or(options.virtual_ip);
        options.manifests_dir = self.manifests_dir.or(options.manifests_dir);
        options.tls_san.extend(self.tls_san);
        options.disable.extend(self.disable);
        options.enabled_admission_plugins.extend(self.enable_admission_plugins);
        options.history_window = self.history_window.map(go_duration::format).or(options.history_window);
        options.history_retention.extend(self.history_retention);
        options.history_size_mb = self.history_size_mb.or(options.history_size_mb);
        options.upgrade_delay = self.upgrade_delay.map(go_duration::format).or(options.upgrade_delay);
        options.prometheus = self.prometheus.or(options.prometheus);
        options.https_proxy = self.https_proxy.or(options.https_proxy);
        options.no_proxy.extend(self.no_proxy);
        options.pki_dir = self.pki_dir.or(options.pki_dir);
        options.listen = self.listen.unwrap_or(options.listen);
        options.advertise = self.advertise.unwrap_or(options.advertise);
        options.listen_peer = self.listen_peer.or(options.listen_peer);
        options.listen_etcd = self.listen_etcd.or(options.listen_etcd);
        options.cluster_cidr = self.cluster_cidr.unwrap_or(options.cluster_cidr);
        options.service_cidr = self.service_cidr.unwrap_or(options.service_cidr);
        options.cloud_provider = self.cloud_provider.or(options.cloud_provider);
        options.pod_encryption = self.pod_encryption.or(options.pod_encryption);
        options.scheduler_config = self.scheduler_config.or(options.scheduler_config);
        options.encryption_provider_config =
            self.encryption_provider_config.or(options.encryption_provider_config);
        options.authentication_config = self.authentication_config.or(options.authentication_config);
        if !self.service_account_issuer.is_empty() {
            options.service_account_issuer = self.service_account_issuer;
        }
        options.token_auth_file = self.token_auth_file.or(options.token_auth_file);
        self.console.apply(&mut options, self.join.is_requested());
        self.access.apply(&mut options);
        let (audit, flags) = (&mut options.audit, self.audit);
        audit.policy_file = flags.audit_policy_file.or(audit.policy_file.take());
        audit.log_path = flags.audit_log_path.or(audit.log_path.take());
        audit.log_size_mb_max = flags.audit_log_maxsize.unwrap_or(audit.log_size_mb_max);
        audit.log_backups_max = flags.audit_log_maxbackup.unwrap_or(audit.log_backups_max);
        audit.log_age_days_max = flags.audit_log_maxage.unwrap_or(audit.log_age_days_max);
        audit.webhook_config_file = flags.audit_webhook_config_file.or(audit.webhook_config_file.take());
        if !self.peers.is_empty() {
            options.peers = self.peers;
        }
        anyhow::ensure!(!options.data_dir.as_os_str().is_empty(), "--data-dir is required");
        Ok(options)
    }
}
