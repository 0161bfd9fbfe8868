//! Rule sync latency metrics, using kube-proxy's names and buckets.

use std::{sync::Arc, time::Duration};

use prometheus_client::{
    encoding::text,
    metrics::{
        family::Family,
        histogram::{Histogram, exponential_buckets, linear_buckets},
    },
    registry::Registry,
};

use crate::Family as IpFamily;

type ByFamily = Family<[(&'static str, &'static str); 1], Histogram, fn() -> Histogram>;

/// Service proxy metrics. Cheap to clone.
#[derive(Clone)]
pub(super) struct Metrics {
    registry: Arc<Registry>,
    sync: ByFamily,
    programming: ByFamily,
}

impl Default for Metrics {
    fn default() -> Self {
        let sync = ByFamily::new_with_constructor(|| Histogram::new(exponential_buckets(0.001, 2.0, 15)));
        let programming = ByFamily::new_with_constructor(|| {
            let rows = [(0.25, 0.25, 2), (1.0, 1.0, 59), (60.0, 5.0, 12), (120.0, 30.0, 7)];
            Histogram::new(
                rows.into_iter().flat_map(|(first, width, count)| linear_buckets(first, width, count)),
            )
        });
        let mut registry = Registry::with_prefix("kubeproxy");
        registry.register("sync_proxy_rules_duration_seconds", "Time to plan and load rules", sync.clone());
        let help = "Time from receiving an endpoint change until its rules are applied";
        registry.register("network_programming_duration_seconds", help, programming.clone());
        Self { registry: Arc::new(registry), sync, programming }
    }
}

impl Metrics {
    pub(super) fn synced(&self, family: IpFamily, took: Duration) {
        self.sync.get_or_create(&labels(family)).observe(took.as_secs_f64());
    }

    pub(super) fn programmed(&self, family: IpFamily, took: Duration) {
        self.programming.get_or_create(&labels(family)).observe(took.as_secs_f64());
    }

    pub(super) fn write(&self, to: &mut String) {
        // Writing to a string cannot fail.
        let _ = text::encode_registry(to, &self.registry);
    }
}

fn labels(family: IpFamily) -> [(&'static str, &'static str); 1] {
    [("ip_family", if family == IpFamily::V4 { "IPv4" } else { "IPv6" })]
}
