//! How many pods of each class are on each node, and which zone each node is in. With it a cycle counts the pods that a selector finds, without
//! a visit to every node and every pod.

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

/// Label of a node's name as a host.
const HOSTNAME: &str = "kubernetes.io/hostname";
/// Label of a node's zone.
const ZONE: &str = "topology.kubernetes.io/zone";

/// Where a node is.
#[derive(Clone, Copy, Debug, Default)]
pub struct Location {
    /// Whether it has the label of a host.
    pub has_hostname: bool,
    /// The number of its zone, less than [`Census::zones`].
    pub zone: Option<usize>,
}

/// Pods of one class, which have the same namespace, labels and affinity.
#[derive(Debug)]
pub struct Group {
    /// One of them.
    pub example: Arc<Requirements>,
    /// How many are on each node that has any.
    pub counts: HashMap<Slot, u32>,
}

/// The counts.
#[derive(Debug, Default)]
pub struct Census {
    /// By class.
    groups: HashMap<u64, Group>,
    by_label: LabelIndex<u64>,
    /// The classes that have pod affinity or anti-affinity.
    affine: BTreeSet<u64>,
    /// By slot.
    locations: Vec<Location>,
    /// Names of zones, and how many nodes each has. The number of one that has none is used again.
    zones: Vec<(String, usize)>,
}

impl Census {
    /// A pod came to a node.
    pub(crate) fn add(&mut self, pod: &Arc<Requirements>, slot: Slot) {
        let group = self.groups.entry(pod.class).or_insert_with(|| {
            Entry::all(&pod.namespace, Some(&pod.labels))
                .for_each(|entry| self.by_label.insert(entry, pod.class));
            self.affine.extend(pod.is_affine().then_some(pod.class));
            Group { example: Arc::clone(pod), counts: HashMap::new() }
        });
        *group.counts.entry(slot).or_default() += 1;
    }

    /// A pod left a node.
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

    /// A node has these labels now; none if it is gone.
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

    /// Where a node is.
    pub fn location(&self, slot: Slot) -> Location {
        self.locations.get(slot).copied().unwrap_or_default()
    }

    /// How many numbers of zones there are.
    pub fn zones(&self) -> usize {
        self.zones.len()
    }

    /// The groups that have pod affinity or anti-affinity.
    pub fn affine(&self) -> impl Iterator<Item = &Group> {
        self.affine.iter().filter_map(|class| self.groups.get(class))
    }

    /// The groups of a namespace that a selector finds.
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

    /// The pods of a namespace that a selector finds, for each of so many slots. Those that are being deleted are left out.
    pub fn count(&self, namespace: &str, selector: &LabelSelector, slots: usize) -> Vec<u32> {
        let mut counts = vec![0; slots];
        for group in self.selected(namespace, selector).filter(|group| !group.example.terminating) {
            group.counts.iter().for_each(|(slot, count)| counts[*slot] += count);
        }
        counts
    }
}
