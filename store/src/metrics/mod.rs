//! Counters and histograms of a member.
//!
//! To count something is one atomic addition. Whatever can be read elsewhere, like revisions and indexes, is not
//! counted, but read when Prometheus asks: see `http_endpoints::metrics` in [`service`](crate::service). No label has a
//! value that a client can choose, so the number of series is bounded.

pub mod calls;
pub(crate) mod process;
pub mod request_context;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use raft::metrics::{Histogram, Timed};
use store_client::{ChangeKind, OpResult, TxnResult};

use crate::clock::now_unix_ms;
use crate::mvcc::ChangeSet;
use crate::mvcc::gc::Step;
use crate::process::log_throttle::LogThrottle;

/// A number that only grows.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Counts one.
    pub fn one(&self) {
        self.more(1);
    }

    /// Counts several.
    pub fn more(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    /// The number.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The commands that have a histogram of their own, by their names in etcd.
pub const OPS: [&str; 7] = ["Put", "DeleteRange", "Txn", "Compaction", "LeaseGrant", "LeaseRevoke", "Alarm"];

/// What is counted of the state of a member.
#[derive(Debug)]
pub struct Metrics {
    /// How long it takes to write a batch to the database.
    pub commits: Timed,
    /// How long it takes to apply a batch of commands, until the last watcher is notified.
    pub applies: Timed,
    /// Batches that took longer than [`warn_apply`](Self::warn_apply_over) says.
    pub slow_applies: Counter,
    /// How long commands take, by [name](OPS): first those that were refused, then the others.
    pub ops: [[Histogram; 2]; OPS.len()],
    /// Ranges read.
    pub ranges: Counter,
    /// Changes that are puts.
    pub puts: Counter,
    /// Bytes of their keys and values.
    pub put_bytes: Counter,
    /// Changes that are deletes.
    pub deletes: Counter,
    /// Transactions of several operations.
    pub txns: Counter,
    /// Leases granted.
    pub leases_granted: Counter,
    /// Leases revoked by clients.
    pub leases_revoked: Counter,
    /// Renewals of leases.
    pub leases_renewed: Counter,
    /// Leases whose time was up.
    pub leases_expired: Counter,
    /// Changes sent to watchers.
    pub events: Counter,
    /// Removals of what was compacted, each from its first step to its last.
    pub scrubs: Histogram,
    /// Versions removed by them.
    pub scrubbed_versions: Counter,
    scrubbed_unix_ms: AtomicU64,
    /// How long the steps of the present removal have taken so far.
    scrubbing_ns: AtomicU64,
    warn_apply_ns: AtomicU64,
    slow_apply_said: LogThrottle,
}

impl Default for Metrics {
    fn default() -> Self {
        // As etcd has it.
        let first = Duration::from_millis(1);
        Self {
            commits: Timed::new(first),
            applies: Timed::new(first),
            slow_applies: Counter::default(),
            ops: std::array::from_fn(|_| std::array::from_fn(|_| Histogram::new(first / 10))),
            ranges: Counter::default(),
            puts: Counter::default(),
            put_bytes: Counter::default(),
            deletes: Counter::default(),
            txns: Counter::default(),
            leases_granted: Counter::default(),
            leases_revoked: Counter::default(),
            leases_renewed: Counter::default(),
            leases_expired: Counter::default(),
            events: Counter::default(),
            scrubs: Histogram::new(first * 100),
            scrubbed_versions: Counter::default(),
            scrubbed_unix_ms: AtomicU64::new(0),
            scrubbing_ns: AtomicU64::new(0),
            warn_apply_ns: AtomicU64::new(u64::MAX),
            slow_apply_said: LogThrottle::default(),
        }
    }
}

/// How many ranges a transaction has read.
pub(crate) fn ranges(result: &TxnResult) -> u64 {
    let count = |result: &OpResult| match result {
        OpResult::Range(_) => 1,
        OpResult::Txn(nested) => ranges(nested),
        OpResult::Put { .. } | OpResult::Delete { .. } => 0,
    };
    result.results.iter().map(count).sum()
}

impl Metrics {
    /// Has batches that take longer logged.
    pub fn warn_apply_over(&self, limit: Duration) {
        let limit = u64::try_from(limit.as_nanos()).unwrap_or(u64::MAX);
        self.warn_apply_ns.store(limit, Ordering::Relaxed);
    }

    /// A transaction that only reads was answered.
    pub fn read(&self, result: &TxnResult) {
        self.ranges.more(ranges(result));
        self.txns.more(u64::from(result.results.len() > 1));
    }

    /// A step of removing what was compacted is done.
    pub fn scrubbed(&self, step: &Step, took: Duration) {
        self.scrubbed_versions.more(step.versions);
        if step.written > 0 {
            let took_ns = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
            self.scrubbing_ns.fetch_add(took_ns, Ordering::Relaxed);
        }
        if !step.more {
            let took_ns = self.scrubbing_ns.swap(0, Ordering::Relaxed);
            // Nothing was to be done.
            if took_ns > 0 {
                self.scrubs.observe(Duration::from_nanos(took_ns));
                self.scrubbed_unix_ms.store(now_unix_ms(), Ordering::Relaxed);
            }
        }
    }

    /// When such a removal ended last, in milliseconds since 1970; 0 if none did.
    pub fn scrubbed_unix_ms(&self) -> u64 {
        self.scrubbed_unix_ms.load(Ordering::Relaxed)
    }

    /// Revisions were made.
    pub fn revised(&self, revised: &[std::sync::Arc<ChangeSet>]) {
        let (mut puts, mut put_bytes, mut deletes) = (0, 0, 0);
        for change in revised.iter().flat_map(|revised| &revised.changes) {
            match change.kind {
                ChangeKind::Put => {
                    puts += 1;
                    put_bytes += (change.kv.key.len() + change.kv.value.len()) as u64;
                }
                ChangeKind::Delete => deletes += 1,
            }
        }
        self.puts.more(puts);
        self.put_bytes.more(put_bytes);
        self.deletes.more(deletes);
    }

    /// A batch that began then is applied.
    pub fn applied(&self, begin: Instant, commands: usize, bytes: usize, revision: i64) {
        let took = self.applies.ends(begin);
        if took.as_nanos() < u128::from(self.warn_apply_ns.load(Ordering::Relaxed)) {
            return;
        }
        self.slow_applies.one();
        if let Some(left_out) = self.slow_apply_said.pass() {
            let commit_ms = self.commits.recent.within(begin, begin + took).as_millis();
            let took_ms = took.as_millis();
            tracing::warn!(took_ms, commit_ms, commands, bytes, revision, left_out, "applying took long");
        }
    }
}
