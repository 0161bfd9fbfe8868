//! Formats the results as a Markdown table with one row for each fault.

use simulation_tests::Report;
use simulation_tests::driver::Cases;

use super::cells::{self, Kind, Selection};
use super::judge::Measure;

impl Cases for Selection {
    fn count(&self) -> u64 {
        self.cells()
    }

    fn summary(&self, reports: &[Report]) -> String {
        let mut table = "Longest interruptions and their limits, in seconds:\n".to_owned();
        table += &row("fault", "failed", |measure| measure.name().to_owned());
        table += &row("---", "--:", |_| "--:".to_owned());
        for kind in self.kinds() {
            let reports: Vec<_> =
                reports.iter().filter(|report| self.cell(report.seed).kind == *kind).collect();
            table += &results(*kind, &reports);
        }
        table
    }
}

fn results(kind: Kind, reports: &[&Report]) -> String {
    let failed = reports.iter().filter(|report| report.failure.is_some()).count();
    row(&cells::name(&kind), &format!("{failed} of {}", reports.len()), |measure| {
        let worst_ms = reports.iter().map(|report| report.coverage.of(measure.name())).max().unwrap_or(0);
        format!("{:.1} / {}", worst_ms as f64 / 1000.0, measure.bound(kind).as_secs())
    })
}

fn row(fault: &str, failed: &str, column: impl Fn(Measure) -> String) -> String {
    let columns = Measure::ALL.map(|measure| format!("{:>9}", column(measure)));
    format!("| {fault:<20} | {failed:>7} | {} |\n", columns.join(" | "))
}
