//! Decides which nodes are lost, and in which order their pods are evicted. Performs no I/O.
//!
//! The time since a heartbeat is measured on the monitor's own clock, which advances only while the
//! controller can receive heartbeats. Node clocks and controller stalls therefore have no effect.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use client::{neighbors::Neighbor, refs, timers};
use k8s_openapi::api::{coordination::v1::Lease, core::v1::Node};

use super::{
    health::{self, Heartbeat, Liveness},
    ring::{Member, Ring},
    taints::{self, Eviction},
    zones::{self, Disruption, Limiter, NodeCounts},
};
use crate::{NodeEviction, Options, limits};

/// A node and its Lease.
pub(super) type Observed<'a> = (&'a Node, Option<&'a Lease>);

/// The monitor's decision for one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Verdict {
    /// The heartbeat that the verdict is based on. A newer heartbeat invalidates it.
    pub(super) last_heartbeat: Heartbeat,
    pub(super) liveness: Liveness,
    pub(super) eviction: Eviction,
}

/// The result of one health check of all nodes.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// The verdicts for lost and unready nodes.
    pub(super) verdicts: BTreeMap<String, Verdict>,
    /// Nodes to request a heartbeat from. Report each sent request to [`Monitor::heartbeat_requested`].
    pub(super) requests: Vec<String>,
    /// Nodes that the controller probes itself, at most two. The results go to [`Monitor::record_probe`].
    pub(super) probes: Vec<Neighbor>,
    /// Node names and the neighbor lists to write to their Leases.
    pub(super) assignments: Vec<(String, String)>,
    /// Whether it is still undecided if some node is down. If so, the next health check should run soon.
    pub(super) is_in_doubt: bool,
}

/// Tracks node health, with one record per node and one rate limiter per zone.
pub(super) struct Monitor {
    grace: Duration,
    startup_grace: Duration,
    overdue: Duration,
    options: NodeEviction,
    clock: Duration,
    refilled: Duration,
    records: BTreeMap<String, Record>,
    limiters: BTreeMap<(String, String), Limiter>,
    is_halted: bool,
    /// When the first node recovered after all were lost.
    resumed: Option<Duration>,
}

struct Record {
    last_heartbeat: Heartbeat,
    heartbeat_at: Duration,
    liveness: Liveness,
    /// When a heartbeat was requested. Cleared once the node is no longer suspect.
    heartbeat_requested: Option<Duration>,
    turn: TaintQueueState,
    /// When the node's most recent late heartbeat arrived.
    late_at: Option<Duration>,
    /// Whether a controller probe has ever succeeded. If not, a firewall may be blocking probes.
    was_reached: bool,
    /// Whether a controller probe has failed since the last heartbeat.
    has_failed_probe: bool,
}

/// A node's state in the queue for the NoExecute taint.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TaintQueueState {
    None,
    WaitingSince(Duration),
    Granted,
}

/// Counts of total and lost nodes, for the cluster and per zone.
#[derive(Default)]
struct ClusterCounts<'a> {
    cluster: NodeCounts,
    zones: BTreeMap<(&'a str, &'a str), NodeCounts>,
}

impl Monitor {
    pub(super) fn new(options: &Options) -> Self {
        let grace = Duration::from_secs(options.node_grace_seconds);
        Self {
            grace,
            startup_grace: grace.max(Duration::from_secs(options.node_startup_grace_seconds)),
            overdue: (grace / 3).max(timers::NODE_OVERDUE).min(grace),
            options: options.node_eviction,
            clock: Duration::ZERO,
            refilled: Duration::ZERO,
            records: BTreeMap::new(),
            limiters: BTreeMap::new(),
            is_halted: false,
            resumed: None,
        }
    }

