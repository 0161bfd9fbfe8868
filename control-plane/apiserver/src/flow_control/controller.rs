//! Watches FlowSchemas and PriorityLevelConfigurations, restores the default objects, and sets each
//! FlowSchema's `Dangling` condition. Runs on every server; a server that loses a write conflict retries.

use std::sync::Arc;

use api::{GroupVersionResource, Status, meta, objects::Target};
use futures::future::{join, join_all};
use registry::{
    Registry,
    flow_control::{self as defaults, AUTO_UPDATE, GROUP},
};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::FlowControl;
use crate::{limits, reconcile};

/// The field manager names that kube-apiserver uses for the default objects and for the `Dangling` condition.
const PRODUCER: &str = "api-priority-and-fairness-config-producer-v1";
const CONSUMER: &str = "api-priority-and-fairness-config-consumer-v1";

/// Runs the controller until shutdown.
pub async fn follow(flow_control: Arc<FlowControl>, registry: Registry, shutdown: CancellationToken) {
    let resources = ["flowschemas", "prioritylevelconfigurations"]
        .map(|plural| GroupVersionResource::new(GROUP, "v1", plural));
    let (flow_control, registry, [of_schemas, _]) = (&*flow_control, &registry, &resources);
    let act = |[schemas, levels]: [Vec<Value>; 2]| async move {
        flow_control.configure(&schemas, &levels);
        let mut outcome = Ok(());
        let now = jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
        for schema in schemas.iter().filter_map(|schema| with_condition(schema, &levels, &now)) {
            outcome = outcome.and(reconcile::write_status(registry, of_schemas, CONSUMER, schema).await);
        }
        outcome
    };
    let both = join(reconcile::run_loop(registry, &resources, act), keep_defaults(registry));
    shutdown.run_until_cancelled(Box::pin(both)).await;
}

/// Restores the default objects at startup and then periodically. Never returns.
async fn keep_defaults(registry: &Registry) {
    let mut backoff = limits::RECONCILE_RETRY.backoff();
    loop {
        let levels = restore(registry, "prioritylevelconfigurations", defaults::priority_levels()).await;
        match levels.and(restore(registry, "flowschemas", defaults::flow_schemas()).await) {
            Ok(()) => {
                backoff.reset();
                tokio::time::sleep(limits::FLOW_DEFAULTS_INTERVAL).await;
            }
            Err(why) => {
                tracing::debug!(%why, "failed to restore the default flow control objects");
                backoff.wait().await;
            }
        }
    }
}

async fn restore(registry: &Registry, plural: &str, wanted: Vec<Value>) -> Result<(), Status> {
    let resource = GroupVersionResource::new(GROUP, "v1", plural);
    let (stored, _) = reconcile::list(registry, &resource).await?;
    let writes = repairs(wanted, &stored).into_iter().map(|object| write(registry, &resource, object));
    join_all(writes).await.into_iter().collect()
}

async fn write(registry: &Registry, resource: &GroupVersionResource, object: Value) -> Result<(), Status> {
    let target = Target::new(resource.clone(), "", meta::name(&object));
    let (caller, options) = (reconcile::caller(), reconcile::managed_by(PRODUCER));
    match meta::uid(&object) {
        "" => registry.create(&caller, &target, object, &options).await.map(drop),
        _ => registry.update(&caller, &target, object, &options).await.map(drop),
    }
}

/// Returns the default FlowSchemas or priority levels that are missing or whose `spec` must be reset.
fn repairs(wanted: Vec<Value>, stored: &[Value]) -> Vec<Value> {
    let repair = |wanted: Value| {
        let Some(stored) = stored.iter().find(|stored| meta::name(stored) == meta::name(&wanted)) else {
            return Some(wanted);
        };
        let configured = match meta::annotation(stored, AUTO_UPDATE) {
            Some("1" | "t" | "T" | "true" | "True" | "TRUE") => Some(true),
            Some("0" | "f" | "F" | "false" | "False" | "FALSE") => Some(false),
            _ => None,
        };
        // Without a valid annotation, the server manages a suggested object only if it was never modified.
        let is_ours = matches!(meta::name(stored), defaults::EXEMPT | defaults::CATCH_ALL)
            || configured.unwrap_or(meta::generation(stored) == 1);
        let mut repaired = stored.clone();
        // Administrators may change the concurrency shares of the `exempt` priority level.
        if is_ours && !stored["spec"]["exempt"].is_object() {
            repaired["spec"] = wanted["spec"].clone();
        }
        if configured != Some(is_ours) {
            repaired["metadata"]["annotations"][AUTO_UPDATE] = is_ours.to_string().into();
        }
        (repaired != *stored).then_some(repaired)
    };
    wanted.into_iter().filter_map(repair).collect()
}

