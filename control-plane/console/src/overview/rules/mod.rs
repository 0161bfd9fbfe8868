//! The table of rules for misconfigured objects: Services, Ingresses, claims, autoscalers, API extensions and
//! custom resources.

mod backups;
mod conditions;
mod references;
mod services;
#[cfg(test)]
mod tests;

use std::{cell::LazyCell, collections::HashMap};

use jiff::Timestamp;
use registry::Encoded;
use serde_json::Value;

use super::{
    Volume,
    cache::Objects,
    limits::CONFIGURATION_GRACE_S,
    object::{age_s, time},
    problem::{AnyKind, Kind, Problem, Severity, Topic},
};

/// Returns the cause if the object has the problem.
type Check = fn(&Value, &Context<'_>) -> Option<String>;

pub(super) struct Rule {
    reason: &'static str,
    /// The text that follows the object's name in the problem summary.
    predicate: &'static str,
    check: Check,
    /// A substring used as a prefilter: only objects whose JSON contains it are parsed.
    marker: &'static str,
    /// Other kinds that the rule reads. The reported cause may reveal information about them.
    reads: &'static [Kind],
    /// The `reason` to match when looking up Events for more detail.
    event: Option<&'static str>,
}

const FALSE: &str = r#""status":"False""#;
const BOUND: &str = r#""phase":"Bound""#;
const PENDING: &str = r#""phase":"Pending""#;

/// The problem detection rules for built-in kinds. For each object, a user is shown the first problem that
/// they are authorized to see.
pub(super) const BUILT_IN: &[(Kind, &[Rule])] = &[
    (Kind::SERVICE, SERVICE),
    (Kind::INGRESS, INGRESS),
    (Kind::CLAIM, CLAIM),
    (Kind::AUTOSCALER, &[rule("CannotScale", "cannot scale", conditions::autoscaler).only(FALSE)]),
    (Kind::API_SERVICE, &[rule("Unavailable", "is unavailable", conditions::available).only(FALSE)]),
    (Kind::MUTATING_WEBHOOKS, WEBHOOKS),
    (Kind::VALIDATING_WEBHOOKS, WEBHOOKS),
];
const SERVICE: &[Rule] = &[
    rule("NoPods", "selects no pods", services::selector).reads(&[Kind::POD]),
    rule("UnknownPort", "has a port without endpoints", services::target_port).reads(&[Kind::ENDPOINT_SLICE]),
    rule("NoAddress", "has no external address", services::load_balancer).event("SyncLoadBalancerFailed"),
];
const INGRESS: &[Rule] = &[
    rule("UnknownClass", "is not served", references::ingress_class).reads(&[Kind::INGRESS_CLASS]),
    rule("UnknownBackend", "has an invalid backend", references::backends).reads(&[Kind::SERVICE]),
    rule("NoCertificate", "has no certificate", references::tls_secrets).reads(&[Kind::SECRET]),
];
const CLAIM: &[Rule] = &[
    rule("UnknownClass", "is not bound", references::storage_class)
        .only(PENDING)
        .reads(&[Kind::STORAGE_CLASS]),
    rule("Unbound", "is not bound", references::unbound).only(PENDING).event("ProvisioningFailed"),
    rule("VolumeLost", "has lost its volume", references::lost_claim).only(r#""phase":"Lost""#),
    rule("VolumeOperationFailed", "could not be backed up, moved or restored", backups::failed)
        .only(BOUND)
        .reads(&[Kind::VOLUME]),
    rule("NoVolumeBackup", "would be lost with its machine", backups::missing)
        .only(BOUND)
        .reads(&[Kind::VOLUME]),
];
const WEBHOOKS: &[Rule] = &[rule("WebhookUnreachable", "has an unreachable webhook", references::webhooks)
    .reads(&[Kind::SERVICE, Kind::ENDPOINT_SLICE])];
const GATEWAY_API: &[Rule] = &[rule("NotServed", "is not served as configured", conditions::gateway_api)];
const CUSTOM: &[Rule] = &[rule("NotReady", "is not ready", conditions::ready).only(FALSE)];

/// The rules for the custom resources of an API group.
pub(super) fn of_group(group: &str) -> &'static [Rule] {
    if group == "gateway.networking.k8s.io" { GATEWAY_API } else { CUSTOM }
}

const fn rule(reason: &'static str, predicate: &'static str, check: Check) -> Rule {
    Rule { reason, predicate, check, marker: "", reads: &[], event: None }
}

impl Rule {
    const fn only(self, marker: &'static str) -> Self {
        Self { marker, ..self }
    }

    const fn reads(self, reads: &'static [Kind]) -> Self {
        Self { reads, ..self }
    }

    const fn event(self, reason: &'static str) -> Self {
        Self { event: Some(reason), ..self }
    }
}

/// Cluster state available to rules in addition to the object being checked.
pub(super) struct Context<'a> {
    objects: &'a dyn Objects,
    services: services::Index,
    volumes: HashMap<String, Volume>,
    now: Timestamp,
}

impl<'a> Context<'a> {
    pub(super) fn new(objects: &'a dyn Objects, volumes: HashMap<String, Volume>, now: Timestamp) -> Self {
        Self { objects, services: services::Index::new(objects), volumes, now }
    }

    /// Applies rules to an object, unless it is new or terminating.
    pub(super) fn problems(&self, kind: &AnyKind, rules: &[Rule], encoded: &Encoded) -> Vec<Problem> {
        let bytes = encoded.json.bytes();
        let json = std::str::from_utf8(&bytes).unwrap_or_default();
        let parsed = LazyCell::new(|| api::json::trusted::from_str::<Value>(json).unwrap_or_default());
        let apply = |rule: &Rule| {
            let object: &Value = &parsed;
            if self.age_s(object) < CONFIGURATION_GRACE_S
                || !object["metadata"]["deletionTimestamp"].is_null()
            {
                return None;
            }
            let cause = (rule.check)(object, self)?;
            let reference = kind.clone().named(&encoded.namespace, &encoded.name);
            let summary = format!("{reference} {}.", rule.predicate);
            let mut problem = Problem::of(reference, Severity::Warning, rule.reason, summary).because(&cause);
            problem.sources.extend(rule.reads.iter().map(|kind| kind.any()));
            problem.topic = rule.event.map(|reason| Topic { uid: encoded.uid.clone(), reason });
            Some(problem)
        };
        rules.iter().filter(|rule| json.contains(rule.marker)).filter_map(apply).collect()
    }

    fn age_s(&self, object: &Value) -> i64 {
        age_s(time(&object["metadata"]["creationTimestamp"]), self.now)
    }
}