    /// Advances the clock by the time since the last check. `planned` is the intended interval.
    pub(super) fn advance(&mut self, planned: Duration, elapsed: Duration) {
        self.clock += elapsed.min(planned + limits::NODE_CHECK_DELAY_MAX);
        if elapsed >= planned + timers::NODE_CHECK_OUTAGE {
            for record in self.records.values_mut().filter(|record| record.liveness != Liveness::Silent) {
                (record.heartbeat_at, record.heartbeat_requested) = (self.clock, None);
            }
        }
    }

    /// Records a heartbeat request, which starts the node's response timeout.
    pub(super) fn heartbeat_requested(&mut self, node: &str) {
        if let Some(record) = self.records.get_mut(node) {
            record.heartbeat_requested = Some(self.clock);
        }
    }

    /// Records a probe result. Returns whether the node is newly suspected of being down.
    pub(super) fn record_probe(&mut self, node: &str, is_reached: bool) -> bool {
        let Some(record) = self.records.get_mut(node) else { return false };
        record.was_reached |= is_reached;
        record.has_failed_probe = record.was_reached && !is_reached;
        record.has_failed_probe
    }

    /// Checks all nodes, which must be sorted by name. `is_current` means that the cache is known to include
    /// the latest renewals. If it is false and any node is suspect, returns `None`.
    pub(super) fn step(&mut self, nodes: &[Observed<'_>], is_current: bool) -> Option<Plan> {
        if self.records.is_empty() && is_recovering(nodes) {
            self.resumed = Some(self.clock);
        }
        self.record_heartbeats(nodes);
        let members = nodes.iter().zip(self.records.values()).filter_map(|((node, lease), record)| {
            let is_member = record.liveness == Liveness::Alive && health::readiness(node) != "Unknown";
            Member::of(node, lease.filter(|_| is_member)?)
        });
        let ring = Ring::new(members.collect());
        let reported = ring.reported_unreachable();
        let mut suspects = ring.suspects(&reported);
        let mut probes = ring.lacking_observers();
        probes.retain(|node| {
            let (record, report) = (&self.records[&node.name], reported.get(node.name.as_str()).copied());
            suspects.extend(report.filter(|_| record.has_failed_probe));
            // Until a probe has reached the node for the first time, probe it once per heartbeat.
            if record.was_reached {
                report.is_some() && !record.has_failed_probe
            } else {
                record.heartbeat_at == self.clock
            }
        });
        if !suspects.is_empty() {
            let lost = self.count(nodes, |node, record| {
                self.is_failing(node, record) || reported.contains(refs::name(node))
            });
            for (node, _) in nodes {
                if lost.of(node).disruption(lost.cluster, &self.options) != Disruption::None {
                    suspects.remove(refs::name(*node));
                }
            }
        }
        let is_in_doubt = self.records.iter().any(|(name, record)| {
            let is_awaited = suspects.contains(name.as_str())
                && record.heartbeat_requested.is_none_or(|at| record.heartbeat_at <= at);
            is_awaited
                || record.liveness != Liveness::Silent && self.clock - record.heartbeat_at > self.overdue
        });
        if is_in_doubt && !is_current {
            return None;
        }
        let requests = self.mark_lost_nodes(nodes, &suspects);
        self.schedule_evictions(nodes);
        let assignments = ring.assignments().take(limits::NEIGHBOR_ASSIGNMENTS).collect();
        Some(Plan { verdicts: self.verdicts(nodes), requests, probes, assignments, is_in_doubt })
    }

    /// Records new heartbeats. Afterward, the records correspond to `nodes`, in the same order.
    fn record_heartbeats(&mut self, nodes: &[Observed<'_>]) {
        let (mut known, heartbeat_at, overdue) =
            (std::mem::take(&mut self.records), self.clock, self.overdue);
        let listened = nodes.iter().map(|(node, lease)| {
            let (name, last_heartbeat) = (refs::name(*node), Heartbeat::of(node, *lease));
            let new = Record {
                last_heartbeat,
                heartbeat_at,
                liveness: Liveness::Alive,
                heartbeat_requested: None,
                turn: TaintQueueState::None,
                late_at: None,
                was_reached: false,
                has_failed_probe: false,
            };
            match known.remove_entry(name) {
                Some((name, old)) if old.last_heartbeat == last_heartbeat => (name, old),
                Some((name, old)) => {
                    let is_late =
                        old.liveness == Liveness::Alive && heartbeat_at - old.heartbeat_at > overdue;
                    let late_at = if is_late { Some(heartbeat_at) } else { old.late_at };
                    (
                        name,
                        Record {
                            heartbeat_requested: old.heartbeat_requested,
                            turn: old.turn,
                            late_at,
                            was_reached: old.was_reached,
                            ..new
                        },
                    )
                }
                None => (name.to_owned(), new),
            }
        });
        self.records = listened.collect();
    }

    /// Marks lost nodes. Returns the nodes that are suspected of being down but must be asked for a heartbeat
    /// before they can be marked.
    fn mark_lost_nodes(&mut self, nodes: &[Observed<'_>], suspects: &BTreeSet<&str>) -> Vec<String> {
        let mut requests = Vec::new();
        let factor = if self.are_many_late() { limits::NODE_GRACE_FACTOR_WHEN_LATE } else { 1 };
        for ((node, _), (name, record)) in nodes.iter().zip(&mut self.records) {
            let silence = self.clock - record.heartbeat_at;
            let has_reported = health::condition(node, health::READY).is_some();
            let grace = if has_reported { self.grace } else { self.startup_grace };
            if record.liveness == Liveness::Silent || silence > grace * factor {
                record.liveness = Liveness::Silent;
            } else if suspects.contains(name.as_str()) {
                match record.heartbeat_requested {
                    Some(at)
                        if record.heartbeat_at <= at && self.clock - at >= timers::NODE_RESPONSE_TIMEOUT =>
                    {
                        record.liveness = Liveness::Unreachable;
                    }
                    // A node that answered a heartbeat request gets no further requests while it renews its
                    // Lease, even if its neighbors keep reporting it as unreachable.
                    Some(at) if record.heartbeat_at <= at || silence <= self.overdue => {}
                    Some(_) | None => requests.push(name.clone()),
                }
            } else {
                record.heartbeat_requested = None;
            }
        }
        requests
    }

    /// Returns whether many nodes renewed late within the last grace period. That indicates slow servers or a
    /// slow network, for example after a restart, so the missing heartbeats are probably just delayed.
    fn are_many_late(&self) -> bool {
        let is_late = |record: &&Record| record.late_at.is_some_and(|at| self.clock - at <= self.grace);
        let late = self.records.values().filter(is_late).count();
        late >= limits::NODES_LATE_MIN.max(self.records.len() * limits::NODES_LATE_PERCENT / 100)
    }

    /// Selects the nodes that get the NoExecute taint, longest waiting first, within their zone's rate limit.
    fn schedule_evictions(&mut self, nodes: &[Observed<'_>]) {
        let is_halted = self.count(nodes, |node, _| health::readiness(node) != "True").cluster.is_all_lost();
        if std::mem::replace(&mut self.is_halted, is_halted) && !is_halted {
            // All nodes were lost, and the first one has now recovered. Give the others a new grace period.
            self.resumed = Some(self.clock);
            for record in self.records.values_mut() {
                (record.heartbeat_at, record.liveness, record.heartbeat_requested) =
                    (self.clock, Liveness::Alive, None);
            }
        }
        let lost = self.count(nodes, |node, record| self.is_failing(node, record));
        let step = self.clock - std::mem::replace(&mut self.refilled, self.clock);
        self.limiters.retain(|(region, zone), _| lost.zones.contains_key(&(region.as_str(), zone.as_str())));
        for (&(region, zone), zone_counts) in &lost.zones {
            let limiter = self.limiters.entry((region.to_owned(), zone.to_owned())).or_default();
            limiter.refill(zone_counts.rate(lost.cluster, &self.options), step);
        }
        let mut waiting = Vec::new();
        let down_grace = (self.grace * timers::NODE_DOWN_GRACE_PERCENT / 100).max(self.overdue);
        let is_resuming = self.resumed.is_some_and(|at| self.clock - at <= self.grace);
        for ((node, _), record) in nodes.iter().zip(self.records.values_mut()) {
            let is_due = match health::condition(node, health::READY).map(|ready| ready.status.as_str()) {
                Some("True") => false,
                Some("False") => true,
                _ if record.liveness == Liveness::Silent => true,
                _ if health::is_confirmed_down(node) => self.clock - record.heartbeat_at > down_grace,
                Some(_) => !is_resuming,
                None => false,
            };
            record.turn = match record.turn {
                _ if !is_due || is_halted => TaintQueueState::None,
                _ if taints::is_evicting(node) => TaintQueueState::Granted,
                TaintQueueState::None => TaintQueueState::WaitingSince(self.clock),
                TaintQueueState::WaitingSince(_) | TaintQueueState::Granted => record.turn,
            };
            if let TaintQueueState::WaitingSince(since) = record.turn {
                waiting.push((since, zones::of(node), record));
            }
        }
        waiting.sort_by_key(|(since, ..)| *since);
        for (_, (region, zone), record) in waiting {
            if self.limiters.get_mut(&(region.to_owned(), zone.to_owned())).is_some_and(Limiter::take) {
                record.turn = TaintQueueState::Granted;
            }
        }
    }

    fn verdicts(&self, nodes: &[Observed<'_>]) -> BTreeMap<String, Verdict> {
        let verdicts = nodes.iter().zip(&self.records).filter_map(|((node, _), (name, record))| {
            let eviction = match record.turn {
                _ if self.is_halted => Eviction::Off,
                TaintQueueState::Granted => Eviction::On,
                TaintQueueState::None | TaintQueueState::WaitingSince(_) => Eviction::NoMore,
            };
            let verdict =
                Verdict { last_heartbeat: record.last_heartbeat, liveness: record.liveness, eviction };
            let is_well = record.liveness == Liveness::Alive && health::readiness(node) == "True";
            (!is_well).then(|| (name.clone(), verdict))
        });
        verdicts.collect()
    }

    /// Returns whether a node is unready or overdue. Nodes that fail together exceed the grace period at
    /// different times, so counting overdue nodes reveals a mass failure before the first eviction.
    fn is_failing(&self, node: &Node, record: &Record) -> bool {
        health::readiness(node) != "True" || self.clock - record.heartbeat_at > self.overdue
    }

    fn count<'a>(
        &self,
        nodes: &[Observed<'a>],
        is_lost: impl Fn(&Node, &Record) -> bool,
    ) -> ClusterCounts<'a> {
        let mut censuses = ClusterCounts::default();
        for (&(node, _), record) in nodes.iter().zip(self.records.values()) {
            let zone = censuses.zones.entry(zones::of(node)).or_default();
            if zones::is_counted(node) {
                let is_lost = is_lost(node, record);
                zone.add(is_lost);
                censuses.cluster.add(is_lost);
            }
        }
        censuses
    }
}

/// Returns whether no node has stayed ready since the first `Unknown` one was lost. A new leader infers from this
/// that all nodes may have been lost, and restarts the grace period that its predecessor was counting.
fn is_recovering(nodes: &[Observed<'_>]) -> bool {
    let since = |status: &'static str| {
        let counted = nodes.iter().filter(|(node, _)| zones::is_counted(node));
        let conditions = counted.filter_map(|(node, _)| health::condition(node, health::READY));
        let matching = conditions.filter(|ready| ready.status == status);
        matching.map(|ready| ready.last_transition_time.as_ref().map(|time| time.0)).min().flatten()
    };
    since("Unknown").zip(since("True")).is_some_and(|(lost, ready)| lost <= ready)
}

impl ClusterCounts<'_> {
    fn of(&self, node: &Node) -> NodeCounts {
        self.zones.get(&zones::of(node)).copied().unwrap_or_default()
    }
}
