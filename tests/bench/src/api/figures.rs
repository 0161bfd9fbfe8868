//! The metrics of the API server benchmark and their goals.

use super::work::{JSON, METADATA, PROTOBUF, TABLE};
use crate::figures::{Goal, Row};

/// A metric in the result table, described in [`ROWS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Figure {
    CreateCpu,
    StatusCpu,
    ApplyCpu,
    ReapplyCpu,
    CreateRate,
    GetCpu,
    GetAlone,
    /// The first list with this `Accept` header since the pods were written.
    FirstList(&'static str),
    RepeatedList(&'static str),
    Anonymous,
    File,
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
pub(super) const ROWS: [Row<Figure>; 31] = {
    use Goal::{AtLeast, AtMost, OwnAtMost};
    [
        Row::new(Figure::CreateCpu, "write-cpu", "CPU per Pod create", "us", AtMost(0.12)),
        Row::new(Figure::StatusCpu, "write-cpu", "CPU per patch of a Pod's status", "us", AtMost(0.06)),
        Row::new(Figure::ApplyCpu, "apply", "CPU per apply of a new custom resource", "us", AtMost(0.1)),
        Row::new(Figure::ReapplyCpu, "apply", "CPU per apply that changes nothing", "us", AtMost(0.05)),
        Row::new(Figure::CreateRate, "create-rate", "Pod creates", "/s", AtLeast(5.0)),
        Row::new(Figure::GetCpu, "get", "CPU per GET", "us", AtMost(0.06)),
        Row::new(Figure::GetAlone, "get", "GET p50, 1 client", "ms", AtMost(0.35)),
        Row::new(Figure::FirstList(JSON), "list", "CPU per list, JSON, first", "ms", Goal::None),
        Row::new(Figure::RepeatedList(JSON), "list", "CPU per list, JSON, repeated", "ms", AtMost(0.05)),
        Row::new(Figure::FirstList(TABLE), "list", "CPU per list, Table, first", "ms", Goal::None),
        Row::new(Figure::RepeatedList(TABLE), "list", "CPU per list, Table, repeated", "ms", AtMost(0.1)),
        Row::new(Figure::FirstList(PROTOBUF), "list", "CPU per list, protobuf, first", "ms", Goal::None),
        Row::new(
            Figure::RepeatedList(PROTOBUF),
            "list",
            "CPU per list, protobuf, repeated",
            "ms",
            AtMost(0.15),
        ),
        Row::new(
            Figure::RepeatedList(METADATA),
            "list",
            "CPU per list, metadata, repeated",
            "ms",
            AtMost(0.1),
        ),
        Row::new(Figure::Anonymous, "list", "anonymous memory after the lists", "MB", Goal::None),
        Row::new(Figure::File, "list", "file-backed memory after the lists", "MB", Goal::None),
        Row::new(Figure::ListMemory, "list-memory", "memory for 16 concurrent lists", "MB", AtMost(0.1)),
        Row::new(Figure::PodMemory, "pod-memory", "memory per stored Pod", "KB", AtMost(0.12)),
        Row::new(
            Figure::PodMemoryWithPlugins,
            "pod-memory",
            "ours with scheduler and controllers",
            "KB",
            AtMost(0.12),
        ),
        Row::new(Figure::EventCpu, "events", "CPU per delivered event", "us", AtMost(0.1)),
        Row::new(Figure::EventDelay, "events", "p99 from a write to its last delivery", "ms", AtMost(0.3)),
        Row::new(Figure::ListWait, "fresh-list", "p99 added to a list after a write", "ms", AtMost(0.05)),
        Row::new(Figure::Start, "startup", "start to ready", "ms", AtMost(0.1)),
        Row::new(Figure::IdleMemory, "startup", "resident memory when idle", "MB", AtMost(0.15)),
        Row::new(Figure::DeleteTime, "delete", "DELETE of all Pods", "ms", AtMost(0.1)),
        Row::new(Figure::DeleteCpu, "delete", "its CPU", "ms", AtMost(0.1)),
        Row::new(Figure::Restart, "restart", "kill -9 to a warm Pod cache", "ms", AtMost(0.2)),
        Row::new(Figure::LeaseRate, "leases", "Lease updates", "/s", AtLeast(5.0)),
        Row::new(Figure::LeaseCpu, "leases", "CPU per Lease update", "us", AtMost(0.2)),
        Row::new(Figure::CustomMemory, "custom", "memory per byte, custom / Pod", "", OwnAtMost(1.2)),
        Row::new(
            Figure::CustomListCpu,
            "custom",
            "LIST CPU per byte, custom resource / Pod",
            "",
            OwnAtMost(1.2),
        ),
    ]
};
