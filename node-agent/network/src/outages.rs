//! Tracks rules and routes that are missing from the kernel. The node's health checks fail while any are
//! missing.

use std::{collections::BTreeSet, fmt::Display, sync::Arc};

use parking_lot::Mutex;
use tracing::warn;

use crate::limits;

/// The rules and routes that are currently not applied on this node. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Outages(Arc<Mutex<BTreeSet<&'static str>>>);

impl Outages {
    /// Returns a message that lists the outages, or `None` if there are none.
    pub fn describe(&self) -> Option<String> {
        let names: Vec<&str> = self.0.lock().iter().copied().collect();
        (!names.is_empty()).then(|| format!("not applied: {}", names.join(", ")))
    }

    pub(crate) fn begin(&self, name: &'static str) {
        self.0.lock().insert(name);
    }

    pub(crate) fn end(&self, name: &'static str) {
        self.0.lock().remove(name);
    }
}

/// Retries `attempt` until it succeeds. From the first failure until success, `name` is listed in `outages`,
/// which fails the node's health checks.
pub(crate) async fn restore<E: Display, F: Future<Output = Result<(), E>>>(
    name: &'static str,
    outages: &Outages,
    attempt: impl Fn() -> F,
) {
    let mut backoff = limits::LOAD_RETRY.backoff();
    while let Err(error) = attempt().await {
        outages.begin(name);
        warn!(%error, "the {name} could not be restored");
        backoff.wait().await;
    }
    outages.end(name);
    // Avoid a busy loop with a program that reverts every change.
    tokio::time::sleep(limits::LOOP_PAUSE).await;
}
