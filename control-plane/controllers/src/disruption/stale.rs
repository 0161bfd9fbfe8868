//! Resets the `DisruptionTarget` condition of a pod whose deletion never followed. A Job's pod failure policy
//! would otherwise attribute a later failure to the disruption.

use std::time::Duration;

use api::objects::PatchType;
use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, clock,
    driver::{After, Reconcile},
};
use jiff::Timestamp;
use serde_json::json;

use super::plan::DISRUPTION_MAX;
use crate::{
    pods::{self, Pod},
    writes::if_found,
};

const CONDITION: &str = "DisruptionTarget";

struct Controller {
    client: Client,
    pods: Informer<Pod>,
}

pub(super) fn start(context: &Context, pods: &Informer<Pod>) {
    context
        .controller("stale-pod-disruption")
        .watches(pods, |change| {
            let wait = change.new.as_deref().and_then(|pod| stale_in(pod, clock::now()));
            wait.map(|_| change.key()).into_iter().collect()
        })
        .run(Controller { client: context.client.clone(), pods: pods.clone() });
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let Some(pod) = self.pods.get(key) else { return Ok(After::Change) };
        let Some(wait) = stale_in(&pod, clock::now()) else { return Ok(After::Change) };
        if !wait.is_zero() {
            return Ok(After::Delay(wait));
        }
        let condition = json!({"type": CONDITION, "status": "False", "reason": null, "message": null,
            "lastTransitionTime": clock::time(), "observedGeneration": pod.metadata.generation});
        let patch = json!({
            "metadata": {"uid": pod.metadata.uid, "resourceVersion": pod.metadata.resource_version},
            "status": {"conditions": [condition]},
        });
        let pods = self.client.namespaced::<Pod>(&key.namespace);
        if_found(pods.patch_status(&key.name, PatchType::Strategic, &patch).await)?;
        Ok(After::Change)
    }
}

/// Returns the time until the pod's condition must be reset, or `None` if it may stay. A node can take any
/// time to terminate a pod that it has marked.
fn stale_in(pod: &Pod, now: Timestamp) -> Option<Duration> {
    let condition = pods::condition(pod, CONDITION).filter(|c| {
        c.status == "True" && c.reason.as_deref() != Some("TerminationByKubelet") && pods::is_active(pod)
    })?;
    let since = condition.last_transition_time.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0);
    Some(DISRUPTION_MAX.saturating_sub(now.duration_since(since).try_into().unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_condition_of_an_active_pod_expires() {
        for (phase, status, reason, now_s, expected_s) in [
            ("Running", "True", "EvictionByEvictionAPI", 20, Some(100)),
            ("Pending", "True", "PreemptionByScheduler", 600, Some(0)),
            ("Running", "True", "TerminationByKubelet", 600, None),
            ("Running", "False", "", 600, None),
            ("Failed", "True", "PreemptionByScheduler", 600, None),
        ] {
            let condition = json!({"type": CONDITION, "status": status, "reason": reason,
                "lastTransitionTime": "1970-01-01T00:00:00Z"});
            let pod = json!({"status": {"phase": phase, "conditions": [condition]}});
            let (pod, now) = (serde_json::from_value(pod).unwrap(), Timestamp::from_second(now_s).unwrap());
            assert_eq!(stale_in(&pod, now), expected_s.map(Duration::from_secs), "{phase} {reason}");
        }
    }
}
