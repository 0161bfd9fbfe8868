//! PodSecurity: enforces the Pod Security Standard selected by a pod's namespace.
//!
//! ```text
//!  labels of the namespace --level--> policy: enforce, audit, warn --controls--> refused, written to the audit log, warned of
//! ```
//!
//! Violating pods are rejected. Workloads with pod templates, such as Deployments, only produce a warning.
//! Rules, versions and messages follow k8s.io/pod-security-admission (v1.36).

mod baseline;
mod configuration;
mod controls;
mod level;
mod metrics;
mod namespace;
mod pod;
mod restricted;

use api::{KubernetesVersion, Status, pointer::Pointer as _, status::Cause};
pub use configuration::{PodSecurityConfiguration, PodSecurityDefaults, PodSecurityExemptions};
use controls::Verdict;
pub use level::{Level, Version};
use level::{PREFIX, Policy, Standard};
pub(crate) use metrics::{Counts, Metrics};
use pod::Pod;
use serde_json::Value;

use super::Request;
use crate::strategy::rules::{items, text};

/// Pod subresources that cannot change the pod's containers.
const IGNORED: [&str; 8] = ["attach", "binding", "eviction", "exec", "log", "portforward", "proxy", "status"];

/// The admission decision for a pod or pod template.
#[derive(Debug, Default, PartialEq, Eq)]
struct Decision {
    /// The reason for rejection.
    refused: Option<String>,
    /// The warning for the client.
    warning: Option<String>,
    /// The violation to record in the audit log.
    violation: Option<String>,
}

impl Decision {
    fn of(policy: &Policy, pod: Pod<'_>, enforce: bool, served: KubernetesVersion) -> Self {
        let violated = |standard: Standard| {
            let verdict = Verdict::of(standard.limited_to(served), pod);
            (!verdict.is_allowed()).then(|| format!("PodSecurity \"{standard}\": {}", verdict.details()))
        };
        let would = |standard| violated(standard).map(|what| format!("would violate {what}"));
        let refused = if enforce { violated(policy.enforce) } else { None };
        Self {
            warning: if refused.is_none() { would(policy.warn) } else { None },
            violation: would(policy.audit),
            refused: refused.map(|what| format!("violates {what}")),
        }
    }
}

/// Evaluates the namespace's policy, and rejects, audits or warns about violations.
pub(super) async fn check(request: &Request<'_>, object: &Value) -> Result<(), Status> {
    if request.is_for("", "namespaces") && request.subresource().is_empty() {
        return namespace::check(request, object).await;
    }
    let is_pod = request.is_for("", "pods");
    let Some(pod) = Pod::of(&request.resource().group, &request.resource().plural, object) else {
        return Ok(());
    };
    let is_concerned =
        if is_pod { !IGNORED.contains(&request.subresource()) } else { request.subresource().is_empty() };
    if !is_concerned {
        return Ok(());
    }
    if let Some(reason) = exemption(request) {
        record_exemption(request, reason);
        return Ok(());
    }
    let is_minor = is_pod && request.old_object().is_some_and(|old| !changes_containers(old, object));
    let Some((policy, faults)) = policy(request).await? else {
        record_error(request, true, &format!("failed to lookup namespace {:?}", request.namespace()));
        // The policy is unknown, so a pod must not get new containers.
        let missing = super::namespace::not_found(request.namespace());
        return if is_pod && !is_minor { Err(missing) } else { Ok(()) };
    };
    let is_checked = |standard: Standard| standard.level != Level::Privileged;
    if faults.is_empty() && !is_checked(policy.audit) && !is_checked(policy.warn) {
        if !is_pod {
            return Ok(());
        }
        if !is_checked(policy.enforce) {
            record_enforcement(request, "allow", Standard::default());
            return Ok(());
        }
    }
    if is_minor {
        return Ok(());
    }
    if has_exempt_class(request, pod.spec) {
        record_exemption(request, "runtimeClass");
        return Ok(());
    }
    if !faults.is_empty() {
        let faults: Vec<String> =
            faults.iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect();
        record_error(request, false, &format!("Failed to parse policy: {}", faults.join(", ")));
    }
    let decision = Decision::of(&policy, pod, is_pod, request.server_options().version.now());
    if is_pod {
        record_enforcement(
            request,
            if decision.refused.is_some() { "deny" } else { "allow" },
            policy.enforce,
        );
    }
    if let Some(violation) = &decision.violation {
        metrics::count_evaluation(request, "deny", policy.audit, "audit");
        request.annotate("pod-security.kubernetes.io/audit-violations", violation);
        tracing::info!(
            target: "audit",
            user = ?request.user().user,
            resource = %request.resource().group_resource(),
            namespace = ?request.namespace(),
            name = ?request.name(),
            "pod-security.kubernetes.io/audit-violations" = ?violation,
        );
    }
    if let Some(warning) = decision.warning {
        metrics::count_evaluation(request, "deny", policy.warn, "warn");
        request.warn(&warning);
    }
    decision.refused.map_or(Ok(()), |why| Err(request.forbid(&why)))
}

