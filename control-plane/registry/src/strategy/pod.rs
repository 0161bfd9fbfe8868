//! The Pod strategy: QoS classes, update validation and graceful deletion.

use std::collections::{BTreeMap, VecDeque};

use api::{pointer::Pointer as _, status::Cause};
use serde_json::{Value, json};

use super::{
    Context, Grace, Selectable, Strategy, label_keys,
    pod_rules::{self, annotations},
    pod_spec,
    rules::{entries, immutable, items, quantity, same, text},
    status::containers,
    warnings,
};
use crate::tree::{copy, items_mut, set, set_default, take};

/// The Pod strategy.
pub(crate) struct Pod;

const FIELDS: &[Selectable] = &[
    Selectable::text("spec.nodeName", &["spec", "nodeName"]),
    Selectable::text("spec.restartPolicy", &["spec", "restartPolicy"]),
    Selectable::text("spec.schedulerName", &["spec", "schedulerName"]),
    Selectable::text("spec.serviceAccountName", &["spec", "serviceAccountName"]),
    Selectable::or("spec.hostNetwork", &["spec", "hostNetwork"], "false"),
    Selectable::text("status.phase", &["status", "phase"]),
    Selectable::text("status.podIP", &["status", "podIP"]),
    // Upstream accepts this field, but its value is always empty.
    Selectable::text("status.podIPs", &["status", "podIPs"]),
    Selectable::text("status.nominatedNodeName", &["status", "nominatedNodeName"]),
];

const IMMUTABLE: &str = "pod updates may not change fields other than `spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";

impl Strategy for Pod {
    fn selectable(&self) -> &'static [Selectable] {
        FIELDS
    }

    fn defaults(&self, object: &mut Value) {
        pod_spec::drop_init_annotations(object);
        if let Some(spec) = object.get_mut("spec").filter(|s| s.is_object()) {
            pod_spec::defaults(spec);
            pod_spec::pod_only_defaults(spec);
        }
    }

    /// Keeps `podIP` equal to the first of `podIPs`. On a mismatch `podIP` wins, because older writers update
    /// only that field.
    fn status_defaults(&self, object: &mut Value) {
        if let Some(status) = object.get_mut("status") {
            pod_spec::round_up_status(status);
        }
        let (single, first) = (text(object, "/status/podIP"), text(&object["status"]["podIPs"][0], "/ip"));
        let (field, value) = match single {
            _ if single == first => return,
            "" => ("podIP", json!(first)),
            _ => ("podIPs", json!([{"ip": single}])),
        };
        set(object, &["status", field], value);
    }

    fn submitted_warnings(&self, object: &Value) -> Vec<String> {
        let mut messages = Vec::new();
        annotations::warnings("", object, &mut messages);
        messages
    }

    fn prepare_create(&self, _: Context<'_>, object: &mut Value) {
        let class = qos_class(object);
        set(object, &["status"], json!({"phase": "Pending", "qosClass": class}));
        annotations::copy_to_fields(object);
        let labels = object.at("/metadata/labels").cloned().unwrap_or_default();
        if let Some(spec) = object.get_mut("spec") {
            label_keys::apply(spec, &labels);
            if items(spec.get("schedulingGates")).next().is_some() {
                let gated = json!({"type": "PodScheduled", "status": "False", "reason": "SchedulingGated",
                    "lastTransitionTime": crate::clock::now(),
                    "message": "Scheduling is blocked due to non-empty scheduling gates"});
                set(object, &["status", "conditions"], json!([gated]));
            }
        }
    }

    fn spec_fields_unused_by_status(&self) -> &'static [&'static str] {
        &["affinity", "containers", "initContainers", "securityContext", "tolerations", "volumes"]
    }

    fn prepare_status(&self, context: Context<'_>, old: &Value, new: &mut Value) {
        // Node agents report the class that they compute, which can differ for a mirror pod or a pod stored by
        // an earlier version. Refusing it would freeze the pod's status.
        let is_node = api::identity::node_of(&context.caller.user, &context.caller.groups).is_some();
        if let Some(class) = old.at("/status/qosClass")
            && (is_node || text(new, "/status/qosClass").is_empty())
        {
            set(new, &["status", "qosClass"], class.clone());
        }
        keep_observed_generations(old, new);
        keep_claim_statuses(old, new);
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        pod_rules::validate_pod(object, causes);
    }

    fn validate_create(&self, object: &Value, causes: &mut Vec<Cause>) {
        annotations::agree_with_fields("spec", object, causes);
        let has = |field: &str| items(object.at(&format!("/spec/{field}"))).next().is_some();
        if has("ephemeralContainers") {
            causes.push(Cause::forbidden("spec.ephemeralContainers", "cannot be set on create"));
        }
        if has("schedulingGates") && !text(object, "/spec/nodeName").is_empty() {
            let why = "cannot be set until all schedulingGates have been cleared";
            causes.push(Cause::forbidden("spec.nodeName", why));
        }
    }

    fn validate_status(&self, context: Context<'_>, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        annotations::validate_change(old, new, causes);
        match context.subresource {
            "resize" => validate_resize(old, new, causes),
            "ephemeralcontainers" => validate_ephemeral(old, new, causes),
            _ if old.at("/status/qosClass").is_some() => {
                immutable("status.qosClass", "/status/qosClass", old, new, causes)
            }
            _ => {}
        }
        if containers::is_checked(context.caller, old, new) {
            containers::validate(old, new, causes);
        }
    }

    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        annotations::validate_change(old, new, causes);
        validate_spec_change(old, new, causes);
    }

    fn warnings(&self, old: Option<&Value>, object: &Value) -> Vec<String> {
        // Warn only on create. Updates are frequent and come from controllers, not people.
        if old.is_some() {
            return Vec::new();
        }
        warnings::of_name("the Pod's hostname", object)
            .into_iter()
            .chain(warnings::of_pod("", object))
            .collect()
    }

    fn grace(&self, object: &Value, requested: Option<i64>) -> Grace {
        let own = object.at("/spec/terminationGracePeriodSeconds").and_then(Value::as_i64).unwrap_or(30);
        let period = requested.unwrap_or(own);
        let finished = matches!(text(object, "/status/phase"), "Failed" | "Succeeded");
        // Delete an unscheduled or finished pod immediately. No node is running it, so no node would confirm
        // a graceful deletion.
        if text(object, "/spec/nodeName").is_empty() || finished {
            return Grace::Seconds(0);
        }
        match period {
            negative if negative < 0 => Grace::Seconds(1),
            period => Grace::Seconds(period),
        }
    }
}

