//! Assembles a server: store, registry, API server, default objects and plugins.

mod metrics;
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
    net::{IpAddr, SocketAddr, TcpListener},
    sync::Arc,
};

use api::Status;
use apiserver::Pem;
use async_recursion::async_recursion as boxed;
use client::{Plugin, election::Liveness};
use futures::{FutureExt as _, TryFutureExt as _, future::OptionFuture};
#[cfg(feature = "rocksdb")]
use operations::backup;
use operations::{
    certificates::{self, CertificateRole},
    join::{self, membership::Members},
    lineage::{Recorder, Start},
    pki::Pki,
    presence::{Connect, Presence},
    settings::ranges,
    upgrade,
};
use registry::Registry;
use store_client::Kv;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use self::progress::{Progress, StartStage, Startup};
use crate::{
    Component, ControlPlane, Error, Host, Options,
    control_plane::as_admin,
    crds, host,
    plugins::{self, Hosting},
};

/// See [`Builder::before_serving`](crate::Builder::before_serving).
pub(crate) type Hook = Arc<dyn Fn(&str, &apiserver::Handle, Option<store::Handle>) + Send + Sync>;

/// The resolved configuration from a [`Builder`](crate::Builder).
pub(crate) struct Plan {
    pub(crate) options: Options,
    pub(crate) in_memory: bool,
    pub(crate) start: Start,
    pub(crate) pki: Pki,
    /// Publishes the cluster CA after each rotation phase; `None` if the server does not support rotation.
    pub(crate) ca: Option<tokio::sync::watch::Sender<controllers::ClusterCa>>,
    pub(crate) host: Option<Host>,
    /// Set for envtest: replaces the serving certificate from the cluster CA for all clients.
    pub(crate) default_certificate: Option<(Pem, Pem)>,
    /// Set by the test fixture, which supplies the store's memory and dialer, and runs the whole server on
    /// one runtime.
    pub(crate) sandbox: Option<store::Dependencies>,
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

#[boxed]
pub(crate) async fn start(mut plan: Plan, startup: &mut Startup) -> Result<ControlPlane, Error> {
    let (tasks, progress) = (&startup.tasks, startup.progress.clone());
    progress.enter(StartStage::Store);
    let (stop, this) = (tasks.stop_signal().clone(), plan.options.operations());
    let (mut etcd_api, mut peer_routes) = (None, None);
    // The emulated Kubernetes version comes from the embedded store. With an external etcd, there is no
    // version emulation.
    let mut version = registry::VersionSource::default();
    let (kv, store, remote): (Arc<dyn Kv>, _, _) = if plan.options.etcd_servers.is_empty() {
        let server = storage::start_member(&mut plan).await?;
        let handle = server.handle();
        version = upgrade::emulation::source(&server);
        peer_routes = Some(server.peer_routes());
        etcd_api = Some((handle.clone(), server.client_routes()));
        tasks.spawn_essential("the store", server.run(stop.clone()).map_err(Error::from));
        (Arc::new(handle.clone()), Some(handle), None)
    } else {
        let remote = storage::connect(&plan)?;
        (Arc::new(remote.clone()), None, Some(remote))
    };
    #[cfg(feature = "rocksdb")]
    let on_disk = store.clone().filter(|_| !plan.in_memory);
    let replicas = plan.replicas.take();
    let new_replica = replicas.clone().zip(store.clone()).filter(|_| !matches!(plan.start, Start::Resume(_)));
    #[cfg(feature = "rocksdb")]
    let mut backups = None;
    #[cfg(feature = "volume-backups")]
    let has_backup_location = plan.backups.as_ref().is_some_and(|backups| !backups.location.is_empty());
    #[cfg(feature = "rocksdb")]
    if let Some(store) = &on_disk {
        let dialer = plan.host.as_ref().map(Host::dialer);
        Box::pin(backup::fence::check(&this, store, dialer.clone())).await?;
        let watching = backup::fence::watch(this.clone(), store.clone(), dialer, stop.clone());
        tasks.spawn_essential("the check for a restored cluster", watching.map_err(Error::from));
        if let Some(options) = plan.backups.take() {
            let (options, all) =
                (plan.options.backups(options), serde_json::to_value(&plan.options).unwrap_or_default());
            let service = backup::service::Service::new(options, &this, all, store.clone(), stop.clone());
            if plan.host.is_none() {
                tasks.spawn_essential_infallible("the backups", service.clone().run());
            }
            backups = Some(service);
        }
    }
    progress.enter(StartStage::Quorum);
    let registry = Registry::start_encrypted(
        kv.clone(),
        registry::Options { version, ..registry_options(&plan)? },
        storage::encryption(&plan)?,
        stop.clone(),
    );
    let registry = registry.await.map_err(Error::Registry)?;
    #[cfg(feature = "rocksdb")]
    if on_disk.is_some() {
        #[cfg(feature = "volume-backups")]
        let mark = volume_backups::mark_restored;
        // No controller would remove the mark, so the volumes could never be mounted.
        #[cfg(not(feature = "volume-backups"))]
        let mark = |_: &mut serde_json::Value| {};
        Box::pin(backup::volumes::protect(&plan.options.data_dir, &registry, mark))
            .await
            .map_err(Error::Registry)?;
        #[cfg(feature = "multicluster")]
        backup::clusterset::suspend_members(&plan.options.data_dir, &registry)
            .await
            .map_err(Error::Registry)?;
    }
    let mut recorder = match store.clone().filter(|_| !plan.in_memory) {
        Some(store) => Some(Recorder::open(this.clone(), store, registry.encryption().clone()).await?),
        None => None,
    };
    let tidied = registry.clone();
    let tidying = stop.clone().run_until_cancelled_owned(async move { tidied.evict_past_views().await });
    tasks.spawn_essential_infallible("history maintenance", tidying);
    let has_own_threads = plan.host.is_none() && plan.sandbox.is_none();
    let api_options = api_options(&plan)?;
    let Plan { options, in_memory, pki, ca, host, crds, mut plugins, .. } = plan;
    let server = match host {
        Some(_) => apiserver::Server::without_listener(api_options, registry.clone())?,
        None => apiserver::Server::bind(api_options, registry.clone()).await?,
    };
    let (address, api) = (server.local_addr(), server.handle());
    if let Some((certificate, key)) = &plan.serving_certificate {
        api.set_serving_certificate(certificate, key)?;
    }
    if let Some(authenticator) = plan.authenticator {
        server.set_authenticator(authenticator);
    }
    if let Some(hook) = plan.before_serving {
        hook(&options.name, &api, store.clone());
    }
    let admin = (!in_memory && host.is_none()).then(|| {
        join::LocalServer::record(&this, address);
        operations::ClusterAdmin::new(&options.data_dir, Some(address.port()))
    });
    #[cfg(feature = "rocksdb")]
    if let Some(backups) = backups.clone() {
        #[cfg(feature = "volume-backups")]
        if host.is_none()
            && options.apis == registry::Apis::Kubernetes
            && !options.disable.contains(&Component::LocalStorage)
        {
            let placement = Arc::new(volume_placement::VolumePlacement { profiles: plan.profiles });
            let (controller, announcing) =
                volume_backups::serve(&api, backups.options(), &this, placement, has_backup_location);
            let announcing = stop.clone().run_until_cancelled_owned(announcing);
            tasks.spawn_essential_infallible("the backup location", announcing);
            if options.controllers {
                plugins.push(Arc::new(controller));
            }
        }
        api.add_report(backups);
    }
    api.add_report(Arc::new(metrics::Report(etcd_api.as_ref().map(|(_, routes)| routes.clone()))));
    let (published_ca, rotating_ca) = tokio::sync::watch::channel(pki.ca().to_owned());
    if let (Some(ca), Some((member, etcd))) = (ca, etcd_api.clone()) {
        let on_change = Box::new(move |pki: &Pki| {
            ca.send_replace(plugins::built_in::cluster_ca(pki));
            published_ca.send_replace(pki.ca().to_owned());
        });
        let client = client::Client::new(Arc::new(as_admin(&api)));
        let (options, registry, api) = (this.clone(), registry.clone(), api.clone());
        let rotator =
            operations::rotation::Rotator { options, registry, api, client, member, etcd, on_change }
                .serve(&server);
        tasks.spawn_essential_infallible("key rotation", rotator.follow(stop.clone()));
    }
    // An in-memory server cannot accept joins, because it has no key files to send to a joining server.
    if let Some((member, store)) = etcd_api.filter(|_| !in_memory) {
        let members = Members { options: this.clone(), registry: registry.clone(), member, store };
        server.serve_membership(Box::new(members.clone()));
        if let Some(replicas) = replicas {
            let admitting = stop.clone().run_until_cancelled_owned(replicas.admit(members.clone()));
            let admitting = admitting.map(|result| result.unwrap_or(Ok(())).map_err(Error::from));
            tasks.spawn_essential("replica admission", admitting);
        }
        if options.upgrades {
            let endpoint = upgrade::Endpoint::new(options.name.clone(), registry.clone());
            server.serve_endpoint(upgrade::PATH, Box::new(endpoint));
            plugins.push(Arc::new(upgrade::Controller { members: Box::new(members.clone()) }));
        }
        if host.is_none() {
            let maintaining = join::peer_url::maintain(members, address.port());
            let maintaining = stop.clone().run_until_cancelled_owned(maintaining.boxed());
            tasks.spawn_essential_infallible("the peer URL", maintaining);
        }
    }
    if let Some(own) = if in_memory || host.is_some() { None } else { join::server::own_address(&this)? } {
        let changed = stop.clone().run_until_cancelled_owned(own.changed());
        let changed = changed.map(|moved| moved.map_or(Ok(()), |why| Err(Error::Address(why))));
        tasks.spawn_essential("the address monitor", changed);
    }
    #[cfg(any(feature = "history", feature = "monitoring", feature = "console"))]
    services::start(&mut services::Wiring {
        options: &options,
        #[cfg(feature = "console")]
        api: &api,
        access: api.access(),
        #[cfg(feature = "console")]
        member: store.clone(),
        #[cfg(feature = "console")]
        kv,
        #[cfg(any(feature = "monitoring", feature = "console"))]
        tasks,
        #[cfg(any(feature = "monitoring", feature = "console"))]
        in_memory,
        #[cfg(any(feature = "monitoring", feature = "console"))]
        is_hosted: host.is_some(),
        #[cfg(feature = "monitoring")]
        charts: monitoring::charts::Charts::default(),
    })?;
    tasks.spawn_essential("the API server", server.run(stop.clone()).map_err(Error::from));
    #[cfg(all(feature = "virtual-ip", target_os = "linux"))]
    if let (Some(ip), Some(store)) = (options.virtual_ip, store.clone()) {
        let probing = virtual_ip::probe(SocketAddr::new(ip, address.port()), store.clone());
        let probing = stop.clone().run_until_cancelled_owned(probing);
        tasks.spawn_essential_infallible("the virtual IP probe", probing);
        let holding = virtual_ip::run(ip, store, api.clone(), stop.clone());
        tasks.spawn_essential_infallible("the virtual IP", holding);
    }
    if !in_memory {
        let renewing = certificates::renew(this.clone(), api.clone(), remote, stop.clone());
        tasks.spawn_essential_infallible("certificate renewal", renewing);
    }

    let connect = host.as_ref().map_or(host::connect as Connect, |host| host.connect);
    let own = if address.ip().is_unspecified() { options.advertise } else { address.ip() };
    let liveness = Liveness {
        address: SocketAddr::new(own, address.port()),
        connect: Arc::new(move |to| connect(to).map_ok(drop).boxed()),
    };
    let (name, leadership_s) = (options.name.clone(), options.leadership_s);
    let (leases, member) = (registry.clone(), store.clone());
    let may_skip_renewal = Arc::new(move |lease: &str, revision: u64| {
        operations::presence::may_skip_renewal(&leases, member.as_ref(), lease, revision)
    });
    let hosting = Hosting { name, leadership_s, liveness, may_skip_renewal, has_own_threads };
    let is_bootstrapped = CancellationToken::new();
    #[cfg(feature = "multicluster")]
    if options.plugins && host.is_none() && options.apis == registry::Apis::Kubernetes {
        let port = options.listen_shared.unwrap_or(address).port();
        let running = crate::clusterset::host(&options, port, &api, hosting.clone(), stop.clone());
        let ready = stop.clone().run_until_cancelled_owned(is_bootstrapped.clone().cancelled_owned());
        tasks.spawn_essential_infallible("the cluster set", ready.then(|_| running));
    }
    if !options.plugins {
        warn!("plugins are disabled: this server runs no scheduler or controllers");
        plugins.clear();
    }
    let plugins = plugins::host(plugins, &api, hosting, stop.clone())?;
    // Plugins wait for bootstrap if they may need the CRDs. In a generic control plane (one without pods or
    // nodes), they must also wait for the check that the store holds no objects of unserved kinds.
    let must_wait = !crds.is_empty() || options.apis != registry::Apis::Kubernetes;
    let (bootstrapped, ending) = (must_wait.then(|| is_bootstrapped.clone()), stop.clone());
    let plugins = async move {
        if let Some(bootstrapped) = bootstrapped {
            ending.run_until_cancelled(bootstrapped.cancelled()).await;
        }
        plugins.await;
    };
    tasks.spawn_essential_infallible("the plugins", plugins);

    let advertised = SocketAddr::new(options.advertise, options.listen_shared.unwrap_or(address).port());
    let presence = Presence::new(registry.clone(), &this, pki.ca(), advertised, connect)
        .following(rotating_ca)
        .reporting(store.clone());
    let dns_address =
        (!options.disable.contains(&Component::Dns)).then(|| ranges::dns_address(options.service_cidr));
    let (own_api, done) = (api.clone(), is_bootstrapped.clone());
    #[cfg(feature = "rocksdb")]
    let data_dir = on_disk.map(|_| options.data_dir.clone());
    let logging = log_progress(progress.clone(), is_bootstrapped.clone(), stop.clone());
    tasks.spawn_essential_infallible("the startup log", logging);
    let crds = crds::Installer { definitions: crds, server_name: options.name.clone(), store: store.clone() };
    let bootstrapping = async move {
        if let Some((replicas, member)) = new_replica {
            stop.run_until_cancelled(replicas.majority(member)).await;
        }
        let version = registry.catalog().version();
        let Some(created) =
            stop.run_until_cancelled(bootstrap(&registry, dns_address, &progress, &own_api, crds)).await
        else {
            return Ok(());
        };
        created?;
        progress.enter(StartStage::Api);
        if let Some(recorder) = &mut recorder {
            recorder.update().await?;
        }
        #[cfg(feature = "rocksdb")]
        if let Some(data_dir) = &data_dir {
            stop.run_until_cancelled(backup::restore::clean_up(data_dir, &registry).boxed()).await;
        }
        done.cancel();
        let emulation = upgrade::emulation::end(registry.clone(), version).boxed();
        let maintenance =
            futures::future::join(stop.run_until_cancelled(emulation), presence.run(stop.clone()));
        tokio::select! {
            biased;
            _ = maintenance => {}
            Some(failed) = OptionFuture::from(recorder.map(Recorder::run)) => failed?,
        }
        Ok::<(), Error>(())
    };
    tasks.spawn_essential("bootstrap", bootstrapping);
    info!(server = options.name, %address, "server started");
    Ok(ControlPlane {
        name: options.name,
        pki,
        address,
        store,
        admin,
        peer_routes,
        #[cfg(feature = "rocksdb")]
        backups,
        api,
        is_bootstrapped,
        progress: startup.progress.clone(),
        tasks: tasks.clone(),
    })
}

async fn log_progress(progress: Progress, is_bootstrapped: CancellationToken, stop: CancellationToken) {
    stop.run_until_cancelled(progress.log_during(is_bootstrapped.cancelled().boxed())).await;
    stop.cancelled().await;
}

/// Creates the default objects, and then installs the CRDs.
async fn bootstrap(
    registry: &Registry,
    dns_address: Option<IpAddr>,
    progress: &Progress,
    api: &apiserver::Handle,
    crds: crds::Installer,
) -> Result<(), Error> {
    let mut has_logged = false;
    let mut backoff = retry::STARTUP.backoff();
    // Retry indefinitely, because these requests can fail only while the store has no leader.
    loop {
        let why = match registry.has_unserved_objects().await {
            Ok(true) => return Err(Error::NotGeneric),
            Ok(false) => match create_defaults(registry, dns_address).await {
                Ok(()) => break,
                Err(why) => why,
            },
            Err(why) => why,
        };
        if !has_logged {
            info!(%why, "waiting for the store to have a leader");
            has_logged = true;
        }
        backoff.wait().await;
    }
    progress.enter(StartStage::Crds);
    if crds.definitions.is_empty() {
        return Ok(());
    }
    crds.run(&as_admin(api)).await
}

async fn create_defaults(registry: &Registry, dns_address: Option<IpAddr>) -> Result<(), Status> {
    registry::bootstrap::ensure(registry).await?;
    let Some(dns_address) = dns_address else { return Ok(()) };
    registry::bootstrap::publish_dns(registry, dns_address).await
}

fn registry_options(plan: &Plan) -> Result<registry::Options, Error> {
    let options = &plan.options;
    Ok(registry::Options {
        history: options.history()?,
        compile_inline: plan.host.is_some(),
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
    let Plan { options, pki, in_memory, .. } = plan;
    let mut audit = options.audit.clone();
    if !*in_memory {
        audit.log_path.get_or_insert_with(|| options.data_dir.join("audit").join("audit.log"));
    }
    let issue = |certificate_role: CertificateRole| -> Result<(Pem, Pem), Error> {
        if *in_memory {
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
