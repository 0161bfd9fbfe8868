//! `componentstatuses`: how scheduler, controllers and store are, looked up when somebody asks.
//!
//! Upstream asks the health endpoints of processes on its own machine. Here the parts may run anywhere; whoever leads renews a
//! Lease, and the store answers or does not.

use std::time::Duration;

use api::{GroupVersionResource, Status, objects::Target};
use jiff::{SignedDuration, Timestamp};
use registry::{Encoded, Listed, Resource};
use serde_json::{Value, json};

use super::{list, negotiate::Wanted, object};
use crate::{context::Context, reply::Reply};

/// Components in upstream's names, and the Lease of the one that leads.
const LED: [(&str, &str); 2] =
    [("controller-manager", "kube-controller-manager"), ("scheduler", "kube-scheduler")];
const STORE: &str = "etcd-0";

/// One component.
pub(super) async fn get(context: &Context, row: &Resource, wanted: Wanted) -> Reply {
    let name = context.what.name.as_str();
    let all = all(context).await;
    let found = all.iter().find(|component| api::meta::name(component) == name);
    let found = found.ok_or_else(|| Status::not_found(&row.group_resource(), name))?;
    object::answer(context, row, wanted, 200, found.to_string().into())
}

/// All of them.
pub(super) async fn list(context: &Context, row: &Resource, wanted: Wanted) -> Reply {
    let item = |component: Value| {
        std::sync::Arc::new(Encoded {
            name: api::meta::name(&component).to_owned(),
            ..Encoded::unstored(component.to_string())
        })
    };
    let items = all(context).await.into_iter().map(item).collect();
    let listed = Listed { revision: 0, continue_token: String::new(), remaining: None, items };
    list::answer(context, row, wanted, listed).await
}

async fn all(context: &Context) -> Vec<Value> {
    let mut all = Vec::new();
    for (name, lease) in LED {
        let leases = GroupVersionResource::new("coordination.k8s.io", "v1", "leases");
        let found = context.registry.get(&Target::new(leases, "kube-system", lease), "").await;
        let skipped = context.registry.since_skipped_renewal(lease);
        let health = found.map_err(|status| status.message).and_then(|json| {
            let lease = serde_json::from_slice(&json).map_err(|error| error.to_string())?;
            is_led(&lease, skipped, Timestamp::now())
        });
        all.push(component(name, health));
    }
    let store = context.registry.ready().await.map_err(|status| status.message);
    all.push(component(STORE, store));
    all
}

/// Whether the holder of a Lease is alive. `skipped` is the time since a holder in this server last skipped a renewal.
fn is_led(lease: &Value, skipped: Option<Duration>, now: Timestamp) -> Result<(), String> {
    let renewed = lease.pointer("/spec/renewTime").and_then(Value::as_str);
    let renewed: Option<Timestamp> = renewed.and_then(|time| time.parse().ok());
    let lasts = lease.pointer("/spec/leaseDurationSeconds").and_then(Value::as_i64).unwrap_or(0);
    let holder = lease.pointer("/spec/holderIdentity").and_then(Value::as_str).unwrap_or_default();
    match renewed.max(skipped.and_then(|ago| now.checked_sub(ago).ok())) {
        Some(renewed)
            if !holder.is_empty() && now.duration_since(renewed) <= SignedDuration::from_secs(lasts) =>
        {
            Ok(())
        }
        _ => Err("nobody leads".into()),
    }
}

fn component(name: &str, health: Result<(), String>) -> Value {
    let condition = match health {
        Ok(()) => json!({"type": "Healthy", "status": "True", "message": "ok"}),
        Err(why) => json!({"type": "Healthy", "status": "False", "message": why}),
    };
    json!({"apiVersion": "v1", "kind": "ComponentStatus", "metadata": {"name": name}, "conditions": [condition]})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_component_is_healthy_while_it_renews_its_lease() {
        let now: Timestamp = "2026-01-01T00:00:20Z".parse().unwrap();
        let lease = |holder: &str, renewed: &str| json!({"spec": {"holderIdentity": holder, "leaseDurationSeconds": 15, "renewTime": renewed}});
        assert!(is_led(&lease("a", "2026-01-01T00:00:10.000000Z"), None, now).is_ok());
        assert!(is_led(&lease("a", "2026-01-01T00:00:01.000000Z"), None, now).is_err());
        let idle = lease("a", "2025-01-01T00:00:00.000000Z");
        assert!(is_led(&idle, Some(Duration::from_secs(2)), now).is_ok());
        assert!(is_led(&idle, Some(Duration::from_secs(16)), now).is_err());
        assert!(is_led(&lease("", "2026-01-01T00:00:10.000000Z"), None, now).is_err());
    }
}
