//! The scheduler cache.
//!
//! The scheduler's picture of the cluster: nodes in columns, and the pods on them.
//!
//! Every change of a node, or of the pods on it, raises the node's generation; judgements of a node are kept
//! until its generation moves. Pods that were just given a node are *assumed* until the API confirms them.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::{any::Any, ops::Range, sync::Arc};

use api::quantity::Quantity;
use client::{Informer, Object};
use k8s_openapi::api::core::v1::{Node as KubeNode, Taint};

use crate::{
    census::Census,
    devices::{Devices, extended::Providers},
    images::Images,
    pod::{HostPort, Pod, Requirements},
    resources::Resources,
    storage::Storage,
    workloads::Workloads,
};

/// A node, or a pod's claim on one.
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
    /// The extended resources that DeviceClasses provide. All nodes share it.
    pub(crate) providers: Arc<Providers>,
    /// What pods may use in all.
    pub allocatable: Resources,
    /// How many pods it may run.
    pub pods_max: i64,
    /// What its pods ask for.
    pub requested: Resources,
    /// What its pods are taken to use when nodes are compared.
    pub scored: Resources,
    /// Ports claimed by its pods.
    pub host_ports: Vec<HostPort>,
    /// Its pods by UID.
    pub pods: HashMap<String, Arc<Pod>>,
    /// How many of its pods care for other pods at all.
    pub affine: usize,
    /// Whether the Node object exists; pods may be known before their node.
    pub known: bool,
    /// The whole Node, while a plugin reads objects.
    pub(crate) object: Option<Arc<KubeNode>>,
}

impl Node {
    /// What its pods ask for and are.
    pub fn requirements(&self) -> impl Iterator<Item = &Requirements> {
        self.pods.values().map(|pod| &*pod.requirements)
    }

    /// The DeviceClass whose devices stand for an extended resource here. What the node has itself comes first.
    pub(crate) fn provider_of(&self, resource: &str) -> Option<&str> {
        self.providers.get(resource).filter(|_| self.allocatable.get(resource) <= 0).map(String::as_str)
    }

    /// Adds a pod that it does not have yet.
    pub(crate) fn place(&mut self, placed: Arc<Pod>) {
        if self.pods.contains_key(&placed.uid) {
            return;
        }
        let pod = &placed.requirements;
        self.requested.add(&pod.requests);
        self.scored.add(&pod.scored);
        self.host_ports.extend(pod.host_ports.iter().cloned());
        self.affine += usize::from(pod.is_affine());
        self.pods.insert(placed.uid.clone(), placed);
    }

    /// Takes a pod away.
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
            if let Some(at) = self.host_ports.iter().position(|other| other == port) {
                self.host_ports.swap_remove(at);
            }
        }
        self.affine -= usize::from(pod.is_affine());
    }
}

/// Position of a node in [`Cluster::nodes`]; stable while the node exists.
pub type Slot = usize;

/// Labels of namespaces, by name.
pub type Namespaces = HashMap<String, BTreeMap<String, String>>;

/// What every cycle asks of every node, kept apart so that it need not visit them.
#[derive(Clone, Copy, Debug, Default)]
struct Summary {
    /// Raised by every change.
    generation: u64,
    known: bool,
    has_affine: bool,
}

/// All nodes and the pods on them.
#[derive(Debug, Default)]
pub struct Cluster {
    /// Nodes by slot; a freed slot holds an unknown node without pods.
    pub nodes: Vec<Node>,
    summaries: Vec<Summary>,
    /// Of how many summaries each of these is true.
    known: usize,
    affine: usize,
    slots: HashMap<String, Slot>,
    free: Vec<Slot>,
    placed: HashMap<String, Slot>,
    /// How many placed pods have each priority.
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
    /// The placed pods, counted.
    pub census: Census,
    /// Pods that wait for others to leave a node, by UID.
    nominated: BTreeMap<String, (Slot, Arc<Pod>)>,
    /// Pods that are about to be deleted to make room, by UID; the API does not say so yet.
    doomed: HashSet<String>,
    /// An `Informer` for each kind that plugins watch.
    pub(crate) informers: Vec<Box<dyn Any + Send + Sync>>,
}

impl Cluster {
    /// How many nodes exist.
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
    /// If no plugin watches the kind.
    pub fn informer<K: Object>(&self) -> &Informer<K> {
        let found = self.informers.iter().find_map(|informer| informer.downcast_ref::<Informer<K>>());
        found.expect("a scheduler plugin reads only the kinds that it watches")
    }

    /// The generation of each slot.
    pub fn generations(&self) -> impl Iterator<Item = u64> {
        self.summaries.iter().map(|summary| summary.generation)
    }

    /// Whether any placed pod cares for other pods.
    pub fn has_affine(&self) -> bool {
        self.affine > 0
    }

    /// Whether a pod is placed somewhere.
    pub fn is_placed(&self, uid: &str) -> bool {
        self.placed.contains_key(uid)
    }

    /// A pod that is placed somewhere.
    pub fn placed(&self, uid: &str) -> Option<&Pod> {
        self.placed.get(uid).and_then(|slot| self.nodes[*slot].pods.get(uid)).map(|pod| &**pod)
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

    /// A node appeared or changed. Answers whether that may change which pods fit.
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
        self.census.locate(slot, &labels);
        entry.labels = labels;
        entry.taints = taints;
        entry.features = features.to_vec();
        entry.allocatable = allocatable;
        entry.pods_max = pods_max;
        entry.unschedulable = unschedulable;
        self.touch(slot);
        true
    }

