//! Maintains the `EvictionInProgress` condition on DeviceTaintRules.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Queue, clock,
    driver::{After, Reconcile},
    refs,
};
use k8s_openapi::{
    api::resource::v1::{DeviceTaintRule, ResourceClaim, ResourceSlice},
    apimachinery::pkg::apis::meta::v1::Condition,
};
use parking_lot::Mutex;

use super::{BY_POOL, Controller, plan, pool_of};
use crate::{
    limits,
    pods::{self, Pod},
    resourceclaim,
};

const IN_PROGRESS: &str = "EvictionInProgress";
/// The maximum number of conditions that the API accepts.
const CONDITIONS_MAX: usize = 8;

/// Per-rule eviction counts for this leadership term, and the queue of pending rule status updates.
#[derive(Default)]
pub(super) struct Evictions {
    /// Evicted pods by rule UID.
    counts: Mutex<HashMap<String, usize>>,
    queue: Queue<ObjectKey>,
}

/// The devices and pods affected by a rule.
#[derive(Default)]
struct Impact {
    published_devices: usize,
    allocated_devices: usize,
    /// The namespace and name of each pod that is pending eviction, or would be under `NoExecute`.
    pods: BTreeSet<(String, String)>,
    evicted: usize,
    /// Whether a pod will be affected once it is bound, which changes neither its claim nor the rule.
    awaits_binding: bool,
}

struct Reporter {
    client: Client,
    rules: Informer<DeviceTaintRule>,
    claims: Informer<ResourceClaim>,
    slices: Informer<ResourceSlice>,
    pods: Informer<Pod>,
    evictions: Arc<Evictions>,
}

impl Evictions {
    pub(super) fn count(&self, rule: &DeviceTaintRule) {
        *self.counts.lock().entry(refs::uid(rule).to_owned()).or_default() += 1;
        self.queue.add(ObjectKey::of(&rule.metadata));
    }
}

pub(super) fn start(context: &Context, of: &Controller) {
    let reporter = Reporter {
        client: of.client.clone(),
        rules: of.rules.clone(),
        claims: of.claims.clone(),
        slices: of.slices.clone(),
        pods: pods::follow(&context.informers),
        evictions: Arc::clone(&of.evictions),
    };
    let (queue, rules) = (of.evictions.queue.clone(), of.rules.clone());
    context
        .controller_with_queue("device-taint-rule-status", queue)
        .reconciles(&of.rules)
        .watches(&of.claims, move |change| {
            let all = rules.list();
            let affected = all.iter().filter(|rule| {
                plan::evicts(rule) && plan::matching_devices(change.object(), rule).next().is_some()
            });
            affected.map(|rule| ObjectKey::of(&rule.metadata)).collect()
        })
        .workers(1)
        .run(reporter);
}

#[async_trait]
impl Reconcile for Reporter {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let Some(rule) = self.rules.get(key) else {
            let all = self.rules.list();
            self.evictions.counts.lock().retain(|uid, _| all.iter().any(|rule| refs::uid(&**rule) == uid));
            return Ok(After::Change);
        };
        let mut rule = (*rule).clone();
        let mut conditions = rule.status.take().and_then(|status| status.conditions).unwrap_or_default();
        let before =
            conditions.iter().position(|one| one.type_ == IN_PROGRESS).map(|at| conditions.remove(at));
        // If a DeviceTaintRule's effect is not `NoExecute`, its condition reports what would be evicted. That
        // report is written only once per generation.
        let is_reported =
            before.as_ref().is_some_and(|one| one.observed_generation == rule.metadata.generation);
        if is_reported && !plan::evicts(&rule) || conditions.len() >= CONDITIONS_MAX {
            return Ok(After::Change);
        }
        let impact = self.impact(&rule);
        let condition = condition(&rule, &impact, before.as_ref());
        let next = if condition.status == "True" || impact.awaits_binding {
            After::Delay(limits::TAINT_RULE_STATUS_PERIOD)
        } else {
            After::Change
        };
        if before.as_ref() != Some(&condition) {
            conditions.push(condition);
            rule.status.get_or_insert_default().conditions = Some(conditions);
            self.client.update_status(&rule).await?;
        }
        Ok(next)
    }
}

