//! Metrics of requests and work queues, under client-go's names: `rest_client_*` and `workqueue_*`.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use prometheus_text::{Family, Format, Kind, Labels, Page};

use crate::queue;

/// Bucket upper bounds in seconds: client-go's request buckets plus two smaller ones.
const BOUNDS_S: [f64; 15] =
    [0.0001, 0.001, 0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 15.0, 30.0, 60.0, f64::INFINITY];

/// A duration histogram with no synchronization of its own. Its owner must guard it with a lock.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Durations {
    counts: [u64; BOUNDS_S.len()],
    sum_s: f64,
}

impl Durations {
    pub(crate) fn observe(&mut self, took: Duration) {
        let seconds = took.as_secs_f64();
        self.counts[BOUNDS_S.partition_point(|bound| *bound < seconds)] += 1;
        self.sum_s += seconds;
    }

    fn write(&self, family: &mut Family<'_>, labels: Labels<'_>) {
        let buckets: Vec<_> = BOUNDS_S.into_iter().zip(self.counts).collect();
        family.histogram(labels, &buckets, self.sum_s);
    }
}

/// Request metrics for one or more clients. Clones share the counters.
#[derive(Clone, Default)]
pub struct Requests(Arc<Mutex<BTreeMap<&'static str, Calls>>>);

/// Request metrics for one HTTP method.
#[derive(Clone, Default)]
struct Calls {
    by_code: BTreeMap<u16, u64>,
    durations: Durations,
}

impl Requests {
    pub(crate) fn count(&self, method: &'static str, code: u16, took: Duration) {
        let mut all = self.0.lock();
        let calls = all.entry(method).or_default();
        // Map invalid codes to 500, so that the server cannot inflate label cardinality.
        *calls.by_code.entry(if (100..600).contains(&code) { code } else { 500 }).or_default() += 1;
        calls.durations.observe(took);
    }

    /// Appends `rest_client_*` in the OpenMetrics text format, without `# EOF`.
    pub fn write(&self, text: &mut String) {
        let (all, mut page) = (self.0.lock().clone(), Page::new(Format::OpenMetrics));
        let mut family = page.family("rest_client_requests_total", Kind::Counter, "Number of API requests.");
        for (method, calls) in &all {
            for (code, count) in &calls.by_code {
                family.value(&[("code", &code.to_string()), ("method", method)], *count as f64);
            }
        }
        let help = "API request latency in seconds, including retries.";
        let mut family = page.family("rest_client_request_duration_seconds", Kind::Histogram, help);
        for (method, calls) in &all {
            calls.durations.write(&mut family, &[("verb", method)]);
        }
        append(page, text);
    }
}

/// A snapshot of a work queue's metrics.
pub(crate) struct QueueSample {
    pub(crate) counts: queue::Metrics,
    pub(crate) waited: Durations,
    pub(crate) worked: Durations,
    /// Age of the longest-running in-flight key.
    pub(crate) longest_work: Duration,
}

/// Appends the `workqueue_*` metrics for each named queue.
pub(crate) fn write_queues(queues: &BTreeMap<String, QueueSample>, text: &mut String) {
    type Row = (&'static str, Kind, &'static str, fn(&QueueSample) -> f64);
    const ROWS: [Row; 4] = [
        ("workqueue_adds_total", Kind::Counter, "Number of keys added.", |one| one.counts.added as f64),
        ("workqueue_depth", Kind::Gauge, "Current queue depth.", |one| one.counts.depth as f64),
        ("workqueue_retries_total", Kind::Counter, "Number of keys requeued after a failure.", |one| {
            one.counts.retried as f64
        }),
        (
            "workqueue_longest_running_processor_seconds",
            Kind::Gauge,
            "Age of the oldest in-flight key.",
            |one| one.longest_work.as_secs_f64(),
        ),
    ];
    if queues.is_empty() {
        return;
    }
    let mut page = Page::new(Format::OpenMetrics);
    for (name, kind, help, value) in ROWS {
        let mut family = page.family(name, kind, help);
        for (name, one) in queues {
            family.value(&[("name", name)], value(one));
        }
    }
    let mut family =
        page.family("workqueue_queue_duration_seconds", Kind::Histogram, "Time a key spent in the queue.");
    for (name, one) in queues {
        one.waited.write(&mut family, &[("name", name)]);
    }
    let mut family =
        page.family("workqueue_work_duration_seconds", Kind::Histogram, "Time spent processing a key.");
    for (name, one) in queues {
        one.worked.write(&mut family, &[("name", name)]);
    }
    append(page, text);
}

fn append(page: Page, text: &mut String) {
    text.push_str(page.end().trim_end_matches("# EOF\n"));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Queue;

    #[test]
    fn calls_are_counted_by_method_and_unknown_codes_add_no_series() {
        let (requests, mut text) = (Requests::default(), String::new());
        requests.count("GET", 200, Duration::from_secs(1));
        requests.clone().count("GET", 40_000, Duration::from_secs(99));
        requests.write(&mut text);
        for line in [
            r#"rest_client_requests_total{code="500",method="GET"} 1"#,
            r#"rest_client_request_duration_seconds_bucket{verb="GET",le="1.0"} 1"#,
            r#"rest_client_request_duration_seconds_bucket{verb="GET",le="+Inf"} 2"#,
        ] {
            assert!(text.lines().any(|one| one == line), "{line} in {text}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_queue_times_the_wait_and_the_work() {
        let (queue, mut text) = (Queue::default(), String::new());
        queue.add(1);
        tokio::time::advance(Duration::from_secs(3)).await;
        queue.add(1);
        let key = queue.next().await.unwrap();
        tokio::time::advance(Duration::from_secs(2)).await;
        assert_eq!(queue.sample().longest_work, Duration::from_secs(2));
        queue.done(&key);
        write_queues(&BTreeMap::from([("job".to_owned(), queue.sample())]), &mut text);
        assert!(text.contains("workqueue_queue_duration_seconds_sum{name=\"job\"} 3\n"), "{text}");
        assert!(text.contains("workqueue_work_duration_seconds_sum{name=\"job\"} 2\n"), "{text}");
    }
}
