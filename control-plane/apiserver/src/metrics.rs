//! Prometheus metrics, with kube-apiserver's names.

use std::{collections::HashMap, time::Duration};

use api::GroupVersionResource;
use parking_lot::RwLock;
use prometheus_client::{
    encoding::{EncodeLabelSet, text},
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::{Registry as Metered, Unit},
};
use prometheus_text::{Format, Kind, Page};
use registry::{Catalog, Registry};

use crate::{authn::token::usage::Usage, authz::impersonate, flow_control, limits, request::Attributes};

/// Upstream's SLI latency buckets. Prometheus rules depend on the bounds 1, 5 and 30.
const SLI_BOUNDS_S: [f64; 21] = [
    0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.25, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 15.0, 20.0, 30.0,
    45.0, 60.0,
];

/// Upstream's buckets for the remaining lifetime of a certificate, in hours.
const EXPIRY_BOUNDS_H: [f64; 14] =
    [0.0, 0.5, 1.0, 2.0, 6.0, 12.0, 24.0, 48.0, 96.0, 168.0, 720.0, 2160.0, 4320.0, 8640.0];

type Histograms = Family<Operation, Histogram, fn() -> Histogram>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Operation {
    verb: &'static str,
    group: String,
    version: String,
    resource: String,
    subresource: String,
    scope: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    code: u16,
    #[prometheus(flatten)]
    operation: Operation,
}

/// All series that a request updates, grouped so that it needs only one lookup.
struct Series {
    requests: Counter,
    /// The request duration histograms. `None` for long-running requests, such as watches.
    durations: Option<[Histogram; 2]>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PluginLabels {
    plugin: &'static str,
}

/// The API server's metrics.
pub struct Metrics {
    registry: Metered,
    requests: Family<RequestLabels, Counter>,
    /// The request duration histograms: one with our buckets, one with upstream's SLI buckets.
    durations: [Histograms; 2],
    series: RwLock<HashMap<RequestLabels, Series>>,
    expiry: Histogram,
    /// Requests rejected by priority and fairness.
    pub rejected: Counter,
    /// Requests that timed out.
    pub timed_out: Counter,
    /// Priority and fairness metrics.
    pub flow_control: flow_control::Metrics,
    /// Uses of stale and legacy service account tokens.
    pub tokens: Usage,
    /// Impersonation attempts.
    pub impersonation: impersonate::Metrics,
    /// Open watches.
    pub watches: Gauge,
    /// Open node tunnels.
    pub tunnels: Gauge,
    /// Handlers that panicked.
    pub panics: Counter,
    /// Audit events generated.
    pub audit_events: Counter,
    audit_lost: Family<PluginLabels, Counter>,
}

fn buckets() -> Histogram {
    Histogram::new([0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0])
}

/// Creates the series for all three values of the `scope` label up front, because Prometheus rules add them
/// together and return nothing if one is missing.
fn add_scopes(sli: &Histograms) {
    for scope in ["resource", "namespace", "cluster"] {
        drop(sli.get_or_create_owned(&Operation { verb: "LIST", scope, ..Operation::default() }));
    }
}

impl Default for Metrics {
    fn default() -> Self {
        Self::new()
    }
}

impl Metrics {
    /// Creates and registers all metrics.
    pub fn new() -> Self {
        let mut registry = Metered::default();
        let requests = Family::default();
        registry.register("apiserver_request", "Requests by verb, resource and code", requests.clone());
        let latency = Histograms::new_with_constructor(buckets);
        let help = "Time from receiving a request to the start of its response";
        registry.register_with_unit("apiserver_request_duration", help, Unit::Seconds, latency.clone());
        let sli = Histograms::new_with_constructor(|| Histogram::new(SLI_BOUNDS_S));
        registry.register_with_unit("apiserver_request_sli_duration", help, Unit::Seconds, sli.clone());
        add_scopes(&sli);
        let expiry = Histogram::new(EXPIRY_BOUNDS_H.map(|hours| hours * 3600.0));
        let help = "Remaining lifetime of the client certificate of a request";
        registry.register_with_unit(
            "apiserver_client_certificate_expiration",
            help,
            Unit::Seconds,
            expiry.clone(),
        );
        let ended = Family::<[(&'static str, &'static str); 1], Counter>::default();
        let [rejected, timed_out] = ["429", "504"].map(|code| ended.get_or_create_owned(&[("code", code)]));
        registry.register(
            "apiserver_request_terminations",
            "Requests that the server terminated to protect itself",
            ended,
        );
        let flow_control = flow_control::Metrics::new(&mut registry);
        let tokens = Usage::new(&mut registry);
        let impersonation = impersonate::Metrics::new(&mut registry);
        let watches = Gauge::default();
        registry.register("apiserver_longrunning_requests", "Open watches", watches.clone());
        let tunnels = Gauge::default();
        registry.register(
            "kontiki_apiserver_node_tunnels",
            "Open tunnels from nodes to this server",
            tunnels.clone(),
        );
        let panics = Counter::default();
        registry.register("apiserver_handler_panics", "Handlers that panicked", panics.clone());
        let audit_events = Counter::default();
        registry.register("apiserver_audit_event", "Audit events generated", audit_events.clone());
        let audit_lost = Family::default();
        let help = "Audit events lost, by backend";
        registry.register("apiserver_audit_error", help, audit_lost.clone());
        Self {
            registry,
            requests,
            durations: [latency, sli],
            series: RwLock::default(),
            expiry,
            rejected,
            timed_out,
            flow_control,
            tokens,
            impersonation,
            watches,
            tunnels,
            panics,
            audit_events,
            audit_lost,
        }
    }

