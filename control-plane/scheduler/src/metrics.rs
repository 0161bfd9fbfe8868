//! Scheduler metrics, with the same names as in kube-scheduler.

use std::time::Duration;

use client::{
    Context,
    prometheus_client::metrics::{
        counter::Counter,
        family::Family,
        gauge::Gauge,
        histogram::{Histogram, exponential_buckets},
    },
};

type Labels = [(&'static str, &'static str); 1];

/// How an attempt to schedule a pod ended.
#[derive(Clone, Copy)]
pub(crate) enum Outcome {
    Scheduled,
    Unschedulable,
    Error,
}

/// The scheduler's metrics. Each series is looked up once at startup instead of on every update.
pub(crate) struct Metrics {
    /// Indexed by [`Outcome`].
    attempts: [(Counter, Histogram); 3],
    /// Time spent filtering and scoring for one pod.
    pub(crate) algorithm: Histogram,
    /// Time from a pod's first scheduling attempt to its binding.
    pub(crate) pod: Histogram,
    /// Number of unscheduled pods.
    pub(crate) pending: Gauge,
    pub(crate) victims: Counter,
}

/// Creates a histogram with buckets from 1 ms to 16 s.
fn latency_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.001, 2.0, 15))
}

impl Metrics {
    pub(crate) fn new(context: &Context) -> Self {
        let counts = Family::<Labels, Counter>::default();
        let times = Family::<Labels, Histogram, fn() -> Histogram>::new_with_constructor(latency_histogram);
        let attempts = ["scheduled", "unschedulable", "error"].map(|result| {
            let labels = [("result", result)];
            (counts.get_or_create_owned(&labels), times.get_or_create_owned(&labels))
        });
        let pod = Histogram::new(exponential_buckets(0.01, 2.0, 20));
        let (algorithm, pending, victims) = (latency_histogram(), Gauge::default(), Counter::default());
        context.register_standard_metric("scheduler_schedule_attempts", "Attempts to schedule a pod", counts);
        let help = "Scheduling attempt latency, including binding";
        context.register_standard_metric("scheduler_scheduling_attempt_duration_seconds", help, times);
        let (name, help) = ("scheduler_scheduling_algorithm_duration_seconds", "Time to filter and score");
        context.register_standard_metric(name, help, algorithm.clone());
        let (name, help) =
            ("scheduler_pod_scheduling_sli_duration_seconds", "Time from the first attempt to binding");
        context.register_standard_metric(name, help, pod.clone());
        context.register_standard_metric("scheduler_pending_pods", "Pending pods", pending.clone());
        context.register_standard_metric("scheduler_preempted_pods", "Pods preempted", victims.clone());
        Self { attempts, algorithm, pod, pending, victims }
    }

    pub(crate) fn record_attempt(&self, outcome: Outcome, took: Duration) {
        let (count, time) = &self.attempts[outcome as usize];
        count.inc();
        time.observe(took.as_secs_f64());
    }
}
