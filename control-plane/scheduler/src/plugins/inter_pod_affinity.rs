//! InterPodAffinity: pods that want to be near, or far from, other pods.

use std::collections::{BTreeMap, HashMap};

use k8s_openapi::api::core::v1::PodAffinityTerm;

use super::{Move, Prepared, Reason, SCORE_MAX};
use crate::{
    census::Group,
    cluster::{Cluster, Namespaces, Node, Slot},
    pod::Requirements,
    selectors::labels_match,
};

/// Numbers by topology key and its value. There are few keys and may be a value for each node, so a node is looked up by its labels.
#[derive(Default)]
struct Domains(Vec<Term>);

impl Domains {
    fn add(&mut self, node: &Node, key: &str, by: i64) {
        let at = self.0.iter().position(|term| term.key == key).unwrap_or_else(|| {
            self.0.push(Term { key: key.to_owned(), domains: HashMap::new() });
            self.0.len() - 1
        });
        self.0[at].add(node, by);
    }

    /// The numbers of the domains that a node is in.
    fn of<'a>(&'a self, node: &'a Node) -> impl Iterator<Item = i64> {
        self.0.iter().filter_map(|term| term.domains.get(node.labels.get(&term.key)?).copied())
    }
}

/// What other pods mean for this pod, by domain.
pub struct InterPodAffinity {
    near: Vec<Term>,
    far: Vec<Term>,
    /// Domains that pods already placed refuse to share with this pod.
    refused: Domains,
    /// Preference of domains, from both sides.
    preferred: Domains,
    /// The pod is what it wants to be near to. The first of such a group may go anywhere.
    wants_itself: bool,
}

struct Term {
    key: String,
    /// How many of the pods that are meant are in each domain; never 0.
    domains: HashMap<String, i64>,
}

impl Term {
    /// Adds to the count of a node's domain, which is gone when it is 0.
    fn add(&mut self, node: &Node, by: i64) {
        let Some(domain) = node.labels.get(&self.key) else { return };
        match self.domains.get_mut(domain) {
            Some(count) if *count + by == 0 => drop(self.domains.remove(domain)),
            Some(count) => *count += by,
            None => drop(self.domains.insert(domain.clone(), by)),
        }
    }
}

/// Whether the plugin has anything to say about the pod.
pub fn matters(pod: &Requirements, cluster: &Cluster) -> bool {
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

fn required_near(pod: &Requirements) -> &[PodAffinityTerm] {
    pod.affinity
        .pod_affinity
        .as_ref()
        .and_then(|a| a.required_during_scheduling_ignored_during_execution.as_deref())
        .unwrap_or_default()
}

fn required_far(pod: &Requirements) -> &[PodAffinityTerm] {
    pod.affinity
        .pod_anti_affinity
        .as_ref()
        .and_then(|a| a.required_during_scheduling_ignored_during_execution.as_deref())
        .unwrap_or_default()
}

/// Preferred terms with their weight; those of anti-affinity count against.
fn preferred(pod: &Requirements) -> impl Iterator<Item = (i64, &PodAffinityTerm)> {
    let near = pod.affinity.pod_affinity.iter();
    let near = near.flat_map(|a| a.preferred_during_scheduling_ignored_during_execution.iter().flatten());
    let far = pod.affinity.pod_anti_affinity.iter();
    let far = far.flat_map(|a| a.preferred_during_scheduling_ignored_during_execution.iter().flatten());
    near.map(|w| (i64::from(w.weight), &w.pod_affinity_term))
        .chain(far.map(|w| (-i64::from(w.weight), &w.pod_affinity_term)))
}

fn terms(pod: &Requirements) -> impl Iterator<Item = &PodAffinityTerm> {
    required_near(pod).iter().chain(required_far(pod)).chain(preferred(pod).map(|(_, term)| term))
}

/// The placed pods that a term of this pod means, or that have a term which means this pod. By class, so each group once.
fn related<'a>(pod: &'a Requirements, cluster: &'a Cluster) -> BTreeMap<u64, &'a Group> {
    let (census, namespaces) = (&cluster.census, &cluster.namespaces);
    let means_us = |group: &&Group| {
        terms(&group.example).any(|term| term_matches(term, &group.example, pod, namespaces))
    };
    let mut groups: Vec<&Group> = census.affine().filter(means_us).collect();
    for term in terms(pod) {
        let Some(selector) = &term.label_selector else { continue };
        match term.namespaces.as_deref().unwrap_or_default() {
            _ if term.namespace_selector.is_some() => {
                groups.extend(
                    census.groups().filter(|group| term_matches(term, pod, &group.example, namespaces)),
                );
            }
            [] => groups.extend(census.selected(&pod.namespace, selector)),
            named => groups.extend(named.iter().flat_map(|namespace| census.selected(namespace, selector))),
        }
    }
    groups.into_iter().map(|group| (group.example.class, group)).collect()
}

/// Whether a pod is all that was asked for: to be near means to be near such pods.
fn is_wanted(pod: &Requirements, other: &Requirements, namespaces: &Namespaces) -> bool {
    required_near(pod).iter().all(|term| term_matches(term, pod, other, namespaces))
}

impl InterPodAffinity {
    /// Counts matching pods per domain. `hard_weight` is what required affinity of placed pods counts for in the preference of nodes.
    pub fn prepare(pod: &Requirements, cluster: &Cluster, hard_weight: i64) -> Self {
        let term = |term: &PodAffinityTerm| Term { key: term.topology_key.clone(), domains: HashMap::new() };
        let mut prepared = Self {
            near: required_near(pod).iter().map(term).collect(),
            far: required_far(pod).iter().map(term).collect(),
            refused: Domains::default(),
            preferred: Domains::default(),
            wants_itself: is_wanted(pod, pod, &cluster.namespaces),
        };
        for Group { example: other, counts } in related(pod, cluster).into_values() {
            for (slot, count) in counts {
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
        // To be far means to be far from pods that are any of what was said.
        for (term, written) in self.far.iter_mut().zip(required_far(incoming)) {
            if term_matches(written, incoming, other, namespaces) {
                term.add(node, by);
            }
        }
        for term in required_far(other).iter().filter(|term| term_matches(term, other, incoming, namespaces))
        {
            self.refused.add(node, &term.topology_key, by);
        }
    }

    fn prefer(&mut self, moved: &Move<'_>, hard_weight: i64) {
        let Move { incoming, other, node, namespaces, by } = *moved;
        let ours = preferred(incoming).filter(|(_, term)| term_matches(term, incoming, other, namespaces));
        // Whoever had to be near such pods is glad of one more.
        let theirs = required_near(other).iter().map(|term| (hard_weight, term)).chain(preferred(other));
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
        let is_first = || self.wants_itself && self.near.iter().all(|term| term.domains.is_empty());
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
