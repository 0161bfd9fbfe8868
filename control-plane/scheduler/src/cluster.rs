//! The scheduler cache.
//!
//! Holds the nodes, indexed by slot, and the pods on them.
//!
//! Any change to a node or its pods increments the node's generation, which invalidates cached filter and
//! score results. Newly scheduled pods are *assumed* until the API server confirms their binding.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::{any::Any, ops::Range, sync::Arc};

use api::quantity::Quantity;
use client::{Informer, Object};
use k8s_openapi::api::core::v1::{Node as KubeNode, Taint};

use crate::{
    devices::{Devices, extended::Providers},
    images::Images,
    pod::{HostPort, Pod, Requirements},
    pod_counts::PodCounts,
    resources::Resources,
    storage::Storage,
    workloads::Workloads,
};

/// The cached state of a node. It may be a placeholder for pods whose Node object is unknown.
#[derive(Clone, Debug, Default)]
pub struct Node {
    /// `metadata.name`.
    pub name: String,
    /// `metadata.labels`.
    pub labels: BTreeMap<String, String>,
    /// `spec.taints`.
    pub taints: Vec<Taint>,
    /// `spec.unschedulable`.
    pub unschedulable: bool,
    /// `status.declaredFeatures`.
    pub features: Vec<String>,
    /// The extended resources that DeviceClasses provide. The map is shared by all nodes.
    pub(crate) providers: Arc<Providers>,
    /// The node's allocatable resources.
    pub allocatable: Resources,
    /// The node's pod capacity.
    pub pods_max: i64,
    /// Total requests of the node's pods.
    pub requested: Resources,
    /// Total requests for scoring, with defaults for unset requests.
    pub scored: Resources,
    /// Host ports used by the node's pods, each with its number of uses.
    pub host_ports: BTreeMap<HostPort, usize>,
    /// The node's pods, by UID.
    pub pods: HashMap<String, Arc<Pod>>,
    /// Number of pods with pod affinity or anti-affinity.
    pub affine: usize,
    /// Whether the Node object exists; pods may be known before their node.
    pub known: bool,
    /// The full Node object. Only kept if a plugin reads full objects.
    pub(crate) object: Option<Arc<KubeNode>>,
}

impl Node {
    /// Iterates over the requirements of the node's pods.
    pub fn requirements(&self) -> impl Iterator<Item = &Requirements> {
        self.pods.values().map(|pod| &*pod.requirements)
    }

    /// Returns the DeviceClass that provides an extended resource, unless the node advertises that resource
    /// itself.
    pub(crate) fn provider_of(&self, resource: &str) -> Option<&str> {
        self.providers.get(resource).filter(|_| self.allocatable.get(resource) <= 0).map(String::as_str)
    }

    /// Adds a pod, unless it is already present.
    pub(crate) fn place(&mut self, placed: Arc<Pod>) {
        if self.pods.contains_key(&placed.uid) {
            return;
        }
        let pod = &placed.requirements;
        self.requested.add(&pod.requests);
        self.scored.add(&pod.scored);
        for port in &pod.host_ports {
            *self.host_ports.entry(port.clone()).or_default() += 1;
        }
        self.affine += usize::from(pod.is_affine());
        self.pods.insert(placed.uid.clone(), placed);
    }

    /// Removes a pod.
    pub(crate) fn displace(&mut self, uid: &str) {
        let Some(placed) = self.pods.remove(uid) else { return };
        let pod = &placed.requirements;
        if self.requested.is_saturated() || self.scored.is_saturated() {
            (self.requested, self.scored) = Default::default();
            for other in self.pods.values() {
                self.requested.add(&other.requirements.requests);
                self.scored.add(&other.requirements.scored);
            }
        } else {
            self.requested.subtract(&pod.requests);
            self.scored.subtract(&pod.scored);
        }
        for port in &pod.host_ports {
            if let Some((port, uses @ 2..)) = self.host_ports.remove_entry(port) {
                self.host_ports.insert(port, uses - 1);
            }
        }
        self.affine -= usize::from(pod.is_affine());
    }
}

/// Position of a node in [`Cluster::nodes`]; stable while the node exists.
pub type Slot = usize;

/// Labels of namespaces, by name.
pub type Namespaces = HashMap<String, BTreeMap<String, String>>;

