//! InterPodAffinity: pod affinity and anti-affinity.

use std::collections::{BTreeMap, HashMap};

use k8s_openapi::api::core::v1::PodAffinityTerm;

use super::{Move, Prepared, Reason, SCORE_MAX};
use crate::{
    affinity_terms::{preferred_terms, required_affinity, required_anti_affinity, terms},
    cluster::{Cluster, Namespaces, Node, Slot},
    pod::Requirements,
    pod_counts::Group,
    selectors::labels_match,
};

/// Counts per topology key and label value. There are few keys but possibly one value per node, so a lookup
/// iterates over the keys and finds the value in the node's labels.
#[derive(Default)]
struct Domains(Vec<Term>);

impl Domains {
    fn add(&mut self, node: &Node, key: &str, by: i64) {
        // Pods can name any number of keys, but only those that label a node have an effect.
        if !node.labels.contains_key(key) {
            return;
        }
        let at = self.0.iter().position(|term| term.key == key).unwrap_or_else(|| {
            self.0.push(Term { key: key.to_owned(), domains: HashMap::new() });
            self.0.len() - 1
        });
        self.0[at].add(node, by);
    }

    /// Returns the counts of the topology domains that contain `node`.
    fn of<'a>(&'a self, node: &'a Node) -> impl Iterator<Item = i64> {
        self.0.iter().filter_map(|term| term.domains.get(node.labels.get(&term.key)?).copied())
    }
}

/// The incoming pod's affinity state, by topology domain.
pub struct InterPodAffinity {
    near: Vec<Term>,
    far: Vec<Term>,
    /// Domains excluded by the required anti-affinity of existing pods.
    refused: Domains,
    /// Domain scores from the terms of both the incoming pod and existing pods.
    preferred: Domains,
    /// Whether the pod matches its own affinity terms. If so, and no other pod matches them yet, the pod may
    /// be placed in any topology domain.
    matches_own_affinity: bool,
}

struct Term {
    key: String,
    /// Number of matching pods per domain. Zero counts are removed.
    domains: HashMap<String, i64>,
}

impl Term {
    /// Adjusts the count of a node's domain, removing the entry when it reaches zero.
    fn add(&mut self, node: &Node, by: i64) {
        let Some(domain) = node.labels.get(&self.key) else { return };
        match self.domains.get_mut(domain) {
            Some(count) if *count + by == 0 => drop(self.domains.remove(domain)),
            Some(count) => *count += by,
            None => drop(self.domains.insert(domain.clone(), by)),
        }
    }
}

/// Whether the plugin applies to the pod.
pub fn applies_to(pod: &Requirements, cluster: &Cluster) -> bool {
    pod.is_affine() || cluster.has_affine() || cluster.awaits_affine()
}

fn term_matches(
    term: &PodAffinityTerm,
    owner: &Requirements,
    other: &Requirements,
    namespaces: &Namespaces,
) -> bool {
    let named = term.namespaces.as_deref().unwrap_or_default();
    let in_namespace = if named.is_empty() && term.namespace_selector.is_none() {
        other.namespace == owner.namespace
    } else {
        let labels = namespaces.get(&other.namespace);
        named.contains(&other.namespace)
            || term.namespace_selector.is_some()
                && labels_match(term.namespace_selector.as_ref(), labels.unwrap_or(&Default::default()))
    };
    in_namespace && labels_match(term.label_selector.as_ref(), &other.labels)
}

/// Returns the groups of equivalent pods that match one of this pod's affinity terms, or that have a term
/// that matches this pod. They are keyed by equivalence class.
fn related_groups<'a>(pod: &'a Requirements, cluster: &'a Cluster) -> BTreeMap<u64, &'a Group> {
    let (pod_counts, namespaces) = (&cluster.pod_counts, &cluster.namespaces);
    let matches_incoming = |group: &&Group| {
        terms(&group.example).any(|term| term_matches(term, &group.example, pod, namespaces))
    };
    let keyed = |group: &'a Group| (group.example.class, group);
    let mut groups: BTreeMap<_, _> = pod_counts.affine_to(pod).filter(matches_incoming).map(keyed).collect();
    for term in terms(pod) {
        let Some(selector) = &term.label_selector else { continue };
        match term.namespaces.as_deref().unwrap_or_default() {
            _ if term.namespace_selector.is_some() => {
                groups.extend(
                    pod_counts
                        .groups()
                        .filter(|group| term_matches(term, pod, &group.example, namespaces))
                        .map(keyed),
                );
            }
            [] => groups.extend(pod_counts.selected(&pod.namespace, selector).map(keyed)),
            named => groups.extend(
                named.iter().flat_map(|namespace| pod_counts.selected(namespace, selector)).map(keyed),
            ),
        }
    }
    groups
}

