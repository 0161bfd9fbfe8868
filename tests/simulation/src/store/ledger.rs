//! Collects events from Raft observers, in-process watches and clients, and checks the invariants as they
//! arrive.

use std::collections::BTreeMap;
use std::sync::Arc;

use harness::check::log::Change;
use harness::store_load::limits::KEYS;
use harness::store_load::workload::{key_number, value_number};
use kontiki::simulation::engine::{Coverage, Trace};
use parking_lot::{Mutex, MutexGuard};
use raft::{LogIndex, ObservedEntry, ObservedVote, Observer};
use store_client::ChangeKind;

use crate::store::invariants::committed::Committed;
use crate::store::invariants::hashes::Hashes;
use crate::store::invariants::leaders::Leaders;
use crate::store::invariants::logs::Logs;
use crate::store::invariants::majority::Majority;
use crate::store::invariants::revisions::Revisions;
use crate::store::invariants::votes::BarredMembers;

/// The prefix of leased keys.
pub const LEASED: &str = "l/";

/// Members that crash when they vote, to check that a vote is durable before it is sent.
#[derive(Default)]
pub struct Armed {
    /// The remaining number of crashes, by member number.
    members: BTreeMap<usize, u32>,
    voted: Vec<(usize, bool)>,
}

impl Armed {
    /// Makes a member crash on its next `times` votes.
    pub fn arm(&mut self, member: usize, times: u32) {
        self.members.insert(member, times);
    }

    /// Cancels all remaining crashes.
    pub fn disarm(&mut self) {
        self.members.clear();
    }

    /// Takes the members that must crash now, each with whether its vote accepted a leader.
    pub fn take(&mut self) -> Vec<(usize, bool)> {
        std::mem::take(&mut self.voted)
    }

    fn voted(&mut self, member: usize, leads: bool) {
        if let Some(times) = self.members.get_mut(&member).filter(|times| **times > 0) {
            *times -= 1;
            self.voted.push((member, leads));
        }
    }
}

/// A shared handle to a run's recorded state. Cheap to clone.
#[derive(Clone)]
pub struct Ledger {
    books: Arc<Mutex<LedgerState>>,
}

/// The trace, counters and invariant checkers of a run.
pub struct LedgerState {
    /// Simulated milliseconds since the start.
    pub now_ms: u64,
    /// The event trace.
    pub trace: Trace,
    /// Counters of the events that occurred.
    pub coverage: Coverage,
    /// The first invariant violation.
    pub broken: Option<String>,
    /// All changes.
    pub revisions: Revisions,
    /// The members that must not participate in Raft.
    pub silence: BarredMembers,
    /// The members' state hashes.
    pub hashes: Hashes,
    /// The leader of each term.
    pub leaders: Leaders,
    /// The applied commands.
    pub committed: Committed,
    logs: Logs,
    majority: Majority,
    /// The members that crash on their next vote.
    pub armed: Armed,
}

impl LedgerState {
    /// Records the result of a check. Only the first violation is kept.
    pub fn hold<T: Default>(&mut self, invariant: &str, outcome: Result<T, String>) -> T {
        outcome.unwrap_or_else(|detail| {
            self.note(format_args!("BROKEN {invariant}: {detail}"));
            self.broken.get_or_insert_with(|| format!("{invariant}: {detail}"));
            T::default()
        })
    }

    /// Adds an event to the trace.
    pub fn note(&mut self, event: std::fmt::Arguments<'_>) {
        self.trace.note(self.now_ms, event);
    }

    /// Records a crash: the member's log may lose its tail, and its state reverts to the last durable one.
    pub fn crashed(&mut self, member: usize) {
        self.logs.forgotten(member);
        self.committed.restarted(member);
    }

    fn voted(&mut self, member: usize, id: u64, vote: ObservedVote) {
        self.note(format_args!("m{member} votes {vote:?}"));
        self.armed.voted(member, vote.leads);
        if vote.leads {
            let led = self.leaders.leads(vote.term.0, vote.candidate);
            self.hold("one leader per term", led);
        }
        let abstained = self.silence.voted(member, id, vote);
        self.hold("a damaged member never votes", abstained);
    }

