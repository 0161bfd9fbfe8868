//! LimitRanger: applies a namespace's resource defaults and constraints to containers, pods and claims.
//!
//! Each LimitRange is checked separately. The first one that fails reports all its violations, in upstream's
//! order and wording.

use std::collections::BTreeSet;

use api::{
    Status, meta,
    pointer::Pointer as _,
    quantity::Quantity,
    quota::{Amounts, Basis, ResourceField, pod_total},
    schema::CAUSES_MAX,
};
use serde_json::{Map, Value, json};

use super::{Operation, Request, recent::Recent};
use crate::{
    limits::OBJECT_BYTES_MAX,
    strategy::rules::{items, text},
    tree::{copy, items_mut, object_at, set},
};

/// The annotation that records which defaults were set.
const ANNOTATION: &str = "kubernetes.io/limit-ranger";
/// The container lists of a pod, each with the noun used in the annotation.
const LISTS: [(&str, &str); 2] =
    [("/spec/containers", "container"), ("/spec/initContainers", "init container")];

/// The kinds of object that a LimitRange constrains.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LimitedKind {
    Pod,
    Claim,
}

/// Returns whether the request writes a pod or a PVC that LimitRanges constrain. An existing pod's resources
/// can change only through the `resize` subresource.
fn limited(request: &Request<'_>) -> Option<LimitedKind> {
    if request.old_object().is_some_and(meta::is_terminating) {
        return None;
    }
    let pods = request.is_for("", "pods");
    match (request.operation(), request.subresource()) {
        (Operation::Create, "") | (Operation::Update, "resize") if pods => Some(LimitedKind::Pod),
        (Operation::Create | Operation::Update, "") if request.is_for("", "persistentvolumeclaims") => {
            Some(LimitedKind::Claim)
        }
        _ => None,
    }
}

/// The namespaces for which the cache was brought up to date, because it had no LimitRange.
#[derive(Default)]
struct Confirmed(Recent);

async fn ranges(request: &Request<'_>) -> Result<Vec<Value>, Status> {
    let (namespace, confirmed) = (request.namespace(), &request.server_state::<Confirmed>().0);
    // The first LimitRange is often created immediately before the first pod.
    if !confirmed.contains(namespace) && request.list_cached("", "limitranges", namespace).is_empty() {
        request.catch_up().await?;
        confirmed.insert(namespace);
    }
    let Some(ranges) = request.snapshot("", "limitranges", true).await? else { return Ok(Vec::new()) };
    ranges.in_namespace(namespace).map(|range| range.tree()).collect()
}

/// Sets default requests and limits on a pod's containers.
pub(super) async fn apply(request: &Request<'_>, pod: &mut Value) -> Result<(), Status> {
    if limited(request) == Some(LimitedKind::Pod) {
        let mut room = OBJECT_BYTES_MAX;
        for range in ranges(request).await? {
            room = set_defaults(&range, pod, room)
                .ok_or_else(|| request.forbid("LimitRange defaults make the pod too large"))?;
        }
        // A resize cannot change metadata.
        if let Some(old) = request.old_object() {
            copy(old, pod, &["metadata", "annotations"]);
        }
    }
    Ok(())
}

/// Checks the object against every LimitRange in its namespace.
pub(super) async fn check(request: &Request<'_>, object: &Value) -> Result<(), Status> {
    let Some(limited) = limited(request) else { return Ok(()) };
    for range in ranges(request).await? {
        let faults = match limited {
            LimitedKind::Pod => pod_faults(&range, object),
            LimitedKind::Claim => claim_faults(&range, object),
        };
        match faults.as_slice() {
            [] => {}
            [one] => return Err(request.forbid(one)),
            many => return Err(request.forbid(&format!("[{}]", many.join(", ")))),
        }
    }
    Ok(())
}

fn items_of<'a>(range: &'a Value, kind: &'static str) -> impl Iterator<Item = &'a Value> {
    items(range.at("/spec/limits")).filter(move |limit| text(limit, "/type") == kind)
}

