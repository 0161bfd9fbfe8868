//! Limits and durations. In a simulation, they are in virtual time.

use std::{ops::Range, time::Duration};

/// The duration of a random fault, from below Raft's election timeout to several failovers.
pub const FAULT_MS: Range<u64> = 200..8_000;
/// The duration of an enumerated fault: long enough for the workload to take its next step.
pub const SINGLE_FAULT_MS: u64 = 3_000;
/// The duration of a controller's lock if it is not a Lease. It is client-go's default.
pub const LEASE_MS: u64 = 15_000;
/// Longer Leases are treated as this long, so that a run ends.
pub const LEASE_MS_MAX: u64 = 300_000;
/// Time for a standby to take over an expired Lease: two retry periods and a margin.
pub const TAKEOVER_MS: u64 = 7_000;
/// Upper bounds for the delay between a request and the fault that it triggers. The three values place the
/// fault during the request, while controllers react to it, or later.
pub const DELAYS_MS: [u64; 3] = [10, 100, 1_000];
/// Default number of faults per random plan. Shrinking takes about one extra run per fault.
pub const FAULTS_PER_RUN: usize = 6;
/// Default number of single-fault plans. A controller with 100 requests has about this many.
pub const SINGLE_FAULTS_MAX: usize = 500;
/// Number of consecutive single-fault plans of one kind. Kinds take turns, so that a search that runs out of
/// time has tried them all.
pub const KIND_BATCH: usize = 16;
/// Interval between attempts of a workload request that failed because of a fault.
pub const WORKLOAD_RETRY: Duration = Duration::from_millis(500);
/// Requests that come this long after the last change are polling, and are not used as triggers.
pub const POLLING_AFTER_MS: u64 = 1_000;
/// How often the proxy checks whether a delayed watch event can be released.
pub const POLL: Duration = Duration::from_millis(10);
/// Maximum size of a request or an error response in the proxy. It exceeds the API server's own limit.
pub const BODY_BYTES_MAX: usize = 16 << 20;
/// Number of characters of a request body that the timeline shows.
pub const BODY_CHARS_SHOWN: usize = 8_000;
/// Maximum number of events per run, and of recorded writes per step. Exceeding it indicates a loop and fails
/// the run.
pub const EVENTS_MAX: usize = 20_000;
/// Number of consecutive changes to one object, after the workload has ended, that count as a write loop.
pub const LOOP_CHANGES: usize = 200;
/// Number of consecutive changes that count as a write loop once the timeout has passed. Fewer may be periodic
/// work.
pub const LATE_CHANGES: usize = 20;
/// Number of exits since the last fault that count as a crash loop.
pub const LOOP_EXITS: usize = 5;
/// Delay before a controller that has exited is restarted.
pub const RESTART_MS: u64 = 1_000;
/// Number of events that a report shows after each fault and before the failure.
pub const CONTEXT_EVENTS: usize = 15;
/// Number of differences from the expected state that a report shows.
pub const DIFFERENCES_MAX: usize = 6;
