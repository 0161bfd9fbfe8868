//! Binds pods to their nodes, many in one call.

use std::{sync::Arc, time::Duration};

use api::{
    Status,
    objects::{Target, Write},
};
use bytes::Bytes;
use client::{Client, ObjectKey};
use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::Pod as KubePod;
use serde_json::json;

use crate::{
    devices::Reservation, extender::Extender, limits::EXTENDER_BINDINGS_MAX, pod::Pod,
    reservations::Reservations, storage::Decision,
};

/// A pod that was given a node.
pub(crate) struct Placed {
    pub(crate) pod: Pod,
    pub(crate) node: String,
    /// What has to become of its claims first.
    pub(crate) claims: Vec<(ObjectKey, Decision)>,
    /// What has to be written to its ResourceClaims first.
    pub(crate) devices: Vec<Reservation>,
    /// What plugins have reserved for it.
    pub(crate) reserved: Reservations,
    /// The extender that binds it in our place.
    pub(crate) binder: Option<Arc<Extender>>,
}

impl Placed {
    /// Whether claims must be written before it is bound.
    pub(crate) fn has_claims(&self) -> bool {
        !self.claims.is_empty() || !self.devices.is_empty()
    }
}

/// Longest a batch of bindings may take; then the outcome is unknown and the API's watch decides.
const BIND_TIMEOUT: Duration = Duration::from_secs(30);

/// Answers with what the API or an extender said to each.
pub(crate) async fn bind(client: Client, placed: Vec<Placed>) -> Vec<(Placed, Result<(), Status>)> {
    let (ours, others): (Vec<_>, Vec<_>) = placed.into_iter().partition(|placed| placed.binder.is_none());
    let others =
        stream::iter(others).map(by_extender).buffer_unordered(EXTENDER_BINDINGS_MAX).collect::<Vec<_>>();
    let (mut ours, others) = tokio::join!(by_api(client, ours), others);
    ours.extend(others);
    ours
}

async fn by_extender(placed: Placed) -> (Placed, Result<(), Status>) {
    let outcome = match &placed.binder {
        Some(extender) => extender.bind(&placed.pod, &placed.node).await.map_err(Status::unavailable),
        None => Err(Status::internal("the pod has no extender to bind it")),
    };
    (placed, outcome)
}

async fn by_api(client: Client, placed: Vec<Placed>) -> Vec<(Placed, Result<(), Status>)> {
    if placed.is_empty() {
        return Vec::new();
    }
    let writes = placed
        .iter()
        .map(|Placed { pod, node, .. }| {
            let body = json!({
                "apiVersion": "v1", "kind": "Binding",
                "metadata": {"namespace": pod.namespace, "name": pod.name, "uid": pod.uid},
                "target": {"apiVersion": "v1", "kind": "Node", "name": node},
            });
            let pods = client::typed::resource_of::<KubePod>();
            let target = Target::new(pods, &pod.namespace, &pod.name).subresource("binding");
            Write::Create(target, Bytes::from(body.to_string()))
        })
        .collect();
    let sent = client.objects().batch(writes, client.write_options());
    let outcome = match tokio::time::timeout(BIND_TIMEOUT, sent).await {
        Ok(outcome) => outcome,
        Err(_) => Err(Status::timeout("the API did not answer to the bindings in time")),
    };
    match outcome {
        Ok(outcomes) => {
            let missing = || Err(Status::internal("the API answered to fewer bindings than it was sent"));
            let mut outcomes = outcomes.into_iter();
            placed.into_iter().map(|p| (p, outcomes.next().unwrap_or_else(missing).map(drop))).collect()
        }
        Err(status) => placed.into_iter().map(|p| (p, Err(status.clone()))).collect(),
    }
}