/// Preserves the `observedGeneration` of the status and of its conditions, which older clients drop on update.
fn keep_observed_generations(old: &Value, new: &mut Value) {
    let keep = |old: &Value, new: &mut Value| {
        if new["observedGeneration"].is_null() {
            copy(old, new, &["observedGeneration"]);
        }
    };
    let Some(status) = new.get_mut("status") else { return };
    keep(&old["status"], status);
    // A type may occur more than once, so each stored condition is used only once.
    let mut stored: BTreeMap<&str, VecDeque<&Value>> = BTreeMap::new();
    for condition in items(old.at("/status/conditions")) {
        stored.entry(text(condition, "/type")).or_default().push_back(condition);
    }
    for condition in items_mut(status, "/conditions") {
        if let Some(before) = stored.get_mut(text(condition, "/type")).and_then(VecDeque::pop_front) {
            keep(before, condition);
        }
    }
}

/// Preserves the pod status fields that name its ResourceClaims, which older clients drop on update. Without
/// them, those claims could never be released. An empty list clears its field.
fn keep_claim_statuses(old: &Value, new: &mut Value) {
    for field in ["resourceClaimStatuses", "extendedResourceClaimStatus"] {
        if new["status"][field].is_null() {
            copy(old, new, &["status", field]);
        } else if new["status"][field].as_array().is_some_and(Vec::is_empty) {
            take(new, &["status", field]);
        }
    }
}

