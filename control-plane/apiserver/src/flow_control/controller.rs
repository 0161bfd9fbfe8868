//! Follows the stored FlowSchemas and PriorityLevelConfigurations, keeps the default ones as they should be, and says of each FlowSchema whether
//! its level exists. Every server does this; of two that write the same, the slower one gets a conflict and looks again.

use std::sync::Arc;

use api::{GroupVersionResource, Status, meta, objects::Target};
use futures::future::join_all;
use registry::{
    Registry,
    flow_control::{self as defaults, AUTO_UPDATE, GROUP},
};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::FlowControl;
use crate::reconcile;

/// The field managers of kube-apiserver: of the default objects, and of the condition.
const PRODUCER: &str = "api-priority-and-fairness-config-producer-v1";
const CONSUMER: &str = "api-priority-and-fairness-config-consumer-v1";

/// Runs until shutdown.
pub async fn follow(flow_control: Arc<FlowControl>, registry: Registry, shutdown: CancellationToken) {
    let resources = ["flowschemas", "prioritylevelconfigurations"]
        .map(|plural| GroupVersionResource::new(GROUP, "v1", plural));
    let (flow_control, registry, [of_schemas, of_levels]) = (&*flow_control, &registry, &resources);
    let act = |[schemas, levels]: [Vec<Value>; 2]| async move {
        flow_control.configure(&schemas, &levels);
        let repairs = [
            (of_levels, repairs(defaults::priority_levels(), &levels)),
            (of_schemas, repairs(defaults::flow_schemas(), &schemas)),
        ];
        let mut outcome = Ok(());
        for (resource, objects) in repairs {
            let written = join_all(objects.into_iter().map(|object| write(registry, resource, object))).await;
            outcome = written.into_iter().fold(outcome, Result::and);
        }
        let now = jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
        for schema in schemas.iter().filter_map(|schema| with_condition(schema, &levels, &now)) {
            outcome = outcome.and(reconcile::write_status(registry, of_schemas, CONSUMER, schema).await);
        }
        outcome
    };
    shutdown.run_until_cancelled(Box::pin(reconcile::forever(registry, &resources, act))).await;
}

async fn write(registry: &Registry, resource: &GroupVersionResource, object: Value) -> Result<(), Status> {
    let target = Target::new(resource.clone(), "", meta::name(&object));
    let (caller, options) = (reconcile::caller(), reconcile::managed_by(PRODUCER));
    match meta::uid(&object) {
        "" => registry.create(&caller, &target, object, &options).await.map(drop),
        _ => registry.update(&caller, &target, object, &options).await.map(drop),
    }
}

/// The default objects that are missing, and those whose `spec` has to be set back.
fn repairs(wanted: Vec<Value>, stored: &[Value]) -> Vec<Value> {
    let repair = |wanted: Value| {
        let Some(stored) = stored.iter().find(|stored| meta::name(stored) == meta::name(&wanted)) else {
            return Some(wanted);
        };
        // Without the annotation, an object is the server's until somebody changes it.
        let is_ours = match stored["metadata"]["annotations"][AUTO_UPDATE]
            .as_str()
            .and_then(|said| said.parse().ok())
        {
            Some(said) => said,
            None => stored["metadata"]["generation"] == 1,
        };
        // The shares of the exempt level are the administrator's.
        let differs = stored["spec"] != wanted["spec"] && wanted["spec"]["type"] != "Exempt";
        (is_ours && differs).then(|| {
            let mut repaired = stored.clone();
            repaired["spec"] = wanted["spec"].clone();
            repaired["metadata"]["annotations"][AUTO_UPDATE] = "true".into();
            repaired
        })
    };
    wanted.into_iter().filter_map(repair).collect()
}

/// The FlowSchema with the condition `Dangling` as it should be; none if it is.
fn with_condition(schema: &Value, levels: &[Value], now: &str) -> Option<Value> {
    let level = schema["spec"]["priorityLevelConfiguration"]["name"].as_str().unwrap_or_default();
    let (status, reason, end) = match levels.iter().any(|stored| meta::name(stored) == level) {
        true => ("False", "Found", "and it exists"),
        false => ("True", "NotFound", "but there is no such object"),
    };
    let message =
        format!("This FlowSchema references the PriorityLevelConfiguration object named {level:?} {end}");
    let mut conditions = schema["status"]["conditions"].as_array().cloned().unwrap_or_default();
    if conditions
        .iter()
        .any(|told| told["type"] == "Dangling" && told["status"] == status && told["message"] == message)
    {
        return None;
    }
    conditions.retain(|told| told["type"] != "Dangling");
    conditions.push(json!({"type": "Dangling", "status": status, "reason": reason, "message": message, "lastTransitionTime": now}));
    let mut schema = schema.clone();
    schema["status"] = json!({"conditions": conditions});
    Some(schema)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_default_is_set_back_unless_its_annotation_forbids_it() {
        let wanted = || vec![json!({"metadata": {"name": "a"}, "spec": {"x": 1}})];
        assert_eq!(repairs(wanted(), &[]), wanted());
        for (annotation, generation, x, is_repaired) in [
            ("true", 2, 2, true),
            ("true", 2, 1, false),
            ("false", 1, 2, false),
            ("", 1, 2, true),
            ("", 2, 2, false),
        ] {
            let metadata =
                json!({"name": "a", "generation": generation, "annotations": {AUTO_UPDATE: annotation}});
            let repaired = repairs(wanted(), &[json!({"metadata": metadata, "spec": {"x": x}})]);
            assert_eq!(
                repaired.first().map(|one| &one["spec"]["x"]),
                is_repaired.then_some(&json!(1)),
                "{metadata}"
            );
        }
    }
}
