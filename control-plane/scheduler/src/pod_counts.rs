//! Per-node pod counts by equivalence class, and the zone of each node. Lets a scheduling cycle count the
//! pods that match a selector without visiting every node and pod.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use client::labels::Labels;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use crate::{
    affinity_terms::terms,
    cluster::Slot,
    label_index::{Entry, LabelIndex},
    pod::Requirements,
};

/// The node hostname label.
const HOSTNAME: &str = "kubernetes.io/hostname";
/// The node zone label.
const ZONE: &str = "topology.kubernetes.io/zone";

/// The namespace under which terms that can select pods of other namespaces are indexed.
const ANY_NAMESPACE: &str = "";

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
    /// The group's keys in [`PodCounts::by_term`].
    term_entries: Box<[Entry]>,
}

/// Pod counts by equivalence class and node.
#[derive(Debug, Default)]
pub struct PodCounts {
    /// The groups of pods with identical scheduling requirements, keyed by the hash of those requirements.
    groups: HashMap<u64, Group>,
    by_label: LabelIndex<u64>,
    /// The keys of the pod groups that have pod affinity or anti-affinity, by the labels that their terms select.
    by_term: LabelIndex<u64>,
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
            let term_entries = term_entries(pod, &self.by_label);
            term_entries.iter().for_each(|entry| self.by_term.insert(*entry, pod.class));
            Group { example: Arc::clone(pod), counts: HashMap::new(), term_entries }
        });
        *group.counts.entry(slot).or_default() += 1;
    }

    /// Stops counting a pod that was removed from a node.
    pub(crate) fn remove(&mut self, pod: &Requirements, slot: Slot) {
        let Some(Group { counts, term_entries, .. }) = self.groups.get_mut(&pod.class) else { return };
        if let Some(count @ 2..) = counts.remove(&slot) {
            counts.insert(slot, count - 1);
        }
        if counts.is_empty() {
            term_entries.iter().for_each(|entry| self.by_term.remove(*entry, &pod.class));
            self.groups.remove(&pod.class);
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

    /// Returns a superset of the groups that have an affinity or anti-affinity term that matches `pod`.
    pub fn affine_to(&self, pod: &Requirements) -> impl Iterator<Item = &Group> {
        let entries =
            [&pod.namespace, ANY_NAMESPACE].map(|namespace| Entry::all(namespace, Some(&pod.labels)));
        let classes: BTreeSet<_> =
            entries.into_iter().flatten().flat_map(|entry| self.by_term.get(entry)).collect();
        classes.into_iter().filter_map(|class| self.groups.get(class))
    }

    /// Returns the groups of equivalent pods in `namespace` that match `selector`.
    pub fn selected<'a>(
        &'a self,
        namespace: &'a str,
        selector: &'a LabelSelector,
    ) -> impl Iterator<Item = &'a Group> {
        let classes = self.by_label.rarest(namespace, selector);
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

/// Returns the index keys of a pod's affinity terms: for each term, the requirement that the fewest pods meet.
fn term_entries(pod: &Requirements, by_label: &LabelIndex<u64>) -> Box<[Entry]> {
    let entries = terms(pod).filter_map(|term| {
        let mut named = term.namespaces.iter().flatten();
        let is_local = term.namespace_selector.is_none() && named.all(|name| *name == pod.namespace);
        let namespace = if is_local { &pod.namespace } else { ANY_NAMESPACE };
        Entry::required(namespace, term.label_selector.as_ref()?)
            .min_by_key(|entries| by_label.count(entries))
    });
    entries.flatten().collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::pod::Pod;

    fn pod(namespace: &str, app: &str, terms: Value) -> Arc<Requirements> {
        let affinity = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}});
        let pod = json!({
            "metadata": {"namespace": namespace, "name": app, "labels": {"app": app}},
            "spec": {"containers": [], "affinity": affinity},
        });
        Pod::read(&serde_json::from_value(pod).unwrap()).unwrap().requirements
    }

    #[test]
    fn a_pod_is_compared_only_with_the_affinity_terms_that_can_match_it() {
        let web = json!({"matchLabels": {"app": "web"}});
        let set = |operator: &str| json!({"matchExpressions": [{"key": "app", "operator": operator, "values": ["db", "web"]}]});
        let incoming = [("a", "web"), ("a", "other"), ("b", "web")]
            .map(|(namespace, app)| pod(namespace, app, json!([])));
        for (term, expected) in [
            (json!({"labelSelector": web}), [1, 0, 0]),
            (json!({"labelSelector": set("In")}), [1, 0, 0]),
            (json!({"labelSelector": set("NotIn")}), [1, 1, 0]),
            (json!({"labelSelector": web, "namespaces": ["b"]}), [1, 0, 1]),
            (json!({"labelSelector": {}, "namespaceSelector": {}}), [1, 1, 1]),
        ] {
            let (mut counts, placed) = (PodCounts::default(), pod("a", "web", json!([term])));
            counts.add(&placed, 0);
            assert_eq!(incoming.each_ref().map(|pod| counts.affine_to(pod).count()), expected, "{term}");
            let entries = counts.groups[&placed.class].term_entries.iter().copied().collect();
            counts.remove(&placed, 0);
            assert_eq!(counts.by_term.count(&entries), 0);
        }
    }
}
