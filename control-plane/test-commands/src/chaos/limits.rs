//! Limits of `kontiki chaos`.

use std::{ops::Range, time::Duration};

/// Concurrent plans per CPU. A plan mostly waits.
pub(super) const JOBS_PER_CPU: usize = 4;
/// Maximum default number of concurrent plans, each of which holds a cluster and a program in memory.
pub(super) const JOBS_MAX: usize = 32;
/// Number of fault-free runs. With only two, a race would often go the same way in both.
pub(super) const FAULT_FREE_RUNS: u32 = 3;
/// Interval between the starts of the fault-free runs, so that values derived from the clock differ.
pub(super) const STAGGER: Duration = Duration::from_millis(700);
/// Timeout for the built-in controllers to start. They need a fraction of a second on an idle machine.
pub(super) const CLUSTER_START_MAX: Duration = Duration::from_secs(60);
/// Timeout for a committed change to reach the run. It covers an election on a busy machine.
pub(super) const OBSERVER_LAG_MAX: Duration = Duration::from_secs(60);
/// Additional time for a program to send its first request, once the fault-free runs have shown that it does.
/// Concurrent plans compete for the CPU when they start.
pub(super) const START_GRACE_MS: u64 = 60_000;
/// Number of attempts to trigger a plan's faults, and to repeat a failure.
pub(super) const ATTEMPTS: usize = 2;
/// The length of each step of a patient fault-free run, in multiples of `--settle`.
pub(super) const LINGER_SETTLE_PERIODS: u64 = 4;
/// How long a failing run waits for the retry of a request, in multiples of `--timeout`. By default, that exceeds
/// the minute after which Kopf retries.
pub(super) const BACKOFF_TIMEOUTS: u64 = 4;
/// Number of faults in a random plan. It is low, because shrinking takes real time.
pub(super) const FAULTS_PER_RUN: usize = 3;
/// How long changes can extend a step's timeout. Periodic changes would otherwise keep a failed run going.
pub(super) const PROGRESS_MS: u64 = 120_000;
/// Interval at which a run injects process faults and evaluates its checks.
pub(super) const TICK: Duration = Duration::from_millis(25);
/// Interval between attempts to apply a manifest or to run a check.
pub(super) const RETRY: Duration = Duration::from_millis(500);
/// Number of distinct paths that count as the startup of a program.
pub(super) const STARTUP_PATHS_MAX: usize = 1_000;
/// Number of concurrent connections from one client.
pub(super) const CONNECTIONS_MAX: usize = 1_000;
/// Maximum number of instances of the program. Three show every role in a leader election.
pub(super) const REPLICAS_MAX: u8 = 3;
/// Maximum size of a manifest on standard input, which equals that of a manifest file.
pub(super) const INSTALL_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// Buffer for each direction of a connection to a webhook. It holds one TLS record.
pub(super) const RELAY_BUFFER_BYTES: usize = 16 * 1024;
/// Number of log lines kept per run.
pub(super) const LOG_LINES_MAX: usize = 2_000;
/// Longer log lines are split.
pub(super) const LOG_LINE_BYTES_MAX: u64 = 4_096;
/// Number of log lines shown in the terminal.
pub(super) const LOG_LINES_SHOWN: usize = 8;
/// The ports given to programs. They are below the ephemeral range, from which the kernel could assign one to
/// another socket while the program is down.
pub(super) const PORTS: Range<u16> = 20_000..30_000;
