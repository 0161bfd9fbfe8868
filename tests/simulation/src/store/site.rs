//! One member: a simulated machine with its disk, and the store that runs on it in one life after another.
//!
//! What a crash leaves is modelled in three parts. The log lies on a [`SimDisk`], which keeps apart what was synced. The state lies in
//! a [`MemoryEngine`]: as RocksDB without a log of its own, it keeps what was flushed and a prefix of the batches written
//! since, so that the log has to be replayed. Of what is wanted at once it refuses some ([`SometimesBlocks`]), as RocksDB does with what is not in
//! memory. The identity of the member is a file written once; it is real, and survives.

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
use store::{ClusterState, Handle, Listeners, Options, Seams, Server};
use store_client::{KeyRange, Kv, Revision, Watch, WatchMessage};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::store::clock::Clock;
use crate::store::ledger::{Eye, Ledger};
use crate::store::limits::{ELECTION_MS, HEARTBEAT_MS};
use crate::store::plan::{Plan, Programs};
use crate::store::wire;

/// Where members listen for each other, and for clients.
const PEERS: u16 = 2380;
const CLIENTS: u16 = 2379;

/// The URL by which other members reach a member.
pub fn peer_url(name: &str) -> String {
    format!("http://{name}:{PEERS}")
}

/// The URL by which clients reach it.
pub fn client_url(name: &str) -> String {
    format!("http://{name}:{CLIENTS}")
}

/// A member's machine.
pub struct Site {
    /// Its number, from 1 on.
    pub number: usize,
    /// Its name, which is its host.
    pub name: String,
    plan: Plan,
    ledger: Ledger,
    joins: bool,
    /// What time it is here.
    pub clock: Arc<Clock>,
    disk_latency: Duration,
    /// How often the store was started here.
    starts: AtomicU64,
    upgraded: AtomicBool,
    /// Its id in the group, once known.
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
        // Memory, where there is some: whatever is synced to it costs nothing.
        let memory = PathBuf::from("/dev/shm");
        // The rest of the name follows from the seed. If another run of that seed had taken it, more random numbers would be drawn.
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
    /// An empty machine. One that joins asks the founders who it is.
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
        site.usual_pace();
        Ok(site)
    }

    /// The disk of its log.
    pub fn disk(&self) -> SimDisk {
        self.machine.lock().disk.clone()
    }

    /// From now on its disk is as fast as it usually is.
    pub fn usual_pace(&self) {
        self.disk().set_latency(self.disk_latency);
    }

    /// What keeps its state.
    pub fn engine(&self) -> MemoryEngine {
        self.machine.lock().engine.clone()
    }

    /// The way into the store that runs on it, if one does.
    pub fn handle(&self) -> Option<Handle> {
        self.machine.lock().running.clone()
    }

    /// Why the store ended by itself, if it did.
    pub fn ended(&self) -> Option<String> {
        self.machine.lock().ended.clone()
    }

    /// What is left after a crash. Nothing may run on it any more.
    pub fn crash(&self, crash: Crash, keep: impl FnOnce(usize) -> usize) -> usize {
        let mut machine = self.machine.lock();
        (machine.running, machine.ended) = (None, None);
        machine.disk.hang(false);
        machine.disk.crash(crash);
        machine.disk.set_latency(self.disk_latency);
        machine.engine.crash_after(keep)
    }

    /// Somebody takes all disks out and puts empty ones in. Nothing may run on it.
    pub fn wipe(&self) -> anyhow::Result<()> {
        *self.machine.lock() = Machine::new()?;
        self.usual_pace();
        Ok(())
    }

    fn options(&self) -> Options {
        let directory = self.machine.lock().directory.path().to_owned();
        let names = (1..=self.plan.members).chain([self.number]).map(|number| format!("m{number}"));
        let members = names.map(|name| (name.clone(), peer_url(&name))).collect();
        Options {
            cluster_state: if self.joins { ClusterState::Existing } else { ClusterState::New },
            client_urls: vec![client_url(&self.name)],
            heartbeat_interval_ms: self.timed(HEARTBEAT_MS),
            election_timeout_ms: self.timed(ELECTION_MS),
            upgrade_delay_s: match self.plan.programs {
                Programs::Newest => 0,
                Programs::Upgraded(delay_s) => delay_s,
                Programs::Mixed => 3600,
            },
            snapshot_entries: self.plan.snapshot_entries,
            history_window_s: self.plan.history_window_s,
            hash_check_interval_s: 2,
            free_bytes_min: 0,
            ..Options::member(&self.name, directory, members)
        }
    }

    /// From its next start on it runs the newest program.
    pub fn upgrade(&self) {
        self.upgraded.store(true, Ordering::Relaxed);
    }

    /// What passes on its timers for so many milliseconds.
    fn timed(&self, ms: u64) -> u64 {
        ms * self.plan.timers_percent.get(self.number - 1).unwrap_or(&100) / 100
    }

    /// What the program knows that it runs now: the newest, or the one before.
    fn level(&self) -> Level {
        let before = Level(Level::KNOWN.0 - 1);
        let (upgraded, starts) = (self.upgraded.load(Ordering::Relaxed), self.starts.load(Ordering::Relaxed));
        match self.plan.programs {
            Programs::Newest => Level::KNOWN,
            Programs::Upgraded(_) if upgraded => Level::KNOWN,
            Programs::Upgraded(_) => before,
            Programs::Mixed if (starts % 2 == 0) == self.joins => before,
            Programs::Mixed => Level::KNOWN,
        }
    }

    fn seams(&self) -> Seams {
        let machine = self.machine.lock();
        let observer = Eye { ledger: self.ledger.clone(), member: self.number, id: self.id.clone() };
        Seams {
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

    /// Whether its log holds fewer entries from before the state was made durable than their number alone leaves
    /// where nothing was restarted since; after a restart the state may be durable further than a snapshot was made.
    pub fn is_log_short(&self, handle: &Handle) -> bool {
        let status = handle.raft().status();
        let kept = status.snapshot_index.0.saturating_sub(status.purged_index.0);
        status.purged_index.0 > 0 && (1..self.plan.snapshot_entries).contains(&kept)
    }

    /// One life of the member; what its host runs. It stays, silent, after its end: only the driver takes hosts down.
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
        let server = Server::start_with(self.options(), Listeners::default(), self.seams()).await?;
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
            listen_in(handle, ledger, number).await;
            // `Server::run` reports why the member has stopped.
            std::future::pending().await
        });
        tokio::select! {
            ended = server.run(CancellationToken::new()) => Ok(ended?),
            Some(ended) = tasks.join_next() => Err(anyhow::anyhow!("a listener ended: {ended:?}")),
        }
    }
}

/// Tells every change that the member's state goes through.
async fn listen_in(handle: Handle, ledger: Ledger, number: usize) {
    let mut start = handle.revision().0 + 1;
    while !handle.is_stopped() {
        let watch = Watch {
            keys: KeyRange::From(Vec::new().into()),
            start: Revision(start),
            prev_kv: false,
            progress: false,
        };
        let Ok(mut changes) = handle.watch(watch).await else {
            start = handle.revision().0 + 1;
            continue;
        };
        while let Some(Ok(message)) = changes.next().await {
            if let WatchMessage::Changes { revision, changes } = message {
                ledger.told(number, revision.0, &changes);
                start = revision.0 + 1;
            }
        }
        // It jumped over what is compacted, with an image.
        start = start.max(handle.revision().0 + 1);
        tokio::task::yield_now().await;
    }
}