/// Per-node state that every scheduling cycle reads, stored separately for fast scanning.
#[derive(Clone, Copy, Debug, Default)]
struct Summary {
    /// Increases on every change to the node or its pods.
    generation: u64,
    known: bool,
    has_affine: bool,
}

/// All nodes and the pods on them.
#[derive(Debug, Default)]
pub struct Cluster {
    /// All nodes, each at a stable index (its slot). An unused slot holds an empty placeholder.
    pub nodes: Vec<Node>,
    summaries: Vec<Summary>,
    /// The number of nodes whose Node object exists. `affine` is the number of nodes that have pods with pod
    /// affinity or anti-affinity.
    known: usize,
    affine: usize,
    slots: HashMap<String, Slot>,
    free: Vec<Slot>,
    placed: HashMap<String, Slot>,
    /// The number of placed pods per priority.
    priorities: BTreeMap<i32, usize>,
    generation: u64,
    /// Labels of namespaces, for affinity terms with a namespace selector.
    pub namespaces: Namespaces,
    /// Volumes and claims.
    pub storage: Storage,
    /// Devices and the claims on them.
    pub devices: Devices,
    providers: Arc<Providers>,
    /// The images on the nodes.
    pub images: Images,
    /// The selectors of Services and controllers.
    pub workloads: Workloads,
    /// Counts of placed pods by equivalence class.
    pub pod_counts: PodCounts,
    /// Pods nominated to a node by preemption, by UID.
    nominated: BTreeMap<String, (Slot, Arc<Pod>)>,
    /// UIDs of preemption victims whose deletion is not yet visible in the API.
    pending_victims: HashSet<String>,
    /// An `Informer` for each kind that plugins watch.
    pub(crate) informers: Vec<Box<dyn Any + Send + Sync>>,
}

impl Cluster {
    /// Returns the number of nodes.
    pub fn len(&self) -> usize {
        self.known
    }

    /// Whether there are no nodes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The objects of a kind that a plugin [watches](crate::SchedulerPlugin::watches).
    ///
    /// # Panics
    /// Panics if no plugin watches the kind.
    pub fn informer<K: Object>(&self) -> &Informer<K> {
        let found = self.informers.iter().find_map(|informer| informer.downcast_ref::<Informer<K>>());
        found.expect("a scheduler plugin reads only the kinds that it watches")
    }

    /// Iterates over the nodes' generations in slot order. A generation increases whenever the node or its
    /// pods change.
    pub fn generations(&self) -> impl Iterator<Item = u64> {
        self.summaries.iter().map(|summary| summary.generation)
    }

    /// Whether any placed pod has pod affinity or anti-affinity.
    pub fn has_affine(&self) -> bool {
        self.affine > 0
    }

    /// Whether a pod is bound or assumed.
    pub fn is_placed(&self, uid: &str) -> bool {
        self.placed.contains_key(uid)
    }

    /// Looks up a bound or assumed pod by UID.
    pub fn placed(&self, uid: &str) -> Option<&Pod> {
        self.placed.get(uid).and_then(|slot| self.nodes[*slot].pods.get(uid)).map(|pod| &**pod)
    }

    /// Returns the node of a bound or assumed pod.
    pub(crate) fn slot_of_pod(&self, uid: &str) -> Option<Slot> {
        self.placed.get(uid).copied()
    }

    fn slot(&mut self, name: &str) -> Slot {
        if let Some(slot) = self.slots.get(name) {
            return *slot;
        }
        let node = Node { name: name.to_owned(), providers: Arc::clone(&self.providers), ..Node::default() };
        let slot = match self.free.pop() {
            Some(slot) => {
                self.nodes[slot] = node;
                slot
            }
            None => {
                self.nodes.push(node);
                self.nodes.len() - 1
            }
        };
        self.slots.insert(name.to_owned(), slot);
        slot
    }

    fn touch(&mut self, slot: Slot) {
        self.generation += 1;
        let node = &self.nodes[slot];
        let (known, has_affine) = (node.known, node.affine > 0);
        self.summaries.resize(self.nodes.len(), Summary::default());
        let now = Summary { generation: self.generation, known, has_affine };
        let before = std::mem::replace(&mut self.summaries[slot], now);
        self.known = self.known + usize::from(known) - usize::from(before.known);
        self.affine = self.affine + usize::from(has_affine) - usize::from(before.has_affine);
    }

