//! Decides which nodes are lost, and whose turn it is to be emptied. Pure.
//!
//! Silence is measured on the monitor's own clock. It advances only while the controller is able to hear the nodes, so neither
//! the clocks of nodes nor a pause of the controller matter.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use api::known_bugs::{self, Bug};
use client::{neighbors::Neighbor, refs};
use k8s_openapi::api::{coordination::v1::Lease, core::v1::Node};

use super::{
    health::{self, Liveness, Signs},
    ring::{Member, Ring},
    taints::{self, Eviction},
    zones::{self, Census, Disruption, Limiter},
};
use crate::{NodeEviction, Options, limits};

/// A node and its Lease.
pub(super) type Observed<'a> = (&'a Node, Option<&'a Lease>);

/// What is to be done to one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Verdict {
    /// What it rests on. It is void once the node shows other signs.
    pub(super) signs: Signs,
    pub(super) liveness: Liveness,
    pub(super) eviction: Eviction,
}

/// The outcome of one look at all nodes.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Only of the nodes that are lost or not ready.
    pub(super) verdicts: BTreeMap<String, Verdict>,
    /// Nodes to ask for a heartbeat. [`Monitor::asked`] is told of each that was.
    pub(super) requests: Vec<String>,
    /// Nodes that the controller probes itself, at most two. The results go to [`Monitor::probed`].
    pub(super) probes: Vec<Neighbor>,
    /// Nodes whose Leases get these neighbors.
    pub(super) assignments: Vec<(String, String)>,
    /// Whether a node is about to be judged, so that the next look is soon.
    pub(super) is_in_doubt: bool,
}

/// Remembers what each node last showed. One record for each node, one limiter for each zone.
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
}

struct Record {
    signs: Signs,
    heard: Duration,
    liveness: Liveness,
    /// When it was asked for a heartbeat, as long as it is a suspect.
    asked: Option<Duration>,
    turn: Turn,
    /// When it was last heard after it had been overdue.
    late_at: Option<Duration>,
    /// Whether a probe of the controller has ever succeeded. Otherwise a firewall may be in the way.
    was_reached: bool,
    /// Whether such a probe has failed since the last heartbeat.
    has_failed_probe: bool,
}

/// Where a node is in the queue for the NoExecute taint.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Turn {
    None,
    WaitingSince(Duration),
    Granted,
}

/// Counts of nodes, by some measure of being lost.
#[derive(Default)]
struct Censuses<'a> {
    cluster: Census,
    zones: BTreeMap<(&'a str, &'a str), Census>,
}

impl Monitor {
    pub(super) fn new(options: &Options) -> Self {
        let grace = Duration::from_secs(options.node_grace_seconds);
        Self {
            grace,
            startup_grace: grace.max(Duration::from_secs(options.node_startup_grace_seconds)),
            overdue: (grace / 3).max(limits::NODE_OVERDUE).min(grace),
            options: options.node_eviction,
            clock: Duration::ZERO,
            refilled: Duration::ZERO,
            records: BTreeMap::new(),
            limiters: BTreeMap::new(),
            is_halted: false,
        }
    }

    /// Counts the time since the last look, of which `planned` was meant to pass.
    pub(super) fn advance(&mut self, planned: Duration, elapsed: Duration) {
        self.clock += elapsed.min(planned + limits::NODE_LOOK_LATE);
        if elapsed >= planned + limits::NODE_LOOK_OUTAGE {
            for record in self.records.values_mut().filter(|record| record.liveness != Liveness::Silent) {
                (record.heard, record.asked) = (self.clock, None);
            }
        }
    }

    /// Starts the time in which a node has to answer.
    pub(super) fn asked(&mut self, node: &str) {
        if let Some(record) = self.records.get_mut(node) {
            record.asked = Some(self.clock);
        }
    }

    /// Records the result of a probe. Returns whether the node has become a suspect.
    pub(super) fn probed(&mut self, node: &str, is_reached: bool) -> bool {
        let Some(record) = self.records.get_mut(node) else { return false };
        record.was_reached |= is_reached;
        record.has_failed_probe = record.was_reached && !is_reached;
        record.has_failed_probe
    }

