//! Fills the last column of the README's comparison table from rows of the performance page.

use super::{
    Runs,
    page::{NOT_MEASURED, medians},
};

/// The start of a table row, and the benchmark, metric and label of its figure.
const ROWS: [[&str; 4]; 3] = [
    ["| k3s |", "three-servers", "CPU per pod until Ready", "CPU per pod on three servers"],
    ["| etcd |", "store", "CPU per put, 1000 clients", "CPU per put with 1,000 clients"],
    ["| envtest |", "fixture", "start until an object is created and read", "Startup"],
];

pub(super) fn update(readme: &str, runs: &Runs) -> String {
    let update_row = |line: &str| {
        let [_, name, what, label] = ROWS.into_iter().find(|[start, ..]| line.starts_with(start))?;
        let (other_cells, _) = line.rsplit_once(" | ")?;
        let cell =
            figure(runs, name, what).map_or(NOT_MEASURED.to_owned(), |figure| format!("{label}: {figure}"));
        Some(format!("{other_cells} | {cell} |\n"))
    };
    readme.split_inclusive('\n').map(|line| update_row(line).unwrap_or_else(|| line.to_owned())).collect()
}

fn figure(runs: &Runs, name: &str, what: &str) -> Option<String> {
    let results = &runs.get(name)?.results;
    let [ours, theirs] = medians(results.metrics.iter().find(|metric| metric.what == what)?);
    let peer = results.peer.as_ref()?;
    let remark = if peer.starts_with("upstream") { "; k3s itself has not been measured" } else { "" };
    Some(format!("**{ours}**, against {theirs} for {peer}{remark}"))
}