/// Returns the FlowSchema with an updated `Dangling` condition, or `None` if it is up to date.
fn with_condition(schema: &Value, levels: &[Value], now: &str) -> Option<Value> {
    let level = schema["spec"]["priorityLevelConfiguration"]["name"].as_str().unwrap_or_default();
    let (status, reason, end) = match levels.iter().any(|stored| meta::name(stored) == level) {
        true => ("False", "Found", "and it exists"),
        false => ("True", "NotFound", "but there is no such object"),
    };
    let message =
        format!("This FlowSchema references the PriorityLevelConfiguration object named {level:?} {end}");
    let mut conditions = schema["status"]["conditions"].as_array().cloned().unwrap_or_default();
    if conditions.iter().any(|condition| {
        condition["type"] == "Dangling" && condition["status"] == status && condition["message"] == message
    }) {
        return None;
    }
    conditions.retain(|condition| condition["type"] != "Dangling");
    conditions.push(json!({"type": "Dangling", "status": status, "reason": reason, "message": message, "lastTransitionTime": now}));
    let mut schema = schema.clone();
    schema["status"] = json!({"conditions": conditions});
    Some(schema)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_modified_default_is_reset_unless_its_annotation_forbids_it() {
        let wanted = || vec![json!({"metadata": {"name": "a"}, "spec": {"x": 1}})];
        assert_eq!(repairs(wanted(), &[]), wanted());
        for (name, annotation, generation, x, expected) in [
            ("a", "true", 2, 2, Some(("true", 1))),
            ("a", "True", 2, 2, Some(("True", 1))),
            ("a", "true", 2, 1, None),
            ("a", "false", 1, 2, None),
            ("a", "False", 1, 2, None),
            ("a", "", 1, 2, Some(("true", 1))),
            ("a", "", 1, 1, Some(("true", 1))),
            ("a", "", 2, 2, Some(("false", 2))),
            ("catch-all", "false", 2, 1, Some(("true", 1))),
        ] {
            let metadata =
                json!({"name": name, "generation": generation, "annotations": {AUTO_UPDATE: annotation}});
            let default = json!({"metadata": {"name": name}, "spec": {"x": 1}});
            let repaired = repairs(vec![default], &[json!({"metadata": metadata, "spec": {"x": x}})]);
            let found = repaired
                .first()
                .map(|one| (meta::annotation(one, AUTO_UPDATE).unwrap(), one["spec"]["x"].as_i64().unwrap()));
            assert_eq!(found, expected, "{metadata}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_deleted_default_returns_after_a_minute() {
        let kv = Arc::new(store_client::memory::MemoryKv::new());
        let registry = Registry::start(kv, Default::default(), CancellationToken::new()).await.unwrap();
        registry.ready().await.unwrap();
        let target = Target::new(GroupVersionResource::new(GROUP, "v1", "flowschemas"), "", "probes");
        let exists_after = async |seconds| {
            tokio::time::sleep(std::time::Duration::from_secs(seconds)).await;
            registry.get(&target, "").await.is_ok()
        };
        let scenario = async {
            assert!(exists_after(5).await);
            registry.delete(&reconcile::caller(), &target, Value::Null, &Default::default()).await.unwrap();
            assert!(!exists_after(45).await);
            assert!(exists_after(20).await);
        };
        tokio::select! {
            () = keep_defaults(&registry) => {}
            () = scenario => {}
        }
    }
}
