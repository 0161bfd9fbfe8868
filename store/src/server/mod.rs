//! The server: opens the data directory, starts the member, and listens for peers and clients.
//!
//! ```text
//!  Options ──► data directory, database ──► ids of the member ──► Raft ──► Handle ──► background tasks
//!                                                                             │
//!               listeners (TLS, limits, HTTP) ──► gRPC services ──────────────┘
//! ```
//!
//! This module connects the [`member`](crate::member) to the gRPC [`service`](crate::service) and shuts them
//! down in the right order.

mod listeners;

use std::sync::Arc;

use async_recursion::async_recursion as boxed;
use tasks::Failure;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use crate::Error;
use crate::clock::now_unix_ms;
use crate::data_dir::{self, Identity, damage};
use crate::engine::StorageEngine;
use crate::in_memory::{self, Scratch};
use crate::level::Level;
use crate::limits::CERTIFICATE_RELOAD_INTERVAL;
use crate::machine::Machine;
use crate::member::background::{self, Tasks};
use crate::member::bootstrap::{self, replace_damaged};
use crate::member::{Dependencies, Handle, Parts, run_blocking};
use crate::options::{Options, Tls};
use crate::service::Services;
use listeners::Drain;
pub use listeners::Listeners;
use listeners::certificates::Certificates;

/// A running member. Dropping it stops it abruptly, like a crash; [`Server::run`] shuts it down gracefully.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use kontiki_store::{Options, Server};
///
/// let directory = tempfile::tempdir()?;
/// let server = Server::start(Options::single(directory.path())).await?;
/// server.handle().put("greeting", "hello").await?;
/// server.stop().await?;
/// # Ok(()) }
/// ```
pub struct Server {
    handle: Handle,
    #[doc(hidden)]
    has_bootstrapped: bool,
    peer_routes: Routes,
    client_routes: Routes,
    tasks: Tasks,
    drain: Drain,
    /// Keeps other processes out of the data directory for as long as the member runs.
    _lock: Option<std::fs::File>,
    _scratch: Option<Scratch>,
}

impl Server {
    /// Opens the data directory, joins its cluster, and listens on the configured addresses. Returns once the
    /// member is running. Requests wait until it is [ready](Handle::ready), which needs a quorum.
    ///
    /// An in-memory member that restarts is replaced by a new one. In that case, this function also waits
    /// until the new member votes, after which the next member can be restarted.
    ///
    /// # Errors
    ///
    /// Fails if the options are invalid, an address or the directory is in use, the data is damaged, or the
    /// cluster rejects this member.
    #[boxed]
    pub async fn start(options: Options) -> Result<Self, Error> {
        if options.members.len() > 1 && options.listen_peer.is_empty() && options.listen_peer_plain.is_empty()
        {
            let detail =
                "must be set so that peers can reach this member, unless `start_on` is used".to_owned();
            return Err(Error::Options { option: "listen_peer", detail });
        }
        let listeners = Listeners::bind(&options)?;
        match Self::start_on(options.clone(), listeners).await {
            Err(error)
                if options.replace_damaged && !options.in_memory && damage::of_error(&error).is_some() =>
            {
                replace_damaged::replace(&options, Dependencies::default().raft.dial, error).await?;
                let listeners = Listeners::bind(&options)?;
                Self::start_on(options, listeners).await
            }
            started => started,
        }
    }

    /// Like [`start`](Self::start), but uses already bound sockets. If `listeners` is empty, the caller must
    /// serve [`peer_routes`](Self::peer_routes) and [`client_routes`](Self::client_routes) itself.
    #[boxed]
    pub async fn start_on(options: Options, listeners: Listeners) -> Result<Self, Error> {
        Self::start_with(options, listeners, Dependencies::default()).await
    }

