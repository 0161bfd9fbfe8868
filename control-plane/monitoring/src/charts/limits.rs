//! Limits for charts.

use std::time::Duration;

/// How far back the charts go.
pub const DAY_MINUTES: u32 = 24 * 60;
/// Memory budget for node and workload series. 20,000 series get a resolution of 30 minutes or better.
pub const LONG_LIVED_BYTES: usize = 32 << 20;
/// Memory budget for the short-lived series of pods, ReplicaSets and Jobs. 150,000 series get a resolution of
/// 64 minutes.
pub const SHORT_LIVED_BYTES: usize = 96 << 20;
/// Overhead per series, excluding its key and points: its share of a half-full B-tree node, and two
/// allocations.
pub const SERIES_BYTES: usize = 144;
/// Minimum points per series: one day in 128-minute steps. If the budget cannot cover this, some objects get
/// no series.
pub const POINTS_MIN: usize = 13;
/// Maximum number of series of terminated objects in each memory budget; the oldest are evicted first. The
/// limit is low so that, in a small cluster, pod churn does not reduce the resolution of the other series.
pub const ENDED_MAX: usize = 4_000;

/// Delay before the first sampling round, so that the local agent can start.
pub const FIRST_ROUND: Duration = Duration::from_secs(10);
/// Interval between sampling rounds.
pub const ROUND: Duration = Duration::from_secs(60);
/// Time after which a sampling round skips the nodes that it has not yet scraped.
pub const SCRAPE_TIME_MAX: Duration = Duration::from_secs(45);
/// Maximum nodes scraped concurrently.
pub const NODES_PARALLEL: usize = 64;
/// Timeout for scraping one node.
pub const NODE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a node's summary. A kubelet with 250 pods sends about a megabyte.
pub const SUMMARY_BYTES_MAX: usize = 4 << 20;
/// Maximum JSON objects and arrays in a summary. Each takes up to 400 bytes when parsed, regardless of its
/// text length; 250 pods have about 10,000.
pub const SUMMARY_PARTS_MAX: usize = 50_000;

/// Rounds between saves to disk. A killed server loses up to this many minutes of samples.
pub const SAVE_ROUNDS: u32 = 15;
/// The number of series saved to disk each time the lock on the chart data is held.
pub const SAVE_BATCH_SERIES: usize = 256;

/// The fraction of used bytes or inodes at which a volume is reported as nearly full.
pub const NEARLY_FULL: f64 = 0.8;
/// Maximum volumes reported. The fullest take priority.
pub const VOLUMES_MAX: usize = 1_000;

/// Maximum range of a Prometheus query, in seconds.
pub const RANGE_S_MAX: i64 = 31 * 24 * 3600;
/// Maximum points requested from Prometheus.
pub const PROMETHEUS_POINTS_MAX: i64 = 720;
/// Timeout for Prometheus queries, after which the chart falls back to the built-in samples.
pub const PROMETHEUS_TIMEOUT: Duration = Duration::from_secs(5);
