//! How many pods of each class are on each node, and which zone each node is in. With it a cycle counts the pods that a selector finds, without
//! a visit to every node and every pod.

use std::{collections::HashMap, sync::Arc};

use client::labels::Labels;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use crate::{cluster::Slot, pod::Requirements};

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

/// Pods of one class, which have the same labels.
#[derive(Debug)]
struct Group {
    example: Arc<Requirements>,
    counts: HashMap<Slot, u32>,
}

/// The counts. Pods that are being deleted are left out.
#[derive(Debug, Default)]
pub struct Census {
    /// By namespace, then by class.
    groups: HashMap<String, HashMap<u64, Group>>,
    /// By slot.
    locations: Vec<Location>,
    /// Names of zones, and how many nodes each has. The number of one that has none is used again.
    zones: Vec<(String, usize)>,
}

impl Census {
    /// A pod came to a node.
    pub fn add(&mut self, pod: &Arc<Requirements>, slot: Slot) {
        if pod.terminating {
            return;
        }
        let classes = self.groups.entry(pod.namespace.clone()).or_default();
        let group = classes
            .entry(pod.class)
            .or_insert_with(|| Group { example: Arc::clone(pod), counts: HashMap::new() });
        *group.counts.entry(slot).or_default() += 1;
    }

    /// A pod left a node.
    pub fn remove(&mut self, pod: &Requirements, slot: Slot) {
        let Some(classes) = self.groups.get_mut(&pod.namespace) else { return };
        let Some(Group { counts, .. }) = classes.get_mut(&pod.class) else { return };
        if let Some(count @ 2..) = counts.remove(&slot) {
            counts.insert(slot, count - 1);
        }
        if counts.is_empty() {
            classes.remove(&pod.class);
        }
        if classes.is_empty() {
            self.groups.remove(&pod.namespace);
        }
    }

    /// A node has these labels now; none if it is gone.
    pub fn locate(&mut self, slot: Slot, labels: &Labels) {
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

    /// The pods of a namespace that a selector finds, for each of so many slots.
    pub fn count(&self, namespace: &str, selector: &LabelSelector, slots: usize) -> Vec<u32> {
        let mut counts = vec![0; slots];
        let groups = self.groups.get(namespace).into_iter().flat_map(HashMap::values);
        for group in groups.filter(|group| client::labels::matches(selector, Some(&group.example.labels))) {
            group.counts.iter().for_each(|(slot, count)| counts[*slot] += count);
        }
        counts
    }
}