/// Adds resource names of at most `room` bytes in total. Returns the room left, or `None` if it ran out.
fn set_defaults(range: &Value, pod: &mut Value, mut room: usize) -> Option<usize> {
    let collect = |field: &str| -> Map<String, Value> {
        let maps = items_of(range, "Container").filter_map(|limit| limit.get(field)?.as_object());
        maps.flatten().map(|(name, amount)| (name.clone(), amount.clone())).collect()
    };
    let defaults =
        [("requests", "request", collect("defaultRequest")), ("limits", "limit", collect("default"))];
    let mut reported = Vec::new();
    for (list, noun) in LISTS {
        for container in items_mut(pod, list) {
            let name = text(container, "/name").to_owned();
            for (field, word, defaults) in &defaults {
                let added = add_missing(container, field, defaults);
                room = room.checked_sub(added.iter().map(String::len).sum())?;
                if !added.is_empty() {
                    reported.push(format!("{} {word} for {noun} {name}", added.join(", ")));
                }
            }
        }
    }
    if !reported.is_empty() {
        let text = format!("LimitRanger plugin set: {}", reported.join("; "));
        set(pod, &["metadata", "annotations", ANNOTATION], text);
    }
    Some(room)
}

/// Adds defaults for the resources that the container omits. Returns their names, sorted.
fn add_missing(container: &mut Value, field: &str, defaults: &Map<String, Value>) -> Vec<String> {
    if defaults.is_empty() {
        return Vec::new();
    }
    let Some(amounts) = object_at(container, &["resources", field]) else { return Vec::new() };
    let missing: BTreeSet<&String> = defaults.keys().filter(|name| !amounts.contains_key(*name)).collect();
    for name in &missing {
        amounts.insert((*name).clone(), defaults[*name].clone());
    }
    missing.into_iter().cloned().collect()
}

fn pod_faults(range: &Value, pod: &Value) -> Vec<String> {
    let mut faults = Faults::default();
    for limit in items(range.at("/spec/limits")) {
        match text(limit, "/type") {
            kind @ "Container" => {
                for container in LISTS.iter().flat_map(|(list, _)| items(pod.at(list))) {
                    let of = |half: ResourceField| half.of(container.get("resources"));
                    faults.check(kind, limit, &of(ResourceField::Requests), &of(ResourceField::Limits));
                }
            }
            kind @ "Pod" => {
                let of = |half| limited_total(pod, half);
                faults.check(kind, limit, &of(ResourceField::Requests), &of(ResourceField::Limits));
            }
            _ => {}
        }
    }
    faults.ordered
}

/// Returns a pod's total. Of its pod-level resources, only CPU and memory replace those of the containers.
fn limited_total(pod: &Value, half: ResourceField) -> Amounts {
    let spec = &pod["spec"];
    let containers =
        json!({"spec": {"containers": spec["containers"], "initContainers": spec["initContainers"]}});
    let mut total = pod_total(&containers, half, Basis::Containers);
    for (name, amount) in
        half.of(spec.get("resources")).iter().filter(|(name, _)| matches!(*name, "cpu" | "memory"))
    {
        total.set(name, amount);
    }
    total
}

fn claim_faults(range: &Value, claim: &Value) -> Vec<String> {
    const KIND: &str = "PersistentVolumeClaim";
    let requests = Amounts::read(claim.at("/spec/resources/requests"));
    let mut faults = Faults::default();
    for limit in items_of(range, KIND) {
        for (name, least) in Amounts::read(limit.get("min")).iter() {
            faults.add(min_violation(KIND, name, least, requests.get(name), None));
        }
        for (name, max) in Amounts::read(limit.get("max")).iter() {
            // A PVC has no resource limits, so the LimitRange's maximum applies to its storage request.
            faults.add(max_violation(KIND, name, max, "request", requests.get(name), None));
        }
    }
    faults.ordered
}

/// The first [`CAUSES_MAX`] distinct violation messages.
#[derive(Default)]
struct Faults {
    ordered: Vec<String>,
    seen: BTreeSet<String>,
}

impl Faults {
    fn add(&mut self, fault: Option<String>) {
        if self.ordered.len() < CAUSES_MAX {
            self.ordered.extend(fault.filter(|fault| self.seen.insert(fault.clone())));
        }
    }

    fn check(&mut self, kind: &str, limit: &Value, requests: &Amounts, limits: &Amounts) {
        for (name, least) in Amounts::read(limit.get("min")).iter() {
            self.add(min_violation(kind, name, least, requests.get(name), limits.get(name)));
        }
        for (name, max) in Amounts::read(limit.get("max")).iter() {
            self.add(max_violation(kind, name, max, "limit", limits.get(name), requests.get(name)));
        }
        for (name, ratio) in Amounts::read(limit.get("maxLimitRequestRatio")).iter() {
            self.add(ratio_violation(kind, name, ratio, requests.get(name), limits.get(name)));
        }
    }
}

