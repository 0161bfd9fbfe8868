//! PodResizeValidator and NodeDeclaredFeatureValidator: reject a resize that exceeds the node's allocatable
//! resources or needs a feature that the node has not declared.

use api::{
    Status, meta,
    quantity::Quantity,
    quota::{Amounts, Basis, ResourceField, pod_total},
    status::{Cause, CauseType},
};
use serde_json::Value;

use super::Request;
use crate::strategy::rules::{items, text};

/// Converts a quantity to the integer shown in error messages.
type Count = fn(Quantity) -> i64;

/// The resources checked against the node's allocatable.
const COUNTED: [(&str, Count); 2] = [("cpu", Quantity::millis), ("memory", Quantity::units)];

/// Rejects a resize that needs a feature that the pod's node has not declared.
pub(super) async fn check_features(request: &Request<'_>, pod: &Value) -> Result<(), Status> {
    let Some(old) = request.old_object() else { return Ok(()) };
    // A resize that needs no feature does not depend on the node.
    if missing_features(&Value::Null, old, pod).is_empty() {
        return Ok(());
    }
    let Some(node) = node_of_resized(request, pod).await? else { return Ok(()) };
    let (name, lacking) = (meta::name(&node), missing_features(&node, old, pod).join(", "));
    if lacking.is_empty() {
        return Ok(());
    }
    let why = format!("pod update requires features {lacking} which are not available on node {name:?}");
    Err(request.forbid(&why))
}

/// Rejects a resize that the pod's node cannot satisfy.
pub(super) async fn check(request: &Request<'_>, pod: &Value) -> Result<(), Status> {
    let Some(node) = node_of_resized(request, pod).await? else { return Ok(()) };
    let Some((kind, why)) = resize_error(&node, pod) else { return Ok(()) };
    let mut status = request.forbid(&why);
    if let Some(details) = &mut status.details {
        details.causes.push(Cause { kind, message: String::new(), field: String::new() });
    }
    Err(status)
}

/// Returns the pod's node, or `None` if the pod is not bound or its spec is unchanged.
async fn node_of_resized(request: &Request<'_>, pod: &Value) -> Result<Option<Value>, Status> {
    let is_changed = request.old_object().is_some_and(|old| meta::generation(old) != meta::generation(pod));
    let name = text(pod, "/spec/nodeName");
    if !is_changed || name.is_empty() {
        return Ok(None);
    }
    let node = request.find("", "nodes", "", name).await?;
    node.ok_or_else(|| request.forbid(&format!("node {name:?} not found")))?.tree().map(Some)
}

/// Returns the features that the resize requires but that are missing from the node's
/// `status.declaredFeatures` (KEP-5328).
fn missing_features(node: &Value, old: &Value, new: &Value) -> Vec<&'static str> {
    let differ = |old: &Value, new: &Value| old["resources"] != new["resources"];
    let mut init = items(old["spec"].get("initContainers")).zip(items(new["spec"].get("initContainers")));
    let needs = [
        ("InPlacePodLevelResourcesVerticalScaling", differ(&old["spec"], &new["spec"])),
        (
            "InPlacePodVerticalScalingInitContainers",
            init.any(|(old, new)| old["restartPolicy"] != "Always" && differ(old, new)),
        ),
    ];
    let is_declared = |name: &str| items(node.pointer("/status/declaredFeatures")).any(|one| one == name);
    needs
        .into_iter()
        .filter(|(name, is_needed)| *is_needed && !is_declared(name))
        .map(|(name, _)| name)
        .collect()
}

fn resize_error(node: &Value, pod: &Value) -> Option<(CauseType, String)> {
    let system = meta::label(node, "kubernetes.io/os").unwrap_or("linux");
    if system != "linux" {
        let name = meta::name(node);
        let why = format!("pod resize is only supported on linux nodes, node {name:?} is {system:?}");
        return Some((CauseType::UnsupportedPlatform, why));
    }
    let wanted = pod_total(pod, ResourceField::Requests, Basis::Overhead);
    let given = Amounts::read(node.pointer("/status/allocatable"));
    let of = |amounts: &Amounts, name: &str| amounts.get(name).unwrap_or_default();
    let lacking = COUNTED.iter().filter_map(|(name, count)| {
        let (wanted, given) = (of(&wanted, name), of(&given, name));
        let reported = || format!("{name}, requested: {}, allocatable: {}", count(wanted), count(given));
        (wanted > given).then(reported)
    });
    let lacking: Vec<String> = lacking.collect();
    let why = || format!("node didn't have enough allocatable resources: {}", lacking.join("; "));
    (!lacking.is_empty()).then(|| (CauseType::NodeCapacity, why()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_init_container_is_resized_only_where_the_node_declares_that() {
        const FEATURE: &str = "InPlacePodVerticalScalingInitContainers";
        let pod = |policy: Option<&str>, cpu: &str| json!({"spec": {"initContainers": [{"restartPolicy": policy, "resources": {"requests": {"cpu": cpu}}}]}});
        let (old, new) = (json!({}), json!({"status": {"declaredFeatures": [FEATURE]}}));
        assert_eq!(missing_features(&old, &pod(None, "1"), &pod(None, "2")), [FEATURE]);
        assert!(missing_features(&new, &pod(None, "1"), &pod(None, "2")).is_empty());
        assert!(missing_features(&old, &pod(Some("Always"), "1"), &pod(Some("Always"), "2")).is_empty());
    }

    #[test]
    fn a_pod_stays_within_its_node() {
        let node =
            json!({"metadata": {"name": "n"}, "status": {"allocatable": {"cpu": "2", "memory": "1Ki"}}});
        let pod = |cpu: &str, memory: &str| {
            json!({"spec": {"overhead": {"cpu": "100m"}, "containers": [
                {"resources": {"requests": {"cpu": cpu, "memory": memory}}}]}})
        };
        assert_eq!(resize_error(&node, &pod("1900m", "1Ki")), None);
        let (kind, why) = resize_error(&node, &pod("2", "2Ki")).unwrap();
        assert_eq!(kind, CauseType::NodeCapacity);
        assert_eq!(
            why,
            "node didn't have enough allocatable resources: cpu, requested: 2100, allocatable: 2000; memory, requested: 2048, allocatable: 1024"
        );
        let other = json!({"metadata": {"name": "w", "labels": {"kubernetes.io/os": "windows"}}});
        assert_eq!(resize_error(&other, &pod("1", "1")).unwrap().0, CauseType::UnsupportedPlatform);
    }
}
