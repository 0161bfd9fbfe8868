//! The node's heartbeat: a Lease in kube-node-lease, renewed every few seconds.

use std::sync::Arc;

use client::error::chain;
use k8s_openapi::{
    api::{
        coordination::v1::{Lease, LeaseSpec},
        core::v1::Node,
    },
    apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, OwnerReference},
};
use serde_json::json;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::{limits, shared::Shared};

/// Where the Leases of nodes are.
pub const NAMESPACE: &str = "kube-node-lease";

/// Renews the Lease until shutdown. A renewal that fails is tried again soon, long before the Lease ends.
pub async fn run(shared: Arc<Shared>, shutdown: CancellationToken) {
    let work = async {
        let mut wait = limits::STATUS_RETRY_MIN;
        let mut is_owned = false;
        loop {
            let pause = match renew(&shared, is_owned).await {
                Ok(has_owner) => {
                    is_owned = has_owner;
                    wait = limits::STATUS_RETRY_MIN;
                    shared.options.lease_interval
                }
                Err(error) => {
                    warn!(error = chain(&error), "the node's lease could not be renewed");
                    wait = (wait * 2).min(shared.options.lease_interval);
                    wait
                }
            };
            tokio::time::sleep(pause).await;
        }
    };
    shutdown.run_until_cancelled(work).await;
}

/// Answers whether the Lease belongs to the Node, so that it goes when that does.
async fn renew(shared: &Shared, is_owned: bool) -> Result<bool, client::Error> {
    let name = &shared.options.node_name;
    let now = MicroTime(shared.clock.now());
    let duration = i32::try_from(shared.options.lease_duration.as_secs()).unwrap_or(i32::MAX);
    let spec = LeaseSpec {
        holder_identity: Some(name.clone()),
        lease_duration_seconds: Some(duration),
        renew_time: Some(now),
        ..LeaseSpec::default()
    };
    let mut patch = json!({"spec": spec});
    // The first renewals may come before the Node is registered.
    let owner = if is_owned { None } else { owner(shared).await };
    if let Some(owner) = &owner {
        patch["metadata"] = json!({"ownerReferences": [owner]});
    }
    let has_owner = |lease: Lease| lease.metadata.owner_references.is_some_and(|all| !all.is_empty());
    match shared.client.merge::<Lease>(NAMESPACE, name, &patch).await {
        Err(error) if error.is_not_found() => {}
        other => return other.map(has_owner),
    }
    let lease = Lease {
        metadata: ObjectMeta {
            name: Some(name.clone()),
            namespace: Some(NAMESPACE.into()),
            owner_references: owner.map(|o| vec![o]),
            ..ObjectMeta::default()
        },
        spec: Some(spec),
    };
    shared.client.create(&lease).await.map(has_owner)
}

async fn owner(shared: &Shared) -> Option<OwnerReference> {
    let name = &shared.options.node_name;
    Some(OwnerReference {
        api_version: "v1".into(),
        kind: "Node".into(),
        name: name.clone(),
        uid: shared.client.get::<Node>("", name).await.ok()?.metadata.uid?,
        ..OwnerReference::default()
    })
}
