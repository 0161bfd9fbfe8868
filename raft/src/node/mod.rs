//! A Raft member and its background tasks.
//!
//! | task | responsibility |
//! |---|---|
//! | [`heartbeat`] | sends the leader's heartbeats and detects unresponsive members |
//! | [`leadership`] | publishes the leader and the membership to other components |
//! | [`joint_configuration`] | completes membership changes that a failed leader started |
//! | [`log_compaction`] | flushes the state and purges the log |
//! | [`disk_watchdog`] | gives up leadership while the disk is stalled |
//! | [`leader_probe`] | replaces a leader that cannot serve its followers |

mod disk_watchdog;
mod handle;
mod heartbeat;
mod joint_configuration;
mod leader_probe;
mod leadership;
mod log_compaction;
mod probe_burst;
mod reachability;

use std::sync::Arc;
use std::time::Duration;

use async_recursion::async_recursion as boxed;
use futures::future::{FutureExt as _, join};
use proto::raft::peer_server::PeerServer;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

pub use self::handle::Handle;
use crate::adapter::group::Group;
use crate::adapter::inbound::Inbound;
use crate::adapter::machine::Machine;
use crate::environment::Environment;
use crate::error::Error;
use crate::failure::StorageFailure;
use crate::limits;
use crate::log::retention::Retention;
use crate::log::{Log, Setup};
use crate::metrics::Metrics;
use crate::network::{Identity, PeerTls, Peers, Service, Suspicion, incarnations};
use crate::options::Options;
use crate::record::Owner;
use crate::routing::Router;
use crate::routing::forward::forwarding;
use crate::routing::read_index::read_index;
use crate::snapshot::Images;
use crate::state_machine::StateMachine;

/// One member of a Raft group. It is active after [`start`](Self::start), and [`run`](Self::run) supervises
/// it and shuts it down gracefully. Dropping it stops it without waiting.
pub struct Node {
    handle: Handle,
    service: Service,
    group: Arc<Group>,
    machine: Machine,
    log: Log,
    failure: StorageFailure,
    stopped: CancellationToken,
    /// Canceled after `stopped`, once all forwarded requests have completed.
    forwarded: CancellationToken,
    /// Aborted when dropped.
    tasks: JoinSet<()>,
}

/// The opened and verified log and state machine.
struct Stores {
    log: Log,
    machine: Machine,
}

/// Opens the log and the state machine. Blocking.
fn open(
    options: &Options,
    machine: Arc<dyn StateMachine>,
    failure: &StorageFailure,
    environment: Environment,
    metrics: &Metrics,
) -> Result<Stores, Error> {
    let (work, observer) = (environment.work, environment.observer.clone());
    let setup = Setup {
        directory: options.data_dir.join("log"),
        owner: Owner { cluster: options.cluster_id, member: options.id.0 },
        cache_bytes: options.log_cache_bytes,
        segment_bytes: options.log_segment_bytes,
        reserve_bytes: options.log_reserve_bytes,
        environment,
        metrics: metrics.clone(),
    };
    let log = Log::open(&setup, failure.clone())?;
    let images_dir = options.data_dir.join("images");
    let images = Images::open(images_dir.clone())
        .map_err(|error| Error::Directory { path: images_dir, detail: error.to_string() })?;
    let machine =
        Machine::open(machine, &log, images, failure.clone(), work, observer, options.snapshot_bytes)?;
    let (purged, applied) = (log.ends().purged, machine.position().applied);
    if purged > applied {
        let detail = format!(
            "the log is purged up to {purged:?} but the state is only at {applied:?}; this member must \
             be replaced by a new one"
        );
        return Err(Error::damaged("opening the state", detail));
    }
    Ok(Stores { log, machine })
}

