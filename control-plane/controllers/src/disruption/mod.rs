//! The disruption controller. Computes how many voluntary disruptions each PodDisruptionBudget allows.
//!
//! Owns the PodDisruptionBudget status. The eviction subresource decrements `disruptionsAllowed` in that
//! status. Also resets stale `DisruptionTarget` conditions of pods.

mod ages;
mod plan;
mod stale;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use api::objects::Target;
use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions, Queue, clock,
    driver::{After, Reconcile},
    events::Recorder,
    informer::{Cached, Change},
    labels, refs,
    typed::decode,
};
use k8s_openapi::api::{
    apps::v1::{Deployment, ReplicaSet, StatefulSet},
    autoscaling::v1::Scale,
    policy::v1::PodDisruptionBudget,
};
use k8s_openapi::apimachinery::pkg::{apis::meta::v1::OwnerReference, util::intstr::IntOrString};

use self::ages::Ages;
use crate::{
    Options,
    catalog::READ,
    discovery::{DiscoveryCache, group_of},
    label_index::{self, BY_SELECTOR},
    limits,
    pacing::enqueue_pods,
    packed::{self, Packed},
    pods::{self, Pod},
};

struct Controller {
    client: Client,
    recorder: Recorder,
    kinds: DiscoveryCache,
    budgets: Informer<PodDisruptionBudget>,
    pods: Informer<Pod>,
    deployments: Informer<Packed<Deployment>>,
    replica_sets: Informer<Packed<ReplicaSet>>,
    stateful_sets: Informer<StatefulSet>,
    ages: Ages,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "policy", &["poddisruptionbudgets"])
        .allow(READ, "", &["pods"])
        .allow(READ, "apps", &["deployments", "replicasets", "statefulsets"])
        .allow(&["patch"], "", &["pods/status"])
        .allow(&["get"], "*", &["*/scale"])
        .allow(&["update"], "policy", &["poddisruptionbudgets/status"])
}

pub(crate) fn start(context: &Context, _: &Options) {
    let controller = Controller {
        client: context.client.clone(),
        recorder: context.recorder("controllermanager"),
        kinds: DiscoveryCache::default(),
        budgets: context.informers.get(),
        pods: pods::follow(&context.informers),
        deployments: packed::follow(&context.informers),
        replica_sets: packed::follow(&context.informers),
        stateful_sets: context.informers.get(),
        ages: Ages::default(),
    };
    controller.budgets.add_index(BY_SELECTOR, |budget| {
        label_index::selector_entry(refs::namespace(budget), required_labels(budget))
    });
    stale::start(context, &controller.pods);
    let queue = Queue::default();
    enqueue_pods(&controller.pods, &queue, {
        let (budgets, recorder) = (controller.budgets.clone(), controller.recorder.clone());
        move |change| affected_budgets(&budgets, &recorder, change)
    });
    context
        .controller_with_queue("disruption", queue)
        .reconciles(&controller.budgets)
        // Also watch workloads, because a budget that is given as a percentage depends on their replica
        // counts.
        .watches(&controller.deployments, {
            let budgets = controller.budgets.clone();
            move |change| {
                let by_share = affected_by_scaling(&budgets, change, |d: &Packed<Deployment>| d.share);
                [by_share, affected_by_scaling(&budgets, change, |d: &Packed<Deployment>| d.replicas)]
                    .concat()
            }
        })
        .watches(&controller.replica_sets, {
            let budgets = controller.budgets.clone();
            // A ReplicaSet's own count matters only while no Deployment controls it.
            let size =
                |s: &Packed<ReplicaSet>| refs::controller_of(&s.metadata).map_or(s.replicas, |_| Some(-1));
            move |change| affected_by_scaling(&budgets, change, size)
        })
        .watches(&controller.stateful_sets, {
            let budgets = controller.budgets.clone();
            move |change| affected_by_scaling(&budgets, change, |s: &StatefulSet| s.spec.replicas)
        })
        .run(controller);
}

