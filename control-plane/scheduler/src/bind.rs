//! Binds pods to nodes in batches.

use std::{panic::AssertUnwindSafe, sync::Arc};

use api::Status;
use async_trait::async_trait;
use client::{Client, ObjectKey};
use futures::{FutureExt as _, StreamExt, future::join_all, stream};
use tracing::warn;

use crate::{
    devices::Reservation,
    extender::Extender,
    limits::{BIND_TIMEOUT, EXTENDER_BINDINGS_MAX},
    pod::Pod,
    reservations::Reservations,
    storage::Decision,
};

/// Binds pods for a [plugin](crate::SchedulerPlugin::binder).
#[async_trait]
pub trait Binder: Send + Sync + 'static {
    /// Returns one result per binding, in order. After an error, a panic or [`BIND_TIMEOUT`], the pod is
    /// retried with backoff unless the API shows it as bound.
    async fn bind(&self, client: &Client, bindings: &[Binding<'_>]) -> Vec<Result<(), Status>>;
}

/// A pod and its selected node.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Binding<'a> {
    /// The pod.
    pub pod: &'a Pod,
    /// The name of the node.
    pub node: &'a str,
}

/// The extenders or plugin that bind a pod.
pub(crate) enum BoundBy {
    /// Extenders in order, and the plugin to use if all of them fail and are ignorable.
    Extenders(Vec<Arc<Extender>>, Option<Arc<dyn Binder>>),
    Plugin(Arc<dyn Binder>),
}

/// A pod that has been assigned a node and awaits binding.
pub(crate) struct AssumedPod {
    pub(crate) pod: Pod,
    pub(crate) node: String,
    /// Volume binding decisions to apply before binding the pod.
    pub(crate) claims: Vec<(ObjectKey, Decision)>,
    /// ResourceClaim updates to write before binding the pod.
    pub(crate) devices: Vec<Reservation>,
    /// The plugins' reservations for the pod.
    pub(crate) reserved: Reservations,
    pub(crate) binder: BoundBy,
    /// When the current scheduling cycle started.
    pub(crate) begun: tokio::time::Instant,
    /// When the pod's first scheduling cycle started.
    pub(crate) first_tried: tokio::time::Instant,
}

impl AssumedPod {
    /// Whether the pod has volume or device claims that must be updated before binding.
    pub(crate) fn has_claims(&self) -> bool {
        !self.claims.is_empty() || !self.devices.is_empty()
    }
}

/// Describes a failed binding for the pod's event and condition.
pub(crate) fn rejection(why: &Status) -> String {
    format!("Binding rejected: {}", why.message)
}

/// Binds each pod through its plugin or extender and returns the results.
pub(crate) async fn bind(client: Client, all: Vec<AssumedPod>) -> Vec<(AssumedPod, Result<(), Status>)> {
    let mut batches: Vec<(Arc<dyn Binder>, Vec<AssumedPod>)> = Vec::new();
    let mut others = Vec::new();
    for placed in all {
        match &placed.binder {
            BoundBy::Extenders(extenders, plugin) => {
                others.push(by_extenders(client.clone(), extenders.clone(), plugin.clone(), placed))
            }
            BoundBy::Plugin(binder) => match batches.iter().position(|(one, _)| Arc::ptr_eq(one, binder)) {
                Some(at) => batches[at].1.push(placed),
                None => batches.push((Arc::clone(binder), vec![placed])),
            },
        }
    }
    let mut ours = Vec::new();
    for (binder, batch) in batches {
        ours.push(by_plugin(client.clone(), binder, batch));
    }
    let others = stream::iter(others).buffer_unordered(EXTENDER_BINDINGS_MAX).collect::<Vec<_>>();
    let (ours, others) = tokio::join!(join_all(ours), others);
    ours.into_iter().chain(others).flatten().collect()
}

async fn by_extenders(
    client: Client,
    extenders: Vec<Arc<Extender>>,
    plugin: Option<Arc<dyn Binder>>,
    placed: AssumedPod,
) -> Vec<(AssumedPod, Result<(), Status>)> {
    for extender in extenders {
        match extender.bind(&placed.pod, &placed.node).await {
            Err(why) if extender.ignorable => warn!(why, "ignorable extender failed"),
            outcome => return vec![(placed, outcome.map_err(Status::unavailable))],
        }
    }
    match plugin {
        Some(binder) => by_plugin(client, binder, vec![placed]).await,
        None => vec![(placed, Err(Status::internal("no Bind plugin binds the pod")))],
    }
}

async fn by_plugin(
    client: Client,
    binder: Arc<dyn Binder>,
    batch: Vec<AssumedPod>,
) -> Vec<(AssumedPod, Result<(), Status>)> {
    let bindings: Vec<Binding<'_>> =
        batch.iter().map(|placed| Binding { pod: &placed.pod, node: &placed.node }).collect();
    // Call the binder inside the future, so that a panic before its first await is caught too.
    let call = AssertUnwindSafe(async { binder.bind(&client, &bindings).await }).catch_unwind();
    let outcomes = match tokio::time::timeout(BIND_TIMEOUT, call).await {
        Ok(Ok(outcomes)) => outcomes,
        Ok(Err(_)) => vec![Err(Status::internal("the Bind plugin panicked")); batch.len()],
        Err(_) => vec![Err(Status::timeout("binding timed out")); batch.len()],
    };
    let missing = || Err(Status::internal("the Bind plugin returned too few results"));
    batch.into_iter().zip(outcomes.into_iter().chain(std::iter::repeat_with(missing))).collect()
}
