//! Counts Pod Security decisions, with the metric names and labels of kube-apiserver.

use std::collections::BTreeMap;

use api::KubernetesVersion;
use parking_lot::Mutex;

use super::level::{Level, Standard, Version};
use crate::admission::Request;

/// A metric's name and description.
type Family = (&'static str, &'static str);
type Labels = Vec<(&'static str, String)>;
/// Counter values by metric and labels.
pub(crate) type Counts = BTreeMap<Family, BTreeMap<Labels, u64>>;

const EVALUATIONS: Family = ("pod_security_evaluations_total", "Policy evaluations, without exempt requests");
const EXEMPTIONS: Family = ("pod_security_exemptions_total", "Exempt requests");
const ERRORS: Family = ("pod_security_errors_total", "Errors that prevented a normal evaluation");

/// One server's counters by family and labels. Every label has a small, fixed set of values.
pub(crate) struct Metrics(Mutex<Counts>);

impl Default for Metrics {
    /// Starts the common series at zero, so that their first increase is visible.
    fn default() -> Self {
        let mut families = Counts::new();
        for operation in ["create", "update"] {
            let mut allowed = evaluation_labels("allow", Standard::default(), "enforce");
            allowed.extend(request_labels(operation, "pod", ""));
            families.entry(EVALUATIONS).or_default().insert(allowed, 0);
            for resource in ["pod", "controller"] {
                families.entry(EXEMPTIONS).or_default().insert(request_labels(operation, resource, ""), 0);
            }
        }
        Self(Mutex::new(families))
    }
}

impl Metrics {
    pub(crate) fn counts(&self) -> Counts {
        self.0.lock().clone()
    }
}

pub(super) fn count_evaluation(request: &Request<'_>, decision: &str, standard: Standard, mode: &str) {
    count(request, EVALUATIONS, evaluation_labels(decision, standard, mode));
}

pub(super) fn count_exemption(request: &Request<'_>) {
    count(request, EXEMPTIONS, Vec::new());
}

pub(super) fn count_error(request: &Request<'_>, is_fatal: bool) {
    count(request, ERRORS, vec![("fatal", is_fatal.to_string())]);
}

fn count(request: &Request<'_>, family: Family, mut labels: Labels) {
    let operation = request.operation().word().to_lowercase();
    let resource = if request.is_for("", "pods") { "pod" } else { "controller" };
    labels.extend(request_labels(&operation, resource, request.subresource()));
    *request.server_state::<Metrics>().0.lock().entry(family).or_default().entry(labels).or_default() += 1;
}

fn evaluation_labels(decision: &str, standard: Standard, mode: &str) -> Labels {
    let version = match standard.version {
        _ if standard.level == Level::Privileged => Version::Latest.to_string(),
        Version::Minor(minor) if minor > u64::from(KubernetesVersion::NEWEST.minor()) => "future".to_owned(),
        version => version.to_string(),
    };
    let level = standard.level.name();
    labels(&[
        ("decision", decision),
        ("mode", mode),
        ("policy_level", level),
        ("policy_version", version.as_str()),
    ])
}

fn request_labels(operation: &str, resource: &str, subresource: &str) -> Labels {
    labels(&[("request_operation", operation), ("resource", resource), ("subresource", subresource)])
}

fn labels(pairs: &[(&'static str, &str)]) -> Labels {
    pairs.iter().map(|&(name, value)| (name, value.to_owned())).collect()
}
