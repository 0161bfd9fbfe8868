//! Assembles a server: store, registry, API server, default objects and plugins.
//!
//! [`start`] lists the parts in the order in which they start. Each optional part decides from the [`Mode`]
//! and the options whether it runs.

#[cfg(feature = "rocksdb")]
mod backups;
mod bootstrap;
mod membership;
mod metrics;
pub(crate) mod mode;
#[cfg(feature = "console")]
mod overview;
pub(crate) mod progress;
#[cfg(any(feature = "history", feature = "monitoring", feature = "console"))]
mod services;
mod storage;
#[cfg(all(feature = "virtual-ip", target_os = "linux"))]
pub(crate) mod virtual_ip;
#[cfg(feature = "volume-backups")]
pub(crate) mod volume_placement;

use std::{
    net::{SocketAddr, TcpListener},
    sync::Arc,
};

use apiserver::Pem;
use async_recursion::async_recursion as boxed;
use client::{Plugin, election::Liveness};
use futures::{FutureExt as _, TryFutureExt as _};
#[cfg(feature = "rocksdb")]
use operations::backup;
use operations::{
    ClusterAdmin, ServerOptions,
    certificates::{self, CertificateRole},
    join,
    lineage::{Recorder, Start},
    pki::Pki,
};
use registry::Registry;
use tasks::TaskSet;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use self::{
    mode::Mode,
    progress::{Progress, StartStage},
    storage::Backend,
};
use crate::{
    Component, ControlPlane, Error, Options, crds,
    plugins::{self, Hosting},
};

/// See [`Builder::before_serving`](crate::Builder::before_serving).
pub(crate) type Hook = Arc<dyn Fn(&str, &apiserver::Handle, Option<store::Handle>) + Send + Sync>;

/// The resolved configuration from a [`Builder`](crate::Builder).
pub(crate) struct Plan {
    pub(crate) options: Options,
    pub(crate) mode: Mode,
    pub(crate) start: Start,
    pub(crate) pki: Pki,
    /// Publishes the cluster CA after each rotation phase; `None` if the server does not support rotation.
    pub(crate) ca: Option<tokio::sync::watch::Sender<controllers::ClusterCa>>,
    /// Set for envtest: replaces the serving certificate from the cluster CA for all clients.
    pub(crate) default_certificate: Option<(Pem, Pem)>,
    /// Pre-bound socket for `listen_peer`, if its port had to be known to configure the other servers.
    pub(crate) peer_listener: Option<TcpListener>,
    pub(crate) crds: Vec<crds::Definition>,
    pub(crate) plugins: Vec<Arc<dyn Plugin>>,
    /// The profiles of the built-in scheduler.
    #[cfg_attr(not(feature = "volume-backups"), expect(dead_code, reason = "only volume backups use them"))]
    pub(crate) profiles: Vec<scheduler::Profile>,
    pub(crate) admission: registry::admission::Registry,
    pub(crate) replicas: Option<crate::Replicas>,
    #[cfg(feature = "rocksdb")]
    pub(crate) backups: Option<backup::Options>,
    pub(crate) serving_certificate: Option<(Pem, Pem)>,
    pub(crate) authenticator: Option<Arc<dyn apiserver::Authenticator>>,
    pub(crate) before_serving: Option<Hook>,
}

/// What the parts of a server share, once its API server is bound.
struct Wiring<'a> {
    plan: &'a Plan,
    /// The options in the form that `operations` takes.
    this: ServerOptions,
    /// The server's tasks. If an essential one exits before the stop signal, the server stops.
    tasks: &'a TaskSet<Error>,
    backend: Backend,
    registry: Registry,
    api: apiserver::Handle,
    address: SocketAddr,
    /// Canceled when the default objects exist and the builder's CRDs are established.
    is_bootstrapped: CancellationToken,
}

