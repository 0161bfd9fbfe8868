//! Lease deadlines on this member's clock. The equivalent of etcd's lessor.
//!
//! Leases and their attached keys are replicated state in [`mvcc`](crate::mvcc). Deadlines are local: each
//! member starts the TTL when it applies the grant or the last renewal. The leader proposes the expiration of
//! overdue leases. That command carries the leader's term and the last renewal that it saw, and has no effect
//! if leadership has changed or the lease was renewed. An election [extends](Deadlines::extend_all) every lease.
//!
//! Callers pass in the time. This module must not read a clock.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use parking_lot::Mutex;
use store_client::LeaseId;
use tokio::time::Instant;

use crate::engine::Reader;
use crate::limits::{LEASE_RESTART_MAX, LEASES_RESCHEDULED_MAX, LEASES_SPREAD_MIN, LEASES_SPREAD_PER_SECOND};
use crate::mvcc::Error;
use crate::mvcc::layout::{self, LeaseRecord};

/// The effect of a command on a lease.
#[derive(Clone, Copy, Debug)]
pub enum Event {
    /// The lease was granted or renewed.
    Renewed(LeaseId, LeaseRecord),
    /// The lease was revoked or expired.
    Ended(LeaseId),
}

/// Reads all stored leases in order.
pub fn read_all(reader: &dyn Reader) -> Result<Vec<(LeaseId, LeaseRecord)>, Error> {
    let (lower, upper) = layout::table(layout::LEASES);
    let mut cursor = reader.cursor(&lower, &upper);
    cursor.seek(&lower)?;
    let mut leases = Vec::new();
    while let Some((entry, record)) = cursor.entry() {
        leases.push((LeaseId(layout::lease_of(entry)?), LeaseRecord::decode(record)?));
        cursor.next()?;
    }
    Ok(leases)
}

/// The deadlines of all leases.
#[derive(Debug, Default)]
pub struct Deadlines {
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    leases: HashMap<LeaseId, Lease>,
    /// Scheduled expiration checks, ordered by time. Most leases are renewed before their check is due, and a
    /// renewal leaves the check in place to avoid reordering the set.
    checks: BTreeSet<(Instant, LeaseId)>,
    /// Leases that were reported as expired, for which an expiration command may be in flight. They cannot be
    /// renewed locally, only through the Raft log.
    ending: HashSet<LeaseId>,
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    record: LeaseRecord,
    deadline: Instant,
    /// The time of the next expiration check, at or before the deadline.
    check_at: Instant,
}

impl Table {
    fn set(&mut self, id: LeaseId, record: LeaseRecord, now: Instant) {
        self.set_deadline(id, record, deadline(record, now));
    }

    fn set_deadline(&mut self, id: LeaseId, record: LeaseRecord, deadline: Instant) {
        if let Some(lease) = self.leases.get_mut(&id)
            && lease.check_at <= deadline
        {
            (lease.record, lease.deadline) = (record, deadline);
            return;
        }
        self.remove(id);
        self.leases.insert(id, Lease { record, deadline, check_at: deadline });
        self.checks.insert((deadline, id));
    }

    fn remove(&mut self, id: LeaseId) {
        if let Some(lease) = self.leases.remove(&id) {
            self.checks.remove(&(lease.check_at, id));
        }
    }
}

impl Deadlines {
    /// Replaces all leases, starting each with its full TTL.
    pub fn replace(&self, leases: Vec<(LeaseId, LeaseRecord)>, now: Instant) {
        let mut table = self.table.lock();
        *table = Table { ending: std::mem::take(&mut table.ending), ..Table::default() };
        for (id, record) in leases {
            table.set(id, record, now);
        }
    }

    /// Updates the deadlines from applied lease events.
    pub fn apply(&self, events: &[Event], now: Instant) {
        if events.is_empty() {
            return;
        }
        let mut table = self.table.lock();
        for event in events {
            let (Event::Renewed(id, _) | Event::Ended(id)) = event;
            table.ending.remove(id);
            match event {
                Event::Renewed(id, record) => table.set(*id, *record, now),
                Event::Ended(id) => table.remove(*id),
            }
        }
    }

    /// Extends every lease after an election, because clients could not renew during the `outage` before it.
    ///
    /// A short lease restarts with its full TTL. A long one resumes with the time that it had left, but at
    /// least [`LEASE_RESTART_MAX`], so that it expires even if leaders change more often than its TTL. Both
    /// also get `grace` for their clients to reconnect.
    ///
    /// Leases with equal TTLs would then expire together, so large numbers of deadlines are spread out.
    pub fn extend_all(&self, now: Instant, outage: Duration, grace: Duration) {
        let mut table = self.table.lock();
        let extend = |(id, lease): (&LeaseId, &Lease)| {
            let resumed = (lease.deadline + outage).max(now + LEASE_RESTART_MAX);
            (resumed.min(deadline(lease.record, now)) + grace, *id, lease.record)
        };
        let mut leases: Vec<_> = table.leases.iter().map(extend).collect();
        if leases.len() >= LEASES_SPREAD_MIN {
            leases.sort_unstable_by_key(|(deadline, id, _)| (*deadline, *id));
            for at in LEASES_SPREAD_PER_SECOND..leases.len() {
                let earliest = leases[at - LEASES_SPREAD_PER_SECOND].0 + Duration::from_secs(1);
                leases[at].0 = leases[at].0.max(earliest);
            }
        }
        for (deadline, id, record) in leases {
            table.set_deadline(id, record, deadline);
        }
    }