/// Computes the QoS class from CPU and memory, as upstream does.
pub(crate) fn qos_class(pod: &Value) -> &'static str {
    let mut any = false;
    let mut guaranteed = true;
    // Pod-level resources take precedence over container resources.
    let is_set = |kind: &str| pod["spec"]["resources"][kind].as_object().is_some_and(|all| !all.is_empty());
    let own = pod.get("spec").filter(|_| is_set("requests") || is_set("limits"));
    let lists = ["/spec/containers", "/spec/initContainers"];
    let containers = lists.iter().filter(|_| own.is_none()).flat_map(|list| items(pod.at(list)));
    for container in own.into_iter().chain(containers) {
        for resource in ["cpu", "memory"] {
            let amount = |kind: &str| {
                let value = container.at("/resources")?.get(kind)?.get(resource)?;
                quantity(value).filter(|q| !q.is_zero())
            };
            let (limit, request) = (amount("limits"), amount("requests"));
            any |= limit.is_some() || request.is_some();
            guaranteed &= limit.is_some() && request == limit;
        }
    }
    match (any, guaranteed) {
        (false, _) => "BestEffort",
        (true, true) => "Guaranteed",
        (true, false) => "Burstable",
    }
}

fn validate_spec_change(old: &Value, new: &Value, causes: &mut Vec<Cause>) {
    let (Some(before), Some(after)) = (old.get("spec"), new.get("spec")) else { return };
    if before == after || !pod_rules::changed_images(before, after, causes) {
        return;
    }
    let mut allowed = after.clone();
    for list in ["/containers", "/initContainers"] {
        let images: Vec<_> = items(before.at(list)).map(|c| c.get("image").cloned()).collect();
        for (container, image) in items_mut(&mut allowed, list).zip(images) {
            if let Some(image) = image {
                set(container, &["image"], image);
            }
        }
    }
    deadline(before, after, causes);
    added_tolerations(before, after, causes);
    gates(before, after, causes);
    for field in ["activeDeadlineSeconds", "tolerations", "schedulingGates"] {
        copy(before, &mut allowed, &[field]);
    }
    if items(before.get("schedulingGates")).next().is_some() {
        validate_gated_update(before, after, causes);
        copy(before, &mut allowed, &["nodeSelector"]);
        copy(before, &mut allowed, &["affinity", "nodeAffinity"]);
        if before.get("affinity").is_none()
            && same(allowed.get("affinity"), None)
            && after.at("/affinity/nodeAffinity").is_some()
        {
            take(&mut allowed, &["affinity"]);
        }
    }
    if before.get("terminationGracePeriodSeconds").and_then(Value::as_i64).is_some_and(|n| n < 0)
        && after.get("terminationGracePeriodSeconds").and_then(Value::as_i64) == Some(1)
    {
        copy(before, &mut allowed, &["terminationGracePeriodSeconds"]);
    }
    let keys = |v: &Value| v.as_object().into_iter().flatten().map(|(k, _)| k.clone()).collect::<Vec<_>>();
    // Decoding removed the empty values that mean unset, so any remaining empty value is a change.
    let is_changed = |key: &String| match (before.get(key), allowed.get(key)) {
        (None, Some(Value::Object(_) | Value::String(_))) => true,
        (before, allowed) => !same(before, allowed),
    };
    if keys(before).iter().chain(&keys(&allowed)).any(is_changed) {
        causes.push(Cause::forbidden("spec", IMMUTABLE));
    }
}

/// Validates that an update to a pod with scheduling gates only narrows the set of nodes that it can run on.
fn validate_gated_update(before: &Value, after: &Value, causes: &mut Vec<Cause>) {
    let selector = after.get("nodeSelector").unwrap_or(&Value::Null);
    if !entries(before.get("nodeSelector")).all(|(key, value)| selector.get(key) == Some(value)) {
        let why = "only additions to spec.nodeSelector are allowed (no mutations or deletions)";
        causes.push(Cause::invalid("spec.nodeSelector", selector, why));
    }
    const TERMS: &str =
        "/affinity/nodeAffinity/requiredDuringSchedulingIgnoredDuringExecution/nodeSelectorTerms";
    let path = format!("spec{}", TERMS.replace('/', "."));
    let (old, new): (Vec<&Value>, Vec<&Value>) =
        (items(before.at(TERMS)).collect(), items(after.at(TERMS)).collect());
    if old.is_empty() {
        return;
    }
    if old.len() != new.len() {
        let why = "no additions/deletions to non-empty NodeSelectorTerms list are allowed";
        return causes.push(Cause::invalid(path, after.at(TERMS).unwrap_or(&Value::Null), why));
    }
    for (at, (old, new)) in old.into_iter().zip(new).enumerate() {
        let list = |term, field: &str| items(Value::get(term, field)).collect::<Vec<_>>();
        let keeps = |field: &str| list(new, field).starts_with(&list(old, field));
        // An empty node selector term matches no node, so adding requirements to it would let the pod run on
        // more nodes.
        let widens = same(Some(old), None) && !same(Some(new), None);
        if widens || !keeps("matchExpressions") || !keeps("matchFields") {
            let why = "only additions are allowed (no mutations or deletions)";
            causes.push(Cause::invalid(format!("{path}[{at}]"), new, why));
        }
    }
}

