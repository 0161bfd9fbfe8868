//! PodResizeValidator: a pod that runs cannot grow beyond its node.

use api::{
    Status, meta,
    quantity::Quantity,
    quota::{Amounts, Basis, Half, pod_total},
    status::{Cause, CauseType},
};
use serde_json::Value;

use super::{Operation, Request};
use crate::strategy::rules::text;

/// How an amount is written.
type Count = fn(Quantity) -> i64;

/// What a node must have enough of.
const COUNTED: [(&str, Count); 2] = [("cpu", Quantity::millis), ("memory", Quantity::units)];

/// Refuses what the pod's node cannot give.
pub(super) async fn check(request: &Request<'_>, pod: &Value) -> Result<(), Status> {
    let is_resize = request.operation() == Operation::Update
        && request.is_for("", "pods")
        && request.subresource() == "resize"
        && request.old_object().is_some_and(|old| meta::generation(old) != meta::generation(pod));
    let name = text(pod, "/spec/nodeName");
    if !is_resize || name.is_empty() {
        return Ok(());
    }
    let Some(node) = request.find("", "nodes", "", name).await? else {
        return Err(request.forbid(&format!("node {name:?} not found")));
    };
    let Some((kind, why)) = fault(&node.tree()?, pod) else { return Ok(()) };
    let mut status = request.forbid(&why);
    if let Some(details) = &mut status.details {
        details.causes.push(Cause { kind, message: String::new(), field: String::new() });
    }
    Err(status)
}

fn fault(node: &Value, pod: &Value) -> Option<(CauseType, String)> {
    let system = meta::label(node, "kubernetes.io/os").unwrap_or("linux");
    if system != "linux" {
        let name = meta::name(node);
        let why = format!("pod resize is only supported on linux nodes, node {name:?} is {system:?}");
        return Some((CauseType::UnsupportedPlatform, why));
    }
    let wanted = pod_total(pod, Half::Requests, Basis::Overhead);
    let given = Amounts::read(node.pointer("/status/allocatable"));
    let of = |amounts: &Amounts, name: &str| amounts.get(name).unwrap_or_default();
    let lacking = COUNTED.iter().filter_map(|(name, count)| {
        let (wanted, given) = (of(&wanted, name), of(&given, name));
        let told = || format!("{name}, requested: {}, allocatable: {}", count(wanted), count(given));
        (wanted > given).then(told)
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
    fn a_pod_stays_within_its_node() {
        let node =
            json!({"metadata": {"name": "n"}, "status": {"allocatable": {"cpu": "2", "memory": "1Ki"}}});
        let pod = |cpu: &str, memory: &str| {
            json!({"spec": {"overhead": {"cpu": "100m"}, "containers": [
                {"resources": {"requests": {"cpu": cpu, "memory": memory}}}]}})
        };
        assert_eq!(fault(&node, &pod("1900m", "1Ki")), None);
        let (kind, why) = fault(&node, &pod("2", "2Ki")).unwrap();
        assert_eq!(kind, CauseType::NodeCapacity);
        assert_eq!(
            why,
            "node didn't have enough allocatable resources: cpu, requested: 2100, allocatable: 2000; memory, requested: 2048, allocatable: 1024"
        );
        let other = json!({"metadata": {"name": "w", "labels": {"kubernetes.io/os": "windows"}}});
        assert_eq!(fault(&other, &pod("1", "1")).unwrap().0, CauseType::UnsupportedPlatform);
    }
}