    /// Returns the counter of audit events lost by the backend `plugin`.
    pub fn audit_lost(&self, plugin: &'static str) -> Counter {
        self.audit_lost.get_or_create(&PluginLabels { plugin }).clone()
    }

    /// Records a finished request. To bound label cardinality, unknown resources get empty resource labels.
    pub fn request(&self, known: &Registry, what: &Attributes, code: u16, took: Duration) {
        let mut operation = Operation { verb: verb(&what.verb), ..Operation::default() };
        if let Some(row) = known.catalog().get(&what.gvr()) {
            operation.subresource =
                row.subresource(&what.subresource).map(|s| s.name.clone()).unwrap_or_default();
            operation.group.clone_from(&row.group);
            operation.version.clone_from(&row.version);
            operation.resource.clone_from(&row.plural);
            operation.scope = scope(what);
        }
        self.count(RequestLabels { code, operation }, (!what.is_long_running()).then_some(took));
    }

    fn count(&self, mut labels: RequestLabels, took: Option<Duration>) {
        let known = self.series.read();
        if let Some(series) = known.get(&labels) {
            return series.count(took);
        }
        if known.len() >= limits::METRIC_SERIES_MAX {
            let Operation { verb, scope, .. } = labels.operation;
            labels.operation = Operation { verb, scope, ..Operation::default() };
            // Round the status code down to its class (such as 400) to bound label cardinality, because a
            // proxied pod can return any code.
            labels.code = labels.code.min(500) / 100 * 100;
            if let Some(series) = known.get(&labels) {
                return series.count(took);
            }
        }
        drop(known);
        // Register under the lock, so that a concurrent removal cannot leave a series that is not exported.
        let register = |labels: &RequestLabels| self.series_of(labels, took.is_some());
        self.series.write().entry(labels).or_insert_with_key(register).count(took);
    }

    fn series_of(&self, labels: &RequestLabels, is_timed: bool) -> Series {
        let timed = |family: &Histograms| family.get_or_create_owned(&labels.operation);
        Series {
            requests: self.requests.get_or_create_owned(labels),
            durations: is_timed.then(|| self.durations.each_ref().map(timed)),
        }
    }

    /// Removes the series of resources that are no longer served, such as those of a deleted CRD.
    pub fn retain_served(&self, catalog: &Catalog) {
        self.series.write().retain(|labels, _| {
            let Operation { group, version, resource, .. } = &labels.operation;
            if resource.is_empty()
                || catalog.get(&GroupVersionResource::new(group, version, resource)).is_some()
            {
                return true;
            }
            self.requests.remove(labels);
            for family in &self.durations {
                family.remove(&labels.operation);
            }
            false
        });
    }

    /// Removes the series of requests and impersonation attempts, for `DELETE /metrics`.
    pub fn reset(&self) {
        let mut series = self.series.write();
        series.clear();
        self.requests.clear();
        self.durations.iter().for_each(Histograms::clear);
        add_scopes(&self.durations[1]);
        self.impersonation.reset();
    }

    /// Records the remaining lifetime of a request's client certificate.
    pub fn client_certificate(&self, not_after: jiff::Timestamp) {
        self.expiry.observe((not_after.as_second() - jiff::Timestamp::now().as_second()).max(0) as f64);
    }

    /// The text of `/metrics`, without `# EOF`.
    pub fn text(&self) -> String {
        let mut out = String::new();
        text::encode_registry(&mut out, &self.registry).expect("writing to a String does not fail");
        out
    }
}

impl Series {
    fn count(&self, took: Option<Duration>) {
        self.requests.inc();
        if let (Some(took), Some(durations)) = (took, &self.durations) {
            durations.iter().for_each(|histogram| histogram.observe(took.as_secs_f64()));
        }
    }
}

/// The text of the Pod Security counters, without `# EOF`.
pub(crate) fn pod_security(registry: &Registry) -> String {
    let mut page = Page::new(Format::OpenMetrics);
    for ((name, help), series) in registry.pod_security_counts() {
        let mut family = page.family(name, Kind::Counter, help);
        for (labels, count) in series {
            let labels: Vec<_> = labels.iter().map(|(label, value)| (*label, value.as_str())).collect();
            family.value(&labels, count as f64);
        }
    }
    page.end().trim_end_matches("# EOF\n").to_owned()
}

/// Returns the `scope` label of a request. Each scope has its own latency objective.
fn scope(what: &Attributes) -> &'static str {
    if !what.name.is_empty() || what.verb == "create" {
        "resource"
    } else if what.namespace.is_empty() {
        "cluster"
    } else {
        "namespace"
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
    VERBS.iter().find(|(word, _)| *word == verb).map_or("OTHER", |(_, presented)| presented)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metric_cardinality_is_bounded() {
        let metrics = Metrics::new();
        for number in 0..limits::METRIC_SERIES_MAX + 500 {
            let operation = Operation { verb: "GET", resource: format!("r{number}"), ..Operation::default() };
            metrics.count(RequestLabels { code: 404, operation }, None);
        }
        let text = metrics.text();
        let counters: Vec<_> =
            text.lines().filter(|line| line.starts_with("apiserver_request_total{")).collect();
        assert_eq!(counters.len(), limits::METRIC_SERIES_MAX + 1);
        assert!(counters.iter().any(|line| line.contains(r#"code="400""#) && line.ends_with(" 500")));
    }
}
