//! The built-in plugins: kube-scheduler's default set, with the same names and order.

pub(crate) mod arguments;
pub mod balanced_allocation;
mod coscheduling;
mod default_binder;
mod default_preemption;
pub mod default_spread;
pub mod dynamic_resources;
pub mod image_locality;
pub mod inter_pod_affinity;
pub mod node_affinity;
pub(crate) mod node_declared_features;
pub mod node_ports;
pub mod node_unschedulable;
pub mod resources_fit;
pub mod taint_toleration;
pub mod topology_spread;
pub mod volume_binding;
pub mod volume_limits;
pub mod volume_restrictions;
pub mod volume_zone;

use std::{borrow::Cow, sync::Arc};

use client::PluginError;
use serde_json::Value;

use crate::{
    cluster::{Cluster, Slot},
    framework::{
        Binder, Candidate, ClaimReservations, CycleError, FailedCycle, LastFilter, Local, Membership, Move,
        NoVictims, Normalize, Prepared, Reason, SCORE_MAX, SchedulerPlugin, View,
    },
    pod::{Pod, Requirements},
    profile::Profile,
};

type Prepare = fn(&Requirements, &Cluster, &Profile) -> Option<Box<dyn Prepared>>;
type Score = fn(&Requirements, &[Slot], &Cluster, &Profile) -> Option<Vec<i64>>;
type PrepareLast = for<'a> fn(&'a Pod, &'a Cluster) -> Result<Option<Box<dyn LastFilter + 'a>>, CycleError>;
type PostFilter = fn(&mut FailedCycle<'_>) -> Option<Result<Candidate, NoVictims>>;

struct BuiltIn {
    name: &'static str,
    weight: i64,
    is_required: bool,
    local: fn(&Profile) -> Option<Box<dyn Local>>,
    prepare: Prepare,
    score: Score,
    queue_sort: fn(&Pod) -> Option<i64>,
    is_ready: fn(&Pod, &Cluster) -> bool,
    pre_filter: fn(&Pod, &Cluster) -> Option<String>,
    prepare_last: PrepareLast,
    post_filter: PostFilter,
    reserve_claims: fn(&Pod, &View<'_>, &mut ClaimReservations) -> bool,
    permit: fn(&Pod) -> Option<Membership>,
    binder: fn() -> Option<Arc<dyn Binder>>,
}

const EMPTY: BuiltIn = BuiltIn {
    name: "",
    weight: 0,
    is_required: false,
    local: |_| None,
    prepare: |_, _, _| None,
    score: |_, _, _, _| None,
    queue_sort: |_| None,
    is_ready: |_, _| true,
    pre_filter: |_, _| None,
    prepare_last: |_, _| Ok(None),
    post_filter: |_| None,
    reserve_claims: |_, _, _| true,
    permit: |_| None,
    binder: || None,
};

/// Returns the built-in plugins. Plugins without hooks, such as `NodeName` and `SchedulingGates`, exist only
/// so that configurations can name them. They have nothing to check: bound or gated pods never enter the
/// queue, because the API server would reject their binding.
pub(crate) fn built_in() -> Vec<Arc<dyn SchedulerPlugin>> {
    let all = [
        BuiltIn { name: "SchedulingGates", ..EMPTY },
        BuiltIn {
            name: "PrioritySort",
            is_required: true,
            queue_sort: |pod| Some(pod.priority.into()),
            ..EMPTY
        },
        BuiltIn {
            name: "NodeUnschedulable",
            local: |_| Some(Box::new(node_unschedulable::NodeUnschedulable)),
            ..EMPTY
        },
        BuiltIn { name: "NodeName", ..EMPTY },
        BuiltIn {
            name: "TaintToleration",
            weight: 3,
            local: |_| Some(Box::new(taint_toleration::TaintToleration)),
            ..EMPTY
        },
        BuiltIn {
            name: node_affinity::NAME,
            weight: 2,
            local: |profile| Some(Box::new(profile.node_affinity.clone())),
            ..EMPTY
        },
        BuiltIn { name: "NodePorts", local: |_| Some(Box::new(node_ports::NodePorts)), ..EMPTY },
        BuiltIn {
            name: "NodeResourcesFit",
            weight: 1,
            local: |profile| Some(Box::new(profile.fit.clone())),
            score: score_fit_of_devices,
            ..EMPTY
        },
        BuiltIn {
            name: "VolumeRestrictions",
            prepare: |pod, cluster, _| volume_restrictions::prepare(pod, cluster),
            ..EMPTY
        },
        BuiltIn { name: "NodeVolumeLimits", prepare: prepare_volume_limits, ..EMPTY },
        BuiltIn {
            name: "VolumeBinding",
            weight: 1,
            is_required: true,
            pre_filter: |pod, cluster| volume_binding::blocker(pod, &cluster.storage),
            prepare: prepare_volume_binding,
            reserve_claims: volume_binding::reserve,
            ..EMPTY
        },
        BuiltIn {
            name: "VolumeZone",
            prepare: |pod, cluster, _| volume_zone::prepare(pod, &cluster.storage),
            ..EMPTY
        },
        BuiltIn {
            name: default_spread::NAME,
            weight: 2,
            prepare: prepare_spread,
            score: score_default_spread,
            ..EMPTY
        },
        BuiltIn { name: "InterPodAffinity", weight: 2, prepare: prepare_affinity, ..EMPTY },
        BuiltIn {
            name: dynamic_resources::NAME,
            weight: 2,
            is_required: true,
            is_ready: |pod, cluster| !dynamic_resources::awaits_claims(pod, &cluster.devices),
            prepare_last: dynamic_resources::prepare_last,
            reserve_claims: dynamic_resources::reserve,
            ..EMPTY
        },
        BuiltIn {
            name: "DefaultPreemption",
            post_filter: |cycle| Some(default_preemption::preempt(cycle)),
            ..EMPTY
        },
        BuiltIn {
            name: "NodeResourcesBalancedAllocation",
            weight: 1,
            local: |profile| Some(Box::new(profile.balance.clone())),
            score: score_balance_of_devices,
            ..EMPTY
        },
        BuiltIn {
            name: image_locality::NAME,
            weight: 1,
            score: |pod, feasible, cluster, _| image_locality::score(pod, feasible, cluster),
            ..EMPTY
        },
        BuiltIn {
            name: "DefaultBinder",
            is_required: true,
            binder: || Some(Arc::clone(&*default_binder::BINDER)),
            ..EMPTY
        },
        BuiltIn {
            name: "NodeDeclaredFeatures",
            local: |_| Some(Box::new(node_declared_features::NodeDeclaredFeatures)),
            ..EMPTY
        },
        BuiltIn { name: "Coscheduling", permit: coscheduling::membership, ..EMPTY },
    ];
    all.into_iter().map(|plugin| Arc::new(plugin) as Arc<dyn SchedulerPlugin>).collect()
}

impl SchedulerPlugin for BuiltIn {
    fn name(&self) -> &str {
        self.name
    }

    fn default_weight(&self) -> i64 {
        self.weight
    }

    fn configure(&self, args: Value, profile: &mut Profile) -> Result<(), PluginError> {
        arguments::apply(self.name, args, profile).map_err(PluginError::from)
    }

    fn is_required(&self) -> bool {
        self.is_required
    }

    fn reads_objects(&self) -> bool {
        false
    }

    fn local(&self, profile: &Profile) -> Option<Box<dyn Local>> {
        (self.local)(profile)
    }

    fn prepare(&self, pod: &Pod, cluster: &Cluster, profile: &Profile) -> Option<Box<dyn Prepared>> {
        (self.prepare)(&pod.requirements, cluster, profile)
    }

    fn score_nodes(
        &self,
        pod: &Pod,
        feasible: &[Slot],
        cluster: &Cluster,
        profile: &Profile,
    ) -> Option<Vec<i64>> {
        (self.score)(&pod.requirements, feasible, cluster, profile)
    }

    fn queue_sort(&self, pod: &Pod) -> Option<i64> {
        (self.queue_sort)(pod)
    }

    fn is_ready(&self, pod: &Pod, cluster: &Cluster) -> bool {
        (self.is_ready)(pod, cluster)
    }

    fn pre_filter(&self, pod: &Pod, cluster: &Cluster) -> Result<(), Reason> {
        (self.pre_filter)(pod, cluster).map_or(Ok(()), |why| Err(Reason::unresolvable(why)))
    }

    fn prepare_last<'a>(
        &self,
        pod: &'a Pod,
        cluster: &'a Cluster,
    ) -> Result<Option<Box<dyn LastFilter + 'a>>, CycleError> {
        (self.prepare_last)(pod, cluster)
    }

    fn post_filter(&self, cycle: &mut FailedCycle<'_>) -> Option<Result<Candidate, NoVictims>> {
        (self.post_filter)(cycle)
    }

    fn reserve_claims(&self, pod: &Pod, view: &View<'_>, claims: &mut ClaimReservations) -> bool {
        (self.reserve_claims)(pod, view, claims)
    }

    fn permit(&self, pod: &Pod, _cluster: &Cluster) -> Option<Membership> {
        (self.permit)(pod)
    }

    fn binder(&self, _pod: &Pod) -> Option<Arc<dyn Binder>> {
        (self.binder)()
    }
}

