//! Deadlines for reacting to faults that the caller reports, and tracking of fault-free time.

use std::{collections::BTreeMap, time::Duration};

use super::Verdict;
use crate::workloads::{limits, object::Object};

/// A clock that pauses while any fault is active.
#[derive(Default)]
pub(crate) struct FaultFreeClock {
    faults: usize,
    /// When the number of active faults last changed, and this clock's reading at that time.
    changed: Option<(Duration, Duration)>,
}

impl FaultFreeClock {
    pub fn disturbed(&mut self, begins: bool, now: Duration) {
        self.changed = Some((now, self.elapsed(now)));
        self.faults = if begins { self.faults + 1 } else { self.faults.saturating_sub(1) };
    }

    pub fn elapsed(&self, now: Duration) -> Duration {
        let (at, shown) = self.changed.unwrap_or_default();
        if self.faults > 0 { shown } else { shown + now.saturating_sub(at) }
    }

    pub fn was_disturbed_since(&self, since: Duration) -> bool {
        self.faults > 0 || self.changed.is_some_and(|(at, _)| at + limits::AFTERMATH > since)
    }
}

/// Checks that a server partitioned from its peers closes its watches (invariant C7).
#[derive(Default)]
pub(crate) struct Isolation {
    /// When each partitioned server lost its peers.
    pub isolated: BTreeMap<usize, Duration>,
    /// When the watch on each server was opened.
    pub watching: BTreeMap<usize, Duration>,
}

impl Isolation {
    pub fn verify(&mut self, now: Duration) -> Verdict {
        let is_overdue = |(server, since): &(&usize, &Duration)| {
            self.watching
                .get(*server)
                .is_some_and(|opened| *opened.max(*since) + limits::ISOLATED_WATCH_MAX < now)
        };
        let Some((&server, &since)) = self.isolated.iter().find(is_overdue) else { return Ok(()) };
        self.isolated.remove(&server);
        Err(format!(
            "server {server} has been cut off from its peers since {since:.1?}, and its watch is still open"
        ))
    }
}

/// A node that has been dead for [`limits::DEAD_ENDPOINTS_MAX`] has no ready endpoint.
pub(crate) fn verify_dead_node(node: &str, slices: &[Object]) -> Verdict {
    let has_it = |slice: &&Object| slice.ready_endpoints().any(|endpoint| endpoint.node_name == node);
    slices.iter().find(has_it).map_or(Ok(()), |slice| {
        Err(format!(
            "{slice} has a ready endpoint on {node}, {:?} after the node failed",
            limits::DEAD_ENDPOINTS_MAX
        ))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::workloads::object::example;

    const fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn calm_time_leaves_out_faults_that_overlap() {
        let mut calm = FaultFreeClock::default();
        assert!(!calm.was_disturbed_since(at(0)));
        for (begins, second) in [(true, 10), (true, 20), (false, 30), (false, 40)] {
            calm.disturbed(begins, at(second));
        }
        assert_eq!(calm.elapsed(at(45)), at(15));
        assert_eq!([50, 100].map(|second| calm.was_disturbed_since(at(second))), [true, false]);
    }

    #[test]
    fn a_watch_that_stays_open_on_an_isolated_server_is_found() {
        let mut isolation =
            Isolation { isolated: [(1, at(10))].into(), watching: [(0, at(0)), (1, at(30))].into() };
        assert!(isolation.verify(at(40)).is_ok());
        assert!(isolation.verify(at(60)).is_err());
    }

    #[test]
    fn a_ready_endpoint_on_a_dead_node_is_found() {
        let endpoints = json!([{"nodeName": "a", "conditions": {"ready": true}}, {"nodeName": "b"}]);
        let slices = [example("slice", 1, json!({"endpoints": endpoints}))];
        assert!(verify_dead_node("a", &slices).is_err());
        assert!(verify_dead_node("b", &slices).is_ok());
    }
}
