//! Counters in the Prometheus text format, under kube-apiserver's names.

use std::time::Duration;

use prometheus_client::{
    encoding::{EncodeLabelSet, text},
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::{Registry as Metered, Unit},
};
use registry::Registry;

use crate::{flow_control, request::Attributes};

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    verb: &'static str,
    group: String,
    version: String,
    resource: String,
    subresource: String,
    code: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct LatencyLabels {
    verb: &'static str,
    group: String,
    resource: String,
    subresource: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PluginLabels {
    plugin: &'static str,
}

/// All counters of the server.
pub struct Metrics {
    registry: Metered,
    requests: Family<RequestLabels, Counter>,
    latency: Family<LatencyLabels, Histogram, fn() -> Histogram>,
    /// Seats and queues.
    pub flow_control: flow_control::Metrics,
    /// Watches that are open.
    pub watches: Gauge,
    /// Tunnels that nodes keep to this server.
    pub tunnels: Gauge,
    /// Handlers that panicked.
    pub panics: Counter,
    /// Audit records that were made.
    pub audit_events: Counter,
    audit_lost: Family<PluginLabels, Counter>,
}

fn buckets() -> Histogram {
    Histogram::new([0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0])
}

impl Default for Metrics {
    fn default() -> Self {
        Self::new()
    }
}

impl Metrics {
    /// Counters at zero.
    pub fn new() -> Self {
        let mut registry = Metered::default();
        let requests = Family::default();
        registry.register("apiserver_request", "Requests by verb, resource and code", requests.clone());
        let latency: Family<LatencyLabels, Histogram, fn() -> Histogram> =
            Family::new_with_constructor(buckets);
        let help = "Time from the request to the begin of its answer";
        registry.register_with_unit("apiserver_request_duration", help, Unit::Seconds, latency.clone());
        let flow_control = flow_control::Metrics::new(&mut registry);
        let watches = Gauge::default();
        registry.register("apiserver_longrunning_requests", "Open watches", watches.clone());
        let tunnels = Gauge::default();
        registry.register(
            "kontiki_apiserver_node_tunnels",
            "Tunnels that nodes keep to this server",
            tunnels.clone(),
        );
        let panics = Counter::default();
        registry.register("apiserver_handler_panics", "Handlers that panicked", panics.clone());
        let audit_events = Counter::default();
        registry.register("apiserver_audit_event", "Audit records that were made", audit_events.clone());
        let audit_lost = Family::default();
        let help = "Audit records that were lost, by what could not take them";
        registry.register("apiserver_audit_error", help, audit_lost.clone());
        Self { registry, requests, latency, flow_control, watches, tunnels, panics, audit_events, audit_lost }
    }

    /// Counts the audit records that `plugin` could not take.
    pub fn audit_lost(&self, plugin: &'static str) -> Counter {
        self.audit_lost.get_or_create(&PluginLabels { plugin }).clone()
    }

    /// Counts a finished request. Labels come from closed sets only: what is not served counts as `other`.
    pub fn request(&self, known: &Registry, what: &Attributes, code: u16, took: Duration) {
        let row = known.catalog().get(&what.gvr()).cloned();
        let (group, version, resource, subresource) = match row {
            Some(row) => {
                let subresource =
                    row.subresource(&what.subresource).map(|s| s.name.clone()).unwrap_or_default();
                (row.group.clone(), row.version.clone(), row.plural.clone(), subresource)
            }
            None => (String::new(), String::new(), String::new(), String::new()),
        };
        let verb = verb(&what.verb);
        let latency = LatencyLabels {
            verb,
            group: group.clone(),
            resource: resource.clone(),
            subresource: subresource.clone(),
        };
        if !what.is_long_running() {
            self.latency.get_or_create(&latency).observe(took.as_secs_f64());
        }
        self.requests
            .get_or_create(&RequestLabels { verb, group, version, resource, subresource, code })
            .inc();
    }

    /// The text of `/metrics`.
    pub fn text(&self) -> String {
        let mut out = String::new();
        text::encode(&mut out, &self.registry).expect("writing to a String does not fail");
        out
    }
}

fn verb(verb: &str) -> &'static str {
    const VERBS: [(&str, &str); 8] = [
        ("get", "GET"),
        ("list", "LIST"),
        ("watch", "WATCH"),
        ("create", "POST"),
        ("update", "PUT"),
        ("patch", "PATCH"),
        ("delete", "DELETE"),
        ("deletecollection", "DELETECOLLECTION"),
    ];
    VERBS.iter().find(|(word, _)| *word == verb).map_or("OTHER", |(_, shown)| shown)
}