fn score_fit_of_devices(
    pod: &Requirements,
    feasible: &[Slot],
    cluster: &Cluster,
    profile: &Profile,
) -> Option<Vec<i64>> {
    let scored = profile.fit.resources.iter().map(|(name, _)| name);
    dynamic_resources::score_change(&profile.fit, scored, pod, feasible, cluster)
}

fn score_balance_of_devices(
    pod: &Requirements,
    feasible: &[Slot],
    cluster: &Cluster,
    profile: &Profile,
) -> Option<Vec<i64>> {
    dynamic_resources::score_change(
        &profile.balance,
        profile.balance.resources.iter(),
        pod,
        feasible,
        cluster,
    )
}

fn prepare_volume_limits(pod: &Requirements, cluster: &Cluster, _: &Profile) -> Option<Box<dyn Prepared>> {
    if pod.claims.is_empty() { None } else { volume_limits::prepare(pod, &cluster.storage) }
}

fn prepare_volume_binding(pod: &Requirements, cluster: &Cluster, _: &Profile) -> Option<Box<dyn Prepared>> {
    if pod.claims.is_empty() {
        return None;
    }
    Some(Box::new(volume_binding::VolumeBinding::prepare(pod, &cluster.storage)))
}

fn prepare_spread(pod: &Requirements, cluster: &Cluster, profile: &Profile) -> Option<Box<dyn Prepared>> {
    let spread = match pod.spread.as_slice() {
        [] => Cow::Owned(profile.default_spread.constraints(pod, cluster)),
        own => Cow::Borrowed(own),
    };
    if spread.is_empty() {
        return None;
    }
    Some(Box::new(topology_spread::Spread::prepare(pod, &spread, cluster)))
}

fn score_default_spread(
    pod: &Requirements,
    feasible: &[Slot],
    cluster: &Cluster,
    profile: &Profile,
) -> Option<Vec<i64>> {
    let is_system = profile.default_spread == default_spread::Defaults::System;
    if is_system { default_spread::score(pod, feasible, cluster) } else { None }
}

fn prepare_affinity(pod: &Requirements, cluster: &Cluster, profile: &Profile) -> Option<Box<dyn Prepared>> {
    if !inter_pod_affinity::applies_to(pod, cluster) {
        return None;
    }
    let weight = profile.hard_pod_affinity_weight;
    Some(Box::new(inter_pod_affinity::InterPodAffinity::prepare(pod, cluster, weight)))
}