#[boxed]
pub(crate) async fn start(
    mut plan: Plan,
    tasks: &TaskSet<Error>,
    progress: &Progress,
) -> Result<ControlPlane, Error> {
    let this = plan.options.operations();
    progress.enter(StartStage::Store);
    let (backend, version) = storage::start(&mut plan, tasks).await?;
    #[cfg(feature = "rocksdb")]
    let backups = backups::start(&plan, &backend, tasks).await?;

    progress.enter(StartStage::Quorum);
    let (options, stop) = (registry::Options { version, ..registry_options(&plan)? }, tasks.stop_signal());
    let registry =
        Registry::start_encrypted(backend.kv(), options, storage::encryption(&plan)?, stop.clone());
    let registry = registry.await.map_err(Error::Registry)?;
    #[cfg(feature = "rocksdb")]
    backups::protect_restored(&plan, &backend, &registry).await?;
    let recorder = match backend.on_disk(&plan.mode) {
        Some(store) => {
            Some(Recorder::open(this.clone(), store.clone(), registry.encryption().clone()).await?)
        }
        None => None,
    };
    let tidied = registry.clone();
    tasks.spawn_endless("history maintenance", async move { tidied.evict_past_views().await });

    // The API server is bound here, but runs only after the parts below have added their endpoints.
    let server = bind(&plan, &backend, &registry).await?;
    let (address, api) = (server.local_addr(), server.handle());
    let admin = plan.mode.is_persistent().then(|| {
        join::LocalServer::record(&this, address);
        ClusterAdmin::new(&plan.options.data_dir, Some(address.port()))
    });
    let (mut plugins, crds) = (std::mem::take(&mut plan.plugins), std::mem::take(&mut plan.crds));
    let is_bootstrapped = CancellationToken::new();
    let wiring = Wiring { plan: &plan, this, tasks, backend, registry, api, address, is_bootstrapped };
    #[cfg(feature = "rocksdb")]
    if let Some(backups) = &backups {
        #[cfg(feature = "volume-backups")]
        plugins.extend(backups::serve_volumes(&wiring, backups));
        wiring.api.add_report(backups.clone());
    }
    wiring.api.add_report(Arc::new(metrics::Report(wiring.backend.client_routes())));
    let rotating_ca = membership::follow_rotation(&wiring, &server);
    plugins.extend(membership::serve(&wiring, &server));
    membership::monitor_address(&wiring)?;
    #[cfg(any(feature = "history", feature = "monitoring", feature = "console"))]
    services::start(&wiring)?;
    wiring.api.set_lacks_defaults(true);
    tasks.spawn_essential("the API server", server.run(stop.clone()).map_err(Error::from));

    #[cfg(all(feature = "virtual-ip", target_os = "linux"))]
    wiring.hold_virtual_ip();
    wiring.renew_certificates();
    #[cfg(feature = "multicluster")]
    wiring.host_cluster_set();
    wiring.host_plugins(plugins, !crds.is_empty())?;
    bootstrap::spawn(&wiring, progress.clone(), crds, recorder, rotating_ca);

    let Wiring { backend, api, is_bootstrapped, .. } = wiring;
    info!(server = plan.options.name, %address, "server started");
    Ok(ControlPlane {
        name: plan.options.name,
        pki: plan.pki,
        address,
        store: backend.member().cloned(),
        admin,
        peer_routes: backend.peer_routes(),
        #[cfg(feature = "rocksdb")]
        backups,
        api,
        is_bootstrapped,
        progress: progress.clone(),
        tasks: tasks.clone(),
    })
}

/// Creates the API server, with the embedder's certificate, authenticator and hook. It does not serve yet.
async fn bind(plan: &Plan, backend: &Backend, registry: &Registry) -> Result<apiserver::Server, Error> {
    let options = api_options(plan)?;
    let server = match plan.mode.is_hosted() {
        true => apiserver::Server::without_listener(options, registry.clone())?,
        false => apiserver::Server::bind(options, registry.clone()).await?,
    };
    if let Some((certificate, key)) = &plan.serving_certificate {
        server.handle().set_serving_certificate(certificate, key)?;
    }
    if let Some(authenticator) = plan.authenticator.clone() {
        server.set_authenticator(authenticator);
    }
    if let Some(hook) = &plan.before_serving {
        hook(&plan.options.name, &server.handle(), backend.member().cloned());
    }
    Ok(server)
}

impl Wiring<'_> {
    #[cfg(all(feature = "virtual-ip", target_os = "linux"))]
    fn hold_virtual_ip(&self) {
        let (Some(ip), Some(store)) = (self.plan.options.virtual_ip, self.backend.member()) else { return };
        let probing = virtual_ip::probe(SocketAddr::new(ip, self.address.port()), store.clone());
        self.tasks.spawn_endless("the virtual IP probe", probing);
        let holding = virtual_ip::run(ip, store.clone(), self.api.clone(), self.stop());
        self.tasks.spawn_essential_infallible("the virtual IP", holding);
    }

    fn renew_certificates(&self) {
        if !self.plan.mode.is_in_memory() {
            let renewing = certificates::renew(self.this.clone(), self.api.clone(), self.backend.remote());
            self.tasks.spawn_endless("certificate renewal", renewing);
        }
    }

    #[cfg(feature = "multicluster")]
    fn host_cluster_set(&self) {
        let Plan { options, mode, .. } = self.plan;
        if options.plugins && !mode.is_hosted() && options.apis == registry::Apis::Kubernetes {
            let running =
                crate::clusterset::host(options, self.shared_port(), &self.api, self.hosting(), self.stop());
            self.tasks.spawn_essential_infallible("the cluster set", self.bootstrapped().then(|_| running));
        }
    }

    fn host_plugins(&self, mut plugins: Vec<Arc<dyn Plugin>>, has_crds: bool) -> Result<(), Error> {
        if !self.plan.options.plugins {
            warn!("plugins are disabled: this server runs no scheduler or controllers");
            plugins.clear();
        }
        let (running, report) = plugins::host(plugins, &self.api, self.hosting(), self.stop())?;
        self.api.add_report(Arc::new(report));
        // Plugins wait for bootstrap if they may need the CRDs. In a generic control plane (one without pods
        // or nodes), they must also wait for the check that the store holds no objects of unserved kinds.
        let must_wait = has_crds || self.plan.options.apis != registry::Apis::Kubernetes;
        let running = if must_wait { self.bootstrapped().then(|_| running).boxed() } else { running };
        self.tasks.spawn_essential_infallible("the plugins", running);
        Ok(())
    }

    fn hosting(&self) -> Hosting {
        let Plan { options, mode, .. } = self.plan;
        let own = if self.address.ip().is_unspecified() { options.advertise } else { self.address.ip() };
        let (connect, leases, member) =
            (mode.connect(), self.registry.clone(), self.backend.member().cloned());
        Hosting {
            name: options.name.clone(),
            leadership_s: options.leadership_s,
            liveness: Liveness {
                address: SocketAddr::new(own, self.address.port()),
                connect: Arc::new(move |to| connect(to).map_ok(drop).boxed()),
            },
            may_skip_renewal: Arc::new(move |lease: &str, revision: u64| {
                operations::presence::may_skip_renewal(&leases, member.as_ref(), lease, revision)
            }),
            has_own_threads: mode.has_own_threads(),
        }
    }

    /// The port that the server advertises to nodes and to other clusters.
    fn shared_port(&self) -> u16 {
        self.plan.options.listen_shared.unwrap_or(self.address).port()
    }

    /// Waits until the server is bootstrapped or stopped.
    fn bootstrapped(&self) -> impl Future<Output = Option<()>> + Send + use<> {
        self.stop().run_until_cancelled_owned(self.is_bootstrapped.clone().cancelled_owned())
    }

    fn stop(&self) -> CancellationToken {
        self.tasks.stop_signal().clone()
    }
}

