//! Moves the Lease away from a holder that still renews it, but is starved of CPU.
//!
//! 1. If the holder's renewal timer fires late, the holder probes its own process. A probe runs on a separate
//!    thread, so a busy runtime or a slow store cannot fail it.
//! 2. After several consecutive failures, its renewals report the starvation. It continues to lead.
//! 3. A standby that reads the report acquires the Lease if its own process passes a stricter probe.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use k8s_openapi::api::coordination::v1::Lease;
use tokio::sync::Notify;

use crate::limits;

/// Lease annotation with the identity of a starved holder. Other candidates, such as kube-scheduler, do not
/// remove it when they acquire the Lease.
const HOLDER_STARVED: &str = "kontiki.io/holder-starved";

/// Returns whether this process passes a probe.
pub(crate) type RunProbe = Arc<dyn Fn(Probe) -> BoxFuture<'static, bool> + Send + Sync>;

/// Checks that a thread completes a number of ticks within [`Self::TIMEOUT`]. A process that meanwhile uses a
/// fifth of a core passes too, because its own threads may have delayed the probe.
#[derive(Clone, Copy)]
pub(crate) struct Probe {
    ticks: u32,
}

impl Probe {
    const TIMEOUT: Duration = Duration::from_secs(1);
    /// Each tick uses the CPU, because a quota does not delay a thread that only sleeps.
    const TICK_BUSY: Duration = Duration::from_millis(1);
    /// Each tick also sleeps, so that a few short bursts cannot complete the probe.
    const TICK_IDLE: Duration = Duration::from_millis(3);
    /// Needs 3.5% of a core.
    const HOLDER: Self = Self { ticks: 35 };
    /// Needs twice as much, so that a standby that is as slow as the holder fails.
    pub(super) const STANDBY: Self = Self { ticks: 70 };

    pub fn run(self) -> BoxFuture<'static, bool> {
        tokio::task::spawn_blocking(move || self.passes()).map(Result::unwrap_or_default).boxed()
    }

    fn passes(self) -> bool {
        let (started, used) = (std::time::Instant::now(), cpu_time());
        let is_on_time = (0..self.ticks).all(|_| {
            let busy_until = started.elapsed() + Self::TICK_BUSY;
            while started.elapsed() < busy_until {
                std::hint::spin_loop();
            }
            std::thread::sleep(Self::TICK_IDLE);
            started.elapsed() <= Self::TIMEOUT
        });
        is_on_time || cpu_time().saturating_sub(used) >= started.elapsed() / 5
    }
}

/// Returns the CPU time of this process, or zero if it is unknown.
fn cpu_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // `utime` and `stime` are the 12th and 13th fields after the command name, in units of 10 ms.
    let times = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11).take(2);
    Duration::from_millis(10 * times.filter_map(|time| time.parse::<u64>().ok()).sum::<u64>())
}

/// Detects the starvation of a holder during one term.
#[derive(Default)]
pub(super) struct Detector {
    late: Notify,
    is_starved: AtomicBool,
}

impl Detector {
    /// Probes after each late timer, until a probe passes. Never returns.
    pub(super) async fn run(self: Arc<Self>, run_probe: RunProbe) {
        loop {
            self.late.notified().await;
            let mut failures = 0u32;
            while !run_probe(Probe::HOLDER).await {
                failures = failures.saturating_add(1);
                if failures >= limits::STARVED_PROBES {
                    self.is_starved.store(true, Ordering::Relaxed);
                    tokio::time::sleep(limits::STARVED_HOLDER_INTERVAL).await;
                }
            }
            self.is_starved.store(false, Ordering::Relaxed);
        }
    }

    pub(super) fn observe_timer(&self, lateness: Duration) {
        if lateness > limits::RENEWAL_TIMER_LATE {
            self.late.notify_one();
        }
    }

    pub(super) fn is_starved(&self) -> bool {
        self.is_starved.load(Ordering::Relaxed)
    }
}

/// Records in the Lease whether `holder` is starved.
pub(super) fn report(lease: &mut Lease, holder: &str, is_starved: bool) {
    let annotations = &mut lease.metadata.annotations;
    if is_starved {
        annotations.get_or_insert_default().insert(HOLDER_STARVED.to_owned(), holder.to_owned());
    } else if let Some(annotations) = annotations {
        annotations.remove(HOLDER_STARVED);
    }
}

pub(super) fn is_reported(lease: &Lease, holder: &str) -> bool {
    let annotations = lease.metadata.annotations.as_ref();
    annotations.and_then(|all| all.get(HOLDER_STARVED)).is_some_and(|starved| starved == holder)
}
