//! Scheduling profiles: the plugins, weights and settings that `spec.schedulerName` selects.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::plugins::{
    balanced_allocation::BalancedAllocation,
    default_spread::Defaults,
    node_affinity::NodeAffinity,
    resources_fit::{ResourcesFit, Strategy},
};

/// The name of the default profile.
pub const DEFAULT: &str = "default-scheduler";
/// The built-in profile that fills nodes one after another.
pub const BIN_PACKING: &str = "kontiki-bin-packing";

/// A scheduling profile. The default matches kube-scheduler's.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Profile {
    /// The `spec.schedulerName` that selects this profile.
    pub name: String,
    /// Names of the plugins whose filter does not run.
    pub disabled_filters: BTreeSet<String>,
    /// Weights of scores by plugin name, where they differ from the plugin's default; 0 disables the score.
    pub weights: BTreeMap<String, i64>,
    /// The `args` of registered plugins, by plugin name.
    pub args: BTreeMap<String, Value>,
    /// Names of the plugins whose PostFilter does not run. Including `DefaultPreemption` disables preemption.
    pub disabled_post_filters: BTreeSet<String>,
    /// Settings of NodeResourcesFit.
    pub fit: ResourcesFit,
    /// Settings of NodeResourcesBalancedAllocation.
    pub balance: BalancedAllocation,
    /// Settings of NodeAffinity.
    pub node_affinity: NodeAffinity,
    /// The scoring weight of existing pods' required affinity terms.
    pub hard_pod_affinity_weight: i64,
    /// Default topology spread constraints for pods that specify none.
    pub default_spread: Defaults,
}

impl Default for Profile {
    fn default() -> Self {
        Self {
            name: DEFAULT.to_owned(),
            disabled_filters: BTreeSet::new(),
            weights: BTreeMap::new(),
            args: BTreeMap::new(),
            disabled_post_filters: BTreeSet::new(),
            fit: ResourcesFit::default(),
            balance: BalancedAllocation::default(),
            node_affinity: NodeAffinity::default(),
            hard_pod_affinity_weight: 1,
            default_spread: Defaults::System,
        }
    }
}

impl Profile {
    /// A profile that prefers the fullest feasible node, so that other nodes empty out and can be removed. A
    /// pod's own constraints still apply.
    pub fn bin_packing() -> Self {
        let mut profile = Self {
            name: BIN_PACKING.to_owned(),
            default_spread: Defaults::List(Vec::new()),
            ..Self::default()
        };
        profile.fit.strategy = Strategy::MostAllocated;
        profile.weights.insert("NodeResourcesBalancedAllocation".to_owned(), 0);
        profile.weights.insert("ImageLocality".to_owned(), 0);
        profile.weights.insert("VolumeBinding".to_owned(), 0);
        profile
    }

    /// Whether a plugin's filter is enabled.
    pub fn filters(&self, plugin: &str) -> bool {
        !self.disabled_filters.contains(plugin)
    }
}
