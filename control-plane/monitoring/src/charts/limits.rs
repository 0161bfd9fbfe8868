//! The bounds of the charts.

use std::time::Duration;

/// How far back the charts go.
pub const DAY_MINUTES: u32 = 24 * 60;
/// Bytes for the series of nodes and of workloads. 20,000 of them keep a point for each half hour or better.
pub const LASTING_BYTES: usize = 32 << 20;
/// Bytes for those of pods, ReplicaSets and Jobs, which come and go. 150,000 of them keep a point for each 64 minutes.
pub const PASSING_BYTES: usize = 96 << 20;
/// What a series takes besides its key and its points: its share of a half-filled B-tree node, and two allocations.
pub const SERIES_BYTES: usize = 144;
/// Points of a series at the least: a day in steps of 128 minutes. Where the budget has not even that for all, some get no series.
pub const POINTS_MIN: usize = 13;
/// Series of what is gone, in each of the two budgets; the oldest go first. With so few, churn costs a small cluster no detail.
pub const ENDED_MAX: usize = 4_000;

/// Time until the first round, in which the agent on the same machine starts.
pub const FIRST_ROUND: Duration = Duration::from_secs(10);
/// Time between two rounds.
pub const ROUND: Duration = Duration::from_secs(60);
/// Nodes that were not asked after this time are left out of a round.
pub const ASKING_MAX: Duration = Duration::from_secs(45);
/// Nodes that are asked at once.
pub const NODES_PARALLEL: usize = 64;
/// How long each has to answer.
pub const NODE_TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes of its answer; a kubelet with 250 pods sends about a megabyte.
pub const SUMMARY_BYTES_MAX: usize = 4 << 20;
/// Objects and lists in it. Each takes up to 400 bytes once it is parsed, however short its text; 250 pods have about 10,000.
pub const SUMMARY_PARTS_MAX: usize = 50_000;

/// Rounds between two writes of the file. A server that is killed loses so many minutes.
pub const SAVE_ROUNDS: u32 = 15;
/// Series that are written to it under one lock.
pub const SAVE_SERIES_AT_ONCE: usize = 256;

/// A volume is reported from this share of its bytes or inodes on.
pub const NEARLY_FULL: f64 = 0.8;
/// Volumes that are reported; the fullest stay.
pub const VOLUMES_MAX: usize = 1_000;

/// The longest range that Prometheus is asked for, in seconds.
pub const RANGE_S_MAX: i64 = 31 * 24 * 3600;
/// Points that it is asked for at most.
pub const PROMETHEUS_POINTS_MAX: i64 = 720;
/// After this time the chart is drawn from what the server has itself.
pub const PROMETHEUS_TIMEOUT: Duration = Duration::from_secs(5);
