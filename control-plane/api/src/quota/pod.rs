//! A pod's resource totals and quota scope attributes.
//!
//! Totals follow k8s.io/component-helpers `resource/helpers.go` and KEP-753 (sidecars). Application
//! containers and sidecars run concurrently. Each regular init container runs alongside only the sidecars
//! started before it.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use super::{
    amounts::Amounts,
    cost::{Cost, ScopeAttributes},
    items, text,
};

/// Resources that every container must specify if a quota limits them. Upstream considers this rule a mistake
/// but retains it.
const REQUIRED_RESOURCES: [&str; 6] =
    ["cpu", "memory", "requests.cpu", "requests.memory", "limits.cpu", "limits.memory"];
/// Resources that quotas count under both their plain name and the `requests.` and `limits.` prefixes.
const COMPUTE: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];
const HUGE_PAGES: &str = "hugepages-";
pub(super) const DEVICE_CLASS: &str = "deviceclass.resource.kubernetes.io/";

/// Selects the requests or the limits of a `resources` field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResourceField {
    /// `resources.requests`.
    Requests,
    /// `resources.limits`.
    Limits,
}

/// Selects what a pod's resource total includes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Basis {
    /// Only the container resources in the spec.
    Containers,
    /// Container resources plus the RuntimeClass overhead.
    Overhead,
    /// Container resources, overhead, and resources still allocated during an in-place resize.
    Allocated,
}

impl ResourceField {
    /// Reads the requests or the limits from a `resources` field.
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
        let total = |resource_field| pod_total(pod, resource_field, Basis::Allocated);
        running = names(&total(ResourceField::Requests), &total(ResourceField::Limits));
        running.count("pods", 1);
    }
    let attributes = ScopeAttributes::Pod {
        has_deadline: pod
            .pointer("/spec/activeDeadlineSeconds")
            .and_then(Value::as_i64)
            .is_some_and(|seconds| seconds >= 0),
        is_best_effort: is_best_effort(pod),
        priority_class: text(pod, "/spec/priorityClassName").to_owned(),
        has_cross_namespace_affinity: has_cross_namespace_affinity(pod),
    };
    Cost { stored, running, until: deletion_deadline(pod), attributes }
}

/// Returns the time at which a terminating pod stops counting toward quota. This deadline allows pods that
/// are stuck on a lost node to be replaced.
fn deletion_deadline(pod: &Value) -> Option<Timestamp> {
    let at: Timestamp = text(pod, "/metadata/deletionTimestamp").parse().ok()?;
    let grace = pod.pointer("/metadata/deletionGracePeriodSeconds").and_then(Value::as_i64)?;
    at.checked_add(SignedDuration::from_secs(grace)).ok()
}

/// Whether this quota resource name applies to pods.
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

/// Expands a pod's or container's requests and limits to all the resource names that a quota may use for
/// them.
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

