//! The result table for all cluster sizes, and the goals.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::workloads::PODS_PER_NODE;
use crate::{samples::number, table::Table};

/// A metric of one cluster. See [`ROWS`] for the units.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Figure {
    PodCpu,
    PodRate,
    DeletionCpu,
    SmallDeployment,
    DaemonSetUpdate,
    Memory,
    MemoryAfterChurn,
    Rollouts,
    Idle,
    Restart,
    MarkedInRestart,
    RefusedInRestart,
    PodListsInRestart,
    Write,
    List,
    PodStart,
    WriteInLoss,
    ListInLoss,
    PodStartInLoss,
    NodesNotReady,
    ShortPause,
    LongPause,
    TermsLost,
}

/// A goal for the largest Kontiki cluster.
#[derive(Clone, Copy)]
enum Goal {
    AtMost(f64),
    /// The maximum ratio of the largest Kontiki cluster's value to the smallest one's.
    TimesSmallest(f64),
    /// The maximum ratio of Kontiki's value to upstream Kubernetes', at the largest cluster size measured for
    /// both.
    PartOfUpstream(f64),
}

use Goal::{AtMost, PartOfUpstream, TimesSmallest};

const ROWS: &[(Figure, &str, &[Goal])] = &[
    (Figure::PodCpu, "pods: CPU per pod until Ready, ms", &[PartOfUpstream(0.08), TimesSmallest(1.5)]),
    (Figure::PodRate, "   pods per second", &[]),
    (Figure::DeletionCpu, "   CPU per pod of a deleted namespace, ms", &[]),
    (Figure::SmallDeployment, "updates: CPU of one more small Deployment, ms", &[TimesSmallest(1.5)]),
    (Figure::DaemonSetUpdate, "updates: CPU of a DaemonSet's update per node, ms", &[TimesSmallest(1.5)]),
    (Figure::Memory, "memory: memory, MB", &[AtMost(3000.0)]),
    (Figure::MemoryAfterChurn, "memory: memory after churn and 10 new leaders, MB", &[AtMost(3000.0)]),
    (Figure::Rollouts, "   rollouts during that churn", &[]),
    (Figure::Idle, "idle: idle, cores", &[AtMost(0.25)]),
    (Figure::Restart, "restart: restart until a new Deployment runs, s", &[AtMost(20.0)]),
    (Figure::MarkedInRestart, "   nodes not ready or silent after it", &[AtMost(0.0)]),
    (Figure::RefusedInRestart, "   requests that got 429 after it", &[]),
    (Figure::PodListsInRestart, "   lists of pods after it, in pages", &[]),
    (Figure::Write, "latency: p99 of a write, s", &[AtMost(0.1)]),
    (Figure::List, "latency: p99 of a list of all pods, s", &[AtMost(3.0)]),
    (Figure::PodStart, "latency: p99 of a pod's start, s", &[AtMost(0.5)]),
    (Figure::WriteInLoss, "latency: a tenth of the nodes lost, write, s", &[AtMost(0.1)]),
    (Figure::ListInLoss, "latency: a tenth of the nodes lost, list, s", &[AtMost(3.0)]),
    (Figure::PodStartInLoss, "latency: a tenth of the nodes lost, start, s", &[AtMost(0.5)]),
    (Figure::NodesNotReady, "   nodes that were not ready then", &[]),
    (Figure::ShortPause, "   recovery from a pause of 2 s, s", &[AtMost(10.0)]),
    (Figure::LongPause, "   recovery from a pause of 20 s, s", &[AtMost(10.0)]),
    (Figure::TermsLost, "   terms lost in the pauses", &[AtMost(0.0)]),
];

/// The results of one cluster.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Measured {
    pub(super) is_ours: bool,
    pub(super) nodes: usize,
    pub(super) figures: BTreeMap<Figure, f64>,
    /// The steps that failed or timed out.
    #[serde(default)]
    pub(super) unfinished: Vec<String>,
}

impl Measured {
    pub(super) fn new(is_ours: bool, nodes: usize) -> Self {
        Self { is_ours, nodes, figures: BTreeMap::new(), unfinished: Vec::new() }
    }