    /// Adds or updates a node. Returns whether the change can affect which pods fit.
    pub(crate) fn put_node(&mut self, node: &KubeNode) -> bool {
        let Some(name) = node.metadata.name.as_deref() else { return false };
        let spec = node.spec.clone().unwrap_or_default();
        let status = node.status.as_ref();
        let allocatable = status.and_then(|s| s.allocatable.as_ref().or(s.capacity.as_ref()));
        let pods_max =
            allocatable.and_then(|list| list.get("pods")).and_then(|q| q.0.parse::<Quantity>().ok());
        let slot = self.slot(name);
        self.images.put(slot, status.and_then(|s| s.images.as_deref()).unwrap_or_default());
        let entry = &mut self.nodes[slot];
        let labels = node.metadata.labels.clone().unwrap_or_default();
        let taints = spec.taints.unwrap_or_default();
        let allocatable = Resources::read(allocatable);
        let pods_max = pods_max.map_or(0, Quantity::units);
        let unschedulable = spec.unschedulable.unwrap_or(false);
        let features = status.and_then(|s| s.declared_features.as_deref()).unwrap_or_default();
        let same = entry.known
            && entry.features == features
            && entry.labels == labels
            && entry.taints == taints
            && entry.allocatable == allocatable
            && entry.pods_max == pods_max
            && entry.unschedulable == unschedulable;
        if same {
            return false;
        }
        entry.known = true;
        self.pod_counts.locate(slot, &labels);
        entry.labels = labels;
        entry.taints = taints;
        entry.features = features.to_vec();
        entry.allocatable = allocatable;
        entry.pods_max = pods_max;
        entry.unschedulable = unschedulable;
        self.touch(slot);
        true
    }

    /// Propagates the extended resources provided by DeviceClasses to all nodes.
    pub(crate) fn update_providers(&mut self) {
        let providers = self.devices.providers();
        if *self.providers != providers {
            self.providers = Arc::new(providers);
            for slot in 0..self.nodes.len() {
                self.nodes[slot].providers = Arc::clone(&self.providers);
                self.touch(slot);
            }
        }
    }

    /// Whether a DeviceClass provides one of the pod's extended resources.
    pub(crate) fn provides_to(&self, pod: &Pod) -> bool {
        pod.shares.iter().any(|share| self.providers.contains_key(&share.resource))
    }

    /// Removes a node. Its pods stay cached until they are deleted.
    pub(crate) fn remove_node(&mut self, name: &str) {
        let Some(slot) = self.slots.get(name).copied() else { return };
        self.nodes[slot].known = false;
        self.nodes[slot].object = None;
        self.images.put(slot, &[]);
        self.pod_counts.locate(slot, &BTreeMap::new());
        self.nominated.retain(|_, (at, _)| *at != slot);
        self.touch(slot);
        self.release(slot);
    }

    fn release(&mut self, slot: Slot) {
        let node = &self.nodes[slot];
        if !node.known && node.pods.is_empty() {
            self.slots.remove(&node.name);
            self.nodes[slot].name.clear();
            self.free.push(slot);
        }
    }

    /// Records a bound or assumed pod on a node. Finished pods hold no resources.
    pub(crate) fn place(&mut self, pod: &Pod, node: &str) {
        self.place_shared(&Arc::new(pod.clone()), node);
    }

    /// Like [`Self::place`], without cloning the pod.
    pub(crate) fn place_shared(&mut self, pod: &Arc<Pod>, node: &str) {
        if !pod.finished
            && let Some(slot) = self.placed.get(&pod.uid)
            && self.nodes[*slot].name == node
            && let Some(known) = self.nodes[*slot].pods.get_mut(&pod.uid)
            && known.requirements.class == pod.requirements.class
            && known.priority == pod.priority
        {
            // The update does not affect filtering or scoring. Store the new pod anyway, because its start
            // time may have changed.
            *known = Arc::clone(pod);
            return;
        }
        let is_victim = self.pending_victims.contains(&pod.uid);
        self.displace(&pod.uid);
        if pod.finished {
            return;
        }
        let slot = self.slot(node);
        self.nodes[slot].place(Arc::clone(pod));
        self.pod_counts.add(&pod.requirements, slot);
        *self.priorities.entry(pod.priority).or_default() += 1;
        if is_victim {
            self.pending_victims.insert(pod.uid.clone());
        }
        self.placed.insert(pod.uid.clone(), slot);
        self.touch(slot);
    }