    /// Looks at all nodes, which come in the order of their names. `is_current` says that a renewal made just before would be among
    /// them. Without that, there is no plan while a node is in doubt.
    pub(super) fn step(&mut self, nodes: &[Observed<'_>], is_current: bool) -> Option<Plan> {
        self.listen(nodes);
        let members = nodes.iter().zip(self.records.values()).filter_map(|((node, lease), record)| {
            let is_member = record.liveness == Liveness::Alive && health::readiness(node) != "Unknown";
            Member::of(node, lease.filter(|_| is_member)?)
        });
        let ring = Ring::new(members.collect());
        let reported = if known_bugs::is_on(Bug::K7) { BTreeSet::new() } else { ring.reported() };
        let mut suspects = ring.suspects(&reported);
        let mut probes = ring.lacking_observers();
        probes.retain(|node| {
            let (record, report) = (&self.records[&node.name], reported.get(node.name.as_str()).copied());
            suspects.extend(report.filter(|_| record.has_failed_probe));
            // Until the first success, try once per heartbeat.
            if record.was_reached {
                report.is_some() && !record.has_failed_probe
            } else {
                record.heard == self.clock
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
            let is_awaited =
                suspects.contains(name.as_str()) && record.asked.is_none_or(|at| record.heard <= at);
            is_awaited || record.liveness != Liveness::Silent && self.clock - record.heard > self.overdue
        });
        if is_in_doubt && !is_current {
            return None;
        }
        let requests = self.judge(nodes, &suspects);
        self.take_turns(nodes);
        let assignments = ring.assignments().take(limits::NEIGHBOR_ASSIGNMENTS).collect();
        Some(Plan { verdicts: self.verdicts(nodes), requests, probes, assignments, is_in_doubt })
    }

    /// Notes signs of life. Afterwards the records are those of `nodes`, in the same order.
    fn listen(&mut self, nodes: &[Observed<'_>]) {
        let (mut known, heard, overdue) = (std::mem::take(&mut self.records), self.clock, self.overdue);
        let listened = nodes.iter().map(|(node, lease)| {
            let (name, signs) = (refs::name(*node), Signs::of(node, *lease));
            let new = Record {
                signs,
                heard,
                liveness: Liveness::Alive,
                asked: None,
                turn: Turn::None,
                late_at: None,
                was_reached: false,
                has_failed_probe: false,
            };
            match known.remove_entry(name) {
                Some((name, old)) if old.signs == signs => (name, old),
                Some((name, old)) => {
                    let is_late = old.liveness == Liveness::Alive && heard - old.heard > overdue;
                    let late_at = if is_late { Some(heard) } else { old.late_at };
                    (
                        name,
                        Record {
                            asked: old.asked,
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

    /// Finds the nodes that are lost. Returns those that must first be asked for a heartbeat.
    fn judge(&mut self, nodes: &[Observed<'_>], suspects: &BTreeSet<&str>) -> Vec<String> {
        let mut requests = Vec::new();
        let factor = if self.are_many_late() { limits::NODE_GRACE_FACTOR_WHEN_LATE } else { 1 };
        for ((node, _), (name, record)) in nodes.iter().zip(&mut self.records) {
            let silence = self.clock - record.heard;
            let has_reported = health::condition(node, health::READY).is_some();
            let grace = if has_reported { self.grace } else { self.startup_grace };
            if record.liveness == Liveness::Silent || silence > grace * factor {
                record.liveness = Liveness::Silent;
            } else if suspects.contains(name.as_str()) {
                match record.asked {
                    Some(at) if record.heard <= at && self.clock - at >= limits::NODE_ANSWER_TIMEOUT => {
                        record.liveness = Liveness::Unreachable;
                    }
                    // One that has answered is left alone while it renews its Lease, however long the reports last.
                    Some(at) if record.heard <= at || silence <= self.overdue => {}
                    Some(_) | None => requests.push(name.clone()),
                }
            } else {
                record.asked = None;
            }
        }
        requests
    }

    /// Whether many nodes renewed late within the last grace period. Then the servers or the network are slow, as after a restart, and
    /// the nodes that are still silent are probably on their way.
    fn are_many_late(&self) -> bool {
        let is_late = |record: &&Record| record.late_at.is_some_and(|at| self.clock - at <= self.grace);
        let late = self.records.values().filter(is_late).count();
        late >= limits::NODES_LATE_MIN.max(self.records.len() * limits::NODES_LATE_PERCENT / 100)
    }

    /// Lets the nodes that have waited longest have the NoExecute taint, as fast as their zones allow.
    fn take_turns(&mut self, nodes: &[Observed<'_>]) {
        let is_halted = self.count(nodes, |node, _| health::readiness(node) != "True").cluster.is_all_lost();
        if std::mem::replace(&mut self.is_halted, is_halted) && !is_halted {
            // The first node is back, and the others may be on their way.
            for record in self.records.values_mut() {
                (record.heard, record.liveness, record.asked) = (self.clock, Liveness::Alive, None);
            }
        }
        let lost = self.count(nodes, |node, record| self.is_failing(node, record));
        let step = self.clock - std::mem::replace(&mut self.refilled, self.clock);
        self.limiters.retain(|(region, zone), _| lost.zones.contains_key(&(region.as_str(), zone.as_str())));
        for (&(region, zone), census) in &lost.zones {
            let limiter = self.limiters.entry((region.to_owned(), zone.to_owned())).or_default();
            limiter.refill(census.rate(lost.cluster, &self.options), step);
        }
        let mut waiting = Vec::new();
        let down_grace = (self.grace * limits::NODE_DOWN_GRACE_PERCENT / 100).max(self.overdue);
        for ((node, _), record) in nodes.iter().zip(self.records.values_mut()) {
            let is_down = health::is_confirmed_down(node) && self.clock - record.heard > down_grace;
            let is_due = match health::readiness(node) {
                "True" => false,
                "False" => true,
                _ => is_down || record.liveness == Liveness::Silent,
            };
            record.turn = match record.turn {
                _ if !is_due || is_halted => Turn::None,
                _ if taints::is_evicting(node) || known_bugs::is_on(Bug::K4) => Turn::Granted,
                Turn::None => Turn::WaitingSince(self.clock),
                Turn::WaitingSince(_) | Turn::Granted => record.turn,
            };
            if let Turn::WaitingSince(since) = record.turn {
                waiting.push((since, zones::of(node), record));
            }
        }
        waiting.sort_by_key(|(since, ..)| *since);
        for (_, (region, zone), record) in waiting {
            if self.limiters.get_mut(&(region.to_owned(), zone.to_owned())).is_some_and(Limiter::take) {
                record.turn = Turn::Granted;
            }
        }
    }

    fn verdicts(&self, nodes: &[Observed<'_>]) -> BTreeMap<String, Verdict> {
        let verdicts = nodes.iter().zip(&self.records).filter_map(|((node, _), (name, record))| {
            let eviction = match record.turn {
                _ if self.is_halted => Eviction::Off,
                Turn::Granted => Eviction::On,
                Turn::None | Turn::WaitingSince(_) => Eviction::NoMore,
            };
            let verdict = Verdict { signs: record.signs, liveness: record.liveness, eviction };
            let is_well = record.liveness == Liveness::Alive && health::readiness(node) == "True";
            (!is_well).then(|| (name.clone(), verdict))
        });
        verdicts.collect()
    }

    /// Nodes that fail together pass the grace period one after the other. Counting those that are overdue shows a mass failure
    /// before the first of them is emptied.
    fn is_failing(&self, node: &Node, record: &Record) -> bool {
        health::readiness(node) != "True" || self.clock - record.heard > self.overdue
    }

    fn count<'a>(&self, nodes: &[Observed<'a>], is_lost: impl Fn(&Node, &Record) -> bool) -> Censuses<'a> {
        let mut censuses = Censuses::default();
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

impl Censuses<'_> {
    fn of(&self, node: &Node) -> Census {
        self.zones.get(&zones::of(node)).copied().unwrap_or_default()
    }
}