    pub(super) fn name(&self) -> &'static str {
        if self.is_ours { "kontiki" } else { "upstream" }
    }

    /// Records a value and prints it immediately, because measuring a large cluster takes minutes.
    pub(super) fn note(&mut self, figure: Figure, value: f64) {
        let what = ROWS.iter().find(|row| row.0 == figure).map_or("", |row| row.1);
        eprintln!("{}, {} nodes: {}: {}", self.name(), self.nodes, what.trim_start(), number(value));
        self.figures.insert(figure, value);
    }
}

/// Builds a table with one column per cluster, then the goals. Each implementation's clusters are ordered by
/// size.
pub(super) fn table(clusters: &[Measured]) -> Table {
    let mut table = Table::new([""].into_iter().chain(clusters.iter().map(Measured::name)).chain(["goal"]));
    for (what, per_node) in [("nodes", 1), ("pods", PODS_PER_NODE)] {
        let sizes = clusters.iter().map(|cluster| (cluster.nodes * per_node).to_string());
        table.row([format!("   {what}")].into_iter().chain(sizes));
    }
    for &(figure, what, goals) in ROWS {
        let cells =
            clusters.iter().map(|cluster| number(cluster.figures.get(&figure).copied().unwrap_or(f64::NAN)));
        let verdicts: Vec<_> = goals.iter().filter_map(|&goal| verdict(clusters, figure, goal)).collect();
        table.row([what.to_owned()].into_iter().chain(cells).chain([verdicts.join("; ")]));
    }
    let unfinished: BTreeSet<_> = clusters.iter().flat_map(|cluster| &cluster.unfinished).collect();
    for step in unfinished {
        let cell = |cluster: &Measured| if cluster.unfinished.contains(step) { "unfinished" } else { "" };
        table.row([format!("   {step}")].into_iter().chain(clusters.iter().map(cell).map(str::to_owned)));
    }
    table
}

/// Describes whether a goal is met. Returns `None` if a required measurement is missing.
fn verdict(clusters: &[Measured], figure: Figure, goal: Goal) -> Option<String> {
    let side = |is_ours| {
        let side = clusters.iter().filter(|cluster| cluster.is_ours == is_ours);
        side.filter_map(|cluster| Some((cluster.nodes, *cluster.figures.get(&figure)?)))
            .collect::<BTreeMap<_, _>>()
    };
    let (ours, upstream) = (side(true), side(false));
    // If the largest cluster has no value, do not fall back to a smaller cluster.
    let size = clusters.iter().filter(|cluster| cluster.is_ours).map(|cluster| cluster.nodes).max()?;
    let largest = *ours.get(&size)?;
    let (value, bound, text) = match goal {
        AtMost(bound) => (largest, bound, String::new()),
        TimesSmallest(bound) => {
            let times = largest / ours.first_key_value().filter(|_| ours.len() > 1)?.1;
            (times, bound, format!("{times:.2} times the smallest "))
        }
        PartOfUpstream(bound) => {
            let part = upstream.iter().rev().find_map(|(nodes, theirs)| Some(ours.get(nodes)? / theirs))?;
            (part, bound, format!("{part:.3} of upstream "))
        }
    };
    Some(format!("{text}<= {bound} {}", if value <= bound { "met" } else { "MISSED" }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ratio_to_upstream_is_taken_at_a_size_that_both_ran() {
        let cluster = |is_ours, nodes, cpu| Measured {
            figures: [(Figure::PodCpu, cpu)].into(),
            ..Measured::new(is_ours, nodes)
        };
        let clusters = [cluster(true, 100, 2.0), cluster(true, 5000, 4.0), cluster(false, 100, 40.0)];
        let verdict = |goal| verdict(&clusters, Figure::PodCpu, goal).unwrap();
        assert_eq!(verdict(PartOfUpstream(0.08)), "0.050 of upstream <= 0.08 met");
        assert_eq!(verdict(TimesSmallest(1.5)), "2.00 times the smallest <= 1.5 MISSED");
    }

    #[test]
    fn a_figure_that_the_largest_cluster_lacks_is_not_judged() {
        let small = Measured { figures: [(Figure::Restart, 5.0)].into(), ..Measured::new(true, 100) };
        let large = Measured { unfinished: vec!["restarting".to_owned()], ..Measured::new(true, 5000) };
        let clusters = [small, large];
        assert_eq!(verdict(&clusters, Figure::Restart, AtMost(20.0)), None);
        let table = table(&clusters).to_string();
        assert_eq!(
            table.lines().last().unwrap().split_whitespace().collect::<Vec<_>>(),
            ["restarting", "unfinished"]
        );
    }
}