    /// Whether any lease may expire at or before `instant`.
    pub(crate) fn may_be_due_by(&self, instant: Instant) -> bool {
        self.table.lock().checks.first().is_some_and(|(at, _)| *at <= instant)
    }

    /// Returns up to `max` expired leases, each with its last renewal index.
    ///
    /// Returns `None` if too many renewed leases had to be rescheduled, to avoid holding the lock for long.
    /// The caller should then yield and call again. This happens after startup, when all leases start their
    /// TTLs at the same time.
    pub fn due(&self, now: Instant, max: usize) -> Option<Vec<(LeaseId, u64)>> {
        let mut table = self.table.lock();
        let Table { leases, checks, ending } = &mut *table;
        let (mut due, mut renewed) = (Vec::new(), Vec::new());
        for (_, id) in checks.iter().take_while(|(at, _)| *at <= now) {
            match leases.get(id) {
                Some(lease) if lease.deadline <= now => due.push((*id, lease.record.renewed)),
                Some(_) => renewed.push(*id),
                None => {}
            }
            if due.len() == max || renewed.len() == LEASES_RESCHEDULED_MAX {
                break;
            }
        }
        let is_all = renewed.len() < LEASES_RESCHEDULED_MAX || due.len() == max;
        for id in renewed {
            if let Some(lease) = leases.get_mut(&id) {
                checks.remove(&(lease.check_at, id));
                lease.check_at = lease.deadline;
                checks.insert((lease.check_at, id));
            }
        }
        if !is_all {
            return None;
        }
        ending.extend(due.iter().map(|(id, _)| *id));
        Some(due)
    }

    /// Renews a lease on this member only, and returns its TTL in seconds. Returns `None` if the lease is
    /// unknown or overdue, in which case the renewal must go through the log.
    pub fn renew(&self, id: LeaseId, now: Instant) -> Option<i64> {
        let mut table = self.table.lock();
        let lease = *table.leases.get(&id)?;
        if lease.deadline <= now || table.ending.contains(&id) {
            return None;
        }
        table.set(id, lease.record, now);
        Some(lease.record.granted_ttl_s)
    }

    /// Sorts leases by their deadline; unknown ones come last.
    pub fn sort(&self, ids: &mut [LeaseId]) {
        let mut order = Vec::with_capacity(ids.len());
        // Lock per chunk to keep the hold time short.
        for some in ids.chunks(LEASES_RESCHEDULED_MAX) {
            let table = self.table.lock();
            let ends = |id: &LeaseId| table.leases.get(id).map(|lease| lease.deadline);
            order.extend(some.iter().map(|id| (ends(id), *id)));
        }
        order.sort_unstable_by_key(|(ends, id)| (ends.is_none(), *ends, *id));
        ids.iter_mut().zip(order).for_each(|(id, (_, next))| *id = next);
    }

    /// Returns the number of leases.
    pub fn count(&self) -> usize {
        self.table.lock().leases.len()
    }

    /// The remaining time to live of a lease, in whole seconds.
    pub fn left_s(&self, id: LeaseId, now: Instant) -> Option<i64> {
        let table = self.table.lock();
        let deadline = table.leases.get(&id)?.deadline;
        i64::try_from(deadline.saturating_duration_since(now).as_secs()).ok()
    }
}

