//! What a pod requests, and what scopes ask about it.
//!
//! The sums follow k8s.io/component-helpers `resource/helpers.go` and KEP-753 (sidecars): application containers and
//! sidecars run together, each other init container runs alone with the sidecars that were started before it.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use super::{
    amounts::Amounts,
    cost::{Cost, Facts},
    items, text,
};

/// Names that a container must say itself if a quota limits them. Upstream calls this a mistake that it keeps.
const MUST_BE_SAID: [&str; 6] =
    ["cpu", "memory", "requests.cpu", "requests.memory", "limits.cpu", "limits.memory"];
/// Names that are counted under their own name and with `requests.` and `limits.`.
const COMPUTE: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];
const HUGE_PAGES: &str = "hugepages-";
const DEVICE_CLASS: &str = "deviceclass.resource.kubernetes.io/";

/// The two halves of `resources`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Half {
    /// What is set aside.
    Requests,
    /// What may be used at most.
    Limits,
}

/// What counts of a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Basis {
    /// What its spec asks for its containers.
    Containers,
    /// With what it costs to run a pod of its class.
    Overhead,
    /// With what containers still hold while they are resized.
    Held,
}

impl Half {
    /// The amounts of this half.
    pub fn of(self, resources: Option<&Value>) -> Amounts {
        let field = if self == Self::Requests { "requests" } else { "limits" };
        Amounts::read(resources.and_then(|r| r.get(field)))
    }
}

pub(super) fn cost(pod: &Value) -> Cost {
    let mut stored = Amounts::default();
    stored.count("count/pods", 1);
    let mut running = Amounts::default();
    if !matches!(text(pod, "/status/phase"), "Failed" | "Succeeded") {
        let total = |half| pod_total(pod, half, Basis::Held);
        running = names(&total(Half::Requests), &total(Half::Limits));
        running.count("pods", 1);
    }
    let facts = Facts::Pod {
        has_deadline: pod
            .pointer("/spec/activeDeadlineSeconds")
            .and_then(Value::as_i64)
            .is_some_and(|seconds| seconds >= 0),
        is_best_effort: is_best_effort(pod),
        priority_class: text(pod, "/spec/priorityClassName").to_owned(),
        looks_into_namespaces: looks_into_namespaces(pod),
    };
    Cost { stored, running, until: given_up(pod), facts }
}

/// When a pod that should be gone stops to count: its node is lost, and its owner wants to replace it.
fn given_up(pod: &Value) -> Option<Timestamp> {
    let at: Timestamp = text(pod, "/metadata/deletionTimestamp").parse().ok()?;
    let grace = pod.pointer("/metadata/deletionGracePeriodSeconds").and_then(Value::as_i64)?;
    at.checked_add(SignedDuration::from_secs(grace)).ok()
}

/// Whether a quota may limit this name for pods.
pub(super) fn is_limited(name: &str) -> bool {
    let plain = name.strip_prefix("requests.").or_else(|| name.strip_prefix("limits."));
    matches!(name, "pods" | "count/pods")
        || COMPUTE.contains(&plain.unwrap_or(name))
        || name.starts_with(HUGE_PAGES)
        || name.strip_prefix("requests.").is_some_and(|rest| {
            rest.starts_with(HUGE_PAGES) || rest.starts_with(DEVICE_CLASS) || !is_native(name)
        })
}

/// Whether a resource name has no domain, or a Kubernetes domain.
pub fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

/// Amounts of a pod or container under all names that a quota may use for them.
fn names(requests: &Amounts, limits: &Amounts) -> Amounts {
    let mut named = Amounts::default();
    for (name, amount) in requests.iter() {
        if COMPUTE.contains(&name) || name.starts_with(HUGE_PAGES) {
            named.set(name, amount);
            named.set(format!("requests.{name}"), amount);
        } else if !is_native(name) && !name.starts_with("requests.") || name.starts_with(DEVICE_CLASS) {
            named.set(format!("requests.{name}"), amount);
        }
    }
    for (name, amount) in limits.iter().filter(|(name, _)| COMPUTE.contains(name)) {
        named.set(format!("limits.{name}"), amount);
    }
    named
}

