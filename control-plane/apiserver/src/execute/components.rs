//! `componentstatuses`: the health of the scheduler, controllers and store, computed on demand.
//!
//! Upstream probes health endpoints on the local machine. Here the components can run anywhere, so their
//! health comes from their leader election Leases, and the store is checked directly.

use std::{sync::Arc, time::Duration};

use api::{
    GroupVersionResource, Status,
    objects::Target,
    selector::{FieldSelector, LabelSelector},
};
use jiff::{SignedDuration, Timestamp};
use registry::{Encoded, ListOptions, Registry};
use serde_json::{Value, json};

/// Upstream's component names, each with its leader election Lease.
const LEADER_LEASES: [(&str, &str); 2] =
    [("controller-manager", "kube-controller-manager"), ("scheduler", "kube-scheduler")];
const STORE: &str = "etcd-0";

/// Lists the statuses that match the selectors.
pub(super) async fn select(registry: &Registry, options: &ListOptions) -> Result<Vec<Arc<Encoded>>, Status> {
    let labels =
        LabelSelector::parse(&options.label_selector).map_err(|why| Status::bad_request(why.to_string()))?;
    let fields =
        FieldSelector::parse(&options.field_selector).map_err(|why| Status::bad_request(why.to_string()))?;
    let mut all = list(registry).await;
    all.retain(|one| {
        labels.matches(&one.labels)
            && fields.matches_with(|field| if field == "metadata.name" { one.name.as_str() } else { "" })
    });
    Ok(all)
}

/// Lists the statuses of all components.
pub(super) async fn list(registry: &Registry) -> Vec<Arc<Encoded>> {
    let mut all = Vec::new();
    for (name, lease) in LEADER_LEASES {
        let leases = GroupVersionResource::new("coordination.k8s.io", "v1", "leases");
        let found = registry.get(&Target::new(leases, "kube-system", lease), "").await;
        let skipped = registry.since_skipped_renewal(lease);
        let health = found.map_err(|status| status.message).and_then(|json| {
            let lease = api::json::from_slice(&json).map_err(|error| error.to_string())?;
            check_leader(&lease, skipped, Timestamp::now())
        });
        all.push(component(name, health));
    }
    let store = registry.ready().await.map_err(|status| status.message);
    all.push(component(STORE, store));
    all
}

/// Checks that the holder of a leader election Lease is alive. A holder that runs in this server may renew
/// the Lease without writing it; `skipped` is the time since the last such renewal.
fn check_leader(lease: &Value, skipped: Option<Duration>, now: Timestamp) -> Result<(), String> {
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
        _ => Err("no active leader".into()),
    }
}

fn component(name: &str, health: Result<(), String>) -> Arc<Encoded> {
    let condition = match health {
        Ok(()) => json!({"type": "Healthy", "status": "True", "message": "ok"}),
        Err(why) => json!({"type": "Healthy", "status": "False", "message": why}),
    };
    let status = json!({"apiVersion": "v1", "kind": "ComponentStatus", "metadata": {"name": name},
        "conditions": [condition]});
    Arc::new(Encoded { name: name.to_owned(), ..Encoded::unstored(status.to_string()) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_component_is_healthy_while_it_renews_its_lease() {
        let now: Timestamp = "2026-01-01T00:00:20Z".parse().unwrap();
        let lease = |holder: &str, renewed: &str| json!({"spec": {"holderIdentity": holder, "leaseDurationSeconds": 15, "renewTime": renewed}});
        assert!(check_leader(&lease("a", "2026-01-01T00:00:10.000000Z"), None, now).is_ok());
        assert!(check_leader(&lease("a", "2026-01-01T00:00:01.000000Z"), None, now).is_err());
        let idle = lease("a", "2025-01-01T00:00:00.000000Z");
        assert!(check_leader(&idle, Some(Duration::from_secs(2)), now).is_ok());
        assert!(check_leader(&idle, Some(Duration::from_secs(16)), now).is_err());
        assert!(check_leader(&lease("", "2026-01-01T00:00:10.000000Z"), None, now).is_err());
    }
}