fn deadline(record: LeaseRecord, now: Instant) -> Instant {
    let ttl = Duration::from_secs(u64::try_from(record.granted_ttl_s).unwrap_or(0));
    // A client may request a TTL of centuries, which could overflow `Instant`.
    now.checked_add(ttl).unwrap_or_else(|| now + Duration::from_secs(u64::from(u32::MAX)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(granted_ttl_s: i64, renewed: u64) -> LeaseRecord {
        LeaseRecord { granted_ttl_s, renewed }
    }

    #[test]
    fn leases_expire_in_order_unless_renewed_or_revoked() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let deadlines = Deadlines::default();
        deadlines.replace(vec![(LeaseId(1), record(10, 5)), (LeaseId(2), record(5, 6))], start);
        assert_eq!(deadlines.due(after(4), 9), Some(vec![]));
        assert_eq!(deadlines.due(after(10), 9), Some(vec![(LeaseId(2), 6), (LeaseId(1), 5)]));
        assert_eq!(deadlines.due(after(10), 1), Some(vec![(LeaseId(2), 6)]));
        deadlines.apply(&[Event::Renewed(LeaseId(2), record(5, 8))], after(9));
        assert_eq!(deadlines.due(after(10), 9), Some(vec![(LeaseId(1), 5)]));
        assert_eq!(deadlines.left_s(LeaseId(2), after(10)), Some(4));
        let mut all = [9, 2, 1].map(LeaseId);
        deadlines.sort(&mut all);
        assert_eq!(all, [1, 2, 9].map(LeaseId));
        deadlines.apply(&[Event::Ended(LeaseId(1))], after(10));
        deadlines.extend_all(after(20), Duration::ZERO, Duration::ZERO);
        assert_eq!(deadlines.due(after(24), 9), Some(vec![]));
        assert_eq!(deadlines.due(after(25), 9), Some(vec![(LeaseId(2), 8)]));
        assert_eq!(deadlines.left_s(LeaseId(1), after(20)), None);
    }

    #[test]
    fn an_election_restarts_short_leases_and_resumes_long_ones() {
        let (start, seconds) = (Instant::now(), Duration::from_secs);
        for (ttl_s, elected_s, outage_s, left_s) in [
            (10, 9, 2, 11),
            (3600, 1000, 2, 2603),
            (3600, 9000, 8000, 2601),
            (3600, 3599, 2, 61),
            (3600, 5, 100, 3601),
        ] {
            let (deadlines, now) = (Deadlines::default(), start + seconds(elected_s));
            deadlines.replace(vec![(LeaseId(1), record(ttl_s, 5))], start);
            deadlines.extend_all(now, seconds(outage_s), seconds(1));
            assert_eq!(
                deadlines.left_s(LeaseId(1), now),
                Some(left_s),
                "{ttl_s} s, elected at {elected_s} s"
            );
        }
    }

    #[test]
    fn an_election_spreads_the_deadlines_of_many_leases() {
        let start = Instant::now();
        for (count, expected) in
            [(999, [999, 999, 999]), (1000, [750, 1000, 1000]), (2000, [750, 1500, 2000])]
        {
            let deadlines = Deadlines::default();
            deadlines.replace((1..=count).map(|id| (LeaseId(id), record(10, 5))).collect(), start);
            deadlines.extend_all(start, Duration::ZERO, Duration::ZERO);
            let due_by = |seconds| {
                let due = || deadlines.due(start + Duration::from_secs(seconds), usize::MAX);
                due().or_else(due).unwrap().len()
            };
            assert_eq!([10, 11, 12].map(due_by), expected, "{count} leases");
        }
    }

    #[test]
    fn many_renewed_leases_do_not_hide_an_expired_one() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let deadlines = Deadlines::default();
        let count = 2 * i64::try_from(LEASES_RESCHEDULED_MAX).unwrap() + 1;
        deadlines.replace((1..=count).map(|id| (LeaseId(id), record(10, 5))).collect(), start);
        for id in 1..count {
            assert_eq!(deadlines.renew(LeaseId(id), after(5)), Some(10));
        }
        assert_eq!(deadlines.due(after(10), 9), None);
        assert_eq!(deadlines.due(after(10), 9), None);
        assert_eq!(deadlines.due(after(10), 9), Some(vec![(LeaseId(count), 5)]));
    }

    #[test]
    fn an_expiring_lease_is_not_renewed_locally() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let deadlines = Deadlines::default();
        deadlines.replace(vec![(LeaseId(1), record(10, 5)), (LeaseId(2), record(20, 6))], start);
        assert_eq!(deadlines.renew(LeaseId(1), after(5)), Some(10));
        assert_eq!(deadlines.renew(LeaseId(3), after(5)), None);
        assert_eq!(deadlines.due(after(14), 9), Some(vec![]));
        assert_eq!(deadlines.due(after(15), 9), Some(vec![(LeaseId(1), 5)]));
        // A lease reported as expired cannot be renewed locally, even with a timestamp from before its
        // deadline.
        assert_eq!(deadlines.renew(LeaseId(1), after(14)), None);
        assert_eq!(deadlines.renew(LeaseId(2), after(14)), Some(20));
        assert_eq!(deadlines.renew(LeaseId(2), after(34)), None);
        // Resetting the TTLs does not make the lease renewable, because its expiration command may still be
        // in the log.
        deadlines.extend_all(after(35), Duration::ZERO, Duration::ZERO);
        assert_eq!(deadlines.renew(LeaseId(1), after(36)), None);
        deadlines.apply(&[Event::Renewed(LeaseId(1), record(10, 7))], after(37));
        assert_eq!(deadlines.renew(LeaseId(1), after(38)), Some(10));
    }
}
