//! The options of a server.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
};

use api::{Cidrs, Family};
use ipnet::Ipv4Net;
use registry::Apis;
use serde::{Deserialize, Serialize};

use crate::{Error, ranges};

/// A member of the store that founds the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Peer {
    /// Its name.
    pub name: String,
    /// Where the other members reach it, `https://host:port`.
    pub url: String,
}

/// The options of a server, as `kontiki server --config` reads them; see [`Builder::configure`](crate::Builder::configure). The
/// defaults give a cluster of one server on loopback and a free port.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
#[non_exhaustive]
pub struct Options {
    /// Name of this server; `server-1`.
    pub name: String,
    /// Where this server keeps its state. No default.
    pub data_dir: PathBuf,
    /// Where the keys are that all servers share; `pki` in `data_dir` when not set.
    pub pki_dir: Option<PathBuf>,
    /// Where the Kubernetes API is served; loopback with a port the kernel picks.
    pub listen: SocketAddr,
    /// Where it is served too, together with the other servers of this machine and only while this one is ready. Pods are
    /// sent to this port. Nowhere when not set.
    pub listen_shared: Option<SocketAddr>,
    /// A free address of the servers' network, which the server that leads the store takes and announces; none.
    pub virtual_ip: Option<IpAddr>,
    /// Address by which pods, nodes and other servers reach this one; the certificate is valid for it.
    pub advertise: IpAddr,
    /// The founding members of the store, this one included; none for a cluster of one.
    pub peers: Vec<Peer>,
    /// Whether the others of `peers` were a cluster before, to which this server was added; false.
    pub has_joined: bool,
    /// Where the other members are listened to; needed with several.
    pub listen_peer: Option<SocketAddr>,
    /// Where the etcd API is served to clients with a certificate of the store's authority; nowhere when not set.
    pub listen_etcd: Option<SocketAddr>,
    /// Use the store at these etcd endpoints instead of a member of our own.
    pub etcd_servers: Vec<String>,
    /// Tells clusters with the same addresses apart.
    pub cluster_token: String,
    /// Addresses of pods: one range, or one of each family.
    pub cluster_cidr: Cidrs,
    /// Addresses of Services, in the same families.
    pub service_cidr: Cidrs,
    /// DNS suffix of the cluster.
    pub domain: String,
    /// An `EncryptionConfiguration`, as upstream has it; `encryption.yaml` among the shared keys when not set. It is read again while the
    /// server runs.
    pub encryption_provider_config: Option<PathBuf>,
    /// Whose tokens are taken besides our own, such as those of an OpenID provider: an `AuthenticationConfiguration`.
    pub authentication_config: Option<PathBuf>,
    /// Bearer tokens with their users, as kube-apiserver's `--token-auth-file`; it is read once.
    pub token_auth_file: Option<PathBuf>,
    /// A token webhook, and proxies that name the user in headers; none.
    pub delegated_authentication: apiserver::DelegatedAuthenticationOptions,
    /// Who is asked what somebody may do, such as a webhook: an `AuthorizationConfiguration`. The rules for nodes and RBAC when not set.
    pub authorization_config: Option<PathBuf>,
    /// Seats that the priority levels of this server share; 600.
    pub concurrency_limit: usize,
    /// What is recorded of requests, and where; by default in `audit/audit.log` in `data_dir`.
    pub audit: apiserver::AuditOptions,
    /// Whether this server stands for election as scheduler.
    pub scheduler: bool,
    /// Profiles and extenders of the scheduler: a `KubeSchedulerConfiguration`, read once. Give all servers the same.
    pub scheduler_config: Option<PathBuf>,
    /// Whether this server stands for election as controller manager.
    pub controllers: bool,
    /// Which built-in controllers run, as upstream's `--controllers`: `foo` enables one, `-foo` disables it, and `*` enables all that
    /// are not named. All when empty. Give all servers the same: one of them runs the controllers for all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub enabled_controllers: Vec<String>,
    /// Whether Kubernetes' own kinds are served; they are. A server that joins takes the cluster's choice.
    #[serde(skip_serializing_if = "is_kubernetes")]
    pub apis: Apis,
    /// Seconds that others wait for a silent scheduler or controller manager; 10, and at least 3. One whose process has ended is
    /// replaced at once. Writes are fenced, so a short time risks a needless takeover, never two writers.
    pub leadership_s: u64,
    /// Seconds after which a silent node is not ready.
    pub node_grace_s: u64,
    /// How fast nodes that are not ready are emptied; as upstream.
    pub node_eviction: controllers::NodeEviction,
    /// What pods may do in namespaces whose labels don't say it, as upstream's `PodSecurityConfiguration`; everything.
    pub pod_security: registry::pod_security::PodSecurityConfiguration,
    /// With one, Services of type `LoadBalancer` without a class are left to the cloud; none.
    pub cloud_provider: Option<crate::CloudProvider>,
    /// Whether Services may have no new `externalIPs`; false.
    pub deny_service_external_ips: bool,
    /// What is left out of admission, by upstream's names; nothing. For an API server without nodes.
    pub disabled_admission_plugins: Vec<String>,
}