fn registry_options(plan: &Plan) -> Result<registry::Options, Error> {
    let options = &plan.options;
    Ok(registry::Options {
        history: options.history()?,
        default_toleration_s: client::timers::DEFAULT_TOLERATION.as_secs() as i64,
        compile_inline: plan.mode.is_hosted(),
        apis: options.apis,
        admission: plan.admission.clone(),
        converters: plan.crds.iter().map(|crd| (crd.name.clone(), crd.converter.clone())).collect(),
        service_cidrs: options.service_cidr.iter().collect(),
        cluster_domain: options.domain.clone(),
        pod_security: options.pod_security.clone(),
        deny_service_external_ips: options.deny_service_external_ips,
        disabled_admission_plugins: options.disabled_admission_plugins.clone(),
        enabled_admission_plugins: options.enabled_admission_plugins.clone(),
        default_storage_class: !options.disable.contains(&Component::LocalStorage),
        default_ingress_class: !options.disable.contains(&Component::Ingress),
        ..registry::Options::default()
    })
}

fn api_options(plan: &Plan) -> Result<apiserver::Options, Error> {
    let Plan { options, pki, mode, .. } = plan;
    let mut audit = options.audit.clone();
    if !mode.is_in_memory() {
        audit.log_path.get_or_insert_with(|| options.data_dir.join("audit").join("audit.log"));
    }
    let issue = |certificate_role: CertificateRole| -> Result<(Pem, Pem), Error> {
        if mode.is_in_memory() {
            let issued = certificate_role.create(&options.operations(), pki)?;
            return Ok((Pem::Inline(issued.certificate), Pem::Inline(issued.key)));
        }
        let files = certificate_role.issue(&options.operations(), pki)?;
        Ok((Pem::Path(files.certificate), Pem::Path(files.key)))
    };
    let (server, node_client) = (issue(CertificateRole::Clients)?, issue(CertificateRole::Nodes)?);
    let mut api_options = apiserver::Options::default();
    api_options.bind = options.listen;
    api_options.bind_shared = options.listen_shared;
    (api_options.certificate, api_options.key) = plan.default_certificate.clone().unwrap_or(server);
    api_options.client_ca = match plan.ca {
        Some(_) => Pem::Path(options.authorities().join("ca.crt")),
        None => Pem::Inline(pki.ca().to_owned()),
    };
    api_options.service_account_keys = pki.service_account_keys().into_iter().map(Pem::Inline).collect();
    let mut issuers = options.service_account_issuer.clone();
    issuers.push(format!("https://kubernetes.default.svc.{}", options.domain));
    api_options.service_account_issuer = issuers.remove(0);
    api_options.accepted_service_account_issuers = issuers;
    api_options.node_client =
        Some(apiserver::ClientCertificate { certificate: node_client.0, key: node_client.1 });
    api_options.authentication_config = options.authentication_config.clone();
    api_options.http_proxy = options.http_proxy();
    api_options.token_auth_file = options.token_auth_file.clone();
    api_options.delegated_authentication = options.delegated_authentication.clone();
    api_options.authorization_config = options.authorization_config.clone();
    api_options.concurrency_limit = options.concurrency_limit;
    api_options.audit = audit;
    Ok(api_options)
}