/// Whether `other` matches all required affinity terms of `pod`.
fn is_wanted(pod: &Requirements, other: &Requirements, namespaces: &Namespaces) -> bool {
    required_affinity(pod).iter().all(|term| term_matches(term, pod, other, namespaces))
}

impl InterPodAffinity {
    /// Counts matching pods per domain. `hard_weight` is the scoring weight of existing pods' required
    /// affinity terms.
    pub fn prepare(pod: &Requirements, cluster: &Cluster, hard_weight: i64) -> Self {
        let term = |term: &PodAffinityTerm| Term { key: term.topology_key.clone(), domains: HashMap::new() };
        let mut prepared = Self {
            near: required_affinity(pod).iter().map(term).collect(),
            far: required_anti_affinity(pod).iter().map(term).collect(),
            refused: Domains::default(),
            preferred: Domains::default(),
            matches_own_affinity: is_wanted(pod, pod, &cluster.namespaces),
        };
        for Group { example: other, counts, .. } in related_groups(pod, cluster).into_values() {
            for (slot, count) in counts.iter().filter(|(slot, _)| cluster.nodes[**slot].known) {
                let (node, namespaces) = (&cluster.nodes[*slot], &cluster.namespaces);
                let moved = Move { incoming: pod, other, node, namespaces, by: i64::from(*count) };
                prepared.count(&moved);
                prepared.prefer(&moved, hard_weight);
            }
        }
        prepared
    }

    fn count(&mut self, moved: &Move<'_>) {
        let Move { incoming, other, node, namespaces, by } = *moved;
        if !self.near.is_empty() && is_wanted(incoming, other, namespaces) {
            for term in &mut self.near {
                term.add(node, by);
            }
        }
        // Another pod counts for each anti-affinity term that it matches. For affinity, it must match all
        // terms.
        for (term, written) in self.far.iter_mut().zip(required_anti_affinity(incoming)) {
            if term_matches(written, incoming, other, namespaces) {
                term.add(node, by);
            }
        }
        for term in required_anti_affinity(other)
            .iter()
            .filter(|term| term_matches(term, other, incoming, namespaces))
        {
            self.refused.add(node, &term.topology_key, by);
        }
    }

    fn prefer(&mut self, moved: &Move<'_>, hard_weight: i64) {
        let Move { incoming, other, node, namespaces, by } = *moved;
        let ours =
            preferred_terms(incoming).filter(|(_, term)| term_matches(term, incoming, other, namespaces));
        // Required affinity terms of existing pods also attract the incoming pod.
        let theirs =
            required_affinity(other).iter().map(|term| (hard_weight, term)).chain(preferred_terms(other));
        let theirs = theirs.filter(|(_, term)| term_matches(term, other, incoming, namespaces));
        for (weight, term) in ours.chain(theirs) {
            self.preferred.add(node, &term.topology_key, weight * by);
        }
    }
}

impl Prepared for InterPodAffinity {
    fn shift(&mut self, moved: &Move<'_>) {
        self.count(moved);
    }

    fn filter(&self, node: &Node, _cluster: &Cluster) -> Option<Reason> {
        let has =
            |term: &Term| node.labels.get(&term.key).is_some_and(|domain| term.domains.contains_key(domain));
        let labelled = |term: &Term| node.labels.contains_key(&term.key);
        let is_first = || self.matches_own_affinity && self.near.iter().all(|term| term.domains.is_empty());
        let near = self.near.iter().all(has) || self.near.iter().all(labelled) && is_first();
        if !near {
            return Some(Reason::unresolvable("node(s) didn't match pod affinity rules"));
        }
        if self.far.iter().any(has) {
            return Some(Reason::resolvable("node(s) didn't match pod anti-affinity rules"));
        }
        let refused = self.refused.of(node).next().is_some();
        refused.then(|| Reason::resolvable("node(s) didn't satisfy existing pods anti-affinity rules"))
    }

    fn score(&self, feasible: &[Slot], cluster: &Cluster) -> Option<Vec<i64>> {
        if self.preferred.0.is_empty() {
            return None;
        }
        let raw: Vec<i64> =
            feasible.iter().map(|slot| self.preferred.of(&cluster.nodes[*slot]).sum()).collect();
        let (low, high) = (raw.iter().min()?, raw.iter().max()?);
        let span = high - low;
        Some(raw.iter().map(|score| if span == 0 { 0 } else { (score - low) * SCORE_MAX / span }).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topology_keys_that_label_no_node_are_not_tracked() {
        let node = Node { labels: [("7".into(), "a".into())].into(), ..Node::default() };
        let mut domains = Domains::default();
        (0..100).for_each(|key| domains.add(&node, &key.to_string(), key));
        assert_eq!((domains.0.len(), domains.of(&node).sum::<i64>()), (1, 7));
    }
}
