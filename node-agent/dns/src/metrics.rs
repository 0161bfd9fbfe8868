//! Prometheus metrics, using the metric names of CoreDNS.

use std::{net::IpAddr, sync::Arc, time::Duration};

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

/// All label values are constants, so clients cannot increase cardinality.
type Labels<const N: usize> = [(&'static str, &'static str); N];

/// Message size histograms, by protocol.
type Sizes = Family<Labels<1>, Histogram, fn() -> Histogram>;

/// The message size buckets used by CoreDNS.
const SIZES: [f64; 14] =
    [0.0, 100.0, 200.0, 300.0, 400.0, 511.0, 1023.0, 2047.0, 4095.0, 8291.0, 16e3, 32e3, 48e3, 64e3];

/// DNS server metrics. Cheap to clone.
#[derive(Clone)]
pub struct Metrics {
    registry: Arc<Registry>,
    requests: Family<Labels<3>, Counter>,
    request_bytes: Sizes,
    response_bytes: Sizes,
    responses: Family<Labels<2>, Counter>,
    duration: Family<Labels<1>, Histogram, fn() -> Histogram>,
    pub(crate) autopath: Counter,
}

impl Metrics {
    pub(crate) fn new() -> Self {
        let (requests, responses, autopath) = (Family::default(), Family::default(), Counter::default());
        // From 0.25 ms to 8 s, as in CoreDNS.
        let buckets: fn() -> Histogram = || Histogram::new(exponential_buckets(0.000_25, 2.0, 16));
        let duration = Family::new_with_constructor(buckets);
        let sizes = || Sizes::new_with_constructor(|| Histogram::new(SIZES));
        let (request_bytes, response_bytes) = (sizes(), sizes());
        // The `server` and `zone` labels are constant here, but CoreDNS dashboards group by both.
        let place = [("server", "dns://:53"), ("zone", ".")].map(|(name, value)| (name.into(), value.into()));
        let mut registry = Registry::with_prefix_and_labels("coredns", place.into_iter());
        registry.register("dns_request_size_bytes", "Size of DNS requests", request_bytes.clone());
        registry.register("dns_response_size_bytes", "Size of DNS responses", response_bytes.clone());
        registry.register("dns_requests", "DNS requests, by record type", requests.clone());
        registry.register("dns_responses", "DNS responses, by response code and plugin", responses.clone());
        registry.register(
            "dns_request_duration_seconds",
            "Time taken to resolve a request",
            duration.clone(),
        );
        registry.register("autopath_success", "Requests resolved through the search path", autopath.clone());
        Self {
            registry: Arc::new(registry),
            requests,
            request_bytes,
            response_bytes,
            responses,
            duration,
            autopath,
        }
    }

    pub(crate) fn record_request(&self, kind: RecordType, protocol: &'static str, client: IpAddr) {
        let family = if client.to_canonical().is_ipv4() { "1" } else { "2" };
        self.requests.get_or_create(&[("family", family), ("proto", protocol), ("type", kind.into())]).inc();
    }

    pub(crate) fn record_sizes(&self, protocol: &'static str, request_bytes: usize, response_bytes: usize) {
        self.request_bytes.get_or_create(&[("proto", protocol)]).observe(request_bytes as f64);
        self.response_bytes.get_or_create(&[("proto", protocol)]).observe(response_bytes as f64);
    }

    pub(crate) fn record_response(&self, code: ResponseCode, by_cluster: bool, took: Duration) {
        let code = match code {
            ResponseCode::NoError => "NOERROR",
            ResponseCode::NXDomain => "NXDOMAIN",
            ResponseCode::ServFail => "SERVFAIL",
            ResponseCode::Refused => "REFUSED",
            _ => "other",
        };
        let plugin = ("plugin", if by_cluster { "kubernetes" } else { "forward" });
        self.responses.get_or_create(&[("rcode", code), plugin]).inc();
        self.duration.get_or_create(&[plugin]).observe(took.as_secs_f64());
    }

    /// Appends all metrics in the Prometheus text format.
    pub fn write(&self, to: &mut String) {
        // Writing to a string cannot fail.
        let _ = text::encode_registry(to, &self.registry);
    }
}
