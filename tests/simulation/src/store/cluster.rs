//! The simulated store cluster: hosts, links and scheduled events.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use harness::store_load::workload::Record;
use parking_lot::Mutex;
use raft::disk::Crash;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use store::level::Level;
use store_client::Revision;
use tokio_util::sync::CancellationToken;
use turmoil::Sim;

use crate::store::clock::Clock;
use crate::store::invariants::convergence::MemberSummary;
use crate::store::ledger::Ledger;
use crate::store::limits::{LATENCY_MS, POWER_BACK_MS, SEGMENTS, TICK};
use crate::store::load::{self, ClientState, OperatorCommand};
use crate::store::plan::Plan;
use crate::store::site::Site;

/// The name of the host that runs the clients.
pub const CLIENTS: &str = "clients";

/// The lifecycle state of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberState {
    /// The member's host is running.
    Up,
    /// The member's host is temporarily down.
    Down,
    /// The member lost durable Raft state and must not rejoin.
    Refused,
    /// The member was removed from the cluster.
    Gone,
    /// The member is waiting to be added to the cluster.
    Expected,
}

/// A scheduled event.
#[derive(Clone, Debug)]
pub enum ScheduledEvent {
    /// Starts a host.
    Up(usize),
    /// Resumes a held link and delivers its buffered messages.
    Release(String, String),
    /// Heals a partitioned link.
    Repair(String, String),
    /// Starts buffering a link's messages.
    Hold(String, String),
    /// Restores a link's normal latency.
    Quick(String, String),
    /// Stops a link's packet loss.
    Reliable(String, String),
    /// Restores a hung or slow disk to normal speed.
    Move(usize),
    /// Removes a disk's capacity limit.
    Space(usize),
    /// Cuts a host's power.
    Crash(usize),
}

/// The simulated cluster for one run.
pub struct Cluster {
    /// The turmoil simulation.
    pub sim: Sim<'static>,
    /// All past and present members, indexed by member number minus one.
    pub sites: Vec<Arc<Site>>,
    /// The state of each member.
    pub member_states: Vec<MemberState>,
    /// The members with an injected disk failure.
    pub faulty: BTreeSet<usize>,
    /// The members that are being removed or were removed.
    pub leaving: BTreeSet<usize>,
    /// Records events and checks invariants.
    pub ledger: Ledger,
    /// State shared with the clients.
    pub desk: Arc<ClientState>,
    /// The source of random choices.
    pub rng: StdRng,
    plan: Plan,
    agenda: BTreeMap<(u64, u64), ScheduledEvent>,
    planned: u64,
}

impl Cluster {
    /// Sets up the initial members and the clients. Nothing runs before the first [`step`](Self::step).
    pub fn new(plan: &Plan, loud: bool) -> anyhow::Result<Self> {
        let mut rng = StdRng::seed_from_u64(plan.seed ^ 0x5EED);
        let mut sim = turmoil::Builder::new()
            .rng_seed(rng.random())
            .tick_duration(TICK)
            .simulation_duration(Duration::from_secs(3600))
            .min_message_latency(Duration::from_millis(1))
            .max_message_latency(Duration::from_millis(LATENCY_MS))
            .tcp_capacity(SEGMENTS)
            .enable_random_order()
            .build();
        let ledger = Ledger::new(plan.members, loud);
        let names: Vec<String> = (1..=plan.members).map(|number| format!("m{number}")).collect();
        let watches =
            harness::store_load::watcher::plans().into_iter().map(|plan| (plan, Default::default()));
        let skipped = rng.random_range(0..4);
        let desk = Arc::new(ClientState {
            ledger: ledger.clone(),
            members: Mutex::new(names),
            record: Record::default(),
            reads: Mutex::default(),
            leases: Mutex::default(),
            watches: watches.skip(skipped).step_by(2).collect(),
            late: Mutex::default(),
            orders: Mutex::default(),
            done: Mutex::default(),
            deafened: Mutex::default(),
            stop: CancellationToken::new(),
            quiet: CancellationToken::new(),
            compacts: plan.compacts,
            seed: rng.random(),
        });
        let mut sites = Vec::new();
        for (at, (ahead_ms, gain_ms)) in plan.clocks_ms.iter().enumerate() {
            let clock = Clock::new(*ahead_ms, *gain_ms);
            if *gain_ms != 0 {
                ledger.books().coverage.hit("fault: clock goes wrong");
            }
            let site = Arc::new(Site::new(at + 1, plan, false, clock, latency(&mut rng), &ledger)?);
            host(&mut sim, &site);
            sites.push(site);
        }
        let clients = desk.clone();
        sim.host(CLIENTS, move || load::run(clients.clone()).map(Ok));
        let member_states = vec![MemberState::Up; sites.len()];
        let (agenda, faulty, leaving) = (BTreeMap::new(), BTreeSet::new(), BTreeSet::new());
        let plan = plan.clone();
        Ok(Self { sim, sites, member_states, faulty, leaving, ledger, desk, rng, plan, agenda, planned: 0 })
    }

