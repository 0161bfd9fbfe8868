//! Configures and starts a server.

mod cluster;

use std::{
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use apiserver::{Authenticator, Pem};
use async_recursion::async_recursion as boxed;
use client::Plugin;
#[cfg(feature = "rocksdb")]
use operations::backup;
use operations::{
    join::{self, Invitation},
    lineage::{self, Start},
    pki::Pki,
};
use registry::{Apis, admission::AdmissionPlugin};
use scheduler::SchedulerPlugin;
use tasks::TaskSet;
use tokio_util::sync::CancellationToken;

use crate::{
    ControlPlane, Crd, Error, Host, Options, Peer,
    limits::CLUSTER_SERVERS_MAX,
    plugins::built_in,
    start::{
        self, Plan,
        mode::Mode,
        progress::{Deadline, Progress, Timeout},
    },
};

/// Configures a server. Either [`in_memory`](Self::in_memory) or [`data_dir`](Self::data_dir) is required;
/// everything else is optional. Configuration errors are reported at startup.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), kontiki::Error> {
/// # let directory = tempfile::tempdir().unwrap();
/// let server = kontiki::ControlPlane::builder()
///     .data_dir(directory.path())
///     .create_cluster() // On the first start only.
///     .configure(|options| options.domain = "example.internal".into())
///     .without_controller("cronjob")
///     .start()
///     .await?;
/// server.stop().await
/// # }
/// ```
#[derive(Clone, Default)]
#[must_use = "a server runs only after `start`"]
pub struct Builder {
    pub(crate) options: Options,
    /// See [`Plan::default_certificate`].
    pub(crate) default_certificate: Option<(Pem, Pem)>,
    /// See [`Mode::Fixture`].
    pub(crate) sandbox: Option<store::Dependencies>,
    // The following fields are merged into the options only at startup, so that the order of builder calls
    // does not matter.
    name: Option<String>,
    storage: Option<Storage>,
    creates_cluster: bool,
    is_generic: bool,
    without_scheduler: bool,
    without_controllers: bool,
    disabled_controllers: Vec<String>,
    /// Join address and token.
    invitation: Option<(String, String)>,
    replicas: Option<crate::Replicas>,
    #[cfg(feature = "rocksdb")]
    backups: Option<backup::Options>,
    keys: Option<Pki>,
    #[doc(hidden)]
    host: Option<Host>,
    start_timeout: Timeout,
    serving_certificate: Option<(Pem, Pem)>,
    authenticator: Option<Arc<dyn Authenticator>>,
    before_serving: Option<start::Hook>,
    crds: Vec<Crd>,
    plugins: Vec<Arc<dyn Plugin>>,
    admission: Vec<Arc<dyn AdmissionPlugin>>,
    scheduler_plugins: Vec<Arc<dyn SchedulerPlugin>>,
}

#[derive(Clone)]
enum Storage {
    Memory,
    Directory(PathBuf),
}

impl Builder {
    /// Keeps objects, keys and certificates in memory, and writes no audit log unless one is configured. All
    /// state is lost when the server stops. Certificates are valid for a year and are not renewed.
    pub fn in_memory(self) -> Self {
        Self { storage: Some(Storage::Memory), ..self }
    }

    /// Keeps the state in this directory. The first start needs [`create_cluster`](Self::create_cluster) or
    /// [`join`](Self::join). Needs the cargo feature `rocksdb`.
    pub fn data_dir(self, directory: impl Into<PathBuf>) -> Self {
        Self { storage: Some(Storage::Directory(directory.into())), ..self }
    }

    /// Creates a new, empty cluster in the data directory. The start fails if the directory already belongs
    /// to a cluster.
    ///
    /// Call this only on explicit operator request, not whenever the data directory is empty. An empty
    /// directory may mean that the disk was lost or is not mounted.
    pub fn create_cluster(self) -> Self {
        Self { creates_cluster: true, ..self }
    }

    /// Joins the cluster of the server at `address`, using a server join token from
    /// `kontiki token create --server` or [`create_token`](crate::ClusterAdmin::create_token). Requires a
    /// data directory. The token is ignored once the server has joined.
    pub fn join(self, address: impl Into<String>, token: impl Into<String>) -> Self {
        Self { invitation: Some((address.into(), token.into())), ..self }
    }

    /// Enables [backups](crate::backup), as in `kontiki server`. Has no effect with an in-memory or
    /// external store.
    #[cfg(feature = "rocksdb")]
    pub fn backups(self, options: backup::Options) -> Self {
        Self { backups: Some(options), ..self }
    }

    /// Names this server. The default is `server-1`, or the machine's host name for a server that joins.
    pub fn name(self, name: impl Into<String>) -> Self {
        Self { name: Some(name.into()), ..self }
    }

    /// Replaces the options, including earlier [`configure`](Self::configure) changes, for example with those
    /// from a configuration file. The other builder methods take precedence.
    pub fn options(self, options: Options) -> Self {
        Self { options, ..self }
    }

    /// Modifies the options in place.
    pub fn configure(mut self, change: impl FnOnce(&mut Options)) -> Self {
        change(&mut self.options);
        self
    }

    /// Runs a generic control plane: namespaces, RBAC, custom resources, Leases, Events and similar APIs, but
    /// no pods or nodes. There is no scheduler, and only the controllers for those kinds run.
    pub fn generic(self) -> Self {
        Self { is_generic: true, ..self }
    }

    /// Uses these keys for an in-memory server instead of generating new ones.
    pub fn keys(self, keys: Pki) -> Self {
        Self { keys: Some(keys), ..self }
    }

    /// Installs a CustomResourceDefinition, given as a [`Crd`] or as anything that serializes to one.
    ///
    /// The CRD is merged into the stored definition at every start. New fields and versions take effect
    /// immediately, and omitted ones are kept. The storage version and validation change once all members
    /// have the same definition. Plugins start once the CRD is established.
    pub fn crd(mut self, crd: impl Into<Crd>) -> Self {
        self.crds.push(crd.into());
        self
    }

    /// Adds a plugin. A plugin named `kube-scheduler`, or with the name of a built-in controller, replaces
    /// that component.
    pub fn plugin(self, plugin: impl Plugin) -> Self {
        self.plugins(vec![Arc::new(plugin) as Arc<dyn Plugin>])
    }

    /// Runs several plugins; see [`plugin`](Self::plugin).
    pub fn plugins(mut self, plugins: Vec<Arc<dyn Plugin>>) -> Self {
        self.plugins.extend(plugins);
        self
    }

    /// Adds an admission plugin. Use the same plugins on all servers, because each admits the requests that
    /// it serves.
    pub fn admission(mut self, plugin: impl AdmissionPlugin) -> Self {
        self.admission.push(Arc::new(plugin));
        self
    }

    /// Adds a plugin to the built-in scheduler.
    pub fn scheduler_plugin(mut self, plugin: impl SchedulerPlugin) -> Self {
        self.scheduler_plugins.push(Arc::new(plugin));
        self
    }

    /// Disables a built-in controller by its name in upstream's `--controllers`, such as `cronjob`.
    pub fn without_controller(mut self, name: impl Into<String>) -> Self {
        self.disabled_controllers.push(name.into());
        self
    }

    /// Disables all built-in controllers.
    pub fn without_controllers(self) -> Self {
        Self { without_controllers: true, ..self }
    }

    /// Disables the built-in scheduler.
    pub fn without_scheduler(self) -> Self {
        Self { without_scheduler: true, ..self }
    }

    /// Runs all components on the caller's runtime without opening listeners, for simulations. The caller
    /// connects clients to [`ControlPlane::api`] and serves [`ControlPlane::peer_routes`] to the other
    /// servers.
    #[doc(hidden)]
    pub fn host(self, host: Host) -> Self {
        Self { host: Some(host), ..self }
    }

    /// Serves this certificate chain to clients that request one of its DNS names. Clients that connect by IP
    /// address or by one of the cluster's own names, including [`Options::tls_san`], still get the
    /// certificate from the cluster CA. To renew the custom certificate, call
    /// [`apiserver::Handle::set_serving_certificate`].
    pub fn serving_certificate(self, certificate: Pem, key: Pem) -> Self {
        Self { serving_certificate: Some((certificate, key)), ..self }
    }

    /// Accepts the application's bearer tokens in addition to the cluster's credentials.
    pub fn authenticator(self, authenticator: impl Authenticator) -> Self {
        Self { authenticator: Some(Arc::new(authenticator)), ..self }
    }

    /// Calls `hook` with the server's name, API and embedded store before the first request is served.
    #[doc(hidden)]
    pub fn before_serving(
        self,
        hook: impl Fn(&str, &apiserver::Handle, Option<store::Handle>) + Send + Sync + 'static,
    ) -> Self {
        Self { before_serving: Some(Arc::new(hook)), ..self }
    }

    /// Sets the timeout after which [`start`](Self::start) and [`start_cluster`](Self::start_cluster) fail
    /// with [`Error::StartTimeout`]. The default is five minutes. `None` waits indefinitely, as
    /// [`spawn`](Self::spawn) always does.
    pub fn start_timeout(self, timeout: impl Into<Option<Duration>>) -> Self {
        Self { start_timeout: Timeout(timeout.into()), ..self }
    }

    /// Starts the server and waits until it is [ready](ControlPlane::ready).
    ///
    /// # Errors
    ///
    /// [`Error::Options`] for an invalid configuration, [`Error::Lineage`] if the data directory unexpectedly
    /// holds a cluster or none, and [`Error::StartTimeout`] without a quorum. A failed start may already have
    /// created or joined the cluster.
    ///
    /// If startup fails, the server is stopped before this returns. Canceling the future has the same effect
    /// as dropping the server.
    #[boxed]
    pub async fn start(self) -> Result<ControlPlane, Error> {
        let deadline = self.start_timeout.begin();
        let server = self.spawn_within(None, deadline).await?;
        Ok(when_ready(vec![server], deadline).await?.remove(0))
    }

    /// Starts the server and returns as soon as it is listening. It serves requests once the cluster has a
    /// quorum.
    #[boxed]
    pub async fn spawn(self) -> Result<ControlPlane, Error> {
        self.spawn_within(None, Timeout(None).begin()).await
    }

    /// Starts a cluster of `servers` [in-memory](Self::in_memory) servers and waits until all are ready. They
    /// are named `server-1`, `server-2` and so on, share their keys and plugins, and communicate over
    /// loopback. Drop one to kill it.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), kontiki::Error> {
    /// let mut servers = kontiki::ControlPlane::builder().in_memory().start_cluster(3).await?;
    /// drop(servers.pop());
    /// servers[0].ready().await
    /// # }
    /// ```
    #[boxed]
    pub async fn start_cluster(self, servers: usize) -> Result<Vec<ControlPlane>, Error> {
        if !matches!(self.storage, Some(Storage::Memory)) || !(1..=CLUSTER_SERVERS_MAX).contains(&servers) {
            let why =
                format!("an in-process cluster needs 1 to {CLUSTER_SERVERS_MAX} servers, all `in_memory()`");
            return Err(Error::Options(why));
        }
        let keys = self.pki(&self.options, &Mode::InMemory, &Start::Found)?;
        let (mut listeners, mut peers) = (Vec::new(), Vec::new());
        for number in 1..=servers {
            let (address, listener) = listen_on_loopback()?;
            peers.push(Peer { name: format!("server-{number}"), url: format!("https://{address}") });
            listeners.push((address, listener));
        }
        let (mut spawned, deadline) = (Vec::new(), self.start_timeout.begin());
        for (peer, (address, listener)) in peers.iter().zip(listeners) {
            let mut server = self.clone().name(&peer.name).keys(keys.clone());
            server.options.peers.clone_from(&peers);
            server.options.listen_peer = Some(address);
            match server.spawn_within(Some(listener), deadline).await {
                Ok(server) => spawned.push(server),
                Err(error) => return Err(abandon(spawned, error).await),
            }
        }
        when_ready(spawned, deadline).await
    }

    #[boxed]
    async fn spawn_within(
        self,
        peer_listener: Option<TcpListener>,
        deadline: Deadline,
    ) -> Result<ControlPlane, Error> {
        // The tasks outlive a failed start, so that those already spawned can be stopped.
        let (tasks, progress) = (TaskSet::new(), Progress::default());
        let spawning = progress.log_during(self.spawn_with(peer_listener, &tasks, &progress));
        let spawned = deadline.enforce(&progress, Box::pin(spawning)).await;
        if spawned.is_err()
            && let Err(error) = tasks.shut_down(Some(crate::limits::STOP_TIMEOUT)).await
        {
            tracing::warn!(?error, "the server did not stop cleanly after a failed start");
        }
        spawned
    }

    #[boxed]
    async fn spawn_with(
        mut self,
        peer_listener: Option<TcpListener>,
        tasks: &TaskSet<Error>,
        progress: &Progress,
    ) -> Result<ControlPlane, Error> {
        let in_memory = matches!(self.storage, Some(Storage::Memory));
        let mode = Mode::select(in_memory, self.host.clone(), self.sandbox.take())?;
        let options = self.settled_options()?;
        if !in_memory {
            crate::data_format::check_server(&options.data_dir)?;
        }
        let options = self.join_cluster(options, &mode).await?;
        options.validate()?;
        let crds = self.crds.drain(..).map(Crd::build).collect::<Result<Vec<_>, _>>()?;
        let mut admission = registry::admission::Registry::default();
        for plugin in std::mem::take(&mut self.admission) {
            admission.register(plugin).map_err(Error::options)?;
        }
        let start = self.decide_start(&options, &mode)?;
        let pki = self.pki(&options, &mode, &start)?;
        let can_rotate = !in_memory && options.etcd_servers.is_empty();
        let ca = can_rotate.then(|| tokio::sync::watch::Sender::new(built_in::cluster_ca(&pki)));
        let rotating_ca = ca.as_ref().map(tokio::sync::watch::Sender::subscribe);
        let scheduling = built_in::scheduling(&options, std::mem::take(&mut self.scheduler_plugins))?;
        let profiles = scheduling.iter().flat_map(|scheduling| scheduling.profiles.clone()).collect();
        let mut built_in = built_in::plugins(&options, &pki, rotating_ca, scheduling)?;
        built_in.retain(|ours| self.plugins.iter().all(|theirs| theirs.name() != ours.name()));
        self.plugins.extend(built_in);
        let plan = Plan {
            options,
            mode,
            start,
            pki,
            ca,
            default_certificate: self.default_certificate,
            peer_listener,
            crds,
            plugins: self.plugins,
            profiles,
            admission,
            #[cfg(feature = "rocksdb")]
            backups: self.backups,
            replicas: self.replicas,
            serving_certificate: self.serving_certificate,
            authenticator: self.authenticator,
            before_serving: self.before_serving,
        };
        start::start(plan, tasks, progress).await
    }

    /// Returns the options with the builder's overrides applied.
    fn settled_options(&self) -> Result<Options, Error> {
        let mut options = self.options.clone();
        match &self.storage {
            Some(Storage::Memory) => options.data_dir = PathBuf::new(),
            Some(Storage::Directory(directory)) => options.data_dir.clone_from(directory),
            None => {}
        }
        if !matches!(self.storage, Some(Storage::Memory)) && options.data_dir.as_os_str().is_empty() {
            return Err(Error::options("dataDir must be set: call `data_dir` or `in_memory`"));
        }
        if let Some(name) = &self.name {
            options.name.clone_from(name);
        }
        if self.is_generic {
            options.apis = Apis::Generic;
        }
        options.scheduler &= !self.without_scheduler;
        options.controllers &= !self.without_controllers;
        if options.enabled_controllers.is_empty() {
            options.enabled_controllers.push("*".to_owned());
        }
        // Put the disabled controllers first, because the first entry that names a controller takes effect.
        let disabled = self.disabled_controllers.iter().map(|name| format!("-{name}"));
        options.enabled_controllers = disabled.chain(options.enabled_controllers).collect();
        Ok(options)
    }

    /// Joins a cluster if requested, and applies the persisted join state to the options.
    async fn join_cluster(&self, mut options: Options, mode: &Mode) -> Result<Options, Error> {
        self.check_replicas(&options)?;
        // Another crate may enable the store's feature, but the checks for a restored cluster need ours.
        if !cfg!(feature = "rocksdb") && self.has_store_on_disk(&options) {
            return Err(Error::options("a data directory requires the cargo feature `rocksdb` of kontiki"));
        }
        if !mode.is_persistent() {
            return match self.invitation {
                Some(_) => {
                    Err(Error::options("only a server with a data directory can join; see `start_cluster`"))
                }
                None => Ok(options),
            };
        }
        let invitation = match &self.invitation {
            Some((address, token)) => Some(Invitation { address: address.clone(), token: token.parse()? }),
            None => None,
        };
        options.join_address = invitation.as_ref().map(|one| one.address.clone()).or(options.join_address);
        if self.name.is_none() && options.name == Options::default().name {
            // The default name depends on whether the server joins.
            options.name.clear();
        }
        #[cfg(feature = "rocksdb")]
        backup::fence::check_marker(&options.data_dir)?;
        #[cfg(feature = "rocksdb")]
        if backup::restore::is_unfinished(&options.data_dir) {
            let dir = options.data_dir.display();
            return Err(Error::Options(format!(
                "a restore into {dir} is incomplete: run `kontiki restore` again"
            )));
        }
        let joined = match &self.replicas {
            Some(replicas) => join::replicas::prepare(replicas, options.operations()).await?,
            None => options.operations(),
        };
        let joined = join::server::prepare(joined, invitation).await?;
        let mut options = options.joined_as(joined);
        for listen in [&mut options.listen].into_iter().chain(&mut options.console_listen) {
            if options.advertise.is_ipv6() && listen.ip().is_unspecified() {
                // An IPv6 socket also accepts IPv4.
                listen.set_ip(Ipv6Addr::UNSPECIFIED.into());
            }
        }
        Ok(options)
    }

    fn decide_start(&self, options: &Options, mode: &Mode) -> Result<Start, Error> {
        if mode.is_in_memory() || !options.etcd_servers.is_empty() {
            return Ok(Start::Found);
        }
        if self.creates_cluster {
            lineage::create(&options.data_dir)?;
        }
        Ok(lineage::decide(&options.data_dir, options.peers.iter().any(|peer| peer.name != options.name))?)
    }

    fn pki(&self, options: &Options, mode: &Mode, start: &Start) -> Result<Pki, Error> {
        match &self.keys {
            Some(keys) if mode.is_in_memory() => Ok(keys.clone()),
            Some(_) => Err(Error::options("a server with a data directory takes its keys from pkiDir")),
            None if mode.is_in_memory() && options.pki_dir.is_none() => Ok(Pki::create()?),
            None => {
                let (store, keys) = (lineage::store_layout(&options.data_dir), options.authorities());
                let has_cluster = *start != Start::Found || store.identity().exists();
                if !mode.is_in_memory() && has_cluster && !keys.join("ca.crt").exists() {
                    return Err(Error::NoKeys { store: store.0, keys });
                }
                Ok(Pki::open(&keys)?)
            }
        }
    }
}

/// Waits concurrently for all servers to become ready, because one failed server may block the others.
async fn when_ready(servers: Vec<ControlPlane>, deadline: Deadline) -> Result<Vec<ControlPlane>, Error> {
    let waits: Vec<_> =
        servers.iter().map(|server| deadline.enforce(&server.progress, server.ready())).collect();
    let ready = futures::future::try_join_all(waits).await;
    match ready {
        Ok(_) => Ok(servers),
        Err(error) => Err(abandon(servers, error).await),
    }
}

/// Stops all servers after a failed start. If a server exited on its own, returns its error instead of
/// `error`.
async fn abandon(servers: Vec<ControlPlane>, mut error: Error) -> Error {
    for server in servers {
        if server.tasks.exit_signal().is_cancelled() {
            error = server.run(CancellationToken::new()).await.err().unwrap_or(error);
        } else if let Err(error) = server.stop().await {
            tracing::warn!(?error, "the server did not stop cleanly after a failed start");
        }
    }
    error
}

fn listen_on_loopback() -> Result<(SocketAddr, TcpListener), store::Error> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let bound = TcpListener::bind(address).and_then(|listener| Ok((listener.local_addr()?, listener)));
    bound.map_err(|source| store::Error::Listen { address, source })
}