impl Node {
    /// Opens the log and the state machine, and joins the group recorded in them. Fails if verification finds
    /// corruption (invariant S7).
    ///
    /// Peers cannot reach this member until [`service`](Self::service) is served on its `peer_url`. When
    /// `tls` changes, new connections use the new credentials.
    #[boxed]
    pub async fn start(
        options: Options,
        machine: Arc<dyn StateMachine>,
        tls: Option<watch::Receiver<PeerTls>>,
    ) -> Result<Self, Error> {
        Self::start_on(options, machine, tls, Environment::default()).await
    }

    /// Like [`start`](Self::start), but with a custom environment, such as a simulated disk and no threads.
    #[boxed]
    pub async fn start_on(
        options: Options,
        machine: Arc<dyn StateMachine>,
        tls: Option<watch::Receiver<PeerTls>>,
        environment: Environment,
    ) -> Result<Self, Error> {
        options.validate()?;
        let failure = StorageFailure::new();
        let identity = Identity { cluster: options.cluster_id, member: options.id };
        let metrics = Metrics::default();
        let peers = Peers::new(identity, tls, environment.dial, options.connect_timeout(), metrics.clone());
        peers.check_tls()?;
        let (opening, opening_failure, opening_metrics) = (options.clone(), failure.clone(), metrics.clone());
        let work = environment.work;
        let (disk, log_dir) = (Arc::clone(&environment.disk), options.data_dir.join("log"));
        disk.ready().await;
        let opened =
            work.run(move || open(&opening, machine, &opening_failure, environment, &opening_metrics)).await;
        let opened = opened.unwrap_or_else(|error| Err(Error::storage("opening log and state", error)));
        let Stores { log, machine } = opened?;
        let last_at_start = log.ends().last.map(|last| last.index);
        let peers_known = peers.incarnations().clone();
        let written = incarnations::read(&*disk, &log_dir);
        let written = written.map_err(|error| Error::storage("reading member incarnations", error))?;
        peers_known.load(log.incarnation(), written);
        let group = Group::start(&options, log.clone(), machine.clone(), peers.clone(), failure.clone());
        let group = Arc::new(group.await?);

        let stopped = CancellationToken::new();
        let (leadership_sender, leadership) = watch::channel(group.leadership.now());
        let (forwarder, forward_loop) = forwarding(peers.clone(), leadership.clone(), machine.applied());
        let router = Router { group: Arc::clone(&group), forwarder, leadership, stopped: stopped.clone() };
        let (read_queue, read_loop) = read_index(
            router.clone(),
            Duration::from_millis(options.leader_wait_ms),
            Duration::from_millis(options.read_timeout_ms),
            metrics.clone(),
        );
        let (short_of_space, space) = watch::channel(false);
        let handle =
            Handle::new(router, read_queue, short_of_space, last_at_start, &options, metrics.clone());
        let mut tasks = JoinSet::new();
        tasks.spawn(read_loop.run());
        let forwarded = CancellationToken::new();
        let (until, done) = (stopped.clone(), forwarded.clone().drop_guard());
        tasks.spawn(async move {
            forward_loop.run(until).await;
            drop(done);
        });
        tasks.spawn(peers_known.clone().persist(disk, log_dir));
        let suspicion = Suspicion::default();
        let probe = leader_probe::LeaderProbe {
            group: Arc::clone(&group),
            peers: peers.clone(),
            suspicion: suspicion.clone(),
            short_of_space: space.clone(),
            log_full: log.full(),
            is_unreachable: Arc::clone(&handle.is_leader_unreachable),
            interval: Duration::from_millis(options.election_timeout_min_ms)
                / limits::PROBES_PER_ELECTION_TIMEOUT,
        };
        tasks.spawn(probe.run(handle.leadership()));
        tasks.spawn(peers.clone().follow_moves());
        tasks.spawn(leadership::follow(Arc::clone(&group), peers, leadership_sender, metrics.clone()));
        let retention = Retention {
            entries: options.log_keep_entries,
            bytes: options.log_keep_bytes,
            lagging_bytes: options.log_keep_lagging_bytes,
            absent: Duration::from_millis(options.log_keep_absent_ms),
            short_of_space: false,
        };
        let compaction =
            log_compaction::run(Arc::clone(&group), machine.clone(), log.clone(), retention, space);
        tasks.spawn(compaction);
        let silence_max = Duration::from_millis(options.election_timeout_max_ms);
        let interval = Duration::from_millis(options.heartbeat_interval_ms);
        let heartbeats = heartbeat::send(Arc::clone(&group), interval, silence_max, metrics.clone());
        tasks.spawn(joint_configuration::complete(Arc::clone(&group)));
        // Use the minimum election timeout as the stall threshold. A stall can be detected one heartbeat
        // interval late, which is still within the maximum election timeout.
        let stall_max = Duration::from_millis(options.election_timeout_min_ms);
        let watchdog = disk_watchdog::watch(Arc::clone(&group), log.clone(), stall_max, interval);
        // Both timers fire together, so two tasks would wake two threads.
        tasks.spawn(join(heartbeats, watchdog).map(drop));
        let inbound = Arc::new(Inbound { group: Arc::clone(&group) });
        let service = Service::new(identity, peers_known, suspicion, failure.clone(), metrics, inbound);
        Ok(Self { handle, service, group, machine, log, failure, stopped, forwarded, tasks })
    }