impl Default for Options {
    fn default() -> Self {
        let cidr = |a, b| Ipv4Net::new(Ipv4Addr::new(a, b, 0, 0), 16).expect("a constant that is valid");
        Self {
            name: "server-1".to_owned(),
            data_dir: PathBuf::new(),
            pki_dir: None,
            listen: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            listen_shared: None,
            virtual_ip: None,
            advertise: IpAddr::V4(Ipv4Addr::LOCALHOST),
            peers: Vec::new(),
            has_joined: false,
            listen_peer: None,
            listen_etcd: None,
            etcd_servers: Vec::new(),
            cluster_token: "kontiki".to_owned(),
            cluster_cidr: cidr(10, 244).into(),
            service_cidr: cidr(10, 96).into(),
            domain: "cluster.local".to_owned(),
            encryption_provider_config: None,
            authentication_config: None,
            token_auth_file: None,
            delegated_authentication: apiserver::DelegatedAuthenticationOptions::default(),
            authorization_config: None,
            concurrency_limit: apiserver::Options::default().concurrency_limit,
            audit: apiserver::AuditOptions::default(),
            scheduler: true,
            scheduler_config: None,
            controllers: true,
            enabled_controllers: Vec::new(),
            apis: Apis::Kubernetes,
            leadership_s: 10,
            node_grace_s: 40,
            node_eviction: controllers::NodeEviction::default(),
            pod_security: registry::pod_security::PodSecurityConfiguration::default(),
            cloud_provider: None,
            deny_service_external_ips: false,
            disabled_admission_plugins: Vec::new(),
        }
    }
}

impl Options {
    /// Refuses options that contradict each other.
    pub(crate) fn validate(&self) -> Result<(), Error> {
        ranges::check(self.cluster_cidr, self.service_cidr).map_err(Error::options)?;
        let (services, advertise) = (self.service_cidr.primary(), self.advertise);
        if Family::of(services.addr()) != Family::of(advertise) {
            // The Service `kubernetes` has an address of that range, and leads to the advertised one.
            return Err(Error::Options(format!(
                "the advertised address {advertise} must be of the family of the service CIDR {services}"
            )));
        }
        if self.virtual_ip.is_some() && !cfg!(feature = "virtual-ip") {
            return Err(Error::options("virtualIp needs the cargo feature `virtual-ip`"));
        }
        #[cfg(feature = "virtual-ip")]
        crate::virtual_ip::check(self).map_err(Error::Options)?;
        Ok(())
    }

    /// Where the keys are that all servers share.
    pub(crate) fn authorities(&self) -> PathBuf {
        self.pki_dir.clone().unwrap_or_else(|| self.data_dir.join("pki"))
    }

    /// Where the other members of the store reach this one, if it listens to them.
    pub(crate) fn peer_url(&self) -> Option<String> {
        let listen = self.listen_peer?;
        let ip = if listen.ip().is_unspecified() { self.advertise } else { listen.ip() };
        let named = self.peers.iter().find(|peer| peer.name == self.name).map(|peer| peer.url.clone());
        Some(named.unwrap_or_else(|| format!("https://{}", SocketAddr::new(ip, listen.port()))))
    }
}

/// Defaults of newer options are not written, so that an older server can read the file.
pub(crate) fn is_kubernetes(apis: &Apis) -> bool {
    *apis == Apis::Kubernetes
}