    /// Removes a pod from its node. Returns whether it was placed.
    pub(crate) fn displace(&mut self, uid: &str) -> bool {
        self.pending_victims.remove(uid);
        let Some(slot) = self.placed.remove(uid) else { return false };
        if let Some(pod) = self.nodes[slot].pods.get(uid) {
            self.pod_counts.remove(&pod.requirements, slot);
            self.priorities.entry(pod.priority).and_modify(|count| *count -= 1);
        }
        self.priorities.retain(|_, count| *count > 0);
        self.nodes[slot].displace(uid);
        self.touch(slot);
        self.release(slot);
        true
    }

    /// Nominates a pod to a node, which reserves room against lower-priority pods while its victims
    /// terminate.
    pub(crate) fn nominate(&mut self, pod: &Pod, slot: Slot) {
        self.nominated.insert(pod.uid.clone(), (slot, Arc::new(pod.clone())));
    }

    /// Clears a pod's nomination. Returns whether it had one.
    pub(crate) fn withdraw(&mut self, uid: &str) -> bool {
        self.nominated.remove(uid).is_some()
    }

    /// Returns the pod's nominated node, if any.
    pub fn nomination(&self, uid: &str) -> Option<Slot> {
        self.nominated.get(uid).map(|(slot, _)| *slot).filter(|slot| self.nodes[*slot].known)
    }

    /// Returns the other pods of equal or higher priority that are nominated to `slots`, by node.
    pub fn nominated_ahead_of(&self, pod: &Pod, slots: Range<Slot>) -> HashMap<Slot, Vec<Arc<Pod>>> {
        let mut ahead: HashMap<Slot, Vec<Arc<Pod>>> = HashMap::new();
        let goes_first = |other: &Pod| other.priority >= pod.priority && other.uid != pod.uid;
        for (slot, other) in
            self.nominated.values().filter(|(slot, other)| slots.contains(slot) && goes_first(other))
        {
            ahead.entry(*slot).or_default().push(Arc::clone(other));
        }
        ahead
    }

    /// Whether any nominated pod has pod affinity or anti-affinity.
    pub fn awaits_affine(&self) -> bool {
        self.nominated.values().any(|(_, pod)| pod.requirements.is_affine())
    }

    /// Returns the pods nominated to `slot` with a lower priority than `pod`.
    pub fn behind(&self, pod: &Pod, slot: Slot) -> Vec<Arc<Pod>> {
        let goes_later = |(at, other): &&(Slot, Arc<Pod>)| *at == slot && other.priority < pod.priority;
        self.nominated.values().filter(goes_later).map(|(_, other)| Arc::clone(other)).collect()
    }

    /// Whether any placed pod has a priority below `priority`.
    pub fn has_less_than(&self, priority: i32) -> bool {
        self.priorities.first_key_value().is_some_and(|(lowest, _)| *lowest < priority)
    }

    /// Returns the index of the named node in `nodes`, if its Node object exists.
    pub fn slot_of(&self, name: &str) -> Option<Slot> {
        self.slots.get(name).copied().filter(|slot| self.nodes[*slot].known)
    }

    /// Marks a pod as a preemption victim.
    pub(crate) fn mark_victim(&mut self, uid: &str) {
        if self.placed.contains_key(uid) {
            self.pending_victims.insert(uid.to_owned());
        }
    }

    /// Unmarks a victim whose deletion failed.
    pub(crate) fn unmark_victim(&mut self, uid: &str) {
        self.pending_victims.remove(uid);
    }

    /// If `uid` is the last remaining victim on its node, returns the UIDs of the pods nominated to that
    /// node.
    pub(crate) fn waiting_only_for(&self, uid: &str) -> Vec<String> {
        let Some(&slot) = self.placed.get(uid).filter(|_| !self.nominated.is_empty()) else {
            return Vec::new();
        };
        let leaving = self.nodes[slot].pods.values().filter(|pod| self.is_leaving(pod));
        if !leaving.map(|pod| pod.uid.as_str()).eq([uid]) {
            return Vec::new();
        }
        self.nominated.iter().filter(|(_, (at, _))| *at == slot).map(|(uid, _)| uid.clone()).collect()
    }

    /// Whether a placed pod is being preempted.
    pub fn is_leaving(&self, pod: &Pod) -> bool {
        pod.preempted || self.pending_victims.contains(&pod.uid)
    }
}
