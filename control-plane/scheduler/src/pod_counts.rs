//! Per-node pod counts by equivalence class, and the zone of each node. Lets a scheduling cycle count the
//! pods that match a selector without visiting every node and pod.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use client::labels::Labels;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use crate::{
    cluster::Slot,
    label_index::{Entry, LabelIndex},
    pod::Requirements,
};

/// The node hostname label.
const HOSTNAME: &str = "kubernetes.io/hostname";
/// The node zone label.
const ZONE: &str = "topology.kubernetes.io/zone";

/// A node's topology.
#[derive(Clone, Copy, Debug, Default)]
pub struct Location {
    /// Whether the node has the hostname label.
    pub has_hostname: bool,
    /// The node's zone index, less than [`PodCounts::zones`].
    pub zone: Option<usize>,
}

/// The pods of one equivalence class, which share the same namespace, labels and affinity.
#[derive(Debug)]
pub struct Group {
    /// The requirements of a representative pod.
    pub example: Arc<Requirements>,
    /// Pod count per node. Nodes with no such pods are omitted.
    pub counts: HashMap<Slot, u32>,
}

/// Pod counts by equivalence class and node.
#[derive(Debug, Default)]
pub struct PodCounts {
    /// The groups of pods with identical scheduling requirements, keyed by the hash of those requirements.
    groups: HashMap<u64, Group>,
    by_label: LabelIndex<u64>,
    /// The keys of the pod groups that have pod affinity or anti-affinity.
    affine: BTreeSet<u64>,
    /// Each node's zone and whether it has a hostname label, by node index.
    locations: Vec<Location>,
    /// Each zone's name and node count. Indexes of empty zones are reused.
    zones: Vec<(String, usize)>,
}

impl PodCounts {
    /// Counts a pod that was added to a node.
    pub(crate) fn add(&mut self, pod: &Arc<Requirements>, slot: Slot) {
        let group = self.groups.entry(pod.class).or_insert_with(|| {
            Entry::all(&pod.namespace, Some(&pod.labels))
                .for_each(|entry| self.by_label.insert(entry, pod.class));
            self.affine.extend(pod.is_affine().then_some(pod.class));
            Group { example: Arc::clone(pod), counts: HashMap::new() }
        });
        *group.counts.entry(slot).or_default() += 1;
    }

    /// Stops counting a pod that was removed from a node.
    pub(crate) fn remove(&mut self, pod: &Requirements, slot: Slot) {
        let Some(Group { counts, .. }) = self.groups.get_mut(&pod.class) else { return };
        if let Some(count @ 2..) = counts.remove(&slot) {
            counts.insert(slot, count - 1);
        }
        if counts.is_empty() {
            self.groups.remove(&pod.class);
            self.affine.remove(&pod.class);
            Entry::all(&pod.namespace, Some(&pod.labels))
                .for_each(|entry| self.by_label.remove(entry, &pod.class));
        }
    }

    /// Updates a node's topology from its labels. Pass empty labels for a deleted node.
    pub(crate) fn locate(&mut self, slot: Slot, labels: &Labels) {
        self.locations.resize(self.locations.len().max(slot + 1), Location::default());
        if let Some(before) = self.locations[slot].zone {
            self.zones[before].1 -= 1;
        }
        let zone = labels.get(ZONE).map(|name| self.join(name));
        self.locations[slot] = Location { has_hostname: labels.contains_key(HOSTNAME), zone };
    }

    fn join(&mut self, zone: &str) -> usize {
        let known = self.zones.iter().position(|(name, _)| name == zone);
        let number =
            known.or_else(|| self.zones.iter().position(|(_, nodes)| *nodes == 0)).unwrap_or_else(|| {
                self.zones.push(Default::default());
                self.zones.len() - 1
            });
        self.zones[number] = (zone.to_owned(), self.zones[number].1 + 1);
        number
    }

    /// Returns a node's topology.
    pub fn location(&self, slot: Slot) -> Location {
        self.locations.get(slot).copied().unwrap_or_default()
    }

    /// Returns the number of zone indexes, including unused ones.
    pub fn zones(&self) -> usize {
        self.zones.len()
    }

    /// Iterates over the groups of equivalent pods that have pod affinity or anti-affinity.
    pub fn affine(&self) -> impl Iterator<Item = &Group> {
        self.affine.iter().filter_map(|class| self.groups.get(class))
    }

    /// Returns the groups of equivalent pods in `namespace` that match `selector`.
    pub fn selected<'a>(
        &'a self,
        namespace: &'a str,
        selector: &'a LabelSelector,
    ) -> impl Iterator<Item = &'a Group> {
        let classes = self.by_label.rarest(namespace, selector.match_labels.as_ref());
        classes.filter_map(|class| self.groups.get(class)).filter(move |Group { example, .. }| {
            example.namespace == namespace && client::labels::matches(selector, Some(&example.labels))
        })
    }

    /// All groups.
    pub fn groups(&self) -> impl Iterator<Item = &Group> {
        self.groups.values()
    }

    /// Counts the non-terminating pods in `namespace` that match `selector` on each node. `slots` is the
    /// length of the result, which is indexed by node.
    pub fn count(&self, namespace: &str, selector: &LabelSelector, slots: usize) -> Vec<u32> {
        let mut counts = vec![0; slots];
        for group in self.selected(namespace, selector).filter(|group| !group.example.terminating) {
            group.counts.iter().for_each(|(slot, count)| counts[*slot] += count);
        }
        counts
    }
}
