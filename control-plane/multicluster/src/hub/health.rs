//! Derives member health from when the hub observes Lease changes. Member clocks are not trusted.
//!
//! Missing Lease renewals may be the hub's fault. The hub therefore marks no member as unhealthy in three
//! cases: just after startup, while its own Lease is stale, and for a limited time after most members stop
//! renewing together.

use std::collections::BTreeMap;

use jiff::Timestamp;
use tokio::time::Instant;

use crate::limits::{HEALTH_GRACE, HEALTH_HOLD_MAX, HEALTH_QUIET, HEALTH_RECOVERY};

/// A snapshot of one member.
pub(super) struct Observation {
    pub(super) name: String,
    /// The `renewTime` of the member's Lease.
    pub(super) renewed: Option<Timestamp>,
    /// The health currently recorded in the member's profile.
    pub(super) is_healthy: bool,
}

struct Record {
    renewed: Option<Timestamp>,
    /// When the value of `renewed` was first observed.
    since: Instant,
    /// Whether the Lease was renewed during this leadership term. A new leader cannot tell the age of an
    /// existing Lease.
    has_changed: bool,
}

pub(super) struct Health {
    hub: String,
    records: BTreeMap<String, Record>,
    /// The last time that the hub started, stalled or appeared to be isolated.
    doubted: Instant,
    /// The time at which most members stopped renewing their Leases. It is cleared only after the recovery
    /// period. Otherwise, a member that renews intermittently could keep resetting it, and a failed member
    /// would never be marked unhealthy.
    isolated: Option<Instant>,
}

impl Health {
    pub(super) fn new(hub: &str, now: Instant) -> Self {
        Self { hub: hub.to_owned(), records: BTreeMap::new(), doubted: now, isolated: None }
    }

    /// Whether each member is healthy, in the order given.
    pub(super) fn step(&mut self, members: &[Observation], now: Instant) -> Vec<bool> {
        let is_quiet = |record: &Record| now - record.since >= HEALTH_QUIET;
        // Check before recording new renewals: after a process stall, the hub's own renewal may arrive first.
        let has_stalled = self.records.get(&self.hub).is_some_and(is_quiet);
        self.records.retain(|name, _| members.iter().any(|member| member.name == *name));
        for Observation { name, renewed, .. } in members {
            let first = Record { renewed: *renewed, since: now, has_changed: false };
            let record = self.records.entry(name.clone()).or_insert(first);
            if record.renewed != *renewed {
                *record = Record { renewed: *renewed, since: now, has_changed: true };
            }
        }
        let quiet = members.iter().filter(|one| one.is_healthy && is_quiet(&self.records[&one.name])).count();
        let is_isolated = quiet * 2 > members.len();
        let is_held = is_isolated && now - *self.isolated.get_or_insert(now) < HEALTH_HOLD_MAX;
        if has_stalled || is_held {
            self.doubted = now;
        }
        let is_sure = now - self.doubted >= HEALTH_RECOVERY;
        if is_sure && !is_isolated {
            self.isolated = None;
        }
        let verdict = |member: &Observation| {
            let record = &self.records[&member.name];
            match now - record.since < HEALTH_GRACE {
                true => member.is_healthy || record.has_changed,
                false => member.is_healthy && !is_sure,
            }
        };
        members.iter().map(verdict).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Simulates 500 seconds of a cluster set with hub `a`, and returns the health changes. `silences` gives
    /// the range of seconds during which each member does not renew its Lease.
    fn changes(silences: &[(&str, std::ops::Range<u64>)], is_healthy: bool) -> Vec<String> {
        let start = Instant::now();
        let (mut health, mut changes) = (Health::new("a", start), Vec::new());
        let observation =
            |(name, _): &(&str, _)| Observation { name: (*name).to_owned(), renewed: None, is_healthy };
        let mut members: Vec<Observation> = silences.iter().map(observation).collect();
        for second in 0..500_u64 {
            for (member, (_, silence)) in members.iter_mut().zip(silences) {
                if !silence.contains(&second) {
                    member.renewed = Timestamp::from_second(second.try_into().unwrap()).ok();
                }
            }
            let verdicts = health.step(&members, start + Duration::from_secs(second));
            for (member, verdict) in members.iter_mut().zip(verdicts) {
                if std::mem::replace(&mut member.is_healthy, verdict) != verdict {
                    changes.push(format!("{second} {} {verdict}", member.name));
                }
            }
        }
        changes
    }

    #[test]
    fn a_silent_member_is_unhealthy_until_it_renews() {
        assert_eq!(
            changes(&[("a", 0..0), ("b", 0..0), ("c", 101..200)], true),
            ["115 c false", "200 c true"]
        );
        assert_eq!(changes(&[("a", 0..0), ("b", 101..200)], true), ["115 b false", "200 b true"]);
    }

    #[test]
    fn unrenewed_lease_does_not_restore_health() {
        assert_eq!(changes(&[("a", 0..0), ("b", 1..500)], false), ["1 a true"]);
    }

    #[test]
    fn members_have_time_to_reconnect_to_a_hub_that_has_started_or_stalled() {
        assert!(changes(&[("a", 0..0), ("b", 0..19)], true).is_empty());
        assert!(changes(&[("a", 100..200), ("b", 100..215)], true).is_empty());
        assert_eq!(changes(&[("a", 0..0), ("b", 0..500)], true), ["20 b false"]);
    }

    #[test]
    fn a_partitioned_hub_suspects_itself_for_a_limited_time() {
        assert!(changes(&[("a", 0..0), ("b", 100..300), ("c", 103..315)], true).is_empty());
        let lost = changes(&[("a", 0..0), ("b", 101..500), ("c", 101..500)], true);
        assert_eq!(lost, ["428 b false", "428 c false"]);
    }

    #[test]
    fn a_member_that_renews_now_and_then_cannot_keep_a_lost_one_healthy() {
        let start = Instant::now();
        let mut health = Health::new("a", start);
        let is_lost = |second: &u64| {
            let members = [("a", *second), ("b", second / 12), ("c", 0)].map(|(name, renewal)| Observation {
                name: name.to_owned(),
                renewed: Timestamp::from_second(renewal.try_into().unwrap()).ok(),
                is_healthy: true,
            });
            !health.step(&members, start + Duration::from_secs(*second))[2]
        };
        assert_eq!((0..1_000_u64).find(is_lost), Some(319));
    }
}
