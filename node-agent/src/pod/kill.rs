//! Stops a container within its grace period: preStop hook, stop signal, then SIGKILL.

use std::{sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::Pod;
use tracing::info;

use super::{events::Events, hook};
use crate::{cri, limits, shared::Shared, spec};

/// The parameters for stopping a container.
pub struct Kill {
    /// State shared by all workers.
    pub shared: Arc<Shared>,
    /// The container's pod.
    pub pod: Arc<Pod>,
    /// The container ID.
    pub id: String,
    /// The container name.
    pub name: String,
    /// The total grace period, in seconds.
    pub grace_s: i64,
    /// The message of the `Killing` event.
    pub message: String,
    /// The pod's address.
    pub pod_ip: String,
    /// Whether to run the preStop hook. False if an earlier stop with a longer grace period already ran it.
    pub first: bool,
    /// The IDs of the containers that must exit before the stop signal is sent.
    pub waits_for: Vec<String>,
}

impl Kill {
    /// Stops the container.
    pub async fn run(self) -> cri::Result<()> {
        let events = self.shared.events(&self.pod);
        let mut left_s = self.grace_s.max(0);
        if self.first {
            events.container(&self.name, "Killing", self.message.clone());
            left_s = self.pre_stop(left_s, &events).await;
        }
        if !self.waits_for.is_empty() {
            left_s = within(left_s, self.wait_for_turn()).await.1;
        }
        self.shared.runtime.stop_container(&self.id, left_s.max(limits::SIGNAL_GRACE_S_MIN)).await
    }

    async fn wait_for_turn(&self) {
        for id in &self.waits_for {
            while cri::is_running(&*self.shared.runtime, id).await {
                tokio::time::sleep(limits::SIDECAR_TURN_POLL).await;
            }
        }
    }

    /// Runs the preStop hook and returns the remaining grace period in seconds.
    async fn pre_stop(&self, grace_s: i64, events: &Events) -> i64 {
        let container = spec::container(&self.pod, &self.name).map(|(_, c)| c);
        let hook = container.as_deref().and_then(|c| Some((c, c.lifecycle.as_ref()?.pre_stop.as_ref()?)));
        let Some((container, hook)) = hook.filter(|_| grace_s > 0) else { return grace_s };
        let target = hook::Target {
            runtime: &*self.shared.runtime,
            container,
            container_id: &self.id,
            pod_ip: &self.pod_ip,
            events: Some(events),
        };
        let (outcome, left_s) = within(grace_s, self.shared.host.hook(&target, hook)).await;
        let failure = match outcome {
            Some(outcome) => outcome.err().map(|error| {
                info!(pod = spec::full_name(&self.pod), name = self.name, %error, "a preStop hook failed");
                "PreStopHook failed".to_owned()
            }),
            None => Some(format!("PreStopHook did not complete within the grace period of {grace_s}s")),
        };
        if let Some(text) = failure {
            events.container_warning(&self.name, "FailedPreStopHook", text);
        }
        left_s
    }
}

/// Runs a step that precedes the stop signal. Returns its result, unless the grace period ended first, and the
/// remaining grace period in seconds.
pub(super) async fn within<T>(grace_s: i64, step: impl Future<Output = T>) -> (Option<T>, i64) {
    let begun = tokio::time::Instant::now();
    let result = tokio::time::timeout(Duration::from_secs(u64::try_from(grace_s).unwrap_or(0)), step).await;
    let used = i64::try_from(begun.elapsed().as_secs()).unwrap_or(grace_s);
    (result.ok(), (grace_s - used).max(0))
}