    /// Simulated milliseconds since the start.
    pub fn now_ms(&self) -> u64 {
        u64::try_from(self.sim.elapsed().as_millis()).expect("a run takes less than centuries")
    }

    /// Advances one tick: fires due events, runs all hosts for a millisecond, then handles members that
    /// exited.
    pub fn step(&mut self) -> Result<(), String> {
        let now = self.now_ms();
        self.ledger.books().now_ms = now;
        while let Some(entry) = self.agenda.first_entry().filter(|entry| entry.key().0 <= now) {
            let later = entry.remove();
            self.happen(later);
        }
        self.sim.step().map_err(|error| format!("the simulation stopped: {error}"))?;
        for at in 0..self.sites.len() {
            if self.member_states[at] == MemberState::Up
                && let Some(reason) = self.sites[at].ended()
            {
                self.ended(at, &reason);
            }
        }
        let voted = self.ledger.books().armed.take();
        voted.into_iter().for_each(|(number, leads)| self.voted(number - 1, leads));
        let deafened: Vec<String> = self.desk.deafened.lock().drain(..).collect();
        for name in deafened {
            self.deafen(&name);
        }
        let done: Vec<OperatorCommand> = self.desk.done.lock().drain(..).collect();
        done.into_iter().for_each(|order| self.done(&order));
        Ok(())
    }

    /// Schedules an event in `in_ms` milliseconds.
    pub fn later(&mut self, in_ms: u64, later: ScheduledEvent) {
        self.planned += 1;
        self.agenda.insert((self.now_ms() + in_ms, self.planned), later);
    }

    fn happen(&mut self, later: ScheduledEvent) {
        self.ledger.note(format_args!("{later:?}"));
        match later {
            ScheduledEvent::Up(at) => self.up(at),
            ScheduledEvent::Release(a, b) => self.sim.release(a, b),
            ScheduledEvent::Repair(a, b) => self.sim.repair(a, b),
            ScheduledEvent::Hold(a, b) => self.sim.hold(a, b),
            ScheduledEvent::Quick(a, b) => {
                self.sim.set_link_latency(a, b, Duration::from_millis(LATENCY_MS / 2))
            }
            ScheduledEvent::Reliable(a, b) => self.sim.set_link_fail_rate(a, b, 0.0),
            ScheduledEvent::Move(at) => {
                self.sites[at].disk().hang(false);
                self.sites[at].reset_disk_latency();
            }
            ScheduledEvent::Space(at) => self.sites[at].disk().set_capacity(None),
            ScheduledEvent::Crash(at) => {
                let crash = self.any_crash();
                self.down(at, crash);
                let pause = self.rng.random_range(POWER_BACK_MS / 8..POWER_BACK_MS);
                self.later(pause, ScheduledEvent::Up(at));
            }
        }
    }