/// Budgets that select the pod before or after the change. Warns about a pod with several budgets, because it
/// cannot be evicted.
fn affected_budgets(
    budgets: &Informer<PodDisruptionBudget>,
    recorder: &Recorder,
    change: &Change<Pod>,
) -> Vec<ObjectKey> {
    let [old, new] = [&change.old, &change.new].map(|pod| -> Vec<ObjectKey> {
        let Some(pod) = pod.as_deref() else { return Vec::new() };
        let candidates = label_index::selecting(budgets, refs::namespace(pod), pod.labels());
        candidates.iter().filter(|b| selects(b, pod)).map(|b| ObjectKey::of(&b.metadata)).collect()
    });
    if let [first, second, ..] = new.as_slice() {
        let message = format!("The pod matches the PodDisruptionBudgets {} and {}", first.name, second.name);
        recorder.warning(&**change.object(), "MultiplePodDisruptionBudgets", message);
    }
    [old, new].concat()
}

fn affected_by_scaling<K: Cached>(
    budgets: &Informer<PodDisruptionBudget>,
    change: &Change<K>,
    size: fn(&K) -> Option<i32>,
) -> Vec<ObjectKey> {
    let of = |object: &Option<Arc<K>>| object.as_ref().and_then(|o| size(o));
    if of(&change.old) == of(&change.new) {
        return Vec::new();
    }
    let all = budgets.in_namespace(&change.key().namespace);
    all.iter().map(|b| ObjectKey::of(&b.metadata)).collect()
}

fn required_labels(budget: &PodDisruptionBudget) -> Option<&labels::Labels> {
    budget.spec.as_ref()?.selector.as_ref()?.match_labels.as_ref()
}

/// Returns whether the budget selects the pod. A missing selector matches no pods; an empty selector matches
/// all.
fn selects(budget: &PodDisruptionBudget, pod: &Pod) -> bool {
    let selector = budget.spec.as_ref().and_then(|s| s.selector.as_ref());
    selector.is_some_and(|s| labels::matches(s, pod.labels()))
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let budget = self.budgets.get(key);
        let disrupted = budget.as_ref().and_then(|budget| budget.status.as_ref()?.disrupted_pods.as_ref());
        let ages = self.ages.observe(key, disrupted);
        let Some(budget) = budget else { return Ok(After::Change) };
        let pods = pods::labeled(&self.pods, &key.namespace, required_labels(&budget));
        let selected: Vec<Arc<Pod>> = pods.into_iter().filter(|p| selects(&budget, p)).collect();
        let needs_scale = budget.spec.as_ref().is_some_and(|spec| {
            spec.max_unavailable.is_some() || matches!(spec.min_available, Some(IntOrString::String(_)))
        });
        let wanted = if needs_scale { self.expected_scale(&selected).await } else { None };
        let retry = (needs_scale && wanted.is_none()).then_some(limits::BUDGET_SCALE_RETRY);
        if retry.is_some() {
            self.recorder.warning(&*budget, "CalculateExpectedPodCountFailed", plan::UNKNOWN_SCALE);
        } else {
            self.report(&budget, &selected, needs_scale, &ages);
        }
        let local = self.local_budget(&budget, &selected, wanted);
        let (status, recheck) =
            plan::plan(local.as_ref().unwrap_or(&*budget), &selected, wanted, &ages, clock::now());
        if budget.status.as_ref() != Some(&status) {
            let changed = PodDisruptionBudget { status: Some(status), ..(*budget).clone() };
            self.client.update_status(&changed).await?;
        }
        Ok(recheck.into_iter().chain(retry).min().map_or(After::Change, After::Delay))
    }
}

impl Controller {
    /// Records the events that explain a blocked drain.
    fn report(
        &self,
        budget: &PodDisruptionBudget,
        selected: &[Arc<Pod>],
        needs_scale: bool,
        ages: &BTreeMap<String, Duration>,
    ) {
        if selected.is_empty() {
            self.recorder.normal(budget, "NoPods", "No matching pods found");
        }
        if needs_scale && selected.iter().any(|pod| refs::controller_of(&pod.metadata).is_none()) {
            let message = "Selected pods have no controller. Set minAvailable to an integer to count them";
            self.recorder.warning(budget, "UnmanagedPods", message);
        }
        for pod in selected.iter().map(|pod| &**pod).filter(|pod| !refs::is_terminating(*pod)) {
            if ages.get(refs::name(pod)).is_some_and(|age| *age >= plan::DISRUPTION_MAX) {
                let message = format!("The pod was evicted under {}, but not deleted", refs::name(budget));
                self.recorder.warning(pod, "NotDeleted", message);
            }
        }
    }

