//! Metrics under kube-scheduler's names.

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

/// The series of one run. They are looked up once, so counting costs no search.
pub(crate) struct Metrics {
    /// By [`Outcome`].
    attempts: [(Counter, Histogram); 3],
    /// Filtering and scoring for one pod.
    pub(crate) algorithm: Histogram,
    /// From the first cycle of a pod to its binding.
    pub(crate) pod: Histogram,
    /// Pods that have no node.
    pub(crate) pending: Gauge,
    pub(crate) victims: Counter,
}

/// From a millisecond to 16 seconds.
fn short() -> Histogram {
    Histogram::new(exponential_buckets(0.001, 2.0, 15))
}

impl Metrics {
    pub(crate) fn new(context: &Context) -> Self {
        let counts = Family::<Labels, Counter>::default();
        let times = Family::<Labels, Histogram, fn() -> Histogram>::new_with_constructor(short);
        let attempts = ["scheduled", "unschedulable", "error"].map(|result| {
            let labels = [("result", result)];
            (counts.get_or_create_owned(&labels), times.get_or_create_owned(&labels))
        });
        let pod = Histogram::new(exponential_buckets(0.01, 2.0, 20));
        let (algorithm, pending, victims) = (short(), Gauge::default(), Counter::default());
        context.register_standard_metric("scheduler_schedule_attempts", "Attempts to schedule a pod", counts);
        let help = "Time of an attempt, with its binding";
        context.register_standard_metric("scheduler_scheduling_attempt_duration_seconds", help, times);
        let (name, help) = ("scheduler_scheduling_algorithm_duration_seconds", "Time to filter and score");
        context.register_standard_metric(name, help, algorithm.clone());
        let (name, help) =
            ("scheduler_pod_scheduling_sli_duration_seconds", "Time from the first attempt to a node");
        context.register_standard_metric(name, help, pod.clone());
        context.register_standard_metric("scheduler_pending_pods", "Pods that wait", pending.clone());
        context.register_standard_metric("scheduler_preempted_pods", "Pods preempted", victims.clone());
        Self { attempts, algorithm, pod, pending, victims }
    }

    pub(crate) fn attempted(&self, outcome: Outcome, took: Duration) {
        let (count, time) = &self.attempts[outcome as usize];
        count.inc();
        time.observe(took.as_secs_f64());
    }
}
