//! The options of a server.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
};

use api::{Cidrs, Family};
#[cfg(feature = "rocksdb")]
use operations::backup;
use operations::settings::{DEFAULT_DOMAIN, http_proxy, ranges};
use operations::{Peer, ServerOptions};
use registry::{Apis, past};
use serde::{Deserialize, Serialize};

use crate::{Component, Error, limits::HISTORY_WINDOW_S_MIN};

/// Server options, in the format read by `kontiki server --config`; see
/// [`Builder::configure`](crate::Builder::configure). The defaults create a single-server cluster on a free
/// loopback port.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
#[non_exhaustive]
pub struct Options {
    /// Name of this server.
    pub name: String,
    /// Data directory of this server. No default.
    pub data_dir: PathBuf,
    /// Directory of the CAs and keys that all servers share; `pki` in the data directory when not set.
    pub pki_dir: Option<PathBuf>,
    /// Listen address of the Kubernetes API. By default loopback, with a port that the kernel picks.
    pub listen: SocketAddr,
    /// An additional listen address shared by all servers on the same machine. A server listens on it only
    /// while ready, and API traffic from pods is directed to this port. Unset by default.
    pub listen_shared: Option<SocketAddr>,
    /// Listen address of the web console. None by default; `kontiki server` uses port 7443 at the address of
    /// `listen`. If the port is in use, the server runs without the console and keeps retrying.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub console_listen: Option<SocketAddr>,
    /// The `HOST:PORT` at which browsers reach the console, also used for links from other consoles in a
    /// cluster set. Defaults to the virtual IP if set, otherwise the advertised address, with the port of
    /// `consoleListen`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub console_address: Option<String>,
    /// OpenID Connect client ID of the console. It must be an audience of an issuer in
    /// `authenticationConfig`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub console_oidc_client_id: Option<String>,
    /// File with the console's OpenID Connect client secret, unless it is a public client.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub console_oidc_client_secret_file: Option<PathBuf>,
    /// Scopes that the console requests in addition to `openid`; `profile` and `email` when empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub console_oidc_scopes: Vec<String>,
    /// The console's static files. Without them, the console opens no port.
    #[cfg(feature = "console")]
    #[serde(skip)]
    #[doc(hidden)]
    pub console_files: Option<console::Files>,
    /// Virtual IP of the API: an unused address in the servers' network, held by the store leader. None by
    /// default.
    pub virtual_ip: Option<IpAddr>,
    /// Address advertised to pods, nodes and other servers, and included in the serving certificate. Loopback
    /// by default. With `0.0.0.0` or `::`, the address is detected automatically, and is detected again if
    /// the machine loses it.
    pub advertise: IpAddr,
    /// Additional DNS names and IP addresses for the serving certificate, such as those of a load balancer.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tls_san: Vec<String>,
    /// The initial members of the store, including this one, each with `name` and `url`. Empty for a cluster
    /// of one.
    pub peers: Vec<Peer>,
    /// Whether this server was added to an existing cluster of `peers`, like etcd's
    /// `--initial-cluster-state existing`.
    pub has_joined: bool,
    /// The `--join` address. When this server's own address changes, it first notifies the server at the join
    /// address, and then its known peers.
    #[serde(skip)]
    #[doc(hidden)]
    pub join_address: Option<String>,
    /// Listen address for Raft peers; needed with several servers.
    pub listen_peer: Option<SocketAddr>,
    /// Listen address of the etcd API; clients need a certificate signed by the store CA. None by default.
    pub listen_etcd: Option<SocketAddr>,
    /// Endpoints of an external store or of etcd, to use instead of an embedded member.
    pub etcd_servers: Vec<String>,
    /// Cluster token, which distinguishes clusters with the same addresses.
    pub cluster_token: String,
    /// Pod CIDRs: one, or one of each address family. 10.244.0.0/16 by default.
    pub cluster_cidr: Cidrs,
    /// Service CIDRs, with the same address families as the pod CIDRs. 10.96.0.0/16 by default.
    pub service_cidr: Cidrs,
    /// DNS suffix of the cluster.
    pub domain: String,
    /// File with an `EncryptionConfiguration` for encryption at rest; `encryption.yaml` in the PKI directory
    /// when not set. It is reloaded at runtime.
    pub encryption_provider_config: Option<PathBuf>,
    /// File with an `AuthenticationConfiguration`: JWT and OpenID Connect authenticators.
    pub authentication_config: Option<PathBuf>,
    /// Issuer URLs of service account tokens. New tokens use the first. All are accepted, as is the default,
    /// `https://kubernetes.default.svc.DOMAIN`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub service_account_issuer: Vec<String>,
    /// Static token file, as kube-apiserver's `--token-auth-file`; it is read once.
    pub token_auth_file: Option<PathBuf>,
    /// Webhook and proxy authentication. Off by default.
    pub delegated_authentication: apiserver::DelegatedAuthenticationOptions,
    /// File with an `AuthorizationConfiguration`: the chain of authorizers. Node and RBAC when not set.
    pub authorization_config: Option<PathBuf>,
    /// Concurrency limit of API Priority and Fairness on this server, in seats. 600 by default.
    pub concurrency_limit: usize,
    /// Whether this server takes part in upgrades. Off by default; `kontiki run` turns
    /// it on for its server.
    #[serde(skip)]
    #[doc(hidden)]
    pub upgrades: bool,
    /// Audit policy and backends. By default the log is `audit/audit.log` in the data directory.
    pub audit: apiserver::AuditOptions,
    /// Whether this server takes part in the scheduler's leader election.
    pub scheduler: bool,
    /// File with a `KubeSchedulerConfiguration`: profiles and extenders. It is read once. Must match on all
    /// servers.
    pub scheduler_config: Option<PathBuf>,
    /// Whether this server takes part in the controllers' leader election.
    pub controllers: bool,
    /// Whether this server runs any plugins, including the scheduler and the controllers. Disable them to
    /// remove an object that they cannot process. Admission plugins are not affected.
    pub plugins: bool,
    /// Built-in controllers to run, as in upstream's `--controllers`: `foo` enables one, `-foo` disables it,
    /// and `*` enables all others. All when empty. Must match on all servers, because any of them may be
    /// elected to run the controllers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub enabled_controllers: Vec<String>,
    /// APIs to serve: `Kubernetes` by default, or `Generic`, which omits pods and nodes. A joining server
    /// inherits the cluster's setting.
    #[serde(skip_serializing_if = "is_kubernetes")]
    pub apis: Apis,
    /// Lease duration of the plugins' leader elections, in seconds; at least 3. A leader whose process has
    /// exited is replaced immediately. Writes are fenced, so a short duration risks an unnecessary failover,
    /// but never two writers.
    pub leadership_s: u64,
    /// Node monitor grace period, in seconds. A node that does not renew its Lease for this long is
    /// considered not ready.
    pub node_grace_s: u64,
    /// Seconds that a local PersistentVolume stays `Released` before it is deleted and its data moves to the
    /// trash. During this time, undeleting its claim requires no permissions on PersistentVolumes.
    pub local_volume_grace_s: u64,
    /// Eviction rates for nodes that are not ready. The defaults are upstream's.
    pub node_eviction: controllers::NodeEviction,
    /// Defaults and exemptions of Pod Security admission, as a `PodSecurityConfiguration`. Unrestricted by
    /// default.
    pub pod_security: registry::pod_security::PodSecurityConfiguration,
    /// With `external`, Services of type `LoadBalancer` without a class are left to a
    /// cloud-controller-manager.
    pub cloud_provider: Option<crate::CloudProvider>,
    /// Pod traffic encryption for joining nodes. If unset, a joining server inherits the cluster's setting.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod_encryption: Option<crate::PodEncryption>,
    /// Whether new `externalIPs` in Services are refused.
    pub deny_service_external_ips: bool,
    /// Admission plugins to disable, by upstream's names. None by default.
    pub disabled_admission_plugins: Vec<String>,
    /// Admission plugins to enable in addition to the default ones, such as `AlwaysPullImages`.
    pub enabled_admission_plugins: Vec<String>,
    /// Directory of manifests that are applied server-side and pruned. None by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub manifests_dir: Option<PathBuf>,
    /// How long the store retains every revision, size permitting, such as `1h`; at least `1m`. Defaults to
    /// 10 minutes, or 4 hours if history is disabled. Must match on all servers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history_window: Option<String>,
    /// How long old values are retained: `7d` sets the default, `pods=1h` applies to one resource, and
    /// `secrets=0` keeps old Secrets only for `historyWindow`. By default 3 days, and 4 hours for pods,
    /// Leases, Events and endpoints. Must match on all servers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub history_retention: Vec<String>,
    /// Size limit in megabytes for old values outside `historyWindow`; 512 by default. Above the limit, the
    /// oldest values of the largest namespace are dropped. If the old values inside `historyWindow` reach the
    /// same size, the window is shortened. Must match on all servers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history_size_mb: Option<u64>,
    /// After a manual upgrade: how long all servers must run this binary before they write new data formats
    /// and serve its Kubernetes version. `24h` by default; `0s` rules out a rollback immediately. The
    /// leader's value applies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upgrade_delay: Option<String>,
    /// Built-in components to disable: `ingress`, `servicelb`, `local-storage`, `dns`, `pod-network`,
    /// `service-proxy`, `network-policy`, `history`, `monitoring`, `console`, `retained-logs`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub disable: Vec<Component>,
    /// URL of the proxy for HTTPS requests to OpenID Connect issuers and S3. Webhooks never use it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub https_proxy: Option<String>,
    /// An existing Prometheus for the console's alerts and long-range charts: a URL, or
    /// `NAMESPACE/SERVICE:PORT` inside the cluster. Defaults to the instance from
    /// `kontiki addon enable prometheus`, if enabled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prometheus: Option<String>,
    /// Domains, addresses and CIDRs that bypass the proxy, in addition to the cluster's own.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub no_proxy: Vec<String>,
}

