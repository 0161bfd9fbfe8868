//! The metrics of the API server benchmark and their goals.

use crate::figures::{Goal, Row};

/// A metric in the result table, described in [`ROWS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Figure {
    CreateCpu,
    StatusCpu,
    CreateRate,
    GetCpu,
    GetAlone,
    JsonListCpu,
    ProtobufListCpu,
    TableCpu,
    MetadataListCpu,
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

/// The results of the API server benchmark.
pub(super) type Figures = crate::figures::Figures<Figure>;

/// The table rows in order: metric, target ID, description, unit and goal.
pub(super) const ROWS: [Row<Figure>; 24] = {
    use Goal::{AtLeast, AtMost, OwnAtMost};
    [
        Row::new(Figure::CreateCpu, "A1", "CPU per Pod create", "us", AtMost(0.12)),
        Row::new(Figure::StatusCpu, "A1", "CPU per patch of a Pod's status", "us", AtMost(0.06)),
        Row::new(Figure::CreateRate, "A2", "Pod creates", "/s", AtLeast(5.0)),
        Row::new(Figure::GetCpu, "A3", "CPU per GET", "us", AtMost(0.06)),
        Row::new(Figure::GetAlone, "A3", "GET p50, 1 client", "ms", AtMost(0.35)),
        Row::new(Figure::JsonListCpu, "A4", "CPU per LIST of all Pods, JSON", "ms", AtMost(0.05)),
        Row::new(Figure::ProtobufListCpu, "A4", "the same in protobuf", "ms", AtMost(0.15)),
        Row::new(Figure::TableCpu, "A4", "the same as a Table", "ms", AtMost(0.1)),
        Row::new(Figure::MetadataListCpu, "A4", "the same, metadata only", "ms", AtMost(0.1)),
        Row::new(Figure::ListMemory, "A5", "memory for 16 concurrent lists", "MB", AtMost(0.1)),
        Row::new(Figure::PodMemory, "A6", "memory per stored Pod", "KB", AtMost(0.12)),
        Row::new(
            Figure::PodMemoryWithPlugins,
            "A6",
            "ours with scheduler and controllers",
            "KB",
            AtMost(0.12),
        ),
        Row::new(Figure::EventCpu, "A7", "CPU per delivered event", "us", AtMost(0.1)),
        Row::new(Figure::EventDelay, "A7", "p99 from a write to its last delivery", "ms", AtMost(0.3)),
        Row::new(Figure::ListWait, "A8", "p99 added to a list after a write", "ms", AtMost(0.05)),
        Row::new(Figure::Start, "A9", "start to ready", "ms", AtMost(0.1)),
        Row::new(Figure::IdleMemory, "A9", "memory when idle", "MB", AtMost(0.15)),
        Row::new(Figure::DeleteTime, "A10", "DELETE of all Pods", "ms", AtMost(0.1)),
        Row::new(Figure::DeleteCpu, "A10", "its CPU", "ms", AtMost(0.1)),
        Row::new(Figure::Restart, "A11", "kill -9 to a warm Pod cache", "ms", AtMost(0.2)),
        Row::new(Figure::LeaseRate, "A12", "Lease updates", "/s", AtLeast(5.0)),
        Row::new(Figure::LeaseCpu, "A12", "CPU per Lease update", "us", AtMost(0.2)),
        Row::new(Figure::CustomMemory, "A13", "memory per byte, custom resource / Pod", "", OwnAtMost(1.2)),
        Row::new(
            Figure::CustomListCpu,
            "A13",
            "LIST CPU per byte, custom resource / Pod",
            "",
            OwnAtMost(1.2),
        ),
    ]
};