fn min_violation(
    kind: &str,
    name: &str,
    least: Quantity,
    request: Option<Quantity>,
    limit: Option<Quantity>,
) -> Option<String> {
    let rule = format!("minimum {name} usage per {kind} is {least}");
    let Some(request) = request else { return Some(format!("{rule}.  No request is specified")) };
    if request < least {
        return Some(format!("{rule}, but request is {request}"));
    }
    limit.filter(|limit| *limit < least).map(|limit| format!("{rule}, but limit is {limit}"))
}

/// Returns a violation message if `first` is missing, or if `first` or `other` exceeds `max`. `word` is the
/// name of `first` in the message, such as `request`. `other` is an optional resource request.
fn max_violation(
    kind: &str,
    name: &str,
    max: Quantity,
    word: &str,
    first: Option<Quantity>,
    other: Option<Quantity>,
) -> Option<String> {
    let rule = format!("maximum {name} usage per {kind} is {max}");
    let Some(first) = first else { return Some(format!("{rule}.  No {word} is specified")) };
    if first > max {
        return Some(format!("{rule}, but {word} is {first}"));
    }
    other.filter(|request| *request > max).map(|request| format!("{rule}, but request is {request}"))
}

fn ratio_violation(
    kind: &str,
    name: &str,
    max: Quantity,
    request: Option<Quantity>,
    limit: Option<Quantity>,
) -> Option<String> {
    let rule = format!("{name} max limit to request ratio per {kind} is {max}");
    let given = |amount: Option<Quantity>| amount.filter(|amount| !amount.is_zero());
    let Some(request) = given(request) else {
        return Some(format!("{rule}, but no request is specified or request is 0"));
    };
    let Some(limit) = given(limit) else {
        return Some(format!("{rule}, but no limit is specified or limit is 0"));
    };
    let ratio = ratio(limit, request);
    (ratio > ratio_of(max)).then(|| format!("{rule}, but provided ratio is {ratio:.6}"))
}

/// Returns the limit-to-request ratio. Like upstream, uses milli-units unless they would overflow.
fn ratio(limit: Quantity, request: Quantity) -> f64 {
    let fits = |amount: Quantity| amount.units() <= i64::MAX / 1000;
    if fits(limit) && fits(request) {
        limit.millis() as f64 / request.millis() as f64
    } else {
        limit.units() as f64 / request.units() as f64
    }
}

