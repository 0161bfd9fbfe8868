//! Reports why a pod is pending through an event, the `PodScheduled` condition and `nominatedNodeName`.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use api::objects::PatchType;
use client::{
    Client, Context, Error, Informer, ObjectKey,
    error::chain,
    events::{EventType, Recorder},
};
use k8s_openapi::api::core::v1::{ObjectReference, Pod as KubePod};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tasks::TaskSet;
use tracing::warn;

use crate::{
    cached_pod::CachedPod,
    limits::{WRITE_RETRY, WRITE_TRIES_MAX},
    pod::Pod,
    profile::Profile,
};

/// Maximum concurrent status updates. Further ones are queued.
const REPORTS_MAX: usize = 64;
/// Maximum attempts at a pod status update that conflicts. After that, the update is left to the pod's next
/// scheduling attempt.
const TRIES_MAX: usize = 5;

/// A pending update of a pod's status.
struct Report {
    uid: String,
    /// The condition's reason and message, or `None` to leave it unchanged.
    condition: Option<(String, String)>,
    nominated: String,
}

/// Queued status updates. Only the newest is kept for each pod, which bounds their number.
#[derive(Default)]
struct Backlog {
    reports: BTreeMap<ObjectKey, Report>,
    writers: usize,
}

/// Writes scheduling events and pod status updates.
pub(crate) struct Reporter {
    /// One recorder per profile, so that events name the scheduler that the pod requested.
    events: HashMap<String, Recorder>,
    client: Client,
    pods: Informer<CachedPod>,
    backlog: Arc<Mutex<Backlog>>,
    tasks: TaskSet,
}

impl Reporter {
    pub(crate) fn new(context: &Context, profiles: &[Profile], pods: Informer<CachedPod>) -> Self {
        let (mut events, tasks) = (HashMap::new(), TaskSet::stopped_by(context.shutdown.clone()));
        for Profile { name, .. } in profiles {
            let (recorder, writer) =
                Recorder::new(Client::new(Arc::clone(context.client.objects())), name, "");
            let writer = writer.lingering(client::limits::EVENT_LINGER);
            tasks.spawn("scheduler events", writer.run(context.shutdown.clone()));
            events.insert(name.clone(), recorder);
        }
        Self { events, client: context.client.clone(), pods, backlog: Arc::default(), tasks }
    }

    /// Records an event about a pod, with its scheduler as the source.
    pub(crate) fn event(
        &self,
        pod: &Pod,
        kind: EventType,
        reason: &str,
        action: &'static str,
        message: String,
    ) {
        if let Some(recorder) = self.events.get(&pod.scheduler) {
            recorder.action_event(reference(pod), kind, reason, message, action, None);
        }
    }

    /// Records that `preemptor` has preempted `victim`.
    pub(crate) fn preempted(&self, victim: &Pod, preemptor: &Pod, node: &str) {
        if let Some(recorder) = self.events.get(&preemptor.scheduler) {
            let message = format!("Preempted by pod {} on node {node}", preemptor.uid);
            let (about, related) = (reference(victim), Some(reference(preemptor)));
            recorder.action_event(about, EventType::Normal, "Preempted", message, "Preempting", related);
        }
    }

    /// Reports a failed scheduling attempt. `nominated` is the nominated node, or empty.
    pub(crate) fn unscheduled(&self, pod: &Pod, reason: &str, why: &str, nominated: &str) {
        self.event(pod, EventType::Warning, "FailedScheduling", "Scheduling", why.to_owned());
        self.send(pod, Some((reason.to_owned(), why.to_owned())), nominated);
    }

    /// Clears the pod's `nominatedNodeName`.
    pub(crate) fn clear_nomination(&self, pod: &Pod) {
        self.send(pod, None, "");
    }

    fn send(&self, pod: &Pod, condition: Option<(String, String)>, nominated: &str) {
        let (key, mut backlog) = (ObjectKey::new(&pod.namespace, &pod.name), self.backlog.lock());
        let earlier = backlog.reports.remove(&key).filter(|earlier| earlier.uid == pod.uid);
        let condition = condition.or(earlier.and_then(|earlier| earlier.condition));
        backlog
            .reports
            .insert(key, Report { uid: pod.uid.clone(), condition, nominated: nominated.to_owned() });
        if backlog.writers < REPORTS_MAX {
            backlog.writers += 1;
            let writer = write_all(self.client.clone(), self.pods.clone(), Arc::clone(&self.backlog));
            self.tasks.spawn_until_stopped("pod status writer", writer);
        }
    }
}