impl Default for Options {
    fn default() -> Self {
        let [cluster_cidr, service_cidr] = ranges::defaults();
        Self {
            name: operations::DEFAULT_SERVER_NAME.to_owned(),
            data_dir: PathBuf::new(),
            pki_dir: None,
            listen: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            listen_shared: None,
            console_listen: None,
            console_address: None,
            console_oidc_client_id: None,
            console_oidc_client_secret_file: None,
            console_oidc_scopes: Vec::new(),
            #[cfg(feature = "console")]
            console_files: None,
            virtual_ip: None,
            advertise: IpAddr::V4(Ipv4Addr::LOCALHOST),
            tls_san: Vec::new(),
            peers: Vec::new(),
            has_joined: false,
            join_address: None,
            listen_peer: None,
            listen_etcd: None,
            etcd_servers: Vec::new(),
            cluster_token: "kontiki".to_owned(),
            cluster_cidr,
            service_cidr,
            domain: DEFAULT_DOMAIN.to_owned(),
            encryption_provider_config: None,
            authentication_config: None,
            service_account_issuer: Vec::new(),
            token_auth_file: None,
            delegated_authentication: apiserver::DelegatedAuthenticationOptions::default(),
            authorization_config: None,
            concurrency_limit: apiserver::Options::default().concurrency_limit,
            audit: apiserver::AuditOptions::default(),
            upgrades: false,
            scheduler: true,
            scheduler_config: None,
            controllers: true,
            plugins: true,
            enabled_controllers: Vec::new(),
            apis: Apis::Kubernetes,
            leadership_s: client::timers::LEADER_LEASE.as_secs(),
            node_grace_s: client::timers::NODE_GRACE.as_secs(),
            local_volume_grace_s: 0,
            node_eviction: controllers::NodeEviction::default(),
            pod_security: registry::pod_security::PodSecurityConfiguration::default(),
            cloud_provider: None,
            pod_encryption: None,
            deny_service_external_ips: false,
            disabled_admission_plugins: Vec::new(),
            enabled_admission_plugins: Vec::new(),
            manifests_dir: None,
            history_window: None,
            history_retention: Vec::new(),
            history_size_mb: None,
            upgrade_delay: None,
            disable: Vec::new(),
            https_proxy: None,
            prometheus: None,
            no_proxy: Vec::new(),
        }
    }
}