/// What containers leave unsaid although a quota limits it, in upstream's words. `limited` has the quota's names.
pub(super) fn unsaid(pod: &Value, limited: &Amounts) -> Option<String> {
    let of_pod = pod.pointer("/spec/resources");
    let is_said_for_pod = |half: Half| half.of(of_pod).names().any(is_pod_level);
    if is_said_for_pod(Half::Requests) || is_said_for_pod(Half::Limits) {
        return None;
    }
    let needed: Vec<&str> = MUST_BE_SAID.into_iter().filter(|name| limited.get(name).is_some()).collect();
    let mut missing: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for list in ["/spec/containers", "/spec/initContainers"] {
        for container in items(pod, list) {
            let resources = container.get("resources");
            let said = names(&Half::Requests.of(resources), &Half::Limits.of(resources));
            for name in needed.iter().filter(|name| said.get(name).is_none()) {
                missing.entry(*name).or_default().insert(text(container, "/name"));
            }
        }
    }
    let parts: Vec<String> = missing
        .into_iter()
        .map(|(name, containers)| {
            format!("{name} for: {}", containers.into_iter().collect::<Vec<_>>().join(","))
        })
        .collect();
    (!parts.is_empty()).then(|| format!("must specify {}", parts.join("; ")))
}

/// Whether a resource may be set for the pod as a whole.
pub fn is_pod_level(name: &str) -> bool {
    matches!(name, "cpu" | "memory") || name.starts_with(HUGE_PAGES)
}

/// The most that a pod takes at one time.
pub fn pod_total(pod: &Value, half: Half, basis: Basis) -> Amounts {
    let statuses = |list: &str| -> BTreeMap<&str, &Value> {
        let held = items(pod, list).filter(|_| basis == Basis::Held);
        held.map(|status| (text(status, "/name"), status)).collect()
    };
    let is_infeasible = is_resize_infeasible(pod);
    let effective = |container: &Value, statuses: &BTreeMap<&str, &Value>| {
        effective(container, statuses.get(text(container, "/name")).copied(), half, is_infeasible)
    };
    let mut sum = Amounts::default();
    let of_containers = statuses("/status/containerStatuses");
    for container in items(pod, "/spec/containers") {
        sum.add(&effective(container, &of_containers));
    }
    let (mut sidecars, mut most) = (Amounts::default(), Amounts::default());
    let of_sidecars = statuses("/status/initContainerStatuses");
    for container in items(pod, "/spec/initContainers") {
        if text(container, "/restartPolicy") == "Always" {
            let own = effective(container, &of_sidecars);
            sum.add(&own);
            sidecars.add(&own);
        } else {
            // What only sidecars ask for is in the sum already.
            let mut alone = Amounts::default();
            for (name, own) in half.of(container.get("resources")).iter() {
                alone.set(name, sidecars.get(name).map_or(own, |beside| own.plus(beside)));
            }
            most.raise(&alone);
        }
    }
    sum.raise(&most);
    for (name, amount) in
        half.of(pod.pointer("/spec/resources")).iter().filter(|(name, _)| is_pod_level(name))
    {
        sum.set(name, amount);
    }
    if basis == Basis::Containers {
        return sum;
    }
    let overhead = Amounts::read(pod.pointer("/spec/overhead"));
    match half {
        Half::Requests => sum.add(&overhead),
        // Where there is no limit, overhead does not make one.
        Half::Limits => {
            sum.add(&overhead.filtered(|name| sum.get(name).is_some_and(|amount| !amount.is_zero())));
        }
    }
    sum
}

