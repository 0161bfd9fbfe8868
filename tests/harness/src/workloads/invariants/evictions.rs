//! Unresponsive nodes are tainted for eviction no faster than upstream, and not at all when most nodes appear
//! lost.
//!
//! Watch events can be delayed, so each Node change has an earliest and a latest possible time. The check
//! assumes the timing most favorable to the node lifecycle controller.

use std::{collections::BTreeMap, time::Duration};

use super::{Verdict, require};
use crate::workloads::{
    limits,
    object::{Object, View},
};

const ZONE: &str = "topology.kubernetes.io/zone";

#[derive(Default)]
pub(crate) struct Evictions {
    zones: BTreeMap<String, Zone>,
}

#[derive(Default)]
struct Zone {
    /// The earliest time at which each eviction taint may have been applied.
    tainted: Vec<Duration>,
    /// When so many nodes of the zone were observed to be lost that evictions must halt.
    halted: Option<Duration>,
}

impl Evictions {
    /// Checks a taint that was applied between `earliest` and `now`.
    pub fn tainted(&mut self, node: &Object, earliest: Duration, now: Duration) -> Verdict {
        let zone = self.zones.entry(node.label(ZONE).to_owned()).or_default();
        zone.tainted.push(earliest);
        if let Some(since) = zone.halted.filter(|since| *since + limits::EVICTION_HALT_DELAY < earliest) {
            return Err(format!(
                "{node} was tainted, although most nodes have seemed lost since {since:.1?}"
            ));
        }
        zone.tainted.iter().rev().zip(1_u64..).try_for_each(|(first, count)| {
            let window = now.saturating_sub(*first);
            require(
                count <= limits::EVICTION_BURST + window.as_secs() / limits::EVICTION_PERIOD.as_secs(),
                || {
                    format!(
                        "{count} nodes of a zone were tainted within {window:.1?}, the last of them {node}"
                    )
                },
            )
        })
    }

    pub fn nodes_changed(&mut self, nodes: &View, now: Duration) {
        let mut counts: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
        for node in nodes.values() {
            let (all, lost) = counts.entry(node.label(ZONE)).or_default();
            *all += 1;
            *lost += usize::from(node.condition("Ready").is_none());
        }
        let is_all_lost = counts.values().all(|(all, lost)| all == lost);
        for (name, (all, lost)) in counts {
            let is_mostly_lost = lost > 2 && lost < all && lost * 100 >= all * 55;
            let must_halt = is_all_lost || is_mostly_lost && all <= limits::SMALL_ZONE_NODES_MAX;
            let zone = self.zones.entry(name.to_owned()).or_default();
            zone.halted = must_halt.then(|| zone.halted.unwrap_or(now));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::workloads::object::{example, view};

    /// Whether taints at the given (earliest, latest) seconds are valid when `lost` of ten nodes are lost.
    fn holds(lost: usize, taints: &[(u64, u64)]) -> bool {
        let node = |n: usize| {
            let ready = json!({"type": "Ready", "status": if n < lost { "Unknown" } else { "True" }});
            example(&n.to_string(), 1, json!({"status": {"conditions": [ready]}}))
        };
        let mut evictions = Evictions::default();
        evictions.nodes_changed(&view(&(0..10).map(node).collect::<Vec<_>>()), Duration::ZERO);
        taints.iter().all(|(earliest, latest)| {
            evictions.tainted(&node(0), Duration::from_secs(*earliest), Duration::from_secs(*latest)).is_ok()
        })
    }

    #[test]
    fn simultaneous_taints_are_detected_unless_the_watch_lagged() {
        assert!(!holds(4, &[(1, 2); 4]));
        assert!(holds(4, &[(1, 2), (11, 12), (21, 22), (31, 32)]));
        assert!(holds(4, &[(1, 40); 4]));
    }

    #[test]
    fn a_taint_while_most_nodes_are_lost_is_found() {
        assert_eq!([5, 6, 10].map(|lost| holds(lost, &[(30, 31)])), [true, false, false]);
        assert!(holds(6, &[(1, 31)]));
    }
}