fn reference(pod: &Pod) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("Pod".to_owned()),
        namespace: Some(pod.namespace.clone()),
        name: Some(pod.name.clone()),
        uid: Some(pod.uid.clone()),
        ..ObjectReference::default()
    }
}

async fn write_all(client: Client, pods: Informer<CachedPod>, backlog: Arc<Mutex<Backlog>>) {
    let next = || {
        let mut backlog = backlog.lock();
        let next = backlog.reports.pop_first();
        backlog.writers -= usize::from(next.is_none());
        next
    };
    while let Some((key, report)) = next() {
        if let Some(pod) = pods.get(&key)
            && let Err(error) = write(&client, pod, &report).await
            && !error.is_not_found()
        {
            warn!(pod = %key, why = chain(&error), "cannot report why the pod is pending");
        }
    }
}

/// Patches the status with a resource version precondition, so that a late update cannot mark a bound pod as
/// unschedulable.
async fn write(client: &Client, mut known: Arc<CachedPod>, report: &Report) -> Result<(), Error> {
    for _ in 0..TRIES_MAX {
        let Some(status) = changes(&known, report) else { break };
        let patch =
            json!({"metadata": {"resourceVersion": known.metadata.resource_version}, "status": status});
        let (namespace, name) = (&known.pod.namespace, &known.pod.name);
        match patch_status(client, &known.pod, &patch).await {
            Err(error) if error.is_conflict() => {
                let Ok(newer) = CachedPod::try_from(client.namespaced::<KubePod>(namespace).get(name).await?)
                else {
                    break;
                };
                known = Arc::new(newer);
            }
            outcome => return outcome,
        }
    }
    Ok(())
}

/// Applies a strategic merge patch to a pod's status. Retries briefly after a server error, because the next
/// scheduling attempt may be minutes away.
pub(crate) async fn patch_status(client: &Client, pod: &Pod, patch: &Value) -> Result<(), Error> {
    let (pods, mut backoff) = (client.namespaced::<KubePod>(&pod.namespace), WRITE_RETRY.backoff());
    loop {
        match pods.patch_status(&pod.name, PatchType::Strategic, patch).await {
            Err(error) if error.is_outcome_unknown() && backoff.failures() + 1 < WRITE_TRIES_MAX => {
                backoff.wait().await;
            }
            outcome => return outcome.map(drop),
        }
    }
}

/// Returns the status patch for a report, or `None` if it is already applied or outdated.
fn changes(known: &CachedPod, report: &Report) -> Option<Value> {
    if known.pod.uid != report.uid || !known.pod.node.is_empty() {
        return None;
    }
    let mut status = json!({});
    let reported = known.unscheduled.as_deref();
    if let Some((reason, why)) = &report.condition
        && reported.is_none_or(|reported| {
            reported.message.as_ref() != Some(why)
                || reported.observed_generation != known.metadata.generation
        })
    {
        let since = reported
            .and_then(|reported| reported.last_transition_time.clone())
            .unwrap_or_else(client::clock::time);
        status["conditions"] = json!([{"type": "PodScheduled", "status": "False", "reason": reason, "message": why, "lastTransitionTime": since}]);
        status["conditions"][0]["observedGeneration"] = json!(known.metadata.generation);
    }
    if known.pod.nominated != report.nominated {
        status["nominatedNodeName"] = json!(Some(&report.nominated).filter(|name| !name.is_empty()));
    }
    (status != json!({})).then_some(status)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_condition_follows_the_pod_generation() {
        let condition = Some(("Unschedulable".to_owned(), "full".to_owned()));
        let report = Report { uid: "u".to_owned(), condition, nominated: String::new() };
        let written =
            json!({"type": "PodScheduled", "status": "False", "message": "full", "observedGeneration": 1});
        for generation in [1, 2] {
            let metadata = json!({"name": "p", "uid": "u", "generation": generation});
            let pod = json!({"metadata": metadata, "spec": {}, "status": {"conditions": [written]}});
            assert_eq!(changes(&serde_json::from_value(pod).unwrap(), &report).is_some(), generation == 2);
        }
    }
}