    /// Heals all transient faults and starts the hosts that are down.
    pub fn heal(&mut self) {
        self.ledger.books().armed.disarm();
        let agenda = std::mem::take(&mut self.agenda);
        // Skip events that would inject another fault.
        let repairs = agenda
            .into_values()
            .filter(|later| !matches!(later, ScheduledEvent::Hold(..) | ScheduledEvent::Crash(_)));
        repairs.for_each(|later| self.happen(later));
        (0..self.sites.len()).for_each(|at| self.up(at));
    }

    /// Crashes a host. `crash` determines which unsynced writes survive.
    pub fn down(&mut self, at: usize, crash: Crash) {
        if self.member_states[at] != MemberState::Up {
            return;
        }
        let site = self.sites[at].clone();
        self.sim.crash(site.name.as_str());
        let rng = &mut self.rng;
        let kept = site.crash(crash, |unflushed| rng.random_range(0..=unflushed));
        self.member_states[at] = MemberState::Down;
        let mut books = self.ledger.books();
        books.crashed(site.number);
        books.note(format_args!("m{} is down, {kept} batches of its state survive, {crash:?}", site.number));
    }

    /// Brings a host up if it is down.
    pub fn up(&mut self, at: usize) {
        if self.member_states[at] == MemberState::Down {
            self.member_states[at] = MemberState::Up;
            self.faulty.remove(&at);
            self.ledger.note(format_args!("m{} is up", self.sites[at].number));
            self.sim.bounce(self.sites[at].name.as_str());
        }
    }

    /// Randomly chooses which unsynced writes survive a crash.
    pub fn any_crash(&mut self) -> Crash {
        match self.rng.random_range(0..4) {
            0 => Crash::Nothing,
            1 => Crash::Everything,
            _ => Crash::Torn(self.rng.random()),
        }
    }

    /// Handles a member that exited on its own.
    fn ended(&mut self, at: usize, reason: &str) {
        let number = self.sites[at].number;
        let demanded = self.ledger.books().silence.is_demanded(number);
        let faulty = self.faulty.contains(&at);
        // After a failed fsync, the disk contents are unknown. After any other exit, the kernel still flushes
        // everything that the process wrote.
        let crash = if faulty { Crash::Torn(self.rng.random()) } else { Crash::Everything };
        self.down(at, crash);
        self.ledger.note(format_args!("m{number} ended by itself"));
        let mut books = self.ledger.books();
        if demanded {
            self.member_states[at] = MemberState::Refused;
            books.coverage.hit("damaged members that refused themselves");
        } else if self.leaving.contains(&at) && reason.contains("was removed") {
            self.member_states[at] = MemberState::Gone;
            books.coverage.hit("removed members that ended by themselves");
        } else if faulty || reason.contains("join") || reason.contains("write a checkpoint") {
            // A disk can still be full after a restart, and then has no room for a received snapshot.
            books.coverage.hit("members that stopped by themselves");
            drop(books);
            let pause = self.rng.random_range(50..600);
            self.later(pause, ScheduledEvent::Up(at));
        } else {
            books.hold::<()>("members live", Err(format!("m{number} exited unexpectedly: {reason}")));
        }
    }

    /// Creates a stopped host for a new member, and asks the operator to add it. Returns its index.
    pub fn expect(&mut self) -> anyhow::Result<usize> {
        let at = self.sites.len();
        let latency = latency(&mut self.rng);
        let site = Arc::new(Site::new(at + 1, &self.plan, true, Clock::default(), latency, &self.ledger)?);
        host(&mut self.sim, &site);
        // The host name must resolve before other members try to connect to it.
        self.sim.crash(site.name.as_str());
        self.desk.orders.lock().push_back(OperatorCommand::Add(site.name.clone()));
        self.sites.push(site);
        self.member_states.push(MemberState::Expected);
        Ok(at)
    }

