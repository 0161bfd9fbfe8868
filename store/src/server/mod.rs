//! A member that serves: opens the data directory, starts the member, and listens for other members and for clients.
//!
//! ```text
//!  Options ──► data directory, database ──► ids of the member ──► Raft ──► Handle ──► background tasks
//!                                                                             │
//!               listeners (TLS, limits, HTTP) ──► gRPC services ──────────────┘
//! ```
//!
//! What the member does is in [`member`](crate::member), and the gRPC API in [`service`](crate::service). This module
//! puts them together, and stops them in the right order.

mod listeners;

use std::sync::Arc;

use async_recursion::async_recursion as boxed;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use crate::Error;
use crate::clock::now_unix_ms;
use crate::data_dir::{self, Identity, damage};
use crate::engine;
use crate::in_memory::{self, Scratch};
use crate::level::Level;
use crate::limits::KEYS_WATCH_INTERVAL;
use crate::machine::Machine;
use crate::member::background::{self, Tasks};
use crate::member::bootstrap::{self, replace_damaged};
use crate::member::{Handle, Parts, Seams, run_blocking};
use crate::options::{Options, Tls};
use crate::service::Services;
pub use listeners::Listeners;
use listeners::certificates::Certificates;

/// A member that is up. Dropping it stops it at once, as a crash would; [`Server::run`] stops it in order.
pub struct Server {
    handle: Handle,
    has_founded: bool,
    peer_routes: Routes,
    client_routes: Routes,
    tasks: Tasks,
    stop: CancellationToken,
    /// Keeps other processes out of the data directory for as long as the member runs.
    _lock: Option<std::fs::File>,
    _scratch: Option<Scratch>,
}

impl Server {
    /// Opens the data directory, joins the cluster it belongs to, and listens as the options say. Returns when the
    /// member is up. Requests may wait a little then, until there is a leader.
    #[boxed]
    pub async fn start(options: Options) -> Result<Self, Error> {
        if options.members.len() > 1 && options.listen_peer.is_empty() {
            let detail = "the other members could not reach this one; or see `start_on`".to_owned();
            return Err(Error::Options { option: "listen_peer", detail });
        }
        let listeners = Listeners::bind(&options)?;
        match Self::start_on(options.clone(), listeners).await {
            Err(error)
                if options.replace_damaged && !options.in_memory && damage::of_error(&error).is_some() =>
            {
                replace_damaged::replace(&options, Seams::default().raft.dial, error).await?;
                let listeners = Listeners::bind(&options)?;
                Self::start_on(options, listeners).await
            }
            started => started,
        }
    }

    /// Like [`start`](Self::start), on sockets that are bound already. Without any sockets, the caller serves
    /// [`peer_routes`](Self::peer_routes) and [`client_routes`](Self::client_routes) itself.
    #[boxed]
    pub async fn start_on(options: Options, listeners: Listeners) -> Result<Self, Error> {
        Self::start_with(options, listeners, Seams::default()).await
    }