impl Reporter {
    fn impact(&self, rule: &DeviceTaintRule) -> Impact {
        let evicted = self.evictions.counts.lock().get(refs::uid(rule)).copied().unwrap_or(0);
        let mut impact = Impact { evicted, ..Impact::default() };
        if !plan::evicts(rule) {
            for slice in self.slices.list() {
                let spec = &slice.spec;
                let pool = self.slices.by_index(BY_POOL, &pool_of(&slice));
                if pool.iter().any(|other| other.spec.pool.generation > spec.pool.generation) {
                    continue;
                }
                let selected = spec.devices.iter().flatten().filter(|one| {
                    client::taints::selects_device(rule, &spec.driver, &spec.pool.name, &one.name)
                });
                impact.published_devices += selected.count();
            }
        }
        for claim in self.claims.list() {
            impact.allocated_devices += plan::matching_devices(&claim, rule).count();
            if plan::rule_deadline(&claim, rule).is_none() {
                continue;
            }
            let namespace = refs::namespace(&*claim);
            for consumer in claim.status.iter().flat_map(|status| status.reserved_for.iter().flatten()) {
                let pod = self.pods.find(namespace, &consumer.name);
                let Some(pod) = pod.filter(|pod| pods::is_active(pod) && refs::uid(&**pod) == consumer.uid)
                else {
                    continue;
                };
                if pods::node_name(&pod).is_empty() {
                    impact.awaits_binding = true;
                } else if resourceclaim::uses(&pod, &claim) {
                    impact.pods.insert((namespace.to_owned(), consumer.name.clone()));
                }
            }
        }
        impact
    }
}

/// Builds the rule's condition. Reasons and messages match kube-controller-manager.
fn condition(rule: &DeviceTaintRule, impact: &Impact, before: Option<&Condition>) -> Condition {
    let counted =
        |count: usize, one: &str, many: &str| format!("{count} {}", if count == 1 { one } else { many });
    let pending = impact.pods.len();
    let namespaces: BTreeSet<_> = impact.pods.iter().map(|(namespace, _)| namespace).collect();
    let namespaces = counted(namespaces.len(), "namespace", "different namespaces");
    let (reason, mut message) = match rule.spec.taint.effect.as_str() {
        "NoExecute" if pending > 0 => (
            "PodsPendingEviction",
            format!("{} to be evicted in {namespaces}.", counted(pending, "pod needs", "pods need")),
        ),
        "NoExecute" if impact.evicted > 0 => ("Completed", String::new()),
        "NoExecute" => ("NotStarted", String::new()),
        "None" => {
            let published = counted(impact.published_devices, "published device", "published devices");
            let allocated = counted(impact.allocated_devices, "allocated device", "allocated devices");
            let mut message = format!("{published} selected. {allocated} selected.");
            if pending > 0 {
                let pods = counted(pending, "pod", "pods");
                message =
                    format!("{message} {pods} would be evicted in {namespaces} if the effect was NoExecute.");
            }
            (
                "NoEffect",
                format!(
                    "{message} This information will not be updated again. Recreate the DeviceTaintRule to trigger an update."
                ),
            )
        }
        _ => ("OtherEffect", "Eviction only happens for the NoExecute effect.".to_owned()),
    };
    if impact.evicted > 0 {
        message = format!(
            "{message} {} evicted since starting the controller.",
            counted(impact.evicted, "pod", "pods")
        );
    }
    let status = if pending > 0 && plan::evicts(rule) { "True" } else { "False" };
    let since = before.filter(|one| one.status == status).map(|one| one.last_transition_time.clone());
    Condition {
        type_: IN_PROGRESS.to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        message: message.trim_start().to_owned(),
        observed_generation: rule.metadata.generation,
        last_transition_time: since.unwrap_or_else(clock::time),
    }
}
