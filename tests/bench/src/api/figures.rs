//! What is compared: each figure of the table, with its goal.

use crate::{
    figures::{Goal, Row},
    table::Table,
};

/// One figure of the table. [`ROWS`] says what each is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Figure {
    CreateCpu,
    CreateRate,
    GetCpu,
    GetAlone,
    JsonListCpu,
    ProtobufListCpu,
    ListMemory,
    PodMemory,
    PodMemoryWithPlugins,
    EventCpu,
    EventDelay,
    ListWait,
    Start,
    IdleMemory,
    DeleteTime,
    DeleteCpu,
    Restart,
    LeaseRate,
    LeaseCpu,
    CustomMemory,
    CustomListCpu,
}

/// The figures of the API server.
pub(super) type Figures = crate::figures::Figures<Figure>;

/// Figure, target, what is measured, unit and goal, in the order of the table.
const ROWS: [(Figure, &str, &str, &str, Goal); 21] = {
    use Goal::{AtLeast, AtMost, OwnAtMost};
    [
        (Figure::CreateCpu, "A1", "CPU per Pod create", "us", AtMost(0.15)),
        (Figure::CreateRate, "A2", "Pod creates", "/s", AtLeast(5.0)),
        (Figure::GetCpu, "A3", "CPU per GET", "us", AtMost(0.12)),
        (Figure::GetAlone, "A3", "GET p50, 1 client", "ms", AtMost(0.35)),
        (Figure::JsonListCpu, "A4", "CPU per LIST of all Pods, JSON", "ms", AtMost(0.1)),
        (Figure::ProtobufListCpu, "A4", "the same in protobuf", "ms", AtMost(0.1)),
        (Figure::ListMemory, "A5", "memory by 16 such lists at once", "MB", AtMost(0.1)),
        (Figure::PodMemory, "A6", "memory per stored Pod", "KB", AtMost(0.25)),
        (Figure::PodMemoryWithPlugins, "A6", "ours with scheduler and controllers", "KB", AtMost(0.25)),
        (Figure::EventCpu, "A7", "CPU per delivered event", "us", AtMost(0.1)),
        (Figure::EventDelay, "A7", "p99 from a write to its last delivery", "ms", AtMost(0.3)),
        (Figure::ListWait, "A8", "p99 added to a list after a write", "ms", AtMost(0.05)),
        (Figure::Start, "A9", "start to ready", "ms", AtMost(0.1)),
        (Figure::IdleMemory, "A9", "memory when idle", "MB", AtMost(0.15)),
        (Figure::DeleteTime, "A10", "DELETE of all Pods", "ms", AtMost(0.1)),
        (Figure::DeleteCpu, "A10", "its CPU", "ms", AtMost(0.1)),
        (Figure::Restart, "A11", "kill -9 to a filled cache of Pods", "ms", AtMost(0.2)),
        (Figure::LeaseRate, "A12", "Lease updates", "/s", AtLeast(5.0)),
        (Figure::LeaseCpu, "A12", "CPU per Lease update", "us", AtMost(0.2)),
        (Figure::CustomMemory, "A13", "memory per byte, custom by Pod", "", OwnAtMost(1.2)),
        (Figure::CustomListCpu, "A13", "LIST CPU per byte, custom by Pod", "", OwnAtMost(1.2)),
    ]
};

/// The table, with a peer's column where there is one.
pub(super) fn table(figures: &Figures, peer: Option<&str>) -> Table {
    let rows =
        ROWS.map(|(figure, target, what, unit, goal)| Row { figure, target, what, unit, goal, floor: None });
    figures.table_of(peer, &rows)
}