    fn appended(&mut self, member: usize, entry: ObservedEntry) {
        self.note(format_args!("m{member} takes {}.{} {:08x}", entry.term.0, entry.index.0, entry.digest));
        self.majority.appended(member, entry);
        let matched = self.logs.appended(member, entry);
        self.hold("log matching", matched);
        let abstained = self.silence.appended(member, entry.index.0);
        self.hold("a damaged member never votes", abstained);
        self.coverage.hit("entries appended");
    }

    fn applied(&mut self, member: usize, command: ObservedEntry) {
        self.note(format_args!("m{member} applies {}.{}", command.term.0, command.index.0));
        let same = self.committed.applied(member, command);
        self.hold("what is committed stays", same);
        let taken = self.majority.applied(member, command);
        self.hold("a majority takes what is committed", taken);
    }
}

impl Ledger {
    /// Creates an empty ledger for a cluster with `founders` initial members.
    pub fn new(founders: usize, loud: bool) -> Self {
        let books = LedgerState {
            now_ms: 0,
            trace: Trace::new(loud),
            coverage: Coverage::default(),
            broken: None,
            revisions: Revisions::default(),
            silence: BarredMembers::default(),
            hashes: Hashes::default(),
            leaders: Leaders::default(),
            committed: Committed::default(),
            logs: Logs::default(),
            majority: Majority::new(founders),
            armed: Armed::default(),
        };
        Self { books: Arc::new(Mutex::new(books)) }
    }

    /// Locks the recorded state.
    pub fn books(&self) -> MutexGuard<'_, LedgerState> {
        self.books.lock()
    }

    /// Simulated milliseconds since the start.
    pub fn now_ms(&self) -> u64 {
        self.books.lock().now_ms
    }

    /// Adds an event to the trace.
    pub fn note(&self, event: std::fmt::Arguments<'_>) {
        self.books.lock().note(event);
    }

    /// Records the changes that a member's in-process watch delivered for a revision.
    pub fn reported(&self, member: usize, revision: i64, changes: &[store_client::Change]) {
        let mut books = self.books.lock();
        let now = books.now_ms;
        let change = match changes {
            [change] => understood(change),
            _ => None,
        };
        let Some(change) = change else {
            let detail = format!("m{member} reports {} changes at revision {revision}", changes.len());
            return books.hold("one revision for each change", Err(detail));
        };
        let news = books.revisions.reported(member, change, now);
        if books.hold("one revision for each change", news) {
            books.note(format_args!("m{member} tells {change:?}"));
            books.coverage.hit("changes");
        }
    }
}

/// Converts a store change to the checkers' representation.
fn understood(change: &store_client::Change) -> Option<Change> {
    let key = number(&change.kv.key)?;
    let value = match change.kind {
        ChangeKind::Put => Some(value_number(&change.kv.value)?),
        ChangeKind::Delete => None,
    };
    Some(Change { revision: change.kv.mod_revision.0, key, value, before: None })
}

/// Returns a key's index. Workload keys come first, then leased keys.
pub fn number(key: &[u8]) -> Option<usize> {
    key_number(key).or_else(|| {
        let leased: usize = std::str::from_utf8(key).ok()?.strip_prefix(LEASED)?.parse().ok()?;
        Some(KEYS + leased)
    })
}

/// Records the Raft events of one member process.
pub struct RaftObserver {
    /// The ledger that receives the events.
    pub ledger: Ledger,
    /// The member's number.
    pub member: usize,
    /// The Raft member ID, once known.
    pub id: Arc<std::sync::atomic::AtomicU64>,
}

impl Observer for RaftObserver {
    fn voted(&self, vote: ObservedVote) {
        let id = self.id.load(std::sync::atomic::Ordering::Relaxed);
        self.ledger.books().voted(self.member, id, vote);
    }

    fn appended(&self, entry: ObservedEntry) {
        self.ledger.books().appended(self.member, entry);
    }

    fn truncated(&self, from: LogIndex) {
        let mut books = self.ledger.books();
        books.note(format_args!("m{} drops from {}", self.member, from.0));
        books.coverage.hit("logs truncated");
        books.logs.truncated(self.member, from.0);
        books.majority.truncated(self.member, from.0);
    }

    fn applied(&self, command: ObservedEntry) {
        self.ledger.books().applied(self.member, command);
    }
}