fn record_enforcement(request: &Request<'_>, decision: &str, standard: Standard) {
    metrics::count_evaluation(request, decision, standard, "enforce");
    request.annotate(&format!("{PREFIX}enforce-policy"), &standard.to_string());
}

fn record_exemption(request: &Request<'_>, reason: &str) {
    metrics::count_exemption(request);
    request.annotate(&format!("{PREFIX}exempt"), reason);
}

fn record_error(request: &Request<'_>, is_fatal: bool, why: &str) {
    metrics::count_error(request, is_fatal);
    request.annotate(&format!("{PREFIX}error"), why);
}

/// Returns the policy of the request's namespace and its invalid labels, or `None` if it does not exist.
async fn policy(request: &Request<'_>) -> Result<Option<(Policy, Vec<Cause>)>, Status> {
    let Some(namespace) = request.find("", "namespaces", "", request.namespace()).await? else {
        return Ok(None);
    };
    let label = |key: &str| {
        let found = namespace.labels.iter().find(|(name, _)| name == key);
        found.map(|(_, value)| value.as_str())
    };
    Ok(Some(Policy::read(label, request.server_options().pod_security.policy())))
}

/// Returns what makes the request exempt, regardless of its pod.
fn exemption(request: &Request<'_>) -> Option<&'static str> {
    let exemptions = &request.server_options().pod_security.exemptions;
    if exemptions.namespaces.iter().any(|name| name == request.namespace()) {
        return Some("namespace");
    }
    exemptions.usernames.contains(&request.user().user).then_some("user")
}

fn has_exempt_class(request: &Request<'_>, spec: &Value) -> bool {
    let class = text(spec, "/runtimeClassName");
    request.server_options().pod_security.exemptions.runtime_classes.iter().any(|exempt| exempt == class)
}

/// Whether an update changes the pod's containers or images. All other fields that the Pod Security Standards
/// cover are immutable.
fn changes_containers(old: &Value, new: &Value) -> bool {
    let images = |pod: &Value, list: &str| -> Vec<(String, String)> {
        let containers = items(pod.at(list));
        containers.map(|c| (text(c, "/name").to_owned(), text(c, "/image").to_owned())).collect()
    };
    let differ = |list: &str| images(old, list) != images(new, list);
    let before = images(old, "/spec/ephemeralContainers");
    differ("/spec/containers")
        || differ("/spec/initContainers")
        || images(new, "/spec/ephemeralContainers").iter().any(|container| !before.contains(container))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_rejected_pod_gets_no_warning() {
        let object = json!({"spec": {"hostPID": true, "containers": [{"name": "a"}]}});
        let pod = Pod::of("", "pods", &object).unwrap();
        let label = |wanted: &'static str| {
            move |key: &str| match key.strip_prefix(level::PREFIX) {
                Some("enforce" | "audit") => Some(wanted),
                _ => None,
            }
        };
        let (policy, _) = Policy::read(label("baseline"), Policy::default());
        let why = "PodSecurity \"baseline:latest\": host namespaces (hostPID=true)";
        let (violates, would) = (Some(format!("violates {why}")), Some(format!("would violate {why}")));
        let refused = Decision { refused: violates, warning: None, violation: would.clone() };
        assert_eq!(Decision::of(&policy, pod, true, KubernetesVersion::NEWEST), refused);
        let warned = Decision { refused: None, warning: would.clone(), violation: would };
        assert_eq!(Decision::of(&policy, pod, false, KubernetesVersion::NEWEST), warned);
        let (policy, _) = Policy::read(label("privileged"), Policy::default());
        assert_eq!(Decision::of(&policy, pod, true, KubernetesVersion::NEWEST), Decision::default());
    }

    #[test]
    fn only_container_changes_are_rechecked() {
        let pod = |image: &str, ephemeral: &[&str]| {
            let ephemeral: Vec<Value> =
                ephemeral.iter().map(|name| json!({"name": name, "image": "x"})).collect();
            json!({"spec": {"containers": [{"name": "a", "image": image}], "ephemeralContainers": ephemeral}})
        };
        let mut relabelled = pod("a:1", &[]);
        relabelled["metadata"] = json!({"labels": {"a": "b"}});
        for (old, new, differs) in [
            (pod("a:1", &[]), relabelled, false),
            (pod("a:1", &[]), pod("a:2", &[]), true),
            (pod("a:1", &["e"]), pod("a:1", &["e", "f"]), true),
            (pod("a:1", &["e", "f"]), pod("a:1", &["f"]), false),
        ] {
            assert_eq!(changes_containers(&old, &new), differs, "{old} {new}");
        }
    }
}