    /// Tells the nodes which extended resources the DeviceClasses provide now.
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

    /// A node went away. Its pods stay known until they go too.
    pub(crate) fn remove_node(&mut self, name: &str) {
        let Some(slot) = self.slots.get(name).copied() else { return };
        self.nodes[slot].known = false;
        self.nodes[slot].object = None;
        self.images.put(slot, &[]);
        self.census.locate(slot, &BTreeMap::new());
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

    /// A pod is on a node: by the API's word, or assumed. Finished pods hold nothing.
    pub(crate) fn place(&mut self, pod: &Pod, node: &str) {
        self.place_shared(&Arc::new(pod.clone()), node);
    }

    /// The same without a copy of the pod.
    pub(crate) fn place_shared(&mut self, pod: &Arc<Pod>, node: &str) {
        if !pod.finished
            && let Some(slot) = self.placed.get(&pod.uid)
            && self.nodes[*slot].name == node
            && let Some(known) = self.nodes[*slot].pods.get_mut(&pod.uid)
            && known.requirements.class == pod.requirements.class
            && known.priority == pod.priority
        {
            // Nothing that others are judged by, but perhaps when it started.
            *known = Arc::clone(pod);
            return;
        }
        let is_doomed = self.doomed.contains(&pod.uid);
        self.displace(&pod.uid);
        if pod.finished {
            return;
        }
        let slot = self.slot(node);
        self.nodes[slot].place(Arc::clone(pod));
        self.census.add(&pod.requirements, slot);
        *self.priorities.entry(pod.priority).or_default() += 1;
        if is_doomed {
            self.doomed.insert(pod.uid.clone());
        }
        self.placed.insert(pod.uid.clone(), slot);
        self.touch(slot);
    }

    /// A pod left its node. Answers whether it was on one.
    pub(crate) fn displace(&mut self, uid: &str) -> bool {
        self.doomed.remove(uid);
        let Some(slot) = self.placed.remove(uid) else { return false };
        if let Some(pod) = self.nodes[slot].pods.get(uid) {
            self.census.remove(&pod.requirements, slot);
            self.priorities.entry(pod.priority).and_modify(|count| *count -= 1);
        }
        self.priorities.retain(|_, count| *count > 0);
        self.nodes[slot].displace(uid);
        self.touch(slot);
        self.release(slot);
        true
    }

    /// A pod waits for others to leave a node. Until then its place there is taken for pods of less priority.
    pub(crate) fn nominate(&mut self, pod: &Pod, slot: Slot) {
        self.nominated.insert(pod.uid.clone(), (slot, Arc::new(pod.clone())));
    }

    /// A pod waits for no node any more. Answers whether it did.
    pub(crate) fn withdraw(&mut self, uid: &str) -> bool {
        self.nominated.remove(uid).is_some()
    }

    /// The node that a pod waits for.
    pub fn nomination(&self, uid: &str) -> Option<Slot> {
        self.nominated.get(uid).map(|(slot, _)| *slot).filter(|slot| self.nodes[*slot].known)
    }

    /// Pods that wait for some of these nodes and go before this one, by node.
    pub fn ahead_of(&self, pod: &Pod, slots: Range<Slot>) -> HashMap<Slot, Vec<Arc<Pod>>> {
        let mut ahead: HashMap<Slot, Vec<Arc<Pod>>> = HashMap::new();
        let goes_first = |other: &Pod| other.priority >= pod.priority && other.uid != pod.uid;
        for (slot, other) in
            self.nominated.values().filter(|(slot, other)| slots.contains(slot) && goes_first(other))
        {
            ahead.entry(*slot).or_default().push(Arc::clone(other));
        }
        ahead
    }

    /// Whether a pod that waits for a node cares for other pods.
    pub fn awaits_affine(&self) -> bool {
        self.nominated.values().any(|(_, pod)| pod.requirements.is_affine())
    }

    /// Pods that wait for this node and go after a pod.
    pub fn behind(&self, pod: &Pod, slot: Slot) -> Vec<Arc<Pod>> {
        let goes_later = |(at, other): &&(Slot, Arc<Pod>)| *at == slot && other.priority < pod.priority;
        self.nominated.values().filter(goes_later).map(|(_, other)| Arc::clone(other)).collect()
    }

    /// Whether any placed pod has less priority than this.
    pub fn has_less_than(&self, priority: i32) -> bool {
        self.priorities.first_key_value().is_some_and(|(lowest, _)| *lowest < priority)
    }

    /// The slot of a node that exists.
    pub fn slot_of(&self, name: &str) -> Option<Slot> {
        self.slots.get(name).copied().filter(|slot| self.nodes[*slot].known)
    }

    /// A pod is about to be deleted to make room.
    pub(crate) fn doom(&mut self, uid: &str) {
        if self.placed.contains_key(uid) {
            self.doomed.insert(uid.to_owned());
        }
    }

    /// The deletion failed.
    pub(crate) fn spare(&mut self, uid: &str) {
        self.doomed.remove(uid);
    }

    /// The UIDs of the pods that wait for a node, if this placed pod is the last that goes from it to make room.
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

    /// Whether a placed pod goes to make room.
    pub fn is_leaving(&self, pod: &Pod) -> bool {
        pod.preempted || self.doomed.contains(&pod.uid)
    }
}
