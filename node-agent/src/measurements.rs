//! Latency and error metrics, with the kubelet's names and buckets.
//!
//! All label values are constants or names of CSI drivers, which bounds the number of series.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use prometheus_text::{Kind, Page};

/// A metric family: a histogram, or a counter if it has no buckets.
#[derive(Debug)]
pub struct Metric {
    name: &'static str,
    help: &'static str,
    labels: &'static [&'static str],
    /// Upper bounds, in seconds.
    buckets: &'static [f64],
}

const USUAL: &[f64] = &[0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];
const OPERATION: &[&str] = &["operation_type"];

/// Time from first seeing a pod until it is running.
pub const POD_START: Metric = Metric {
    name: "kubelet_pod_start_duration_seconds",
    help: "Time from first seeing a pod until it is running.",
    labels: &[],
    buckets: &[
        0.5, 1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 20.0, 30.0, 45.0, 60.0, 120.0, 180.0, 240.0, 300.0,
        360.0, 480.0, 600.0, 900.0, 1200.0, 1800.0, 2700.0, 3600.0,
    ],
};
/// Duration of one pod worker iteration.
pub const POD_WORKER: Metric = Metric {
    name: "kubelet_pod_worker_duration_seconds",
    help: "Time to observe a pod, plan, and begin the actions.",
    labels: OPERATION,
    buckets: USUAL,
};
/// Time to update the limits of the pods' parent cgroups.
pub const CGROUPS: Metric = Metric {
    name: "kubelet_cgroup_manager_duration_seconds",
    help: "Time to set the limits of cgroups.",
    labels: OPERATION,
    buckets: USUAL,
};
/// Duration of a runtime relist.
pub const RELIST: Metric = Metric {
    name: "kubelet_pleg_relist_duration_seconds",
    help: "Time to list all sandboxes and containers.",
    labels: &[],
    buckets: USUAL,
};
/// Interval between runtime relists.
pub const RELIST_INTERVAL: Metric = Metric {
    name: "kubelet_pleg_relist_interval_seconds",
    help: "Time between two listings of all sandboxes and containers.",
    labels: &[],
    buckets: USUAL,
};
/// Evicted pods, by signal.
pub const EVICTIONS: Metric = Metric {
    name: "kubelet_evictions",
    help: "Pods that were evicted.",
    labels: &["eviction_signal"],
    buckets: &[],
};
/// Duration of a successful image pull, including the wait for its turn.
pub const IMAGE_PULL: Metric = Metric {
    name: "kubelet_image_pull_duration_seconds",
    help: "Time to pull an image, including the time in the queue.",
    labels: &["image_size_in_bytes"],
    buckets: &[
        1.0, 5.0, 10.0, 20.0, 30.0, 60.0, 120.0, 180.0, 240.0, 300.0, 360.0, 480.0, 600.0, 900.0, 1200.0,
        1800.0, 2700.0, 3600.0,
    ],
};
/// Removed images, by `age` or `space`.
pub const IMAGES_COLLECTED: Metric = Metric {
    name: "kubelet_image_garbage_collected_total",
    help: "Unused images that were removed.",
    labels: &["reason"],
    buckets: &[],
};
/// Pods that were preempted for a critical pod, by resource.
pub const PREEMPTIONS: Metric = Metric {
    name: "kubelet_preemptions",
    help: "Pods that were preempted for a critical pod.",
    labels: &["preemption_signal"],
    buckets: &[],
};
const RUNTIME_CALLS: Metric = Metric {
    name: "kubelet_runtime_operations_total",
    help: "Calls to the container runtime.",
    labels: OPERATION,
    buckets: &[],
};
const RUNTIME_ERRORS: Metric = Metric {
    name: "kubelet_runtime_operations_errors_total",
    help: "Calls to the container runtime that failed.",
    labels: OPERATION,
    buckets: &[],
};
const RUNTIME_TIME: Metric = Metric {
    name: "kubelet_runtime_operations_duration_seconds",
    help: "Duration of container runtime calls.",
    labels: OPERATION,
    buckets: &[
        0.005,
        0.0125,
        0.03125,
        0.078125,
        0.1953125,
        0.48828125,
        1.220703125,
        3.0517578125,
        7.62939453125,
        19.073486328125,
        47.6837158203125,
        119.20928955078125,
        298.0232238769531,
        745.0580596923828,
    ],
};
const STORAGE_TIME: Metric = Metric {
    name: "storage_operation_duration_seconds",
    help: "Time to mount and unmount volumes.",
    labels: &["operation_name", "volume_plugin", "status"],
    buckets: &[0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 15.0, 25.0, 50.0, 120.0, 300.0, 600.0],
};
/// The duration of calls to CSI drivers.
pub const CSI_TIME: Metric = Metric {
    name: "csi_operations_seconds",
    help: "Duration of calls to CSI drivers.",
    labels: &["driver_name", "method_name", "grpc_status_code", "migrated"],
    buckets: STORAGE_TIME.buckets,
};
const STORAGE_ERRORS: Metric = Metric {
    name: "storage_operation_errors_total",
    help: "Mounts and unmounts of volumes that failed.",
    labels: &["operation_name", "volume_plugin"],
    buckets: &[],
};

