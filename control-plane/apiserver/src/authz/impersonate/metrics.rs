//! Upstream's impersonation metrics.

use std::time::Duration;

use prometheus_client::{
    metrics::{
        counter::Counter,
        family::Family,
        histogram::{Histogram, exponential_buckets},
    },
    registry::{Registry as Metered, Unit},
};

type Labels = [(&'static str, &'static str); 2];

/// Counts impersonation attempts and their authorization checks. Clones share their series.
#[derive(Clone)]
pub struct Metrics {
    pub(super) attempts: Outcomes,
    pub(super) checks: Outcomes,
}

/// The number and duration of decisions, by result and mode.
#[derive(Clone)]
pub(super) struct Outcomes {
    count: Family<Labels, Counter>,
    duration: Family<Labels, Histogram, fn() -> Histogram>,
}

impl Metrics {
    /// Registers the metrics.
    pub fn new(metrics: &mut Metered) -> Self {
        Self {
            attempts: Outcomes::new(metrics, "attempts", "Impersonation attempts"),
            checks: Outcomes::new(
                metrics,
                "authorization_attempts",
                "Authorization checks for impersonation",
            ),
        }
    }

    /// Removes all series.
    pub fn reset(&self) {
        for outcomes in [&self.attempts, &self.checks] {
            outcomes.count.clear();
            outcomes.duration.clear();
        }
    }
}

impl Outcomes {
    fn new(metrics: &mut Metered, name: &str, help: &str) -> Self {
        let buckets: fn() -> Histogram = || Histogram::new(exponential_buckets(0.001, 2.0, 15));
        let new = Self { count: Family::default(), duration: Family::new_with_constructor(buckets) };
        let name = format!("apiserver_impersonation_{name}");
        metrics.register_with_unit(format!("{name}_duration"), help, Unit::Seconds, new.duration.clone());
        metrics.register(name, help, new.count.clone());
        new
    }

    pub(super) fn record(&self, mode: &'static str, is_allowed: bool, took: Duration) {
        let labels = [("decision", if is_allowed { "allowed" } else { "denied" }), ("mode", mode)];
        self.count.get_or_create(&labels).inc();
        self.duration.get_or_create(&labels).observe(took.as_secs_f64());
    }
}