    /// Like [`start_on`](Self::start_on), but lets simulations substitute the database, disk, network or
    /// clock.
    #[boxed]
    #[doc(hidden)]
    pub async fn start_with(
        mut options: Options,
        listeners: Listeners,
        mut dependencies: Dependencies,
    ) -> Result<Self, Error> {
        options.validate()?;
        let scratch =
            options.in_memory.then(|| in_memory::prepare(&mut options, &mut dependencies)).transpose()?;
        let signer = options.auth_token.signer()?;
        let load = |tls: &Option<Tls>| {
            tls.as_ref().map(|tls| Certificates::new(tls, &options.tls_versions)).transpose()
        };
        let (client_certificates, peer_certificates) = (load(&options.client_tls)?, load(&options.peer_tls)?);
        let clock = dependencies.clock.clone().unwrap_or_else(|| Arc::new(now_unix_ms));
        let dial = dependencies.raft.dial;
        let lock = (!options.in_memory).then(|| data_dir::open(&options.data_dir)).transpose()?;
        damage::check(&options.data_dir)?;
        background::remove_unfinished_backup(&options.data_dir);
        let machine = open_state(&mut options, &dependencies).await?;
        if options.has_memory_engine() {
            in_memory::set_limits(&mut options);
        }
        let is_new = !machine.has_position()?;
        let may_found = bootstrap::is_bootstrap_start(&options) && is_new;
        let stored = bootstrap::Stored::of(&options, dependencies.raft.disk.as_ref(), is_new);
        let identity = bootstrap::identify(&options, dial, stored).await?;
        let successor = match options.in_memory && is_new && options.replace_damaged {
            true => replace_damaged::replace_restarted(&options, dial, identity).await?,
            false => None,
        };
        let identity = successor.as_ref().map_or(identity, |successor| successor.identity);
        // A member whose caller serves the peer routes cannot catch up before this function returns.
        let serves_peers = !listeners.peer.is_empty() || !options.listen_peer_plain.is_empty();
        let awaits_vote = successor.is_some_and(|new| new.will_vote) && serves_peers;
        // If this member's ID is not the one derived for an initial member, an existing cluster assigned it.
        let has_bootstrapped = may_found && bootstrap::is_founder(&options, &identity);
        let peer_tls = peer_certificates.as_ref().map(|certificates| certificates.for_peers());
        let node =
            bootstrap::start_raft(&options, &identity, machine.clone(), peer_tls, dependencies).await?;
        // A member whose peer URL has port 0 is unreachable, so it needs no directory for snapshot transfers.
        let scratch = scratch.filter(|_| !options.peer_url.ends_with(":0"));
        let (raft, peer_service) = (node.handle(), node.service());

        let (tasks, stop) = (Tasks::new(), CancellationToken::new());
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
        // Keep peer connections open until Raft has stopped, so that it can transfer leadership and finish
        // in-flight requests.
        let (raft_stop, peers_stop) = (stop.clone(), CancellationToken::new());
        let raft_has_ended = peers_stop.clone().drop_guard();
        let member = handle.clone();
        tasks.spawn_essential("Raft", async move {
            let ended = node.run(raft_stop).await;
            drop(raft_has_ended);
            ended.map_err(Error::from).inspect_err(|error| background::fail(&member, error))
        });
        tasks.spawn_essential("lease renewals", lease_renewals.run(handle.clone(), stop.clone()));
        background::start(&tasks, &handle);
        for certificates in [&client_certificates, &peer_certificates].into_iter().flatten() {
            let certificates = certificates.clone();
            background::spawn(
                &tasks,
                &handle,
                "certificate reload",
                Box::pin(certificates.watch(CERTIFICATE_RELOAD_INTERVAL)),
            );
        }

        let services = Services::new(&handle);
        let peer_routes = services.for_peers(Routes::new(peer_service));
        let client_routes = services.for_clients();
        let drain = Drain::new(handle.draining().clone());
        listeners::Setup {
            options: &options,
            peers: services.router(peer_routes.clone()),
            clients: services.client_router(client_routes.clone()),
            metrics: services.router(services.http_endpoints()),
            peer_certificates,
            client_certificates,
            peers_stop,
            stop,
            drain: drain.clone(),
        }
        .listen(&tasks, listeners)?;
        bootstrap::bootstrap_cluster(&handle).await?;
        background::start_upgrades(&tasks, &handle, has_bootstrapped);
        let server = Self {
            handle,
            has_bootstrapped,
            peer_routes,
            client_routes,
            tasks,
            drain,
            _lock: lock,
            _scratch: scratch,
        };
        if awaits_vote { server.until_voter(1).await } else { Ok(server) }
    }