impl Options {
    /// Checks the options for invalid or conflicting values.
    pub fn validate(&self) -> Result<(), Error> {
        ranges::check(self.cluster_cidr, self.service_cidr).map_err(Error::options)?;
        let (services, advertise) = (self.service_cidr.primary(), self.advertise);
        if Family::of(services.addr()) != Family::of(advertise) {
            // The address families must match, because the `kubernetes` Service has its cluster IP in this
            // CIDR and the advertised address as its endpoint.
            return Err(Error::Options(format!(
                "the advertised address {advertise} must match the IP family of the service CIDR {services}"
            )));
        }
        let is_name = |name: &str| api::names::is_dns_subdomain(name.strip_prefix("*.").unwrap_or(name));
        if let Some(wrong) = self.tls_san.iter().find(|san| san.parse::<IpAddr>().is_err() && !is_name(san)) {
            return Err(Error::Options(format!(
                "--tls-san: {wrong:?} is neither a lower-case DNS name nor an IP address"
            )));
        }
        if let Some(wrong) = self.service_account_issuer.iter().find(|url| !url.starts_with("https://")) {
            return Err(Error::Options(format!("--service-account-issuer: {wrong:?} is not an https URL")));
        }
        let is_address = |text: &str| !text.contains('@') && text.parse::<http::uri::Authority>().is_ok();
        if let Some(wrong) = self.console_address.as_ref().filter(|text| !is_address(text)) {
            return Err(Error::Options(format!("--console-address: {wrong:?} is not of the form HOST:PORT")));
        }
        #[cfg(feature = "monitoring")]
        if let Some(text) = &self.prometheus {
            text.parse::<monitoring::prometheus::Location>().map_err(|why| Error::Options(why.0))?;
        }
        self.history()?;
        self.history_window_s()?;
        self.upgrade_delay_s()?;
        http_proxy::check(self.https_proxy.as_deref()).map_err(Error::options)?;
        if self.virtual_ip.is_some() && !cfg!(all(feature = "virtual-ip", target_os = "linux")) {
            return Err(Error::options("virtualIp needs the cargo feature `virtual-ip`"));
        }
        #[cfg(all(feature = "virtual-ip", target_os = "linux"))]
        crate::start::virtual_ip::check(self)?;
        Ok(())
    }

