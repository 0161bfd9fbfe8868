//! A server: store member, API server, scheduler and controllers in one process, or any part of that.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use api::Status;
use api::{Cidrs, Family};
use apiserver::Pem;
use async_recursion::async_recursion as boxed;
use client::{Plugin, election::Liveness, grpc::Remote};
use futures::{FutureExt as _, TryFutureExt as _};
use ipnet::Ipv4Net;
use registry::{Caller, Registry, encryption::Encryption};
use serde::{Deserialize, Serialize};
use store_client::{
    Kv,
    remote::{self, RemoteKv},
};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tracing::{info, warn};

use crate::{
    certificates::{Files, Shown},
    host::{self, Connect, Host},
    join::membership::Members,
    pki::{self, Pki},
    plugins::Hosting,
    presence::Presence,
};

/// A member of the store that founds the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Peer {
    /// Its name.
    pub name: String,
    /// Where the other members reach it, `https://host:port`.
    pub url: String,
}

/// Options of a [`ControlPlane`]. The defaults, with `data_dir` set, give a cluster of one server on loopback and a free
/// port: what a test or an embedding service wants.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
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
    pub delegated_authentication: apiserver::authn::delegated::Options,
    /// Who is asked what somebody may do, such as a webhook: an `AuthorizationConfiguration`. The rules for nodes and RBAC when not set.
    pub authorization_config: Option<PathBuf>,
    /// Seats that the priority levels of this server share; 600.
    pub concurrency_limit: usize,
    /// What is recorded of requests, and where; by default in `audit/audit.log` in `data_dir`.
    pub audit: apiserver::audit::Options,
    /// Whether this server stands for election as scheduler.
    pub scheduler: bool,
    /// Profiles and extenders of the scheduler: a `KubeSchedulerConfiguration`, read once. Give all servers the same.
    pub scheduler_config: Option<PathBuf>,
    /// Whether this server stands for election as controller manager.
    pub controllers: bool,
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
            delegated_authentication: apiserver::authn::delegated::Options::default(),
            authorization_config: None,
            concurrency_limit: apiserver::limits::CONCURRENCY_LIMIT,
            audit: apiserver::audit::Options::default(),
            scheduler: true,
            scheduler_config: None,
            controllers: true,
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
    /// A cluster of one server with its state in `data_dir`.
    pub fn in_dir(data_dir: impl Into<PathBuf>) -> Self {
        Self { data_dir: data_dir.into(), ..Self::default() }
    }

    fn check_ranges(&self) -> Result<(), String> {
        crate::ranges::check(self.cluster_cidr, self.service_cidr).map_err(|why| why.to_string())?;
        let (services, advertise) = (self.service_cidr.primary(), self.advertise);
        if Family::of(services.addr()) != Family::of(advertise) {
            // The Service `kubernetes` has an address of that range, and leads to the advertised one.
            return Err(format!(
                "the advertised address {advertise} must be of the family of the service CIDR {services}"
            ));
        }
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

/// Why a server could not start or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Options that cannot be meant.
    #[error("{0}")]
    Options(String),
    /// Keys or certificates.
    #[error(transparent)]
    Pki(#[from] pki::Error),
    /// A file of this server.
    #[error(transparent)]
    File(#[from] crate::FileError),
    /// The store.
    #[error("the store failed")]
    Store(#[from] store::Error),
    /// What says how the store is encrypted.
    #[error("encryption in the store")]
    Encryption(#[from] registry::encryption::Error),
    /// The registry.
    #[error("the registry failed: {0}")]
    Registry(Status),
    /// The API server.
    #[error("the API server failed")]
    ApiServer(#[from] apiserver::Error),
    /// The threads of the scheduler or the controllers.
    #[error("cannot start threads")]
    Threads(#[source] std::io::Error),
    /// A part of the server ended although nobody asked it to.
    #[error("{0} ended unexpectedly")]
    Ended(&'static str),
}

/// A running server. Dropping it stops it at once.
pub struct ControlPlane {
    pki: Pki,
    address: SocketAddr,
    store: Option<store::Handle>,
    peer_routes: Option<Routes>,
    registry: Registry,
    dns_address: IpAddr,
    api: apiserver::Handle,
    parts: JoinSet<(&'static str, Result<(), Error>)>,
    stop: CancellationToken,
}

/// Wait between two tries to create what every cluster has, while there is no leader yet.
const BOOTSTRAP_RETRY: Duration = Duration::from_millis(50);
/// How often certificates are looked at.
const RENEWAL_CHECK: Duration = Duration::from_secs(6 * 3600);

impl ControlPlane {
    /// Starts the server. It is reachable when this returns; it answers once the store has a leader, see
    /// [`ControlPlane::ready`].
    #[boxed]
    pub async fn start(options: Options) -> Result<Self, Error> {
        Self::start_parts(options, None).await
    }

    /// Like [`ControlPlane::start`], but listens nowhere and runs all parts on the caller's runtime. The caller brings clients to
    /// [`ControlPlane::api`], and serves [`ControlPlane::peer_routes`] to the other servers.
    #[boxed]
    pub async fn start_on(options: Options, host: Host) -> Result<Self, Error> {
        Self::start_parts(options, Some(host)).await
    }

    async fn start_parts(options: Options, host: Option<Host>) -> Result<Self, Error> {
        crate::install_crypto();
        let is_hosted = host.is_some();
        let connect = host.as_ref().map_or(host::connect as Connect, |host| host.connect);
        if options.data_dir.as_os_str().is_empty() {
            return Err(Error::Options("dataDir must be set".to_owned()));
        }
        options.check_ranges().map_err(Error::Options)?;
        #[cfg(feature = "virtual-ip")]
        crate::virtual_ip::check(&options).map_err(Error::Options)?;
        let scheduling =
            crate::scheduling::options(options.scheduler_config.as_deref(), scheduler::Registry::default())?;
        let pki = Pki::open(&options.authorities())?;
        let stop = CancellationToken::new();
        let mut parts = JoinSet::new();
        let (mut etcd_api, mut peer_routes) = (None, None);
        let (kv, store, remote): (Arc<dyn Kv>, _, _) = if options.etcd_servers.is_empty() {
            let server = start_store(store_options(&options, &pki)?, host).await?;
            peer_routes = Some(server.peer_routes());
            let (handle, ending) = (server.handle(), stop.clone());
            etcd_api = Some((handle.clone(), server.client_routes()));
            parts.spawn(async move { ("the store", server.run(ending).await.map_err(Error::from)) });
            (Arc::new(handle.clone()), Some(handle), None)
        } else {
            let remote = remote_store(&options, &pki)?;
            (Arc::new(remote.clone()), None, Some(remote))
        };
        let registry =
            Registry::start_encrypted(kv, registry_options(&options), encryption(&options)?, stop.clone())
                .await
                .map_err(Error::Registry)?;
        let server = match is_hosted {
            true => apiserver::Server::without_listener(api_options(&options, &pki)?, registry.clone())?,
            false => apiserver::Server::bind(api_options(&options, &pki)?, registry.clone()).await?,
        };
        let (address, api) = (server.local_addr(), server.handle());
        if let Some((member, store)) = etcd_api {
            server.serve_membership(Box::new(Members {
                options: options.clone(),
                registry: registry.clone(),
                member,
                store,
            }));
        }
        #[cfg(feature = "virtual-ip")]
        if let (Some(address), Some(store)) = (options.virtual_ip, store.clone()) {
            let (api, ending) = (api.clone(), stop.clone());
            parts.spawn(async move {
                crate::virtual_ip::run(address, store, api, ending).await;
                ("the virtual address", Ok(()))
            });
        }

        let ending = stop.clone();
        parts.spawn(async move { ("the API server", server.run(ending).await.map_err(Error::from)) });
        let advertised = SocketAddr::new(options.advertise, options.listen_shared.unwrap_or(address).port());
        let presence = Presence::new(registry.clone(), &options, pki.ca(), advertised, connect);
        let (ending, ours) = (stop.clone(), registry.clone());
        let dns_address = crate::ranges::dns_address(options.service_cidr);
        parts.spawn(async move {
            if ending.run_until_cancelled(bootstrap(&ours, dns_address)).await.is_some() {
                presence.run(ending).await;
            }
            ("bootstrap", Ok(()))
        });
        let (of, renewed, ending) = (options.clone(), api.clone(), stop.clone());
        parts.spawn(async move {
            renew(of, renewed, remote, ending).await;
            ("certificate renewal", Ok(()))
        });
        let own = if address.ip().is_unspecified() { options.advertise } else { address.ip() };
        let liveness = Liveness {
            address: SocketAddr::new(own, address.port()),
            connect: Arc::new(move |to| connect(to).map_ok(drop).boxed()),
        };
        let mut plugins: Vec<Arc<dyn Plugin>> = Vec::new();
        if options.scheduler {
            plugins.push(Arc::new(scheduler::Scheduling::new(scheduling)));
        }
        if options.controllers {
            let cluster = options.cluster_cidr;
            let settings = controllers::Options {
                signing_key: controllers::Secret(pki.ca_key().to_owned()),
                external_cloud_provider: options.cloud_provider.is_some(),
                node_eviction: options.node_eviction,
                ..controller_options(cluster, options.node_grace_s, pki.ca().to_owned())
            };
            plugins.extend(controllers::all(settings).map_err(|why| Error::Options(why.to_string()))?);
        }
        let (name, leadership_s) = (options.name.clone(), options.leadership_s);
        let hosting = Hosting { name, leadership_s, liveness, has_own_threads: !is_hosted };
        let plugins = crate::plugins::host(plugins, &api, hosting, stop.clone())?;
        parts.spawn(async move {
            plugins.await;
            ("the plugins", Ok(()))
        });
        info!(server = options.name, %address, "server started");
        Ok(Self { pki, address, store, peer_routes, registry, dns_address, api, parts, stop })
    }

    /// Waits until the API serves and what every cluster has exists.
    #[boxed]
    pub async fn ready(&self) -> Result<(), Status> {
        bootstrap(&self.registry, self.dns_address).await;
        self.api.ready().await
    }

    /// Where the Kubernetes API is served.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Where the Kubernetes API is served, as a URL for clients on this machine.
    pub fn url(&self) -> String {
        let ip = self.address.ip();
        let ip = if ip.is_unspecified() { IpAddr::V4(Ipv4Addr::LOCALHOST) } else { ip };
        format!("https://{}", SocketAddr::new(ip, self.address.port()))
    }

    /// A kubeconfig with all rights, as YAML (JSON).
    pub fn kubeconfig(&self) -> Result<String, Error> {
        Ok(self.pki.admin_kubeconfig(&[("kontiki".to_owned(), self.url())])?)
    }

    /// The verbs of the API with all rights, in memory.
    pub fn objects(&self) -> Remote {
        let admin = Caller {
            user: "kubernetes-admin".to_owned(),
            groups: vec!["system:masters".to_owned()],
            ..Caller::default()
        };
        Remote::from_channel(self.api.local_channel(admin))
    }

    /// The store below, if it is in this process: watch it, back it up, ask who leads.
    pub fn store(&self) -> Option<store::Handle> {
        self.store.clone()
    }

    /// The API server, which also serves connections that the caller has accepted.
    pub fn api(&self) -> apiserver::Handle {
        self.api.clone()
    }

    /// What the other members of the store call, if the store is in this process.
    pub fn peer_routes(&self) -> Option<Routes> {
        self.peer_routes.clone()
    }

    /// Serves until `shutdown`, then stops in order; or returns why the server had to stop.
    #[boxed]
    pub async fn run(mut self, shutdown: CancellationToken) -> Result<(), Error> {
        let first = tokio::select! {
            () = shutdown.cancelled() => None,
            ended = self.parts.join_next() => ended,
        };
        self.stop.cancel();
        let mut result = match first {
            None => Ok(()),
            Some(Ok((part, Ok(())))) => Err(Error::Ended(part)),
            Some(Ok((_, failed))) => failed,
            Some(Err(_)) => Err(Error::Ended("a part that panicked")),
        };
        while let Some(ended) = self.parts.join_next().await {
            result = result.and(ended.map_or(Err(Error::Ended("a part that panicked")), |(_, ended)| ended));
        }
        result
    }

    /// Stops in order.
    #[boxed]
    pub async fn stop(self) -> Result<(), Error> {
        let now = CancellationToken::new();
        now.cancel();
        self.run(now).await
    }
}

/// Creates what every cluster has; tries until it succeeds, for it can fail only while the store has no leader.
async fn bootstrap(registry: &Registry, dns_address: IpAddr) {
    let ensure = || async {
        registry::bootstrap::ensure(registry).await?;
        registry::bootstrap::publish_dns(registry, dns_address).await
    };
    let mut said = false;
    while let Err(why) = ensure().await {
        if !said {
            info!(%why, "waiting for the store to have a leader");
            said = true;
        }
        tokio::time::sleep(BOOTSTRAP_RETRY).await;
    }
}

/// Renews what the server shows, as long as it runs. The member of the store reads its files by itself.
async fn renew(options: Options, api: apiserver::Handle, store: Option<RemoteKv>, stop: CancellationToken) {
    let mut all = Shown::by(&options).map(|shown| (shown, false));
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(RENEWAL_CHECK) => {}
        }
        for (shown, is_new) in &mut all {
            let shown = *shown;
            let mut renewed = || -> Result<bool, Error> {
                // One that could not be taken into use is still new.
                *is_new |= shown.renew(&options, jiff::Timestamp::now())?;
                if !*is_new {
                    return Ok(false);
                }
                match (shown, &store) {
                    (Shown::Clients | Shown::Nodes, _) => api.reload_certificates()?,
                    (Shown::Store, Some(store)) => {
                        store.renew_tls(&store_tls(&options)?).map_err(of_store)?
                    }
                    (Shown::Members | Shown::Store, _) => {}
                }
                *is_new = false;
                Ok(true)
            };
            match renewed() {
                Ok(true) => {
                    info!(server = options.name, to = ?shown, "a certificate of the server was renewed")
                }
                Ok(false) => {}
                Err(why) => {
                    warn!(error = %why, to = ?shown, "a certificate of the server could not be renewed");
                }
            }
        }
    }
}

async fn start_store(options: store::Options, host: Option<Host>) -> Result<store::Server, store::Error> {
    let Some(host) = host else { return store::Server::start(options).await };
    let options = store::Options { peer_tls: None, client_tls: None, ..options };
    store::Server::start_with(options, store::Listeners::default(), host.store).await
}

fn store_options(options: &Options, pki: &Pki) -> Result<store::Options, Error> {
    let data_dir = options.data_dir.join("store");
    let mut store = match options.peers.as_slice() {
        [] => store::Options { name: options.name.clone(), ..store::Options::single(data_dir) },
        peers => {
            let members: BTreeMap<_, _> =
                peers.iter().map(|peer| (peer.name.clone(), peer.url.clone())).collect();
            store::Options::member(&options.name, data_dir, members)
        }
    };
    if options.peers.is_empty() {
        store.peer_url = options.peer_url().unwrap_or(store.peer_url);
        store.members = BTreeMap::from([(options.name.clone(), store.peer_url.clone())]);
    }
    if options.has_joined {
        store.cluster_state = store::ClusterState::Existing;
    }
    let Files { certificate: cert, key } = Shown::Members.issue(options, pki)?;
    let ca = Some(Pki::store_ca_path(&options.authorities()));
    let tls = store::Tls::from_files(store::TlsFiles { cert, key, ca, crl: None })?;
    store.cluster_token = options.cluster_token.clone();
    store.listen_peer = options.listen_peer.into_iter().collect();
    store.listen_client = options.listen_etcd.into_iter().collect();
    store.client_urls = options.listen_etcd.iter().map(|address| format!("https://{address}")).collect();
    store.client_tls = Some(tls.clone());
    store.peer_tls = Some(tls);
    Ok(store)
}

fn remote_store(options: &Options, pki: &Pki) -> Result<RemoteKv, Error> {
    Shown::Store.issue(options, pki)?;
    let options = remote::Options {
        endpoints: options.etcd_servers.clone(),
        tls: Some(store_tls(options)?),
        ..remote::Options::default()
    };
    RemoteKv::new(options).map_err(of_store)
}

fn of_store(why: store_client::Error) -> Error {
    Error::Options(format!("etcdServers: {why}"))
}

/// How a store elsewhere is reached.
fn store_tls(options: &Options) -> Result<remote::Tls, Error> {
    let pki = Pki::load(&options.authorities())?;
    let shown = Shown::Store.files(options).read()?;
    Ok(remote::Tls { ca_pem: pki.store_ca().to_owned(), identity_pem: Some(shown), server_name: None })
}

fn registry_options(options: &Options) -> registry::Options {
    registry::Options {
        service_cidrs: options.service_cidr.iter().collect(),
        cluster_domain: options.domain.clone(),
        pod_security: options.pod_security.clone(),
        deny_service_external_ips: options.deny_service_external_ips,
        disabled_admission_plugins: options.disabled_admission_plugins.clone(),
        ..registry::Options::default()
    }
}

fn encryption(options: &Options) -> Result<Encryption, Error> {
    let connect = Box::new(apiserver::key_service::connect);
    Ok(match &options.encryption_provider_config {
        Some(path) => Encryption::open(path, connect)?,
        // A cluster from before encryption has none, until somebody makes it.
        None => Encryption::open_later(&Pki::encryption_path(&options.authorities()), connect)?,
    })
}

fn api_options(options: &Options, pki: &Pki) -> Result<apiserver::Options, Error> {
    let mut audit = options.audit.clone();
    audit.log_path.get_or_insert_with(|| options.data_dir.join("audit").join("audit.log"));
    let (server, node_client) = (Shown::Clients.issue(options, pki)?, Shown::Nodes.issue(options, pki)?);
    Ok(apiserver::Options {
        bind: options.listen,
        bind_shared: options.listen_shared,
        certificate: Pem::Path(server.certificate),
        key: Pem::Path(server.key),
        client_ca: Pem::Inline(pki.ca().to_owned()),
        service_account_keys: vec![pki.signing_key()],
        service_account_issuer: format!("https://kubernetes.default.svc.{}", options.domain),
        node_client: Some(apiserver::ClientCertificate {
            certificate: Pem::Path(node_client.certificate),
            key: Pem::Path(node_client.key),
        }),
        authentication_config: options.authentication_config.clone(),
        token_auth_file: options.token_auth_file.clone(),
        delegated_authentication: options.delegated_authentication.clone(),
        authorization_config: options.authorization_config.clone(),
        concurrency_limit: options.concurrency_limit,
        audit,
        ..apiserver::Options::default()
    })
}

pub(crate) fn controller_options(cluster: Cidrs, node_grace_s: u64, ca: String) -> controllers::Options {
    controllers::Options {
        cluster_cidrs: cluster.iter().collect(),
        node_grace_seconds: node_grace_s,
        root_ca: ca,
        ..controllers::Options::default()
    }
}