fn is_mirror(pod: &Value) -> bool {
    api::meta::annotation(pod, "kubernetes.io/config.mirror").is_some()
}

/// Validates that ephemeral containers are only added, and not to a mirror pod, whose node ignores its spec.
fn validate_ephemeral(old: &Value, new: &Value, causes: &mut Vec<Cause>) {
    const LIST: &str = "/spec/ephemeralContainers";
    if is_mirror(old) {
        return causes.push(Cause::forbidden("", "static pods do not support ephemeral containers"));
    }
    for container in items(old.at(LIST)).filter(|old| !items(new.at(LIST)).any(|new| new == *old)) {
        let name = text(container, "/name");
        let why = format!("existing ephemeral containers {name:?} may not be removed or changed");
        causes.push(Cause::forbidden("spec.ephemeralContainers", &why));
    }
}

/// Validates a resize. It may change CPU and memory amounts, but not remove them or change the QoS class.
fn validate_resize(old: &Value, new: &Value, causes: &mut Vec<Cause>) {
    if is_mirror(old) {
        return causes.push(Cause::forbidden("", "static pods cannot be resized"));
    }
    if old["spec"]["os"]["name"] == "windows" {
        return causes.push(Cause::forbidden("", "windows pods cannot be resized"));
    }
    // A node that can resize containers reports the resources of the running ones.
    let running = items(old.at("/status/containerStatuses")).find(|one| one["state"]["running"].is_object());
    if running.is_some_and(|status| status["resources"].is_null()) {
        causes.push(Cause::forbidden("spec", "Pod running on node without support for resize"));
    }
    if !same_containers(old, new, causes) {
        return;
    }
    if qos_class(old) != qos_class(new) {
        let why = "Pod QOS Class may not change as a result of resizing";
        causes.push(Cause::invalid("spec", &qos_class(new).into(), why));
    }
    validate_amounts("spec", &old["spec"], &new["spec"], causes);
    for list in ["initContainers", "containers"] {
        let pointer = format!("/spec/{list}");
        for (at, (old, new)) in items(old.at(&pointer)).zip(items(new.at(&pointer))).enumerate() {
            validate_amounts(&format!("spec.{list}[{at}]"), old, new, causes);
            if !same(old.get("resizePolicy"), new.get("resizePolicy")) {
                causes.push(Cause::forbidden("spec", "only cpu and memory resources are mutable"));
            }
        }
    }
}

/// Checks that a resize does not add, remove, rename or reorder containers. Returns `true` if valid.
fn same_containers(old: &Value, new: &Value, causes: &mut Vec<Cause>) -> bool {
    let before = causes.len();
    for list in ["containers", "initContainers"] {
        let [old, new] = [old, new].map(|pod| items(pod["spec"].get(list)).collect::<Vec<_>>());
        if old.len() != new.len() {
            let why = format!("{list} may not be added or removed on resize");
            causes.push(Cause::forbidden(format!("spec.{list}"), &why));
            continue;
        }
        for at in (0..old.len()).filter(|at| old[*at]["name"] != new[*at]["name"]) {
            let why = format!("{list} may not be renamed or reordered on resize");
            causes.push(Cause::forbidden(format!("spec.{list}[{at}].name"), &why));
        }
    }
    causes.len() == before
}