/// The agent's metric registry. Cheap to clone. The default value records nothing, for nodes that cannot be
/// scraped.
#[derive(Clone, Debug, Default)]
pub struct Measurements(Option<Arc<Mutex<BTreeMap<&'static str, Family>>>>);

#[derive(Debug)]
struct Family {
    metric: &'static Metric,
    series: BTreeMap<Vec<String>, Series>,
}

#[derive(Debug)]
struct Series {
    /// For a histogram, the non-cumulative bucket counts, ending with the `+Inf` bucket. For a counter, the
    /// last entry holds its value.
    counts: Vec<u64>,
    seconds: f64,
}

impl Measurements {
    /// Creates a registry that records metrics.
    pub fn enabled() -> Self {
        Self(Some(Arc::default()))
    }

    /// Records a duration in a histogram. `values` are the label values.
    pub fn observe(&self, metric: &'static Metric, values: &[&str], took: Duration) {
        self.add(metric, values, 1, took.as_secs_f64());
    }

    /// Increments a counter. Adding 0 creates the series, so that Prometheus sees its first increase.
    pub fn count(&self, metric: &'static Metric, values: &[&str], more: u64) {
        self.add(metric, values, more, 0.0);
    }

    /// Records a completed runtime call.
    pub fn runtime_operation(&self, operation: &'static str, took: Duration, has_failed: bool) {
        self.observe(&RUNTIME_TIME, &[operation], took);
        self.count(&RUNTIME_CALLS, &[operation], 1);
        self.count(&RUNTIME_ERRORS, &[operation], has_failed.into());
    }

    /// Runs and measures a mount or an unmount.
    pub async fn storage_operation<T, E>(
        &self,
        operation: &'static str,
        plugin: &'static str,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let started = tokio::time::Instant::now();
        let outcome = work.await;
        let status = if outcome.is_ok() { "success" } else { "fail-unknown" };
        self.observe(&STORAGE_TIME, &[operation, plugin, status], started.elapsed());
        self.count(&STORAGE_ERRORS, &[operation, plugin], outcome.is_err().into());
        outcome
    }

    /// Writes all series.
    pub fn write(&self, page: &mut Page) {
        let Some(families) = &self.0 else { return };
        for Family { metric, series } in families.lock().values() {
            let kind = if metric.buckets.is_empty() { Kind::Counter } else { Kind::Histogram };
            let mut family = page.family(metric.name, kind, metric.help);
            for (values, Series { counts, seconds }) in series {
                let labels: Vec<_> =
                    metric.labels.iter().copied().zip(values.iter().map(String::as_str)).collect();
                let bounds = metric.buckets.iter().copied().chain([f64::INFINITY]);
                let buckets: Vec<(f64, u64)> = bounds.zip(counts.iter().copied()).collect();
                match buckets.as_slice() {
                    [(_, total)] => family.value(&labels, *total as f64),
                    buckets => family.histogram(&labels, buckets, *seconds),
                }
            }
        }
    }

    fn add(&self, metric: &'static Metric, values: &[&str], more: u64, seconds: f64) {
        let Some(families) = &self.0 else { return };
        let mut families = families.lock();
        let family = families.entry(metric.name).or_insert(Family { metric, series: BTreeMap::new() });
        let empty = || Series { counts: vec![0; metric.buckets.len() + 1], seconds: 0.0 };
        let values = values.iter().map(|value| (*value).to_owned()).collect();
        let series = family.series.entry(values).or_insert_with(empty);
        series.counts[metric.buckets.partition_point(|bound| *bound < seconds)] += more;
        series.seconds += seconds;
    }
}

#[cfg(test)]
mod tests {
    use prometheus_text::Format;

    use super::*;

    fn text(measurements: &Measurements) -> String {
        measurements.runtime_operation("start_container", Duration::from_millis(10), false);
        measurements.runtime_operation("start_container", Duration::from_secs(1000), true);
        measurements.count(&EVICTIONS, &["memory.available"], 0);
        let mut page = Page::new(Format::Plain);
        measurements.write(&mut page);
        page.end()
    }

    #[test]
    fn series_have_the_kubelets_names_and_buckets() {
        let text = text(&Measurements::enabled());
        for line in [
            r#"kubelet_evictions{eviction_signal="memory.available"} 0"#,
            r#"kubelet_runtime_operations_total{operation_type="start_container"} 2"#,
            r#"kubelet_runtime_operations_errors_total{operation_type="start_container"} 1"#,
            r#"kubelet_runtime_operations_duration_seconds_bucket{operation_type="start_container",le="0.005"} 0"#,
            r#"kubelet_runtime_operations_duration_seconds_bucket{operation_type="start_container",le="0.0125"} 1"#,
            r#"kubelet_runtime_operations_duration_seconds_bucket{operation_type="start_container",le="+Inf"} 2"#,
        ] {
            assert!(text.lines().any(|known| known == line), "{line}\n{text}");
        }
    }

    #[test]
    fn a_simulated_node_keeps_nothing() {
        assert_eq!(text(&Measurements::default()), "");
    }
}
