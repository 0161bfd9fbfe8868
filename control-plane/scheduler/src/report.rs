//! Tells people and programs why a pod waits: an event, the condition PodScheduled, and the node whose pods make room for it.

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
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::warn;

use crate::{known::KnownPod, pod::Pod, profile::Profile};

/// Most reports on their way at once; further ones wait.
const REPORTS_MAX: usize = 64;
/// Tries of a report while others change its pod; then it is left to the pod's next cycle.
const TRIES_MAX: usize = 5;

/// What is to be written to the status of a pod.
struct Report {
    uid: String,
    /// Reason and message of the condition, unless it stays as it is.
    condition: Option<(String, String)>,
    nominated: String,
}

/// Reports that wait: the newest for each pod, so there are no more of them than pods.
#[derive(Default)]
struct Backlog {
    reports: BTreeMap<ObjectKey, Report>,
    writers: usize,
}

/// Where it is told.
pub(crate) struct Reporter {
    /// By profile: events name the scheduler that their pod asked for.
    events: HashMap<String, Recorder>,
    client: Client,
    pods: Informer<KnownPod>,
    backlog: Arc<Mutex<Backlog>>,
    shutdown: CancellationToken,
    tasks: TaskTracker,
}

impl Reporter {
    pub(crate) fn new(context: &Context, profiles: &[Profile], pods: Informer<KnownPod>) -> Self {
        let (mut events, tasks) = (HashMap::new(), TaskTracker::new());
        for Profile { name, .. } in profiles {
            let (recorder, writer) =
                Recorder::new(Client::new(Arc::clone(context.client.objects())), name, "");
            tasks.spawn(writer.run(context.shutdown.clone()));
            events.insert(name.clone(), recorder);
        }
        let (backlog, shutdown) = (Arc::default(), context.shutdown.clone());
        Self { events, client: context.client.clone(), pods, backlog, shutdown, tasks }
    }

    /// An event about a pod, from the scheduler with this name.
    pub(crate) fn event(
        &self,
        scheduler: &str,
        pod: &Pod,
        kind: EventType,
        reason: &str,
        message: impl Into<String>,
    ) {
        let about = ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Pod".to_owned()),
            namespace: Some(pod.namespace.clone()),
            name: Some(pod.name.clone()),
            uid: Some(pod.uid.clone()),
            ..ObjectReference::default()
        };
        if let Some(recorder) = self.events.get(scheduler) {
            recorder.event(&about, kind, reason, message);
        }
    }

    /// No node has the pod, because of `why`; it waits for others to leave the node `nominated`, if that is not empty.
    pub(crate) fn unscheduled(&self, pod: &Pod, reason: &str, why: &str, nominated: &str) {
        self.event(&pod.scheduler, pod, EventType::Warning, "FailedScheduling", why);
        self.send(pod, Some((reason.to_owned(), why.to_owned())), nominated);
    }

    /// The pod waits for no node any more.
    pub(crate) fn withdrawn(&self, pod: &Pod) {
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
            self.tasks.spawn(self.shutdown.clone().run_until_cancelled_owned(writer));
        }
    }
}

async fn write_all(client: Client, pods: Informer<KnownPod>, backlog: Arc<Mutex<Backlog>>) {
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

/// The patch names the version that it was made for, so that a report that is late does not call a bound pod unschedulable.
async fn write(client: &Client, mut known: Arc<KnownPod>, report: &Report) -> Result<(), Error> {
    for _ in 0..TRIES_MAX {
        let Some(status) = changes(&known, report) else { break };
        let patch =
            json!({"metadata": {"resourceVersion": known.metadata.resource_version}, "status": status});
        let (namespace, name) = (&known.pod.namespace, &known.pod.name);
        match client.patch::<KubePod>(namespace, name, "status", PatchType::Strategic, &patch).await {
            Err(error) if error.is_conflict() => {
                let Ok(newer) = KnownPod::try_from(client.get::<KubePod>(namespace, name).await?) else {
                    break;
                };
                known = Arc::new(newer);
            }
            outcome => return outcome.map(drop),
        }
    }
    Ok(())
}

/// What the status lacks of a report; `None` if nothing, or if the report is outdated.
fn changes(known: &KnownPod, report: &Report) -> Option<Value> {
    if known.pod.uid != report.uid || !known.pod.node.is_empty() {
        return None;
    }
    let mut status = json!({});
    let said = known.unscheduled.as_deref();
    if let Some((reason, why)) = &report.condition
        && said.is_none_or(|said| said.message.as_ref() != Some(why))
    {
        let since =
            said.and_then(|said| said.last_transition_time.clone()).unwrap_or_else(client::clock::time);
        status["conditions"] = json!([{"type": "PodScheduled", "status": "False", "reason": reason, "message": why, "lastTransitionTime": since}]);
        status["conditions"][0]["observedGeneration"] = json!(known.metadata.generation);
    }
    if known.pod.nominated != report.nominated {
        status["nominatedNodeName"] = json!(Some(&report.nominated).filter(|name| !name.is_empty()));
    }
    (status != json!({})).then_some(status)
}
