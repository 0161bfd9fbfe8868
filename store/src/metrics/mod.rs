//! Counters and histograms of a member.
//!
//! An increment costs one atomic addition. Values that are available elsewhere, such as revisions and
//! indexes, are read at scrape time; see `http_endpoints::metrics` in [`service`](crate::service). Clients
//! control no label values, so cardinality is bounded.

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

/// A monotonic counter.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Increments the counter by one.
    pub fn inc(&self) {
        self.inc_by(1);
    }

    /// Increments the counter by `count`.
    pub fn inc_by(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    /// Returns the current value.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The etcd names of the commands that have their own histograms.
pub const OPS: [&str; 7] = ["Put", "DeleteRange", "Txn", "Compaction", "LeaseGrant", "LeaseRevoke", "Alarm"];

/// The metrics of a member's state machine.
#[derive(Debug)]
pub struct Metrics {
    /// How long it takes to write a batch to the database.
    pub commits: Timed,
    /// How long it takes to apply a batch of commands, until the last watcher is notified.
    pub applies: Timed,
    /// Batches that exceeded the [warning threshold](Self::set_slow_apply_threshold).
    pub slow_applies: Counter,
    /// Command durations by [name](OPS), as (rejected, successful).
    pub ops: [[Histogram; 2]; OPS.len()],
    /// Ranges read.
    pub ranges: Counter,
    /// Keys written.
    pub puts: Counter,
    /// Bytes of keys and values written.
    pub put_bytes: Counter,
    /// Keys deleted.
    pub deletes: Counter,
    /// Transactions with more than one operation.
    pub txns: Counter,
    /// Leases granted.
    pub leases_granted: Counter,
    /// Leases revoked by clients.
    pub leases_revoked: Counter,
    /// Leases renewed.
    pub leases_renewed: Counter,
    /// Leases expired.
    pub leases_expired: Counter,
    /// Changes sent to watchers.
    pub events: Counter,
    /// Duration of garbage collection runs, summed over their steps.
    pub scrubs: Histogram,
    /// Versions removed by garbage collection.
    pub scrubbed_versions: Counter,
    scrubbed_unix_ms: AtomicU64,
    /// Time spent so far in the current garbage collection run.
    scrubbing_ns: AtomicU64,
    warn_apply_ns: AtomicU64,
    slow_apply_log: LogThrottle,
}

impl Default for Metrics {
    fn default() -> Self {
        // The first bucket matches etcd's.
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
            slow_apply_log: LogThrottle::default(),
        }
    }
}

/// Counts the range reads in a transaction result.
pub(crate) fn ranges(result: &TxnResult) -> u64 {
    let count = |result: &OpResult| match result {
        OpResult::Range(_) => 1,
        OpResult::Txn(nested) => ranges(nested),
        OpResult::Put { .. } | OpResult::Delete { .. } => 0,
    };
    result.results.iter().map(count).sum()
}

impl Metrics {
    /// Sets the duration above which applying a batch logs a warning.
    pub fn set_slow_apply_threshold(&self, limit: Duration) {
        let limit = u64::try_from(limit.as_nanos()).unwrap_or(u64::MAX);
        self.warn_apply_ns.store(limit, Ordering::Relaxed);
    }

    /// Records a read-only transaction.
    pub fn read(&self, result: &TxnResult) {
        self.ranges.inc_by(ranges(result));
        self.txns.inc_by(u64::from(result.results.len() > 1));
    }

    /// Records a garbage collection step.
    pub fn record_gc_step(&self, step: &Step, took: Duration) {
        self.scrubbed_versions.inc_by(step.versions);
        if step.written > 0 {
            let took_ns = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
            self.scrubbing_ns.fetch_add(took_ns, Ordering::Relaxed);
        }
        if !step.more {
            let took_ns = self.scrubbing_ns.swap(0, Ordering::Relaxed);
            // Skip runs that removed nothing.
            if took_ns > 0 {
                self.scrubs.observe(Duration::from_nanos(took_ns));
                self.scrubbed_unix_ms.store(now_unix_ms(), Ordering::Relaxed);
            }
        }
    }

    /// Returns the end time of the last garbage collection run in Unix milliseconds, or 0 if there was none.
    pub fn scrubbed_unix_ms(&self) -> u64 {
        self.scrubbed_unix_ms.load(Ordering::Relaxed)
    }

    /// Counts the puts and deletes of new revisions.
    pub fn count_changes(&self, revised: &[std::sync::Arc<ChangeSet>]) {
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
        self.puts.inc_by(puts);
        self.put_bytes.inc_by(put_bytes);
        self.deletes.inc_by(deletes);
    }

    /// Records an applied batch that started at `begin`, and logs a warning if it was slow.
    pub fn applied(&self, begin: Instant, commands: usize, bytes: usize, revision: i64) {
        let took = self.applies.ends(begin);
        if took.as_nanos() < u128::from(self.warn_apply_ns.load(Ordering::Relaxed)) {
            return;
        }
        self.slow_applies.inc();
        if let Some(left_out) = self.slow_apply_log.pass() {
            let commit_ms = self.commits.recent.within(begin, begin + took).as_millis();
            let took_ms = took.as_millis();
            tracing::warn!(
                took_ms,
                commit_ms,
                commands,
                bytes,
                revision,
                left_out,
                "applying a batch took too long"
            );
        }
    }
}
