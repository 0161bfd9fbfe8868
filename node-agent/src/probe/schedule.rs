//! Decides when a probe runs and which of its failures count.
//!
//! All times are offsets from the moment at which the probe may first run: when `initialDelaySeconds` has
//! passed, and the postStart hook and the startup probe have succeeded. For a container that a restarted
//! agent adopts, that is no earlier than the adoption.
//!
//! A kubelet's probe timers run independently of the container, so its first probe comes up to one period
//! after that moment. No liveness or startup failure counts here before the period is over, so a container
//! never gets less time than on a kubelet.

use std::time::Duration;

use k8s_openapi::api::core::v1::Probe;

use super::ProbeKind;
use crate::limits;

/// The timing of one probe.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    probe_kind: ProbeKind,
    period: Duration,
}

impl Schedule {
    /// Creates the schedule of a probe.
    pub fn new(probe_kind: ProbeKind, probe: &Probe) -> Self {
        let period_s = probe.period_seconds.and_then(|seconds| u64::try_from(seconds).ok());
        // A static pod's manifest gets no defaults from the API, for which 0 means unset.
        Self {
            probe_kind,
            period: Duration::from_secs(period_s.filter(|seconds| *seconds > 0).unwrap_or(10)),
        }
    }

    /// Returns the time of the first run. Only a startup or readiness probe gains from an early success.
    pub fn first(self) -> Duration {
        match self.probe_kind {
            ProbeKind::Liveness => self.period,
            ProbeKind::Startup | ProbeKind::Readiness => Duration::ZERO,
        }
    }

    /// Returns the time of the run that follows the one at `last`. `has_failed` is the result of that run,
    /// and `is_passing` is the probe's state after applying the thresholds.
    ///
    /// Only a failure of a probe that is not passing is retried early, so early runs never shorten the time
    /// that it takes to reach a threshold.
    pub fn next(self, last: Duration, has_failed: bool, is_passing: bool) -> Duration {
        let regular = match self.probe_kind {
            ProbeKind::Readiness if !is_passing => last + self.period.min(limits::UNREADY_PROBE_PERIOD_MAX),
            ProbeKind::Startup | ProbeKind::Liveness | ProbeKind::Readiness => last + self.period,
        };
        if !has_failed || is_passing || last >= self.period {
            return regular;
        }
        limits::EARLY_PROBES.into_iter().find(|early| *early > last).unwrap_or(regular).min(self.period)
    }

    /// Whether a failure of the run at `at` is counted and reported.
    pub fn counts_failure(self, at: Duration) -> bool {
        match self.probe_kind {
            ProbeKind::Startup | ProbeKind::Liveness => at >= self.period,
            ProbeKind::Readiness => at >= self.period.min(limits::READINESS_FAILURES_IGNORED),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probes_run_early_but_fail_only_after_a_period() {
        use ProbeKind::{Liveness, Readiness, Startup};
        // Each run is a failure (`f`), a failure while the probe is still passing (`F`), a success below the
        // threshold (`s`), or a success (`S`). An ignored failure is in parentheses.
        let table = [
            (Liveness, 10, "fff", "10 20 30"),
            (Liveness, 0, "fff", "10 20 30"),
            (Liveness, 1, "SFF", "1 2 3"),
            (Startup, 10, "ffffffff", "(0) (0.5) (1) (2) (4) (8) 10 20"),
            (Startup, 1, "ffff", "(0) (0.5) 1 2"),
            (Startup, 600, "ffffffff", "(0) (0.5) (1) (2) (4) (8) 600 1200"),
            (Readiness, 10, "ffffffff", "(0) (0.5) (1) 2 4 8 10 20"),
            (Readiness, 3, "ffffff", "(0) (0.5) (1) 2 3 6"),
            (Readiness, 10, "fSFFf", "(0) 0.5 10.5 20.5 30.5"),
            (Readiness, 10, "fssS", "(0) 0.5 10.5 20.5"),
            (Readiness, 600, "ffffffffSS", "(0) (0.5) (1) 2 4 8 68 128 188 788"),
            // A container that was ready when the agent restarted.
            (Readiness, 10, "FFFf", "(0) 10 20 30"),
        ];
        for (probe_kind, period_s, results, expected) in table {
            let probe = Probe { period_seconds: Some(period_s), ..Probe::default() };
            let schedule = Schedule::new(probe_kind, &probe);
            let (mut at, mut runs) = (schedule.first(), Vec::new());
            for result in results.chars() {
                let (has_failed, seconds) = (result.eq_ignore_ascii_case(&'f'), at.as_secs_f64());
                let is_ignored = has_failed && !schedule.counts_failure(at);
                runs.push(if is_ignored { format!("({seconds})") } else { seconds.to_string() });
                at = schedule.next(at, has_failed, result.is_uppercase());
            }
            assert_eq!(runs.join(" "), expected, "{probe_kind:?} {period_s} {results}");
        }
    }
}
