//! RuntimeClass: applies a class's pod overhead and scheduling constraints.

use api::{Status, pointer::Pointer as _, quota::Amounts};
use serde_json::Value;

use super::{Operation, Request};
use crate::{
    strategy::rules::{entries, items, same, text},
    tree::{object_at, set},
};

const GROUP: &str = "node.k8s.io";
const CLASSES: &str = "runtimeclasses";
const OVERHEAD_MISMATCH: &str = "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead";

/// Applies the overhead, node selector and tolerations of the RuntimeClass to a new pod.
pub(super) async fn apply(request: &Request<'_>, pod: &mut Value) -> Result<(), Status> {
    if !request.is("", "pods", Operation::Create) {
        return Ok(());
    }
    match class(request, pod).await? {
        Some(class) => complete(&class, pod).map_err(|why| request.forbid(&why)),
        None => Ok(()),
    }
}

/// Rejects a new pod whose overhead differs from that of its RuntimeClass.
pub(super) async fn check(request: &Request<'_>, pod: &Value) -> Result<(), Status> {
    if !request.is("", "pods", Operation::Create) {
        return Ok(());
    }
    let class = class(request, pod).await?;
    let (of_class, of_pod) = (class.as_ref().and_then(fixed), pod.at("/spec/overhead"));
    if Amounts::read(of_class) == Amounts::read(of_pod) {
        return Ok(());
    }
    Err(request.forbid(match of_class {
        Some(_) => OVERHEAD_MISMATCH,
        None => "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead",
    }))
}

async fn class(request: &Request<'_>, pod: &Value) -> Result<Option<Value>, Status> {
    let name = text(pod, "/spec/runtimeClassName");
    if name.is_empty() {
        return Ok(None);
    }
    match request.find(GROUP, CLASSES, "", name).await? {
        Some(class) => class.tree().map(Some),
        None => Err(request.forbid(&format!("pod rejected: RuntimeClass {name:?} not found"))),
    }
}

fn fixed(class: &Value) -> Option<&Value> {
    class.at("/overhead/podFixed").filter(|fixed| !fixed.is_null())
}

fn complete(class: &Value, pod: &mut Value) -> Result<(), String> {
    if let Some(fixed) = fixed(class) {
        let given = Amounts::read(pod.at("/spec/overhead"));
        if !given.is_empty() && given != Amounts::read(Some(fixed)) {
            return Err(OVERHEAD_MISMATCH.to_owned());
        }
        set(pod, &["spec", "overhead"], fixed.clone());
    }
    let selector = class.at("/scheduling/nodeSelector");
    for (key, wanted) in entries(selector) {
        let Some(own) = object_at(pod, &["spec", "nodeSelector"]) else { break };
        if let Some(other) = own.get(key).filter(|other| *other != wanted) {
            let (of_class, of_pod) = (wanted.as_str().unwrap_or(""), other.as_str().unwrap_or(""));
            return Err(format!(
                "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {of_class}; pod.spec.nodeSelector[{key}] = {of_pod}"
            ));
        }
        own.insert(key.clone(), wanted.clone());
    }
    let of_class = items(class.at("/scheduling/tolerations"));
    let all: Vec<&Value> = items(pod.at("/spec/tolerations")).chain(of_class).collect();
    if !all.is_empty() && class.get("scheduling").is_some_and(Value::is_object) {
        let merged = merge_tolerations(&all);
        set(pod, &["spec", "tolerations"], merged);
    }
    Ok(())
}

/// Removes tolerations that are covered by another one. Keeps the first of any duplicates.
fn merge_tolerations(all: &[&Value]) -> Vec<Value> {
    let mut kept: Vec<Value> = Vec::new();
    for (at, toleration) in all.iter().enumerate() {
        let earlier = kept.iter().any(|other| covers(other, toleration));
        let later = all[at + 1..].iter().any(|other| other != toleration && covers(other, toleration));
        if !earlier && !later {
            kept.push((*toleration).clone());
        }
    }
    kept
}

/// Whether `wide` tolerates every taint that `narrow` tolerates.
fn covers(wide: &Value, narrow: &Value) -> bool {
    let differs = |field: &str| !same(wide.get(field), narrow.get(field));
    if wide == narrow {
        return true;
    }
    let operator = text(wide, "/operator");
    if differs("key") && !(text(wide, "/key").is_empty() && operator == "Exists")
        || differs("effect") && !text(wide, "/effect").is_empty()
    {
        return false;
    }
    let seconds = |toleration: &Value| toleration.get("tolerationSeconds").and_then(Value::as_i64);
    if text(wide, "/effect") == "NoExecute"
        && seconds(wide).is_some_and(|max| seconds(narrow).is_none_or(|wanted| wanted > max))
    {
        return false;
    }
    match operator {
        "Exists" => true,
        "" | "Equal" => text(narrow, "/operator") == "Equal" && !differs("value"),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_gets_the_overhead_and_scheduling_of_its_class() {
        let class = json!({"overhead": {"podFixed": {"cpu": "10m"}}, "scheduling": {
            "nodeSelector": {"vm": "yes"}, "tolerations": [{"key": "vm", "operator": "Exists"}]}});
        let completed = |spec: Value| {
            let mut pod = json!({ "spec": spec });
            complete(&class, &mut pod).map(|()| pod["spec"].clone())
        };
        let tolerations = json!([{"key": "vm", "operator": "Exists"}]);
        let whole =
            json!({"overhead": {"cpu": "10m"}, "nodeSelector": {"vm": "yes"}, "tolerations": tolerations});
        assert_eq!(completed(json!({})), Ok(whole));
        let more = completed(json!({"overhead": {"cpu": "0.01"}, "nodeSelector": {"a": "b"},
            "tolerations": [{"key": "vm", "operator": "Equal", "value": "x"}, {"key": "gpu", "operator": "Exists"}]}));
        assert_eq!(
            more,
            Ok(json!({"overhead": {"cpu": "10m"}, "nodeSelector": {"a": "b", "vm": "yes"},
                "tolerations": [{"key": "gpu", "operator": "Exists"}, {"key": "vm", "operator": "Exists"}]}))
        );
        assert_eq!(completed(json!({"overhead": {"cpu": "1"}})), Err(OVERHEAD_MISMATCH.to_owned()));
        assert_eq!(
            completed(json!({"nodeSelector": {"vm": "no"}})).unwrap_err(),
            "conflict: runtimeClass.scheduling.nodeSelector[vm] = yes; pod.spec.nodeSelector[vm] = no"
        );
    }

    #[test]
    fn a_wider_toleration_takes_the_place_of_a_narrower_one() {
        let exists = |key: &str, seconds: Value| json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds});
        let all = json!({"operator": "Exists"});
        for (wide, narrow, covered) in [
            (all.clone(), exists("a", json!(3)), true),
            (exists("a", json!(3)), all, false),
            (exists("a", json!(null)), exists("a", json!(3)), true),
            (exists("a", json!(3)), exists("a", json!(5)), false),
            (exists("a", json!(3)), exists("b", json!(3)), false),
            (json!({"key": "a", "value": "1"}), json!({"key": "a", "operator": "Equal", "value": "1"}), true),
            (
                json!({"key": "a", "value": "1"}),
                json!({"key": "a", "operator": "Equal", "value": "2"}),
                false,
            ),
        ] {
            assert_eq!(covers(&wide, &narrow), covered, "{wide} {narrow}");
        }
    }
}