/// Validates a resize of one container's or the pod-level `resources`.
fn validate_amounts(path: &str, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
    if !same(old.at("/resources/claims"), new.at("/resources/claims")) {
        causes.push(Cause::forbidden("spec", "only cpu and memory resources are mutable"));
    }
    for half in ["requests", "limits"] {
        let pointer = format!("/resources/{half}");
        let (old, new) = (old.at(&pointer), new.at(&pointer));
        if !entries(old).all(|(name, _)| new.is_some_and(|new| new.get(name).is_some())) {
            let why = format!("resource {half} cannot be removed");
            causes.push(Cause::forbidden(format!("{path}.resources.{half}"), &why));
        } else if entries(new).any(|(name, amount)| {
            !matches!(name.as_str(), "cpu" | "memory") && old.and_then(|old| old.get(name)) != Some(amount)
        }) {
            causes.push(Cause::forbidden("spec", "only cpu and memory resources are mutable"));
        }
    }
}

fn deadline(before: &Value, after: &Value, causes: &mut Vec<Cause>) {
    let at = |spec: &Value| spec.get("activeDeadlineSeconds").and_then(Value::as_i64);
    let why = match (at(before), at(after)) {
        (Some(old), Some(new)) if new > old => "must be less than or equal to previous value",
        (Some(_), None) => "must not update from a positive integer to nil value",
        _ => return,
    };
    causes.push(Cause::invalid("spec.activeDeadlineSeconds", &at(after).into(), why));
}

fn added_tolerations(before: &Value, after: &Value, causes: &mut Vec<Cause>) {
    let without_seconds = |toleration: &Value| {
        let mut toleration = toleration.clone();
        take(&mut toleration, &["tolerationSeconds"]);
        toleration
    };
    let kept = items(before.get("tolerations"))
        .all(|old| items(after.get("tolerations")).any(|new| without_seconds(new) == without_seconds(old)));
    if !kept {
        causes.push(Cause::forbidden(
            "spec.tolerations",
            "existing toleration can not be modified except its tolerationSeconds",
        ));
    }
}

/// Validates that scheduling gates are only removed, never added.
fn gates(before: &Value, after: &Value, causes: &mut Vec<Cause>) {
    let old: Vec<&str> = items(before.get("schedulingGates")).map(|gate| text(gate, "/name")).collect();
    for (at, gate) in items(after.get("schedulingGates")).enumerate() {
        let name = text(gate, "/name");
        if !old.contains(&name) {
            let why = format!("only deletion is allowed, but found new scheduling gate '{name}'");
            causes.push(Cause::forbidden(format!("spec.schedulingGates[{at}].name"), &why));
        }
    }
}

