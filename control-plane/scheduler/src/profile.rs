//! A profile: which plugins judge the pods that name it in `spec.schedulerName`, with which weights and settings.

use std::collections::{BTreeMap, BTreeSet};

use crate::plugins::{
    balanced_allocation::BalancedAllocation,
    default_spread::Defaults,
    node_affinity::NodeAffinity,
    resources_fit::{ResourcesFit, Strategy},
};

/// The profile of pods that name none.
pub const DEFAULT: &str = "default-scheduler";
/// The built-in profile that fills nodes one after another.
pub const BIN_PACKING: &str = "kontiki-bin-packing";

/// The plugins that score, with kube-scheduler's default weights.
pub const WEIGHTS: [(&str, i64); 8] = [
    ("TaintToleration", 3),
    ("NodeAffinity", 2),
    ("NodeResourcesFit", 1),
    ("NodeResourcesBalancedAllocation", 1),
    ("PodTopologySpread", 2),
    ("InterPodAffinity", 2),
    ("DynamicResources", 2),
    ("ImageLocality", 1),
];

/// The filters that a profile can do without.
pub const FILTERS: [&str; 10] = [
    "NodeUnschedulable",
    "TaintToleration",
    "NodeAffinity",
    "NodePorts",
    "NodeResourcesFit",
    "VolumeRestrictions",
    "NodeVolumeLimits",
    "VolumeZone",
    "PodTopologySpread",
    "InterPodAffinity",
];

/// One way to schedule. The default is kube-scheduler's.
#[derive(Clone, Debug, PartialEq)]
pub struct Profile {
    /// What pods call it.
    pub name: String,
    /// Those of [`FILTERS`] that refuse no node.
    pub disabled_filters: BTreeSet<&'static str>,
    /// How much each plugin's score counts; one that is missing gives none.
    pub weights: BTreeMap<&'static str, i64>,
    /// Whether pods of lower priority are evicted to make room.
    pub preempts: bool,
    /// Settings of NodeResourcesFit.
    pub fit: ResourcesFit,
    /// Settings of NodeResourcesBalancedAllocation.
    pub balance: BalancedAllocation,
    /// Settings of NodeAffinity.
    pub node_affinity: NodeAffinity,
    /// What the required affinity of placed pods counts for in the preference of nodes.
    pub hard_pod_affinity_weight: i64,
    /// How pods of one workload keep apart unless they state constraints of their own.
    pub default_spread: Defaults,
}

impl Default for Profile {
    fn default() -> Self {
        Self {
            name: DEFAULT.to_owned(),
            disabled_filters: BTreeSet::new(),
            weights: WEIGHTS.into(),
            preempts: true,
            fit: ResourcesFit::default(),
            balance: BalancedAllocation::default(),
            node_affinity: NodeAffinity::default(),
            hard_pod_affinity_weight: 1,
            default_spread: Defaults::System,
        }
    }
}

impl Profile {
    /// Prefers the fullest node that fits, so that others become empty and can go. What a pod asks for itself still holds.
    pub fn bin_packing() -> Self {
        let mut profile = Self {
            name: BIN_PACKING.to_owned(),
            default_spread: Defaults::List(Vec::new()),
            ..Self::default()
        };
        profile.fit.strategy = Strategy::MostAllocated;
        profile.weights.remove("NodeResourcesBalancedAllocation");
        profile.weights.remove("ImageLocality");
        profile
    }

    /// Whether a plugin may refuse nodes.
    pub fn filters(&self, plugin: &str) -> bool {
        !self.disabled_filters.contains(plugin)
    }

    /// How much a plugin's score counts; 0 if it gives none.
    pub fn weight(&self, plugin: &str) -> i64 {
        self.weights.get(plugin).copied().unwrap_or(0)
    }
}