fn ratio_of(max: Quantity) -> f64 {
    max.millis() as f64 / 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(limit: Value) -> Value {
        json!({"spec": {"limits": [limit]}})
    }

    fn pod(resources: Value) -> Value {
        json!({"spec": {"containers": [{"name": "a", "resources": resources}]}})
    }

    #[test]
    fn limit_violations_use_upstream_messages() {
        let both =
            |request: &str, limit: &str| json!({"requests": {"cpu": request}, "limits": {"cpu": limit}});
        let of = |kind: &str, bound: &str, value: &str| json!({"type": kind, bound: {"cpu": value}});
        for (limit, resources, fault) in [
            (of("Container", "min", "1"), both("1", "2"), ""),
            (
                of("Container", "min", "1"),
                json!({}),
                "minimum cpu usage per Container is 1.  No request is specified",
            ),
            (
                of("Container", "min", "1"),
                both("500m", "2"),
                "minimum cpu usage per Container is 1, but request is 500m",
            ),
            (of("Pod", "min", "1"), both("1", "500m"), "minimum cpu usage per Pod is 1, but limit is 500m"),
            (of("Container", "max", "1"), both("1", "1"), ""),
            (
                of("Container", "max", "1"),
                json!({}),
                "maximum cpu usage per Container is 1.  No limit is specified",
            ),
            (
                of("Container", "max", "1"),
                both("1", "2"),
                "maximum cpu usage per Container is 1, but limit is 2",
            ),
            (of("Pod", "max", "1"), both("2", "1"), "maximum cpu usage per Pod is 1, but request is 2"),
            (of("Pod", "maxLimitRequestRatio", "2"), both("1", "2"), ""),
            (
                of("Pod", "maxLimitRequestRatio", "1500m"),
                both("1", "2"),
                "cpu max limit to request ratio per Pod is 1500m, but provided ratio is 2.000000",
            ),
            (
                of("Pod", "maxLimitRequestRatio", "2"),
                both("0", "2"),
                "cpu max limit to request ratio per Pod is 2, but no request is specified or request is 0",
            ),
            (of("PersistentVolumeClaim", "max", "1"), both("2", "2"), ""),
        ] {
            let expected: Vec<&str> = if fault.is_empty() { vec![] } else { vec![fault] };
            assert_eq!(
                pod_faults(&range(limit.clone()), &pod(resources.clone())),
                expected,
                "{limit} {resources}"
            );
        }
    }

    #[test]
    fn pod_level_huge_pages_are_not_limited() {
        let mut pod = pod(json!({"limits": {"cpu": "1", "hugepages-2Mi": "2Mi"}}));
        pod["spec"]["resources"] = json!({"limits": {"cpu": "2", "hugepages-2Mi": "4Mi"}});
        let limit = range(json!({"type": "Pod", "max": {"cpu": "1", "hugepages-2Mi": "2Mi"}}));
        assert_eq!(pod_faults(&limit, &pod), ["maximum cpu usage per Pod is 1, but limit is 2"]);
    }

    #[test]
    fn duplicate_violations_are_reported_once() {
        let limit = range(json!({"type": "Container", "min": {"cpu": "1", "memory": "1Gi"}}));
        let pod = json!({"spec": {"containers": [{"name": "a"}, {"name": "b"}]}});
        assert_eq!(pod_faults(&limit, &pod).len(), 2);
    }

    #[test]
    fn claim_requests_are_limited() {
        let limit = range(
            json!({"type": "PersistentVolumeClaim", "min": {"storage": "2Gi"}, "max": {"storage": "5Gi"}}),
        );
        let claim = |size: &str| json!({"spec": {"resources": {"requests": {"storage": size}}}});
        let kind = "storage usage per PersistentVolumeClaim is";
        for (size, faults) in [
            ("2Gi", vec![]),
            ("1Gi", vec![format!("minimum {kind} 2Gi, but request is 1Gi")]),
            ("6Gi", vec![format!("maximum {kind} 5Gi, but request is 6Gi")]),
        ] {
            assert_eq!(claim_faults(&limit, &claim(size)), faults);
        }
    }

    #[test]
    fn defaults_are_applied_and_recorded() {
        let limit = range(json!({"type": "Container", "default": {"cpu": "2", "memory": "2Gi"},
            "defaultRequest": {"cpu": "1"}}));
        let mut pod = json!({"spec": {"initContainers": [{"name": "i"}],
            "containers": [{"name": "a", "resources": {"limits": {"cpu": "3"}, "requests": {"cpu": "3"}}}]}});
        set_defaults(&limit, &mut pod, OBJECT_BYTES_MAX).unwrap();
        let resources = pod.pointer("/spec/containers/0/resources").unwrap();
        assert_eq!(*resources, json!({"limits": {"cpu": "3", "memory": "2Gi"}, "requests": {"cpu": "3"}}));
        assert_eq!(
            pod["metadata"]["annotations"][ANNOTATION],
            "LimitRanger plugin set: memory limit for container a; cpu request for init container i; cpu, memory limit for init container i"
        );
        let before = pod.clone();
        set_defaults(&limit, &mut pod, OBJECT_BYTES_MAX).unwrap();
        assert_eq!(pod, before);
    }

    #[test]
    fn violations_and_defaults_are_bounded() {
        let many: Value = (0..2 * CAUSES_MAX).map(|at| (format!("a/{at}"), "1")).collect();
        let limit = range(json!({"type": "Container", "min": many, "default": {"cpu": "1"}}));
        let mut pod = json!({"spec": {"containers": [{}, {}, {}]}});
        assert_eq!(pod_faults(&limit, &pod).len(), CAUSES_MAX);
        assert_eq!(set_defaults(&limit, &mut pod.clone(), 10), Some(1));
        assert_eq!(set_defaults(&limit, &mut pod, 5), None);
        assert_eq!(pod["spec"]["containers"][2], json!({}));
    }
}
