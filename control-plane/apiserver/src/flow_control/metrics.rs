//! The `apiserver_flowcontrol_*` metrics, with kube-apiserver's names. Requests hold direct handles to their
//! series, which avoids lookups.

use std::{collections::BTreeMap, time::Duration};

use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::{Metric, Registry},
};

use super::dispatcher::{Limits, Rejection};

type Labels = Vec<(&'static str, String)>;
type Histograms = Family<Labels, Histogram, fn() -> Histogram>;

const REASONS: [&str; 3] = ["concurrency-limit", "queue-full", "time-out"];

/// The flow control metric families. Clones share their state.
#[derive(Clone)]
pub struct Metrics {
    dispatched: Family<Labels, Counter>,
    rejected: Family<Labels, Counter>,
    queued: Family<Labels, Gauge>,
    executing: Family<Labels, Gauge>,
    executing_seats: Family<Labels, Gauge>,
    wait: Histograms,
    execution: Histograms,
    /// The nominal, lower and upper seat limits.
    limits: [Family<Labels, Gauge>; 3],
    /// In-flight mutating and read-only requests, in that order.
    inflight: [Gauge; 2],
}

/// The metric series for one FlowSchema.
pub(super) struct Series {
    dispatched: Counter,
    rejected: [Counter; 3],
    pub(super) queued: Gauge,
    executing: Gauge,
    executing_seats: Gauge,
    waited: Histogram,
    pub(super) wait_before_rejection: Histogram,
    execution: Histogram,
    inflight: [Gauge; 2],
}

fn register<M: Metric + Clone>(registry: &mut Registry, name: &str, help: &str, metric: M) -> M {
    registry.register(format!("apiserver_flowcontrol_{name}"), help, metric.clone());
    metric
}

fn histograms() -> Histograms {
    Family::new_with_constructor(|| {
        Histogram::new([0.0, 0.005, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 15.0, 30.0])
    })
}

fn labels(schema: &str, level: &str, more: Option<(&'static str, &str)>) -> Labels {
    let all = more.into_iter().chain([("flow_schema", schema), ("priority_level", level)]);
    all.map(|(name, value)| (name, value.to_owned())).collect()
}

impl Metrics {
    /// Creates the metric families and registers them in `registry`.
    pub fn new(registry: &mut Registry) -> Self {
        let inflight = Family::<Labels, Gauge>::default();
        registry.register(
            "apiserver_current_inflight_requests",
            "Number of in-flight requests, excluding long-running ones",
            inflight.clone(),
        );
        let of_kind = |kind: &str| inflight.get_or_create_owned(&vec![("request_kind", kind.to_owned())]);
        let mut gauges =
            |name: &str, help: &str| register(registry, name, help, Family::<Labels, Gauge>::default());
        Self {
            queued: gauges("current_inqueue_requests", "Number of queued requests"),
            executing: gauges("current_executing_requests", "Number of executing requests"),
            executing_seats: gauges(
                "current_executing_seats",
                "Number of seats occupied by executing requests",
            ),
            limits: [
                gauges("nominal_limit_seats", "Number of seats guaranteed to a priority level"),
                gauges("lower_limit_seats", "Number of seats that a priority level never lends"),
                gauges(
                    "upper_limit_seats",
                    "Maximum number of seats of a priority level, including borrowed seats",
                ),
            ],
            dispatched: register(
                registry,
                "dispatched_requests",
                "Number of requests dispatched for execution",
                Family::default(),
            ),
            rejected: register(
                registry,
                "rejected_requests",
                "Number of rejected requests",
                Family::default(),
            ),
            wait: register(
                registry,
                "request_wait_duration_seconds",
                "Time that requests spent in a queue",
                histograms(),
            ),
            execution: register(
                registry,
                "request_execution_seconds",
                "Time that seats were held",
                histograms(),
            ),
            inflight: ["mutating", "readOnly"].map(of_kind),
        }
    }

    /// Returns the series of a FlowSchema, creating them if needed.
    pub(super) fn series(&self, schema: &str, level: &str) -> Series {
        let (plain, with) =
            (labels(schema, level, None), |name, value| labels(schema, level, Some((name, value))));
        Series {
            dispatched: self.dispatched.get_or_create_owned(&plain),
            rejected: REASONS.map(|reason| self.rejected.get_or_create_owned(&with("reason", reason))),
            queued: self.queued.get_or_create_owned(&plain),
            executing: self.executing.get_or_create_owned(&plain),
            executing_seats: self.executing_seats.get_or_create_owned(&plain),
            waited: self.wait.get_or_create_owned(&with("execute", "true")),
            wait_before_rejection: self.wait.get_or_create_owned(&with("execute", "false")),
            execution: self.execution.get_or_create_owned(&plain),
            inflight: self.inflight.clone(),
        }
    }

    /// Removes the series of a FlowSchema.
    pub(super) fn forget(&self, schema: &str, level: &str) {
        let (plain, with) =
            (labels(schema, level, None), |name, value| labels(schema, level, Some((name, value))));
        self.dispatched.remove(&plain);
        self.execution.remove(&plain);
        for gauges in [&self.queued, &self.executing, &self.executing_seats] {
            gauges.remove(&plain);
        }
        for reason in REASONS {
            self.rejected.remove(&with("reason", reason));
        }
        for executed in ["true", "false"] {
            self.wait.remove(&with("execute", executed));
        }
    }

    /// Replaces the seat limit gauges with those of `levels`.
    pub(super) fn set_limits(&self, levels: &BTreeMap<String, Limits>, concurrency_limit: usize) {
        self.limits.iter().for_each(Family::clear);
        for (name, Limits { nominal, lendable, borrowable, .. }) in levels {
            let seats = [*nominal, nominal - lendable, nominal + borrowable.unwrap_or(concurrency_limit)];
            for (gauges, seats) in self.limits.iter().zip(seats) {
                gauges.get_or_create(&vec![("priority_level", name.clone())]).set(seats as i64);
            }
        }
    }
}

impl Series {
    /// Records that a request started executing.
    pub(super) fn record_start(&self, seats: usize, is_read_only: bool, waited: Duration) {
        self.dispatched.inc();
        self.executing.inc();
        self.executing_seats.inc_by(seats as i64);
        self.inflight[usize::from(is_read_only)].inc();
        self.waited.observe(waited.as_secs_f64());
    }

    /// Records that a request finished executing.
    pub(super) fn record_finished(&self, seats: usize, is_read_only: bool, took: Duration) {
        self.executing.dec();
        self.executing_seats.dec_by(seats as i64);
        self.inflight[usize::from(is_read_only)].dec();
        self.execution.observe(took.as_secs_f64());
    }

    /// Records that a request was rejected with 429.
    pub(super) fn rejected(&self, why: Rejection) {
        let [concurrency_limit, queue_full, time_out] = &self.rejected;
        let counter = match why {
            Rejection::ConcurrencyLimit => concurrency_limit,
            Rejection::QueueFull => queue_full,
            Rejection::TimeOut => time_out,
        };
        counter.inc();
    }
}
