//! A simulated member: a machine with a disk, and the store process that runs on it across restarts.
//!
//! Crash durability is modeled in three parts. The log is on a [`SimDisk`], which tracks fsynced data. The
//! state is in a [`MemoryEngine`]: like RocksDB without a WAL, it keeps flushed data and a prefix of the
//! later batches, so the log must be replayed. It also rejects some non-blocking reads ([`SometimesBlocks`]),
//! as RocksDB does on a cache miss. The member's identity is a real file that is written once and always
//! survives. In some runs, the engine instead keeps its checkpoints on the log's disk, as it does in production.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::StreamExt;
use parking_lot::Mutex;
use raft::Work;
use raft::disk::{Crash, SimDisk};
use store::engine::{memory::MemoryEngine, sometimes_blocks::SometimesBlocks};
use store::level::Level;
use store::{ClusterState, Dependencies, Handle, Listeners, Options, Server};
use store_client::{KeyRange, Kv, Revision, Watch, WatchMessage};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::store::clock::Clock;
use crate::store::ledger::{Ledger, RaftObserver};
use crate::store::limits::{ELECTION_MS, HEARTBEAT_MS};
use crate::store::plan::{Plan, Versions};
use crate::store::wire;

/// The peer port of every member.
const PEERS: u16 = 2380;
const CLIENTS: u16 = 2379;

/// Returns a member's peer URL.
pub fn peer_url(name: &str) -> String {
    format!("http://{name}:{PEERS}")
}

/// Returns a member's client URL.
pub fn client_url(name: &str) -> String {
    format!("http://{name}:{CLIENTS}")
}

/// A member's machine.
pub struct Site {
    /// The member number, starting at 1.
    pub number: usize,
    /// The member name, which is also its host name.
    pub name: String,
    plan: Plan,
    ledger: Ledger,
    joins: bool,
    /// The machine's wall clock.
    pub clock: Arc<Clock>,
    disk_latency: Duration,
    /// Number of store starts on this machine.
    starts: AtomicU64,
    upgraded: AtomicBool,
    /// The Raft member ID, once known.
    id: Arc<AtomicU64>,
    machine: Mutex<Machine>,
}

struct Machine {
    disk: SimDisk,
    engine: MemoryEngine,
    directory: tempfile::TempDir,
    running: Option<Handle>,
    ended: Option<String>,
}

impl Machine {
    fn new() -> anyhow::Result<Self> {
        // Use tmpfs if available, where fsync is free.
        let memory = PathBuf::from("/dev/shm");
        // Include the PID, because the rest of the name is derived from the seed. A name collision with
        // another run would cause a retry, which consumes extra random numbers and breaks determinism.
        let prefix = format!("kontiki-simulation-{:07}-", std::process::id());
        let directory = match memory.is_dir() {
            true => tempfile::TempDir::with_prefix_in(prefix, memory)?,
            false => tempfile::TempDir::with_prefix(prefix)?,
        };
        let (disk, engine) = (SimDisk::default(), MemoryEngine::new());
        Ok(Self { disk, engine, directory, running: None, ended: None })
    }
}

impl Site {
    /// Creates a machine with empty disks. If `joins` is set, its member joins the existing cluster and gets
    /// its ID from the initial members.
    pub fn new(
        number: usize,
        plan: &Plan,
        joins: bool,
        clock: Clock,
        disk_latency: Duration,
        ledger: &Ledger,
    ) -> anyhow::Result<Self> {
        let site = Self {
            number,
            name: format!("m{number}"),
            plan: plan.clone(),
            ledger: ledger.clone(),
            joins,
            clock: Arc::new(clock),
            disk_latency,
            starts: AtomicU64::new(0),
            upgraded: AtomicBool::new(joins),
            id: Arc::default(),
            machine: Mutex::new(Machine::new()?),
        };
        site.reset_disk_latency();
        Ok(site)
    }

    /// Returns the disk that holds the Raft log.
    pub fn disk(&self) -> SimDisk {
        self.machine.lock().disk.clone()
    }

    /// Restores the disk's normal latency.
    pub fn reset_disk_latency(&self) {
        self.disk().set_latency(self.disk_latency);
    }

    /// Returns the storage engine.
    pub fn engine(&self) -> MemoryEngine {
        self.machine.lock().engine.clone()
    }

    /// Returns a handle to the store, if it is running.
    pub fn handle(&self) -> Option<Handle> {
        self.machine.lock().running.clone()
    }

    /// Returns why the store exited on its own, if it did.
    pub fn ended(&self) -> Option<String> {
        self.machine.lock().ended.clone()
    }

    /// Discards the data that a crash loses, and returns how many unflushed engine writes survive. The store
    /// must be stopped.
    pub fn crash(&self, crash: Crash, keep: impl FnOnce(usize) -> usize) -> usize {
        let mut machine = self.machine.lock();
        (machine.running, machine.ended) = (None, None);
        machine.disk.hang(false);
        machine.disk.crash(crash);
        machine.disk.set_latency(self.disk_latency);
        machine.engine.crash_after(keep)
    }

    /// Replaces all disks with empty ones. The store must be stopped.
    pub fn wipe(&self) -> anyhow::Result<()> {
        *self.machine.lock() = Machine::new()?;
        self.reset_disk_latency();
        Ok(())
    }