    /// Applies all remaining entries of a stopped member's log, committed or not, to a copy of its state.
    /// This is for disaster recovery after the other members are permanently lost. The original state must
    /// stay untouched: the other members may have committed different entries, which this member would have
    /// to apply if it rejoined them.
    #[boxed]
    pub async fn replay(options: Options, copy: Arc<dyn StateMachine>) -> Result<(), Error> {
        options.validate()?;
        let environment = Environment::default();
        let work = environment.work;
        let open = move || open(&options, copy, &StorageFailure::new(), environment, &Metrics::default());
        let opened = work.run(open).await;
        let opened = opened.unwrap_or_else(|error| Err(Error::storage("opening log and state", error)));
        let Stores { log, machine } = opened?;
        loop {
            let entries = log.read(machine.applied_next(), u64::MAX, limits::APPLY_BYTES_MAX).await?;
            if entries.is_empty() {
                break;
            }
            machine.replay(entries).await?;
        }
        machine.close().await?;
        log.close().await
    }

    /// Returns a handle for sending requests to this member.
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// The gRPC service the other members call; add it to the server that listens on this member's
    /// `peer_url`.
    pub fn service(&self) -> PeerServer<Service> {
        PeerServer::new(self.service.clone())
            .max_decoding_message_size(limits::MESSAGE_BYTES_MAX)
            .max_encoding_message_size(limits::MESSAGE_BYTES_MAX)
    }

    /// Runs until `shutdown`, then transfers leadership and flushes and closes the log and the state machine.
    /// Keep serving [`service`](Self::service) until this returns. Returns an error as soon as storage fails
    /// (invariant S7), after which the process must exit and may be restarted.
    #[boxed]
    pub async fn run(mut self, shutdown: CancellationToken) -> Result<(), Error> {
        let ended = tokio::select! {
            () = shutdown.cancelled() => Ok(()),
            error = self.failure.reported() => Err(error),
            error = self.group.consensus.wait_until_stopped() => Err(error),
        };
        if ended.is_ok() {
            self.group.leadership.hand_over().await;
        }
        self.stopped.cancel();
        if ended.is_ok()
            && tokio::time::timeout(limits::FORWARDED_AT_STOP_MAX, self.forwarded.cancelled()).await.is_err()
        {
            tracing::info!("timed out waiting for responses to forwarded requests");
        }
        self.group.stop().await;
        self.tasks.shutdown().await;
        ended?;
        self.machine.close().await?;
        self.log.close().await?;
        self.failure.check()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if self.stopped.is_cancelled() {
            return;
        }
        self.stopped.cancel();
        let group = Arc::clone(&self.group);
        // `drop` cannot await, so stop the group in a task, which has a timeout. Without a runtime, the group
        // has already stopped.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            tasks::detach_on(&runtime, "Raft stop", async move { group.stop().await });
        }
    }
}
