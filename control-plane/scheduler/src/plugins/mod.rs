//! The built-in plugins: kube-scheduler's default set, under its names and in its order.

mod arguments;
pub mod balanced_allocation;
pub mod default_spread;
pub mod dynamic_resources;
pub mod image_locality;
pub mod inter_pod_affinity;
pub mod node_affinity;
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
    framework::{Local, Move, Normalize, Prepared, Reason, SCORE_MAX, SchedulerPlugin},
    pod::{Pod, Requirements},
    profile::Profile,
};

/// The plugin whose absence from a profile turns preemption off.
pub(crate) const PREEMPTION: &str = "DefaultPreemption";

type Prepare = fn(&Requirements, &Cluster, &Profile) -> Option<Box<dyn Prepared>>;
type Score = fn(&Requirements, &[Slot], &Cluster, &Profile) -> Option<Vec<i64>>;

struct BuiltIn {
    name: &'static str,
    weight: i64,
    is_required: bool,
    local: fn(&Profile) -> Option<Box<dyn Local>>,
    prepare: Prepare,
    score: Score,
}

const EMPTY: BuiltIn = BuiltIn {
    name: "",
    weight: 0,
    is_required: false,
    local: |_| None,
    prepare: |_, _, _| None,
    score: |_, _, _, _| None,
};

/// Every built-in plugin. Those without a hook are parts of the scheduler itself, which a configuration may name.
pub(crate) fn built_in() -> Vec<Arc<dyn SchedulerPlugin>> {
    let all = [
        BuiltIn { name: "SchedulingGates", ..EMPTY },
        BuiltIn { name: "PrioritySort", ..EMPTY },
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
            ..EMPTY
        },
        BuiltIn {
            name: "VolumeRestrictions",
            prepare: |pod, cluster, _| volume_restrictions::prepare(pod, cluster),
            ..EMPTY
        },
        BuiltIn { name: "NodeVolumeLimits", prepare: prepare_volume_limits, ..EMPTY },
        BuiltIn { name: "VolumeBinding", is_required: true, prepare: prepare_volume_binding, ..EMPTY },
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
        // The cycle runs it last, because it is by far the most expensive filter.
        BuiltIn { name: dynamic_resources::NAME, weight: 2, is_required: true, ..EMPTY },
        BuiltIn { name: PREEMPTION, ..EMPTY },
        BuiltIn {
            name: "NodeResourcesBalancedAllocation",
            weight: 1,
            local: |profile| Some(Box::new(profile.balance.clone())),
            ..EMPTY
        },
        BuiltIn {
            name: image_locality::NAME,
            weight: 1,
            score: |pod, feasible, cluster, _| image_locality::score(pod, feasible, cluster),
            ..EMPTY
        },
        BuiltIn { name: "DefaultBinder", ..EMPTY },
        BuiltIn { name: "NodeDeclaredFeatures", ..EMPTY },
        BuiltIn { name: "Coscheduling", ..EMPTY },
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
    if !inter_pod_affinity::matters(pod, cluster) {
        return None;
    }
    let weight = profile.hard_pod_affinity_weight;
    Some(Box::new(inter_pod_affinity::InterPodAffinity::prepare(pod, cluster, weight)))
}