    fn options(&self) -> Options {
        let directory = self.machine.lock().directory.path().to_owned();
        let names = (1..=self.plan.members).chain([self.number]).map(|number| format!("m{number}"));
        let members = names.map(|name| (name.clone(), peer_url(&name))).collect();
        Options::member(&self.name, directory, members).configure(|it| {
            it.cluster_state = if self.joins { ClusterState::Existing } else { ClusterState::New };
            it.client_urls = vec![client_url(&self.name)];
            it.heartbeat_interval_ms = self.timed(HEARTBEAT_MS);
            it.election_timeout_ms = self.timed(ELECTION_MS);
            it.upgrade_delay_s = match self.plan.programs {
                Versions::Newest => 0,
                Versions::Upgraded(delay_s) => delay_s,
                Versions::Mixed => 3600,
            };
            it.snapshot_entries = self.plan.snapshot_entries;
            it.history_window_s = self.plan.history_window_s;
            it.hash_check_interval_s = 2;
            it.free_bytes_min = 0;
        })
    }

    /// Makes the member run the newest version from its next start.
    pub fn upgrade(&self) {
        self.upgraded.store(true, Ordering::Relaxed);
    }

    /// Scales a timer interval by this member's timer skew.
    fn timed(&self, ms: u64) -> u64 {
        ms * self.plan.timers_percent.get(self.number - 1).unwrap_or(&100) / 100
    }

    /// Returns the feature level of the running version: the newest or the previous one.
    fn level(&self) -> Level {
        let before = Level(Level::KNOWN.0 - 1);
        let (upgraded, starts) = (self.upgraded.load(Ordering::Relaxed), self.starts.load(Ordering::Relaxed));
        match self.plan.programs {
            Versions::Newest => Level::KNOWN,
            Versions::Upgraded(_) if upgraded => Level::KNOWN,
            Versions::Upgraded(_) => before,
            Versions::Mixed if (starts % 2 == 0) == self.joins => before,
            Versions::Mixed => Level::KNOWN,
        }
    }

    fn dependencies(&self) -> Dependencies {
        let machine = self.machine.lock();
        let observer = RaftObserver { ledger: self.ledger.clone(), member: self.number, id: self.id.clone() };
        Dependencies {
            engine: Some(Arc::new(SometimesBlocks::new(machine.engine.clone()))),
            raft: raft::Environment {
                disk: Arc::new(machine.disk.clone()),
                work: Work::Inline,
                dial: wire::dial,
                observer: Some(Arc::new(observer)),
            },
            sizes: Some(self.plan.sizes),
            clock: Some(self.clock.start()),
            level: Some(self.level()),
            memory: None,
        }
    }

    /// Whether the log has been purged and retains some, but fewer than `snapshot_entries`, entries before
    /// its snapshot. The entry count limit alone causes this only after a restart, when the durable state may
    /// be ahead of the snapshot.
    pub fn is_log_short(&self, handle: &Handle) -> bool {
        let status = handle.raft().status();
        let kept = status.snapshot_index.0.saturating_sub(status.purged_index.0);
        status.purged_index.0 > 0 && (1..self.plan.snapshot_entries).contains(&kept)
    }

    /// The host's main task, which runs the store once. It stays pending after the store exits, because only
    /// the driver stops hosts.
    pub async fn live(self: Arc<Self>) {
        let reason = match self.serve().await {
            Ok(()) => "it was told to stop".to_owned(),
            Err(error) => format!("{error:#}"),
        };
        self.machine.lock().ended = Some(reason);
        std::future::pending().await
    }

    async fn serve(&self) -> anyhow::Result<()> {
        self.starts.fetch_add(1, Ordering::Relaxed);
        self.ledger.note(format_args!("m{} starts a program that knows level {}", self.number, self.level()));
        if self.plan.has_checkpoints {
            let mut machine = self.machine.lock();
            let state = store::Layout(machine.directory.path().to_owned()).database();
            machine.engine = MemoryEngine::open(Arc::new(machine.disk.ignoring_hangs()), &state)?;
        }
        let server = Server::start_with(self.options(), Listeners::default(), self.dependencies()).await?;
        let handle = server.handle();
        self.id.store(handle.member_id().0, Ordering::Relaxed);
        self.ledger.note(format_args!("m{} runs as {:x}", self.number, handle.member_id().0));
        self.machine.lock().running = Some(handle.clone());
        let mut tasks = JoinSet::new();
        for (port, routes) in [(PEERS, server.peer_routes()), (CLIENTS, server.client_routes())] {
            let incoming = wire::incoming(port).await?;
            let listener = tonic::transport::Server::builder();
            tasks.spawn(async move {
                let served = listener.clone().add_routes(routes).serve_with_incoming(incoming).await;
                served.map_err(|error| error.to_string())
            });
        }
        let (ledger, number) = (self.ledger.clone(), self.number);
        tasks.spawn(async move {
            report_changes(handle, ledger, number).await;
            // `Server::run` reports why the member has stopped.
            std::future::pending().await
        });
        tokio::select! {
            ended = server.run(CancellationToken::new()) => Ok(ended?),
            Some(ended) = tasks.join_next() => Err(anyhow::anyhow!("a listener ended: {ended:?}")),
        }
    }
}

/// Watches the member's keys and reports every change to the `Ledger`, which checks the invariants.
async fn report_changes(handle: Handle, ledger: Ledger, number: usize) {
    let mut start = handle.revision().0 + 1;
    while !handle.is_stopped() {
        let watch = Watch::new(KeyRange::From(Vec::new().into()), Revision(start));
        let Ok(mut changes) = handle.watch(watch).await else {
            start = handle.revision().0 + 1;
            continue;
        };
        while let Some(Ok(message)) = changes.next().await {
            if let WatchMessage::Changes { revision, changes } = message {
                ledger.reported(number, revision.0, &changes);
                start = revision.0 + 1;
            }
        }
        // The member skipped compacted revisions by installing a snapshot.
        start = start.max(handle.revision().0 + 1);
        tokio::task::yield_now().await;
    }
}