    fn done(&mut self, order: &OperatorCommand) {
        let (name, add) = match order {
            OperatorCommand::Add(name) => (name, true),
            OperatorCommand::Remove(name) => (name, false),
            OperatorCommand::Lead { .. } => return,
        };
        let Some(at) = self.sites.iter().position(|site| site.name == *name) else { return };
        if add {
            if self.member_states[at] == MemberState::Expected {
                self.member_states[at] = MemberState::Down;
                self.up(at);
                self.desk.members.lock().push(name.clone());
                self.ledger.books().coverage.hit("members that joined");
            }
            return;
        }
        self.down(at, Crash::Everything);
        self.member_states[at] = MemberState::Gone;
        self.desk.members.lock().retain(|member| member != name);
        self.ledger.books().coverage.hit("members that left");
    }

    /// Returns the current members, running or not, whose durable state is intact.
    pub fn sound(&self) -> impl Iterator<Item = usize> {
        let sound = |fate: &MemberState| matches!(fate, MemberState::Up | MemberState::Down);
        let is_barred = move |at: usize| self.ledger.books().silence.is_demanded(self.sites[at].number);
        (0..self.sites.len()).filter(move |at| sound(&self.member_states[*at]) && !is_barred(*at))
    }

    /// Returns the member that considers itself leader, preferring the highest term.
    pub fn leader(&self) -> Option<usize> {
        let led = |at: usize| {
            let leadership = self.sites[at].handle()?.leadership_now();
            leadership.is_self.then_some((leadership.term.0, at))
        };
        (0..self.sites.len()).filter_map(led).max().map(|(_, at)| at)
    }

    /// Checks that all running members have the same state hash at the same revision (invariant S5).
    pub fn sample(&mut self) {
        for at in self.sound().collect::<Vec<_>>() {
            let Some(handle) = self.sites[at].handle() else { continue };
            if self.sites[at].is_log_short(&handle) {
                self.ledger.books().coverage.hit("looks at short logs");
            }
            if let Some(Ok((hash, compacted, revision))) =
                handle.maintenance().hash(Revision(0)).now_or_never()
            {
                let mut books = self.ledger.books();
                books.note(format_args!("m{} has {hash:08x} at {}", at + 1, revision.0));
                let same = books.hashes.record_hash(at + 1, revision.0, compacted.0, hash);
                books.hold("one state at a revision", same);
                books.coverage.hit("hashes compared");
            }
        }
    }

    /// Whether any member has applied the upgrade to the highest feature level.
    pub fn is_upgraded(&self) -> bool {
        let level = |site: &Arc<Site>| site.handle().map(|handle| handle.level());
        self.sites.iter().filter_map(level).any(|level| level == Level::KNOWN)
    }

    /// Returns the state of every intact member, or `None` if any is unavailable.
    pub fn stands(&self) -> Option<Vec<MemberSummary>> {
        self.sound().map(|at| self.stand(at)).collect()
    }

    fn stand(&self, at: usize) -> Option<MemberSummary> {
        let handle = self.sites[at].handle()?;
        let status = handle.raft().status();
        let (hash, compacted, revision) = handle.maintenance().hash(Revision(0)).now_or_never()?.ok()?;
        let reader = store::engine::Engine::reader(&self.sites[at].engine());
        let leases = store::lease::read_all(&*reader).ok()?;
        Some(MemberSummary {
            applied: status.applied.0,
            state: (hash, compacted, revision),
            leases: leases.into_iter().map(|(id, _)| id.0).collect(),
            leader: status.leader.map(|leader| leader.0),
        })
    }
}

/// Picks a random disk latency for a write and fsync.
fn latency(rng: &mut StdRng) -> Duration {
    Duration::from_millis(rng.random_range(0..5))
}

fn host(sim: &mut Sim<'static>, site: &Arc<Site>) {
    let (name, site) = (site.name.clone(), site.clone());
    sim.host(name.as_str(), move || site.clone().live().map(Ok));
}