    /// Returns the budget with this cluster's part of `minAvailable`, if other clusters of a cluster set run
    /// some of the replicas that it counts. `wanted` is the [expected scale](Self::expected_scale), if known.
    fn local_budget(
        &self,
        budget: &PodDisruptionBudget,
        pods: &[Arc<Pod>],
        wanted: Option<i32>,
    ) -> Option<PodDisruptionBudget> {
        let min_available = budget.spec.as_ref()?.min_available.as_ref()?;
        let sizes = |pod: &Arc<Pod>| {
            let namespace = refs::namespace(budget);
            let set = self.replica_sets.find(namespace, &refs::controller_of(&pod.metadata)?.name)?;
            let deployment = self.deployments.find(namespace, &refs::controller_of(&set.metadata)?.name)?;
            let total = deployment.replicas.unwrap_or(1);
            Some((deployment.metadata.uid.clone(), (deployment.share.unwrap_or(total), total)))
        };
        let other_pods = crate::pods::number(pods.iter().map(sizes).filter(Option::is_none).count());
        let sizes: BTreeMap<Option<String>, (i32, i32)> = pods.iter().filter_map(sizes).collect();
        let local = sizes.values().map(|size| size.0).fold(0, i32::saturating_add);
        let total = sizes.values().map(|size| size.1).fold(0, i32::saturating_add);
        // Only Deployments are divided, so all other pods count toward this cluster's part.
        let others = wanted.map_or(other_pods, |wanted| (wanted - local).max(0));
        let (local, total) = (local.saturating_add(others), total.saturating_add(others));
        let part = client::placement::local_min_available(min_available, local, total)?;
        let mut budget = budget.clone();
        budget.spec.as_mut()?.min_available = Some(IntOrString::Int(part));
        Some(budget)
    }

    /// Returns the total desired replicas of the pods' controllers, or `None` if any is unknown. Ignores pods
    /// without a controller.
    async fn expected_scale(&self, pods: &[Arc<Pod>]) -> Option<i32> {
        let mut sizes: BTreeMap<String, i32> = BTreeMap::new();
        for pod in pods {
            let Some(owner) = refs::controller_of(&pod.metadata) else { continue };
            let namespace = refs::namespace(&**pod);
            let (uid, size) = match group_of(&owner.api_version) {
                _ if sizes.contains_key(&owner.uid) => continue,
                "apps" | "extensions" => self.size_of(namespace, owner)?,
                _ => (owner.uid.clone(), self.scale_of(namespace, owner).await?),
            };
            sizes.insert(uid, size);
        }
        Some(sizes.into_values().fold(0, i32::saturating_add))
    }

    /// Reads the desired replicas of a ReplicationController or custom resource from its `scale` subresource.
    async fn scale_of(&self, namespace: &str, owner: &OwnerReference) -> Option<i32> {
        let (group, kind, name) = (group_of(&owner.api_version), owner.kind.as_str(), owner.name.as_str());
        let kinds = self.kinds.with_kind(&self.client, group, kind).await.ok()?;
        let resource = kinds.find_kind(group, kind)?.resource.clone();
        let body =
            self.client.objects().get(&Target::new(resource, namespace, name).subresource("scale")).await;
        let body = body.inspect_err(|status| {
            tracing::warn!(namespace, kind, name, error = %status.message, "cannot read the scale for a disruption budget");
        });
        let scale: Scale = decode(&body.ok()?).ok()?;
        let replicas = scale.spec.and_then(|spec| spec.replicas).unwrap_or(0);
        (scale.metadata.uid.as_ref() == Some(&owner.uid)).then_some(replicas)
    }

    fn size_of(&self, namespace: &str, owner: &OwnerReference) -> Option<(String, i32)> {
        let of = |uid: &str, replicas: Option<i32>| {
            (uid == owner.uid).then(|| (uid.to_owned(), replicas.unwrap_or(1)))
        };
        let name = &owner.name;
        match owner.kind.as_str() {
            "ReplicaSet" => {
                let set = self.replica_sets.find(namespace, name)?;
                let own = of(set.metadata.uid.as_deref()?, set.replicas)?;
                let parent = refs::controller_of(&set.metadata).filter(|o| o.kind == "Deployment");
                parent.and_then(|parent| self.size_of(namespace, parent)).or(Some(own))
            }
            "Deployment" => {
                let deployment = self.deployments.find(namespace, name)?;
                of(deployment.metadata.uid.as_deref()?, deployment.share.or(deployment.replicas))
            }
            "StatefulSet" => {
                let set = self.stateful_sets.find(namespace, name)?;
                of(refs::uid(&*set), set.spec.replicas)
            }
            _ => None,
        }
    }
}
