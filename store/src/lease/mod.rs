//! The deadlines of leases, by this member's clock: what etcd calls the lessor.
//!
//! Which leases exist, and which keys are attached to them, is replicated state in [`mvcc`](crate::mvcc). Deadlines are
//! not: every member counts the time to live from when it applied the grant or the last renewal. The leader proposes to
//! end the leases that are due. Its command names the leader's term and the last renewal that it knew, and has no
//! effect if another member leads by then or the lease was renewed. A new leader gives every lease its full time to
//! live again.
//!
//! This module is given the time. It must not read a clock.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use parking_lot::Mutex;
use store_client::LeaseId;
use tokio::time::Instant;

use crate::engine::Reader;
use crate::limits::LEASES_PUT_BACK_MAX;
use crate::mvcc::Error;
use crate::mvcc::layout::{self, LeaseRecord};

/// What a command did to a lease.
#[derive(Clone, Copy, Debug)]
pub enum Event {
    /// It was granted or renewed.
    Renewed(LeaseId, LeaseRecord),
    /// It was revoked or has expired.
    Ended(LeaseId),
}

/// All leases of the state, in order.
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
    /// When each lease is to be checked. Most are renewed before that, and a renewal does not change this order.
    checks: BTreeSet<(Instant, LeaseId)>,
    /// Leases that were returned as due, so that a command may end them at any moment. Only a command can renew them.
    ending: HashSet<LeaseId>,
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    record: LeaseRecord,
    deadline: Instant,
    /// When it is to be checked: at the deadline or before.
    check_at: Instant,
}

impl Table {
    fn set(&mut self, id: LeaseId, record: LeaseRecord, now: Instant) {
        let deadline = deadline(record, now);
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
    /// Replaces all leases; each has its full time to live.
    pub fn replace(&self, leases: Vec<(LeaseId, LeaseRecord)>, now: Instant) {
        let mut table = self.table.lock();
        *table = Table { ending: std::mem::take(&mut table.ending), ..Table::default() };
        for (id, record) in leases {
            table.set(id, record, now);
        }
    }

    /// Applies what commands did to leases.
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

    /// Gives every lease its full time to live again. A new leader does this, because renewals may have been lost with
    /// the old one.
    pub fn extend_all(&self, now: Instant) {
        let mut table = self.table.lock();
        let leases: Vec<_> = table.leases.iter().map(|(id, lease)| (*id, lease.record)).collect();
        leases.into_iter().for_each(|(id, record)| table.set(id, record, now));
    }

    /// Whether a lease may be due at or before this instant.
    pub(crate) fn may_be_due_by(&self, instant: Instant) -> bool {
        self.table.lock().checks.first().is_some_and(|(at, _)| *at <= instant)
    }

    /// Leases that are due, at most `max`, each with its last renewal. `None` means that many checks were of renewed
    /// leases: call again, after others could use the table. This happens after a start, when all leases were given
    /// their time to live at once.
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
            if due.len() == max || renewed.len() == LEASES_PUT_BACK_MAX {
                break;
            }
        }
        let is_all = renewed.len() < LEASES_PUT_BACK_MAX || due.len() == max;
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

    /// Renews a lease without a command, for a member that is the whole cluster; returns the time to live in seconds.
    /// `None` if the lease is unknown or was due: then only a command can tell whether it ended before.
    pub fn renew(&self, id: LeaseId, now: Instant) -> Option<i64> {
        let mut table = self.table.lock();
        let Table { leases, ending, .. } = &mut *table;
        let lease = leases.get_mut(&id)?;
        if lease.deadline <= now || ending.contains(&id) {
            return None;
        }
        lease.deadline = deadline(lease.record, now);
        Some(lease.record.granted_ttl_s)
    }

    /// Sorts leases by their deadline; unknown ones come last.
    pub fn sort(&self, ids: &mut [LeaseId]) {
        let mut order = Vec::with_capacity(ids.len());
        // The table is locked for a part of them at a time, because others need it.
        for some in ids.chunks(LEASES_PUT_BACK_MAX) {
            let table = self.table.lock();
            let ends = |id: &LeaseId| table.leases.get(id).map(|lease| lease.deadline);
            order.extend(some.iter().map(|id| (ends(id), *id)));
        }
        order.sort_unstable_by_key(|(ends, id)| (ends.is_none(), *ends, *id));
        ids.iter_mut().zip(order).for_each(|(id, (_, next))| *id = next);
    }

    /// How many leases there are.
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
    // A client may ask for centuries, and `Instant` may not reach that far.
    now.checked_add(ttl).unwrap_or_else(|| now + Duration::from_secs(u64::from(u32::MAX)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(granted_ttl_s: i64, renewed: u64) -> LeaseRecord {
        LeaseRecord { granted_ttl_s, renewed }
    }

    #[test]
    fn leases_are_due_in_order_until_renewed_or_ended() {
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
        deadlines.extend_all(after(20));
        assert_eq!(deadlines.due(after(24), 9), Some(vec![]));
        assert_eq!(deadlines.due(after(25), 9), Some(vec![(LeaseId(2), 8)]));
        assert_eq!(deadlines.left_s(LeaseId(1), after(20)), None);
    }

    #[test]
    fn checks_of_many_renewed_leases_hide_none_that_is_due() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let deadlines = Deadlines::default();
        let count = 2 * i64::try_from(LEASES_PUT_BACK_MAX).unwrap() + 1;
        deadlines.replace((1..=count).map(|id| (LeaseId(id), record(10, 5))).collect(), start);
        for id in 1..count {
            assert_eq!(deadlines.renew(LeaseId(id), after(5)), Some(10));
        }
        assert_eq!(deadlines.due(after(10), 9), None);
        assert_eq!(deadlines.due(after(10), 9), None);
        assert_eq!(deadlines.due(after(10), 9), Some(vec![(LeaseId(count), 5)]));
    }

    #[test]
    fn a_lease_that_a_command_may_end_is_not_renewed_without_one() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let deadlines = Deadlines::default();
        deadlines.replace(vec![(LeaseId(1), record(10, 5)), (LeaseId(2), record(20, 6))], start);
        assert_eq!(deadlines.renew(LeaseId(1), after(5)), Some(10));
        assert_eq!(deadlines.renew(LeaseId(3), after(5)), None);
        assert_eq!(deadlines.due(after(14), 9), Some(vec![]));
        assert_eq!(deadlines.due(after(15), 9), Some(vec![(LeaseId(1), 5)]));
        // The clock may have been read before the lease was due.
        assert_eq!(deadlines.renew(LeaseId(1), after(14)), None);
        assert_eq!(deadlines.renew(LeaseId(2), after(14)), Some(20));
        assert_eq!(deadlines.renew(LeaseId(2), after(34)), None);
        // The command that ends it may still be in the log.
        deadlines.extend_all(after(35));
        assert_eq!(deadlines.renew(LeaseId(1), after(36)), None);
        deadlines.apply(&[Event::Renewed(LeaseId(1), record(10, 7))], after(37));
        assert_eq!(deadlines.renew(LeaseId(1), after(38)), Some(10));
    }
}
