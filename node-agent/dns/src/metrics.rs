//! Counters in the Prometheus text format, under CoreDNS's names.

use std::{sync::Arc, time::Duration};

use hickory_server::proto::{op::ResponseCode, rr::RecordType};
use prometheus_client::{
    encoding::text,
    metrics::{
        counter::Counter,
        family::Family,
        histogram::{Histogram, exponential_buckets},
    },
    registry::Registry,
};

/// Every value of a label is a constant, so no client can make the number of series grow.
type Labels<const N: usize> = [(&'static str, &'static str); N];

/// What the server has answered. Cheap to clone.
#[derive(Clone)]
pub struct Metrics {
    registry: Arc<Registry>,
    requests: Family<Labels<1>, Counter>,
    responses: Family<Labels<2>, Counter>,
    duration: Family<Labels<1>, Histogram, fn() -> Histogram>,
    pub(crate) autopath: Counter,
}

impl Metrics {
    pub(crate) fn new() -> Self {
        let (requests, responses, autopath) = (Family::default(), Family::default(), Counter::default());
        // From a quarter of a millisecond to eight seconds, as CoreDNS.
        let buckets: fn() -> Histogram = || Histogram::new(exponential_buckets(0.000_25, 2.0, 16));
        let duration = Family::new_with_constructor(buckets);
        let mut registry = Registry::with_prefix("coredns");
        registry.register("dns_requests", "Questions, by type of record", requests.clone());
        registry.register(
            "dns_responses",
            "Answers, by response code and by who knew them",
            responses.clone(),
        );
        registry.register("dns_request_duration_seconds", "Time until an answer was known", duration.clone());
        registry.register(
            "autopath_success",
            "Questions that were answered from the search path",
            autopath.clone(),
        );
        Self { registry: Arc::new(registry), requests, responses, duration, autopath }
    }

    pub(crate) fn answered(&self, kind: RecordType, code: ResponseCode, by_cluster: bool, took: Duration) {
        let code = match code {
            ResponseCode::NoError => "NOERROR",
            ResponseCode::NXDomain => "NXDOMAIN",
            ResponseCode::ServFail => "SERVFAIL",
            ResponseCode::Refused => "REFUSED",
            _ => "other",
        };
        let plugin = ("plugin", if by_cluster { "kubernetes" } else { "forward" });
        self.requests.get_or_create(&[("type", kind.into())]).inc();
        self.responses.get_or_create(&[("rcode", code), plugin]).inc();
        self.duration.get_or_create(&[plugin]).observe(took.as_secs_f64());
    }

    /// Appends all counters to a text.
    pub fn write(&self, to: &mut String) {
        // Writing to a string cannot fail.
        let _ = text::encode_registry(to, &self.registry);
    }
}
