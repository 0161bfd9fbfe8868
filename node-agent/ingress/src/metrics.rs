//! Prometheus metrics for the traffic of each Ingress and route on this node.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    fmt,
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use prometheus_text::{Format, Kind, Page};
use routes::{Owner, Plan};

/// Upper bounds of the duration buckets in seconds: the Prometheus defaults.
const BUCKETS: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// The metrics that the proxy last reported, displayed in the Prometheus text format. Cheap to clone.
#[derive(Clone, Default)]
pub struct Metrics(Arc<Mutex<String>>);

impl Metrics {
    /// Stores the reported metrics. The proxy is untrusted, so only `kontiki_ingress_*` metrics are kept.
    pub(crate) fn set(&self, text: &[u8]) {
        let is_own = |line: &&str| {
            let mut starts =
                ["", "# HELP ", "# TYPE "].into_iter().filter_map(|start| line.strip_prefix(start));
            starts.any(|name| name.starts_with("kontiki_ingress_")) && line.ends_with('\n')
        };
        *self.0.lock() = String::from_utf8_lossy(text).split_inclusive('\n').filter(is_own).collect();
    }
}

impl fmt::Display for Metrics {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0.lock())
    }
}

/// The counters inside the proxy. Requests that match no rule have empty labels.
#[derive(Default)]
pub struct Counters(Mutex<HashMap<Arc<Owner>, Counts>>);

#[derive(Clone, Default)]
struct Counts {
    by_status: BTreeMap<u16, u64>,
    /// Non-cumulative bucket counts. The last is the overflow bucket.
    by_duration: [u64; BUCKETS.len() + 1],
    seconds: f64,
    connections: u64,
}

impl Counters {
    pub(crate) fn count_request(&self, owner: &Arc<Owner>, status: u16, took: Duration) {
        let (seconds, mut all) = (took.as_secs_f64(), self.0.lock());
        let counts = all.entry(Arc::clone(owner)).or_default();
        *counts.by_status.entry(status).or_default() += 1;
        counts.by_duration[BUCKETS.partition_point(|bound| *bound < seconds)] += 1;
        counts.seconds += seconds;
    }

    pub(crate) fn count_connection(&self, owner: &Arc<Owner>) {
        self.0.lock().entry(Arc::clone(owner)).or_default().connections += 1;
    }

    /// Removes the counters of routes that are no longer served, which bounds the number of series.
    pub(crate) fn retain(&self, plan: &Plan) {
        let served: HashSet<&Arc<Owner>> = plan.owners().collect();
        self.0.lock().retain(|owner, _| owner.kind.is_empty() || served.contains(owner));
    }
}

impl fmt::Display for Counters {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut all: Vec<(Arc<Owner>, Counts)> = self.0.lock().clone().into_iter().collect();
        all.sort_by(|(a, _), (b, _)| (a.kind, &a.key).cmp(&(b.kind, &b.key)));
        let mut page = Page::new(Format::Plain);

        let mut family = page.family("kontiki_ingress_requests_total", Kind::Counter, "Requests served.");
        for (owner, counts) in &all {
            let [kind, namespace, name] = labels(owner);
            for (code, count) in &counts.by_status {
                family.value(&[kind, namespace, name, ("code", code.to_string().as_str())], *count as f64);
            }
        }
        let help = "Time until the response headers were ready.";
        let mut family = page.family("kontiki_ingress_request_duration_seconds", Kind::Histogram, help);
        for (owner, counts) in all.iter().filter(|(_, counts)| !counts.by_status.is_empty()) {
            let buckets: Vec<(f64, u64)> =
                BUCKETS.into_iter().chain([f64::INFINITY]).zip(counts.by_duration).collect();
            family.histogram(&labels(owner), &buckets, counts.seconds);
        }
        let help = "TLS, TCP and UDP connections forwarded.";
        let mut family = page.family("kontiki_ingress_connections_total", Kind::Counter, help);
        for (owner, counts) in all.iter().filter(|(_, counts)| counts.connections > 0) {
            family.value(&labels(owner), counts.connections as f64);
        }
        out.write_str(&page.end())
    }
}

fn labels(Owner { kind, key }: &Owner) -> [(&'static str, &str); 3] {
    [("kind", *kind), ("namespace", key.0.as_str()), ("name", key.1.as_str())]
}
