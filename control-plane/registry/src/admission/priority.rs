//! Priority: resolves a pod's PriorityClass to a value, and allows at most one global default class.

use api::{Status, meta, pointer::Pointer as _};
use serde_json::Value;

use super::{Operation, Request};
use crate::{
    strategy::rules::text,
    tree::{copy, set},
};

const GROUP: &str = "scheduling.k8s.io";
const CLASSES: &str = "priorityclasses";
const PREEMPTS: &str = "PreemptLowerPriority";
/// The pod spec fields derived from the PriorityClass.
const DECIDED: [&str; 2] = ["priority", "preemptionPolicy"];

/// Resolves the `priorityClassName` of a new pod. An update that omits the resolved fields keeps their old
/// values.
pub(super) async fn apply(request: &Request<'_>, pod: &mut Value) -> Result<(), Status> {
    if request.is("", "pods", Operation::Update)
        && let Some(old) = request.old_object()
    {
        for field in DECIDED {
            if pod.at(&format!("/spec/{field}")).is_none_or(Value::is_null) {
                copy(old, pod, &["spec", field]);
            }
        }
    }
    if !request.is("", "pods", Operation::Create) {
        return Ok(());
    }
    let name = text(pod, "/spec/priorityClassName").to_owned();
    let class = if name.is_empty() {
        default_class(request)?
    } else {
        let found = request.find(GROUP, CLASSES, "", &name).await?;
        let missing = || request.forbid(&format!("no PriorityClass with name {name} was found"));
        Some(found.ok_or_else(missing)?.tree()?)
    };
    resolve(class.as_ref(), pod).map_err(|why| request.forbid(&why))
}

/// Returns the global default class. If there are several, the lowest value wins.
fn default_class(request: &Request<'_>) -> Result<Option<Value>, Status> {
    let mut defaults = Vec::new();
    for class in request.list_cached(GROUP, CLASSES, "") {
        // This runs for every pod, so avoid parsing classes that are not the default.
        if !std::str::from_utf8(&class.json.bytes()).is_ok_and(|json| json.contains("\"globalDefault\":true"))
        {
            continue;
        }
        let class = class.tree()?;
        if class.get("globalDefault") == Some(&Value::Bool(true)) {
            defaults.push(class);
        }
    }
    Ok(defaults.into_iter().min_by_key(value))
}

fn value(class: &Value) -> i64 {
    class.get("value").and_then(Value::as_i64).unwrap_or(0)
}

/// Copies the class's priority and preemption policy to the pod. Fails if the pod specifies different values.
fn resolve(class: Option<&Value>, pod: &mut Value) -> Result<(), String> {
    let priority = class.map_or(0, value);
    let policy = class.map_or("", |class| text(class, "/preemptionPolicy"));
    let policy = if policy.is_empty() { PREEMPTS } else { policy };
    let from = "from the given PriorityClass name";
    if let Some(given) = pod.at("/spec/priority").and_then(Value::as_i64).filter(|given| *given != priority) {
        return Err(format!(
            "the integer value of priority ({given}) must not be provided in pod spec; priority admission controller computed {priority} {from}"
        ));
    }
    if let Some(given) = pod["spec"]["preemptionPolicy"].as_str().filter(|given| *given != policy) {
        return Err(format!(
            "the string value of PreemptionPolicy ({given}) must not be provided in pod spec; priority admission controller computed {policy} {from}"
        ));
    }
    if let Some(class) = class {
        set(pod, &["spec", "priorityClassName"], meta::name(class));
    }
    set(pod, &["spec", "priority"], priority);
    set(pod, &["spec", "preemptionPolicy"], policy);
    Ok(())
}

/// Rejects a second global default class.
pub(super) fn check(request: &Request<'_>, class: &Value) -> Result<(), Status> {
    let applies = request.resource().group == GROUP
        && request.resource().plural == CLASSES
        && request.subresource().is_empty();
    if !applies || class.get("globalDefault") != Some(&Value::Bool(true)) {
        return Ok(());
    }
    match default_class(request)? {
        Some(other)
            if request.operation() == Operation::Create || meta::name(&other) != meta::name(class) =>
        {
            let name = meta::name(&other);
            Err(request.forbid(&format!(
                "PriorityClass {name} is already marked as default. Only one default can exist"
            )))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_priority_is_resolved_from_its_class() {
        let class = json!({"metadata": {"name": "high"}, "value": 100, "preemptionPolicy": "Never"});
        let resolved = |class: Option<&Value>, spec: Value| {
            let mut pod = json!({ "spec": spec });
            resolve(class, &mut pod).map(|()| pod["spec"].clone())
        };
        let high = json!({"priorityClassName": "high", "priority": 100, "preemptionPolicy": "Never"});
        assert_eq!(resolved(Some(&class), json!({})), Ok(high.clone()));
        assert_eq!(resolved(Some(&class), high.clone()), Ok(high));
        assert_eq!(
            resolved(None, json!({})),
            Ok(json!({"priority": 0, "preemptionPolicy": "PreemptLowerPriority"}))
        );
        let refused = resolved(None, json!({"priority": 5})).unwrap_err();
        assert!(
            refused.contains("priority (5) must not") && refused.contains("computed 0 from"),
            "{refused}"
        );
        let refused =
            resolved(Some(&class), json!({"preemptionPolicy": "PreemptLowerPriority"})).unwrap_err();
        assert!(
            refused.contains("(PreemptLowerPriority)") && refused.contains("computed Never"),
            "{refused}"
        );
    }
}