    /// Returns the console's externally reachable URL, if it has one.
    pub fn console_origin(&self) -> Option<String> {
        #[cfg(feature = "console")]
        let has_pages = self.console_files.is_some();
        #[cfg(not(feature = "console"))]
        let has_pages = false;
        let listen =
            self.console_listen.filter(|_| has_pages && !self.disable.contains(&Component::Console))?;
        if let Some(address) = &self.console_address {
            return Some(format!("https://{address}"));
        }
        let ip = if listen.ip().is_unspecified() {
            self.virtual_ip.unwrap_or(self.advertise)
        } else {
            listen.ip()
        };
        let is_reachable = !ip.is_loopback() && !ip.is_unspecified() && listen.port() != 0;
        is_reachable.then(|| format!("https://{}", SocketAddr::new(ip, listen.port())))
    }

    /// Parses the history retention options.
    pub(crate) fn history(&self) -> Result<past::Options, Error> {
        let enabled = cfg!(feature = "history") && !self.disable.contains(&Component::History);
        let mut history = past::Options { enabled, ..past::Options::default() };
        for rule in &self.history_retention {
            history
                .set_retention(rule)
                .map_err(|why| Error::Options(format!("--history-retention: {why}")))?;
        }
        match self.history_size_mb {
            Some(0) => return Err(Error::options("--history-size-mb must be at least 1")),
            Some(size_mb) => history.bytes_max = size_mb.saturating_mul(1 << 20),
            None => {}
        }
        Ok(history)
    }

    /// Returns the configured history window in seconds, if any.
    pub(crate) fn history_window_s(&self) -> Result<Option<u64>, Error> {
        let Some(text) = &self.history_window else { return Ok(None) };
        let seconds = go_duration::parse_with_days(text).ok().map(|window| window.as_secs());
        let wrong = || Error::Options(format!("--history-window: {text:?} is not a duration of 1m or more"));
        seconds.filter(|seconds| *seconds >= HISTORY_WINDOW_S_MIN).map(Some).ok_or_else(wrong)
    }

    /// Returns [`upgrade_delay`](Self::upgrade_delay) in seconds, if it is set.
    pub(crate) fn upgrade_delay_s(&self) -> Result<Option<u64>, Error> {
        let Some(text) = &self.upgrade_delay else { return Ok(None) };
        let wrong = |why| Error::Options(format!("--upgrade-delay: {why}"));
        go_duration::parse_with_days(text).map(|delay| Some(delay.as_secs())).map_err(wrong)
    }

    /// The proxy for services outside the cluster.
    pub(crate) fn http_proxy(&self) -> apiserver::HttpProxy {
        let exceptions =
            http_proxy::exceptions(&self.no_proxy, [self.cluster_cidr, self.service_cidr], &self.domain);
        apiserver::HttpProxy { url: self.https_proxy.clone(), exceptions }
    }

    /// Returns the directory of the shared cluster keys.
    pub(crate) fn authorities(&self) -> PathBuf {
        self.pki_dir.clone().unwrap_or_else(|| self.data_dir.join("pki"))
    }

    /// Returns the subset of the options that [`operations`] needs.
    pub(crate) fn operations(&self) -> ServerOptions {
        ServerOptions {
            name: self.name.clone(),
            data_dir: self.data_dir.clone(),
            tls_san: self.tls_san.clone(),
            peers: self.peers.clone(),
            join_address: self.join_address.clone(),
            cluster_token: self.cluster_token.clone(),
            domain: self.domain.clone(),
            listen: self.listen,
            listen_peer: self.listen_peer,
            listen_etcd: self.listen_etcd,
            advertise: self.advertise,
            virtual_ip: self.virtual_ip,
            has_joined: self.has_joined,
            apis: self.apis,
            cluster_cidr: self.cluster_cidr,
            service_cidr: self.service_cidr,
            pod_encryption: self.pod_encryption,
            pki_dir: self.authorities(),
            has_embedded_store: self.etcd_servers.is_empty(),
            has_own_encryption: self.encryption_provider_config.is_some(),
        }
    }