    /// Waits until the member is one of at least `voters_min` voters, or returns the error that stopped it.
    pub(crate) async fn until_voter(self, voters_min: usize) -> Result<Self, Error> {
        tokio::select! {
            () = self.handle.members().until_voter(voters_min) => return Ok(self),
            _ = self.tasks.first_exit() => {}
        }
        self.stop().await?;
        Err(Error::Task { detail: "the member stopped before it became a voter".to_owned() })
    }

    /// Runs a task until the member stops.
    pub(crate) fn spawn(&self, name: &'static str, task: background::Task) {
        background::spawn(&self.tasks, &self.handle, name, task);
    }

    /// Returns a handle for reading, writing and watching through this member.
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Whether this member took part in bootstrapping its cluster during this start.
    #[doc(hidden)]
    pub fn has_bootstrapped(&self) -> bool {
        self.has_bootstrapped
    }

    /// Returns the peer services, for callers that run their own listener.
    pub fn peer_routes(&self) -> Routes {
        self.peer_routes.clone()
    }

    /// The etcd v3 API, for a caller that has its own listener.
    pub fn client_routes(&self) -> Routes {
        self.client_routes.clone()
    }

    /// Serves until `shutdown` is canceled, then stops gracefully. Returns an error if a fatal failure
    /// stopped the member (invariant S7).
    #[boxed]
    pub async fn run(self, shutdown: CancellationToken) -> Result<(), Error> {
        if shutdown.run_until_cancelled(self.tasks.first_exit()).await.is_none() {
            // Raft keeps running meanwhile, so that clients learn the outcome of their writes.
            let limit = self.handle.options().request_timeout();
            if tokio::time::timeout(limit, self.drain.run()).await.is_err() {
                tracing::info!("closing client connections that still have open calls");
            }
        }
        self.handle.begin_stop();
        let result = self.tasks.shut_down(None).await.map_err(|failure| match failure {
            Failure::Failed(error) => error,
            Failure::Ended(task) => Error::Task { detail: format!("{task} ended abnormally") },
            Failure::StopTimeout(_) => unreachable!("the shutdown has no time limit"),
        });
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
        // Abort first, or Raft would start a graceful shutdown and transfer leadership.
        self.tasks.abort();
        self.handle.begin_stop();
    }
}

/// Opens the database of the member, and records its engine in `options`.
async fn open_state(options: &mut Options, dependencies: &Dependencies) -> Result<Arc<Machine>, Error> {
    let (work, state_dir) = (dependencies.raft.work, options.data_dir.join(data_dir::STATE));
    let engine = match dependencies.engine.clone() {
        Some(engine) => engine,
        None => {
            let disk = dependencies.raft.disk.clone();
            let selected = StorageEngine::select(disk.as_ref(), &state_dir, options.engine)
                .map_err(|error| Error::Directory { path: state_dir.clone(), detail: error.to_string() })?;
            options.engine = Some(selected);
            run_blocking(work, move || selected.open_for_replay(disk, &state_dir)).await?
        }
    };
    Ok(Arc::new(Machine::open_on(engine, work, dependencies.level.unwrap_or(Level::KNOWN))?))
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Identity { id, cluster_id } = self.handle.identity();
        f.debug_struct("Server").field("id", &id).field("cluster_id", &cluster_id).finish_non_exhaustive()
    }
}