/// Sets a condition. `lastTransitionTime` is updated only if the status changes.
pub(crate) fn set_condition(object: &mut Value, kind: &str, status: &str, now: &str, more: Value) {
    let mut condition = json!({"type": kind, "status": status, "lastTransitionTime": now});
    if let (Some(into), Value::Object(more)) = (condition.as_object_mut(), more) {
        into.extend(more);
    }
    set_default(object, &["status", "conditions"], json!([]));
    let Some(conditions) = object.at_mut("/status/conditions").and_then(Value::as_array_mut) else {
        return;
    };
    match conditions.iter_mut().find(|c| text(c, "/type") == kind) {
        Some(old) => {
            if text(old, "/status") == status
                && let Some(time) = old.get("lastTransitionTime").filter(|time| !time.is_null()).cloned()
            {
                set(&mut condition, &["lastTransitionTime"], time);
            }
            *old = condition;
        }
        None => conditions.push(condition),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_that_lacks_the_claims_keeps_them() {
        let old = json!({"status": {"extendedResourceClaimStatus": {"resourceClaimName": "c"}}});
        let mut new = json!({"status": {"phase": "Running"}});
        keep_claim_statuses(&old, &mut new);
        let kept = json!({"phase": "Running", "extendedResourceClaimStatus": {"resourceClaimName": "c"}});
        assert_eq!(new["status"], kept);
    }

    #[test]
    fn quality_of_service_follows_requests_and_limits() {
        let pod = |resources: Value| json!({"spec": {"containers": [{"resources": resources}]}});
        for (resources, class) in [
            (json!({}), "BestEffort"),
            (json!({"requests": {"cpu": "1"}}), "Burstable"),
            (
                json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "1", "memory": "1Gi"}}),
                "Guaranteed",
            ),
            (
                json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "500m", "memory": "1Gi"}}),
                "Burstable",
            ),
            (
                json!({"limits": {"cpu": "1000m", "memory": "1024Mi"}, "requests": {"cpu": "1", "memory": "1Gi"}}),
                "Guaranteed",
            ),
            (
                json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "0", "memory": "1Gi"}}),
                "Burstable",
            ),
            (json!({"requests": {"ephemeral-storage": "1Gi"}}), "BestEffort"),
        ] {
            assert_eq!(qos_class(&pod(resources.clone())), class, "{resources}");
        }
        let all = json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "1", "memory": "1Gi"}});
        assert_eq!(qos_class(&json!({"spec": {"resources": all, "containers": [{}]}})), "Guaranteed");
        for empty in [json!({}), json!({"requests": {}})] {
            let pod = json!({"spec": {"resources": empty, "containers": [{"resources": all}]}});
            assert_eq!(qos_class(&pod), "Guaranteed");
        }
    }

    #[test]
    fn a_pod_as_a_whole_is_resized_by_the_rules_of_containers() {
        let pod =
            |requests: Value| json!({"spec": {"resources": {"requests": requests}, "containers": [{}]}});
        for (requests, field) in [
            (json!({"cpu": "2", "memory": "2Gi"}), None),
            (json!({"cpu": "2"}), Some("spec.resources.requests")),
            (json!({"cpu": "1", "memory": "1Gi", "hugepages-2Mi": "2Mi"}), Some("spec")),
        ] {
            let mut causes = Vec::new();
            validate_resize(&pod(json!({"cpu": "1", "memory": "1Gi"})), &pod(requests), &mut causes);
            assert_eq!(causes.first().map(|cause| cause.field.as_str()), field);
        }
    }

    #[test]
    fn a_resize_keeps_the_containers_and_their_order() {
        let pod = |names: &[&str]| json!({"spec": {"containers": names.iter().map(|name| json!({"name": name})).collect::<Vec<_>>()}});
        let table: [(&[&str], _); 3] = [
            (&["a", "b"], None),
            (&["b", "a"], Some("spec.containers[0].name")),
            (&["a"], Some("spec.containers")),
        ];
        for (names, field) in table {
            let mut causes = Vec::new();
            validate_resize(&pod(&["a", "b"]), &pod(names), &mut causes);
            assert_eq!(causes.first().map(|cause| cause.field.as_str()), field);
        }
    }

    #[test]
    fn a_resize_needs_support_from_the_node() {
        for (os, resources, count) in
            [("linux", json!({}), 0), ("linux", Value::Null, 1), ("windows", json!({}), 1)]
        {
            let status = json!({"state": {"running": {}}, "resources": resources});
            let pod = json!({"spec": {"os": {"name": os}}, "status": {"containerStatuses": [status]}});
            let mut causes = Vec::new();
            validate_resize(&pod, &pod, &mut causes);
            assert_eq!(causes.len(), count, "{pod}");
        }
    }

    #[test]
    fn a_negative_grace_period_becomes_one_second() {
        for (requested, kept) in [(-5, 1), (0, 0)] {
            let mut pod = json!({"spec": {"terminationGracePeriodSeconds": requested}});
            Pod.defaults(&mut pod);
            assert_eq!(pod["spec"]["terminationGracePeriodSeconds"], kept);
        }
    }

    #[test]
    fn unscheduled_and_finished_pods_have_no_grace_period() {
        let pod = |node: &str, phase: &str| json!({"spec": {"nodeName": node}, "status": {"phase": phase}});
        assert_eq!(Pod.grace(&pod("", "Pending"), Some(60)), Grace::Seconds(0));
        assert_eq!(Pod.grace(&pod("n", "Succeeded"), None), Grace::Seconds(0));
        assert_eq!(Pod.grace(&pod("n", "Running"), None), Grace::Seconds(30));
        assert_eq!(Pod.grace(&pod("n", "Running"), Some(0)), Grace::Seconds(0));
        assert_eq!(Pod.grace(&pod("n", "Running"), Some(-5)), Grace::Seconds(1));
    }
}