/// Checks that every container specifies the resources that the quota limits. If not, returns the same error
/// message as Kubernetes. `limited` holds the quota's resource names.
pub(super) fn missing_resources(pod: &Value, limited: &Amounts) -> Option<String> {
    let of_pod = pod.pointer("/spec/resources");
    let is_set_for_pod = |resource_field: ResourceField| resource_field.of(of_pod).names().any(is_pod_level);
    if is_set_for_pod(ResourceField::Requests) || is_set_for_pod(ResourceField::Limits) {
        return None;
    }
    let needed: Vec<&str> =
        REQUIRED_RESOURCES.into_iter().filter(|name| limited.get(name).is_some()).collect();
    let mut missing: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for list in ["/spec/containers", "/spec/initContainers"] {
        for container in items(pod, list) {
            let resources = container.get("resources");
            let specified =
                names(&ResourceField::Requests.of(resources), &ResourceField::Limits.of(resources));
            for name in needed.iter().filter(|name| specified.get(name).is_none()) {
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

/// Returns a pod's peak requests or limits over its lifetime.
pub fn pod_total(pod: &Value, resource_field: ResourceField, basis: Basis) -> Amounts {
    let statuses = |list: &str| -> BTreeMap<&str, &Value> {
        let held = items(pod, list).filter(|_| basis == Basis::Allocated);
        held.map(|status| (text(status, "/name"), status)).collect()
    };
    let is_infeasible = is_resize_infeasible(pod);
    let effective = |container: &Value, statuses: &BTreeMap<&str, &Value>| {
        effective(container, statuses.get(text(container, "/name")).copied(), resource_field, is_infeasible)
    };
    let mut sum = Amounts::default();
    let of_containers = statuses("/status/containerStatuses");
    for container in items(pod, "/spec/containers") {
        sum.add(&effective(container, &of_containers));
    }
    let (mut sidecars, mut peak) = (Amounts::default(), Amounts::default());
    let of_sidecars = statuses("/status/initContainerStatuses");
    for container in items(pod, "/spec/initContainers") {
        if text(container, "/restartPolicy") == "Always" {
            let own = effective(container, &of_sidecars);
            sum.add(&own);
            sidecars.add(&own);
        } else {
            // Consider only the resources that this init container specifies. Those specified only by
            // sidecars are already included in `sum`.
            let mut alone = Amounts::default();
            for (name, own) in resource_field.of(container.get("resources")).iter() {
                alone.set(name, sidecars.get(name).map_or(own, |beside| own.plus(beside)));
            }
            peak.raise(&alone);
        }
    }
    sum.raise(&peak);
    for (name, amount) in
        resource_field.of(pod.pointer("/spec/resources")).iter().filter(|(name, _)| is_pod_level(name))
    {
        sum.set(name, amount);
    }
    if basis == Basis::Containers {
        return sum;
    }
    let overhead = Amounts::read(pod.pointer("/spec/overhead"));
    match resource_field {
        ResourceField::Requests => sum.add(&overhead),
        // Pod overhead is added only to the limits that are set.
        ResourceField::Limits => {
            sum.add(&overhead.filtered(|name| sum.get(name).is_some_and(|amount| !amount.is_zero())));
        }
    }
    sum
}

/// Returns a container's effective resources. During an in-place resize, this is the maximum of actual and
/// desired.
fn effective(
    container: &Value,
    status: Option<&Value>,
    resource_field: ResourceField,
    is_resize_infeasible: bool,
) -> Amounts {
    let wanted = resource_field.of(container.get("resources"));
    let Some(status) = status.filter(|status| status.get("resources").is_some_and(Value::is_object)) else {
        return wanted;
    };
    let mut held = resource_field.of(status.get("resources"));
    if resource_field == ResourceField::Requests {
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
    let is_unset = |resources: Option<&Value>| {
        [ResourceField::Requests, ResourceField::Limits].into_iter().all(|resource_field| {
            let amounts = resource_field.of(resources);
            ["cpu", "memory"].iter().all(|name| amounts.get(name).is_none_or(|a| a.is_zero()))
        })
    };
    match pod.pointer("/spec/resources") {
        Some(resources) if resources.is_object() => is_unset(Some(resources)),
        _ => ["/spec/containers", "/spec/initContainers"]
            .iter()
            .all(|list| items(pod, list).all(|container| is_unset(container.get("resources")))),
    }
}

/// Whether the pod has cross-namespace affinity or anti-affinity terms.
fn has_cross_namespace_affinity(pod: &Value) -> bool {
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
    fn pod_totals_are_the_peak_of_concurrent_containers() {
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
            let total = pod_total(&pod, ResourceField::Requests, Basis::Containers);
            assert_eq!(total.to_string(), format!("cpu={cpu}"), "{pod}");
        }
    }

    #[test]
    fn each_basis_counts_more_than_the_one_before() {
        let cpu = |cpu: &str| json!({"requests": {"cpu": cpu}});
        let pod = json!({"spec": {"containers": [{"name": "a", "resources": cpu("1")}], "overhead": {"cpu": "100m"}},
            "status": {"containerStatuses": [{"name": "a", "resources": cpu("2")}]}});
        for (basis, expected) in
            [(Basis::Containers, "cpu=1"), (Basis::Overhead, "cpu=1100m"), (Basis::Allocated, "cpu=2100m")]
        {
            assert_eq!(pod_total(&pod, ResourceField::Requests, basis).to_string(), expected);
        }
    }
}