    /// Applies the settings determined by joining.
    pub(crate) fn joined_as(self, joined: ServerOptions) -> Self {
        Self {
            name: joined.name,
            peers: joined.peers,
            cluster_token: joined.cluster_token,
            domain: joined.domain,
            listen: joined.listen,
            listen_peer: joined.listen_peer,
            advertise: joined.advertise,
            virtual_ip: joined.virtual_ip,
            has_joined: joined.has_joined,
            apis: joined.apis,
            cluster_cidr: joined.cluster_cidr,
            service_cidr: joined.service_cidr,
            pod_encryption: joined.pod_encryption,
            ..self
        }
    }

    /// Adds this server's HTTP proxy and configuration files to the backup options.
    #[cfg(feature = "rocksdb")]
    pub(crate) fn backups(&self, mut backups: backup::Options) -> backup::Options {
        backups.http_proxy = self.http_proxy();
        let delegated = &self.delegated_authentication;
        let named = [
            &self.encryption_provider_config,
            &self.authentication_config,
            &self.authorization_config,
            &self.token_auth_file,
            &self.scheduler_config,
            &self.console_oidc_client_secret_file,
            &self.audit.policy_file,
            &self.audit.webhook_config_file,
            &delegated.token_webhook_config_file,
            &delegated.requestheader_client_ca_file,
            &backups.s3_ca_file,
            &backups.s3_credentials_file,
        ];
        // List the manifests directory last, so that it cannot use up the backup's size limit before the
        // other configuration files are included.
        backups.configuration = named
            .into_iter()
            .flatten()
            .chain(&backups.configuration)
            .chain(&self.manifests_dir)
            .cloned()
            .collect();
        backups
    }
}

/// Whether `apis` has its default value. Newer options are not serialized at their defaults, so that older
/// servers can read the file.
fn is_kubernetes(apis: &Apis) -> bool {
    *apis == Apis::Kubernetes
}

#[cfg(all(test, feature = "console"))]
mod tests {
    use super::*;

    #[test]
    fn a_tls_san_is_a_name_or_an_address() {
        for (san, is_valid) in [("*.example.com", true), ("192.0.2.7", true), ("https://a", false)] {
            let options = Options { tls_san: vec![san.into()], ..Options::default() };
            assert_eq!(options.validate().is_ok(), is_valid, "{san}");
        }
    }

    #[test]
    fn the_console_is_named_only_where_others_can_reach_it() {
        let server = |listen: &str, advertise: &str| Options {
            console_listen: listen.parse().ok(),
            console_files: Some(console::Files::Embedded(&[])),
            advertise: advertise.parse().unwrap(),
            ..Options::default()
        };
        let open = || server("0.0.0.0:7443", "192.0.2.1");
        let named = |address: &str| Options { console_address: Some(address.into()), ..open() };
        for (options, expected) in [
            (open(), Some("https://192.0.2.1:7443")),
            (server("[::]:1", "2001:db8::1"), Some("https://[2001:db8::1]:1")),
            (server("192.0.2.2:7443", "192.0.2.1"), Some("https://192.0.2.2:7443")),
            (Options { virtual_ip: "192.0.2.9".parse().ok(), ..open() }, Some("https://192.0.2.9:7443")),
            (named("a.example"), Some("https://a.example")),
            (server("127.0.0.1:7443", "192.0.2.1"), None),
            (server("0.0.0.0:7443", "127.0.0.1"), None),
            (server("", "192.0.2.1"), None),
            (Options { console_files: None, ..open() }, None),
            (Options { disable: vec![Component::Console], ..named("a.example") }, None),
        ] {
            assert_eq!(options.console_origin().as_deref(), expected);
        }
        named("a.example:443").validate().unwrap();
        for wrong in ["https://a.example", "a.example@b.example", ""] {
            named(wrong).validate().unwrap_err();
        }
    }

    #[test]
    fn backups_include_the_client_secret_of_the_console() {
        let options = Options { console_oidc_client_secret_file: Some("/s".into()), ..Options::default() };
        assert_eq!(options.backups(backup::Options::default()).configuration, [PathBuf::from("/s")]);
    }
}