/// What a container holds while it is resized in place: the larger of what it has and what it is to have.
fn effective(container: &Value, status: Option<&Value>, half: Half, is_resize_infeasible: bool) -> Amounts {
    let wanted = half.of(container.get("resources"));
    let Some(status) = status.filter(|status| status.get("resources").is_some_and(Value::is_object)) else {
        return wanted;
    };
    let mut held = half.of(status.get("resources"));
    if half == Half::Requests {
        held.raise(&Amounts::read(status.get("allocatedResources")));
    }
    if !is_resize_infeasible {
        held.raise(&wanted);
    }
    held
}

fn is_resize_infeasible(pod: &Value) -> bool {
    let pending = items(pod, "/status/conditions").find(|c| text(c, "/type") == "PodResizePending");
    pending.is_some_and(|condition| text(condition, "/reason") == "Infeasible")
}

fn is_best_effort(pod: &Value) -> bool {
    match text(pod, "/status/qosClass") {
        "" => {}
        class => return class == "BestEffort",
    }
    let says_nothing = |resources: Option<&Value>| {
        [Half::Requests, Half::Limits].into_iter().all(|half| {
            let amounts = half.of(resources);
            ["cpu", "memory"].iter().all(|name| amounts.get(name).is_none_or(|a| a.is_zero()))
        })
    };
    match pod.pointer("/spec/resources") {
        Some(resources) if resources.is_object() => says_nothing(Some(resources)),
        _ => ["/spec/containers", "/spec/initContainers"]
            .iter()
            .all(|list| items(pod, list).all(|container| says_nothing(container.get("resources")))),
    }
}

/// Whether (anti-)affinity names pods of other namespaces.
fn looks_into_namespaces(pod: &Value) -> bool {
    let crosses = |term: &Value| {
        items(term, "/namespaces").next().is_some()
            || term.get("namespaceSelector").is_some_and(Value::is_object)
    };
    ["podAffinity", "podAntiAffinity"].iter().any(|kind| {
        let base = format!("/spec/affinity/{kind}");
        items(pod, &format!("{base}/requiredDuringSchedulingIgnoredDuringExecution")).any(crosses)
            || items(pod, &format!("{base}/preferredDuringSchedulingIgnoredDuringExecution"))
                .any(|weighted| weighted.get("podAffinityTerm").is_some_and(crosses))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_needs_what_runs_at_once() {
        let uses = |cpu: &str| json!({"resources": {"requests": {"cpu": cpu}}});
        let sidecar = |cpu: &str| json!({"restartPolicy": "Always", "resources": {"requests": {"cpu": cpu}}});
        for (init, containers, own, cpu) in [
            (json!([]), json!([uses("1"), uses("500m")]), json!(null), "1500m"),
            (json!([uses("3"), uses("2")]), json!([uses("1")]), json!(null), "3"),
            (json!([sidecar("1")]), json!([uses("1")]), json!(null), "2"),
            (json!([sidecar("1"), uses("3")]), json!([uses("1")]), json!(null), "4"),
            (json!([uses("3"), sidecar("1")]), json!([uses("1")]), json!(null), "3"),
            (json!([]), json!([uses("1")]), json!({"requests": {"cpu": "5", "pods": "1"}}), "5"),
        ] {
            let pod = json!({"spec": {"initContainers": init, "containers": containers, "resources": own}});
            let total = pod_total(&pod, Half::Requests, Basis::Containers);
            assert_eq!(total.to_string(), format!("cpu={cpu}"), "{pod}");
        }
    }

    #[test]
    fn each_basis_counts_more_than_the_one_before() {
        let cpu = |cpu: &str| json!({"requests": {"cpu": cpu}});
        let pod = json!({"spec": {"containers": [{"name": "a", "resources": cpu("1")}], "overhead": {"cpu": "100m"}},
            "status": {"containerStatuses": [{"name": "a", "resources": cpu("2")}]}});
        for (basis, expected) in
            [(Basis::Containers, "cpu=1"), (Basis::Overhead, "cpu=1100m"), (Basis::Held, "cpu=2100m")]
        {
            assert_eq!(pod_total(&pod, Half::Requests, basis).to_string(), expected);
        }
    }
}