    /// Like [`start_on`](Self::start_on), for simulations: on another database, disk, network or clock.
    #[boxed]
    pub async fn start_with(
        mut options: Options,
        listeners: Listeners,
        mut seams: Seams,
    ) -> Result<Self, Error> {
        options.validate()?;
        let scratch = options.in_memory.then(|| in_memory::prepare(&mut options, &mut seams)).transpose()?;
        if seams.engine.is_none() && !cfg!(feature = "rocksdb") {
            return Err(Error::Options { option: "data_dir", detail: engine::NO_ROCKSDB.to_owned() });
        }
        let signer = options.auth_token.signer()?;
        let load = |tls: &Option<Tls>| {
            tls.as_ref().map(|tls| Certificates::new(tls, &options.tls_versions)).transpose()
        };
        let (client_certificates, peer_certificates) = (load(&options.client_tls)?, load(&options.peer_tls)?);
        let clock = seams.clock.clone().unwrap_or_else(|| Arc::new(now_unix_ms));
        let dial = seams.raft.dial;
        let lock = (!options.in_memory).then(|| data_dir::open(&options.data_dir)).transpose()?;
        damage::check(&options.data_dir)?;
        background::remove_unfinished_backup(&options.data_dir);
        let machine = open_state(&options, &seams).await?;
        let is_new = !machine.has_position()?;
        let may_found = bootstrap::is_first_start_of_founder(&options) && is_new;
        let identity = bootstrap::identify(&options, dial, is_new).await?;
        // A member that was given other ids than those of a founder belongs to a cluster that was founded before.
        let has_founded = may_found && bootstrap::is_founder(&options, &identity);
        let peer_tls = peer_certificates.as_ref().map(|certificates| certificates.for_peers());
        let node = bootstrap::start_raft(&options, &identity, machine.clone(), peer_tls, seams).await?;
        // A member that nobody can reach sends no snapshots.
        let scratch = scratch.filter(|_| !options.peer_url.ends_with(":0"));
        let (raft, peer_service) = (node.handle(), node.service());

        let (mut tasks, stop) = (JoinSet::new(), CancellationToken::new());
        let parts = Parts {
            options: options.clone(),
            identity,
            raft,
            machine,
            dial,
            clock,
            signer,
            stop: stop.clone(),
        };
        let (handle, lease_renewals) = Handle::new(parts);
        // Connections of other members stay open until Raft has ended: before that it hands over the leadership, and
        // answers what is under way.
        let (raft_stop, peers_stop) = (stop.clone(), CancellationToken::new());
        let raft_has_ended = peers_stop.clone().drop_guard();
        tasks.spawn(async move {
            let ended = node.run(raft_stop).await;
            drop(raft_has_ended);
            ended.map_err(Error::from)
        });
        tasks.spawn(lease_renewals.run(handle.clone(), stop.clone()));
        background::start(&mut tasks, &handle, &stop);
        for certificates in [&client_certificates, &peer_certificates].into_iter().flatten() {
            let certificates = certificates.clone();
            background::spawn(&mut tasks, &stop, Box::pin(certificates.watch(KEYS_WATCH_INTERVAL)));
        }

        let services = Services::new(&handle);
        let peer_routes = services.for_peers(Routes::new(peer_service));
        let client_routes = services.for_clients();
        listeners::Setup {
            options: &options,
            peers: services.router(peer_routes.clone()),
            clients: services.client_router(client_routes.clone()),
            metrics: services.router(services.http_endpoints()),
            peer_certificates,
            client_certificates,
            peers_stop,
            stop: stop.clone(),
        }
        .listen(&mut tasks, listeners)?;
        bootstrap::found_cluster(&handle).await?;
        background::start_upgrades(&mut tasks, &handle, has_founded, &stop);
        Ok(Self {
            handle,
            has_founded,
            peer_routes,
            client_routes,
            tasks,
            stop,
            _lock: lock,
            _scratch: scratch,
        })
    }

    /// The way to read, write and watch the store through this member.
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Whether this member has founded its cluster at this start, alone or with others.
    pub fn has_founded(&self) -> bool {
        self.has_founded
    }

    /// The services that other members call, for a caller that has its own listener.
    pub fn peer_routes(&self) -> Routes {
        self.peer_routes.clone()
    }

    /// The etcd v3 API, for a caller that has its own listener.
    pub fn client_routes(&self) -> Routes {
        self.client_routes.clone()
    }

    /// Serves until `shutdown` is cancelled, and then stops in order. Returns an error if the member had to stop by
    /// itself (S7).
    #[boxed]
    pub async fn run(mut self, shutdown: CancellationToken) -> Result<(), Error> {
        let first = tokio::select! {
            () = shutdown.cancelled() => None,
            ended = self.tasks.join_next() => ended,
        };
        self.handle.machine().end();
        self.stop.cancel();
        let directory = self.handle.options().data_dir.clone();
        let ended = |ended| joined(ended).inspect_err(|error| damage::record(&directory, error));
        let mut result = first.map_or(Ok(()), ended);
        while let Some(next) = self.tasks.join_next().await {
            result = result.and(ended(next));
        }
        let machine = self.handle.machine();
        let engine = machine.engine().clone();
        let closed = run_blocking(machine.work(), move || engine.close()).await;
        result.and(closed)
    }

    /// Stops gracefully and releases the data directory, even if handles, watches or clients still exist.
    #[boxed]
    pub async fn stop(self) -> Result<(), Error> {
        let now = CancellationToken::new();
        now.cancel();
        self.run(now).await
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // First, or Raft would begin to stop in order and hand over the leadership.
        self.tasks.abort_all();
        self.handle.machine().end();
        self.stop.cancel();
    }
}

fn joined(ended: Result<Result<(), Error>, tokio::task::JoinError>) -> Result<(), Error> {
    ended.unwrap_or_else(|error| Err(Error::Task { detail: error.to_string() }))
}

/// Opens the database of the member.
async fn open_state(options: &Options, seams: &Seams) -> Result<Arc<Machine>, Error> {
    let (work, state_dir) = (seams.raft.work, options.data_dir.join(data_dir::STATE));
    let engine = match seams.engine.clone() {
        Some(engine) => engine,
        None => run_blocking(work, move || engine::open(&state_dir, true)).await?,
    };
    Ok(Arc::new(Machine::open_on(engine, work, seams.level.unwrap_or(Level::KNOWN))?))
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Identity { id, cluster_id } = self.handle.identity();
        f.debug_struct("Server").field("id", &id).field("cluster_id", &cluster_id).finish_non_exhaustive()
    }
}
