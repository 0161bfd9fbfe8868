//! VolumeBinding: selects nodes on which a pod's volumes are accessible or can be provisioned.
//!
//! Bound claims restrict nodes through their volumes' node affinity. `WaitForFirstConsumer` claims get an
//! available volume on the node or a newly provisioned one, subject to the driver's reported capacity. All
//! other claims must be bound before the pod is scheduled. Nodes with more storage to spare score higher.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use api::quantity::Quantity;
use client::{
    ObjectKey, refs,
    volumes::{self, SELECTED_NODE, annotation},
};
use k8s_openapi::api::{
    core::v1::{PersistentVolume, PersistentVolumeClaim},
    storage::v1::{CSIStorageCapacity, StorageClass},
};

use super::{Prepared, Reason, SCORE_MAX};
use crate::{
    cluster::{Cluster, Node, Slot},
    framework::{ClaimReservations, View},
    pod::{Pod, Requirements},
    storage::{Decision, Storage, volume_name},
};

const DELAYED: &str = "WaitForFirstConsumer";
/// The provisioner name of statically provisioned classes.
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// Returns the reason if the state of the pod's PVCs rules out all nodes.
pub fn blocker(pod: &Pod, storage: &Storage) -> Option<String> {
    let mut is_unbound = false;
    for wanted in &pod.requirements.claims {
        let name = &wanted.name;
        let Some(claim) = storage.claims.get(&ObjectKey::new(&pod.namespace, name)) else {
            let is_coming = "waiting for ephemeral volume controller to create the persistentvolumeclaim";
            return Some(if wanted.is_ephemeral {
                format!("{is_coming} {name:?}")
            } else {
                format!("persistentvolumeclaim {name:?} not found")
            });
        };
        if claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Lost") {
            let volume = volume_name(claim);
            return Some(format!(
                "persistentvolumeclaim {name:?} bound to non-existent persistentvolume {volume:?}"
            ));
        }
        if refs::is_terminating(&**claim) {
            return Some(format!("persistentvolumeclaim {name:?} is being deleted"));
        }
        if wanted.is_ephemeral
            && let Err(why) = volumes::check_owner(claim, (&pod.namespace, &pod.name, &pod.uid))
        {
            return Some(why.0);
        }
        is_unbound |= !volumes::is_fully_bound(claim) && delayed_class(claim, storage).is_none();
    }
    is_unbound.then(|| "pod has unbound immediate PersistentVolumeClaims".to_owned())
}

pub(super) fn reserve(pod: &Pod, view: &View<'_>, claims: &mut ClaimReservations) -> bool {
    if pod.requirements.claims.is_empty() {
        return true;
    }
    let plugin = VolumeBinding::prepare(&pod.requirements, &view.cluster().storage);
    let Ok(volumes) = plugin.decide(view.node()) else { return false };
    claims.volumes.extend(volumes);
    true
}

/// Returns a claim's StorageClass if its binding mode is `WaitForFirstConsumer`.
fn delayed_class<'s>(claim: &PersistentVolumeClaim, storage: &'s Storage) -> Option<&'s Arc<StorageClass>> {
    let class = volumes::class_of_claim(claim).and_then(|name| storage.classes.get(name));
    class.filter(|class| {
        class.volume_binding_mode.as_deref() == Some(DELAYED) && volume_name(claim).is_empty()
    })
}

/// A claim that waits for its first consumer.
struct UnboundClaim {
    key: ObjectKey,
    claim: Arc<PersistentVolumeClaim>,
    class: Arc<StorageClass>,
    decision: Option<Decision>,
    /// Volumes that are available in the claim's class or pre-bound to the claim.
    candidates: Vec<Arc<PersistentVolume>>,
    /// The CSIStorageCapacity objects with enough space for the claim, or `None` if the driver does not
    /// report capacity.
    room: Option<Vec<Arc<CSIStorageCapacity>>>,
}

/// The volume binding state for one pod.
pub struct VolumeBinding {
    /// The volumes of bound claims. `None` marks a missing volume.
    bound: Vec<Option<Arc<PersistentVolume>>>,
    /// Unbound claims, smallest first, so that larger volumes remain for larger claims.
    waiting: Vec<UnboundClaim>,
}

impl VolumeBinding {
    /// Classifies the pod's claims as bound or waiting. Claims that `blocker` rejects are skipped.
    pub fn prepare(pod: &Requirements, storage: &Storage) -> Self {
        let (mut bound, mut waiting) = (Vec::new(), Vec::new());
        for wanted in &pod.claims {
            let key = ObjectKey::new(&pod.namespace, &wanted.name);
            // Several of a pod's volumes can name one claim.
            let is_new = waiting.iter().all(|one: &UnboundClaim| one.key != key);
            let Some(claim) = storage.claims.get(&key).filter(|_| is_new) else { continue };
            if volumes::is_fully_bound(claim) {
                bound.push(storage.volumes.get(volume_name(claim)).cloned());
            } else if let Some(class) = delayed_class(claim, storage) {
                let decision = storage.decision(&key).cloned();
                let candidates = match &decision {
                    Some(Decision::Volume(name)) => storage.volumes.get(name).cloned().into_iter().collect(),
                    Some(Decision::Node(_)) | None => candidates(claim, storage),
                };
                waiting.push(UnboundClaim {
                    room: sufficient_capacities(claim, class, storage),
                    decision,
                    candidates,
                    claim: Arc::clone(claim),
                    class: Arc::clone(class),
                    key,
                });
            }
        }
        waiting.sort_by_key(|one: &UnboundClaim| volumes::requested(&one.claim));
        Self { bound, waiting }
    }

    /// Returns the binding decisions for the waiting claims on `node`, or why the node does not fit.
    pub fn decide(&self, node: &Node) -> Result<Vec<(ObjectKey, Decision)>, Reason> {
        for volume in &self.bound {
            match volume {
                Some(volume) if volumes::reaches(volume, &node.labels) => {}
                Some(_) => {
                    return Err(Reason::unresolvable(
                        "node(s) didn't match PersistentVolume's node affinity",
                    ));
                }
                None => {
                    let why = "node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)";
                    return Err(Reason::unresolvable(why));
                }
            }
        }
        let mut taken = HashSet::new();
        let mut decisions = Vec::with_capacity(self.waiting.len());
        for one in &self.waiting {
            let decision = one.decide(node, &taken).map_err(Reason::unresolvable)?;
            if let Decision::Volume(name) = &decision {
                taken.insert(name.clone());
            }
            decisions.push((one.key.clone(), decision));
        }
        Ok(decisions)
    }

    /// Returns the share of storage that the waiting claims leave free on `node`, averaged over their classes.
    /// If any claim gets an existing volume, only such volumes count.
    fn spare_share(&self, node: &Node) -> i64 {
        let decisions = self.decide(node).unwrap_or_default();
        let is_static = decisions.iter().any(|(_, decision)| matches!(decision, Decision::Volume(_)));
        let mut by_class: HashMap<&str, (i128, i128)> = HashMap::new();
        for (one, (_, decision)) in self.waiting.iter().zip(&decisions) {
            let size = match decision {
                Decision::Volume(name) => {
                    let volume = one.candidates.iter().find(|volume| refs::name(&***volume) == name.as_str());
                    volume.map(|volume| volumes::capacity(volume))
                }
                Decision::Node(_) if is_static => None,
                Decision::Node(_) => one
                    .pools(node)
                    .filter_map(|pool| pool.capacity.as_ref()?.0.parse::<Quantity>().ok())
                    .max(),
            };
            let Some(size) = size.map(|size| i128::from(size.units())) else { continue };
            let (requested, capacity) = by_class.entry(refs::name(&*one.class)).or_default();
            *requested += i128::from(volumes::requested(&one.claim).units());
            // The new volumes of a class share one pool.
            *capacity = if is_static { *capacity + size } else { size };
        }
        let (full, classes) = (i128::from(SCORE_MAX), by_class.len().max(1));
        let free = |(requested, capacity): (i128, i128)| {
            full - (requested * full).checked_div(capacity).map_or(full, |used| used.clamp(0, full))
        };
        (by_class.into_values().map(free).sum::<i128>() as f64 / classes as f64).round() as i64
    }
}

fn candidates(claim: &PersistentVolumeClaim, storage: &Storage) -> Vec<Arc<PersistentVolume>> {
    let class = volumes::class_of_claim(claim).unwrap_or("");
    let is_free = |volume: &PersistentVolume| {
        volume.spec.as_ref().is_some_and(|spec| spec.claim_ref.is_none())
            && volumes::class_of_volume(volume) == class
            && !storage.is_promised(refs::name(volume))
    };
    let all = storage.volumes.values();
    let mut found: Vec<_> =
        all.filter(|volume| volumes::is_bound_to(volume, claim) || is_free(volume)).cloned().collect();
    // Sort for a deterministic result.
    found.sort_by(|a, b| refs::name(&**a).cmp(refs::name(&**b)));
    found
}

/// Returns the CSIStorageCapacity objects with enough space for the claim. `maximumVolumeSize` takes
/// precedence over the total capacity.
fn sufficient_capacities(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    storage: &Storage,
) -> Option<Vec<Arc<CSIStorageCapacity>>> {
    let driver = storage.provisioners.get(&class.provisioner)?;
    if driver.spec.storage_capacity != Some(true) {
        return None;
    }
    let size = volumes::requested(claim);
    let is_enough = |pool: &CSIStorageCapacity| {
        let size_max = pool.maximum_volume_size.as_ref().or(pool.capacity.as_ref());
        size_max
            .and_then(|size_max| size_max.0.parse::<Quantity>().ok())
            .is_some_and(|size_max| size_max >= size)
    };
    let pools = storage.capacities.values();
    Some(
        pools
            .filter(|pool| pool.storage_class_name == refs::name(class) && is_enough(pool))
            .cloned()
            .collect(),
    )
}

const NO_VOLUME: &str = "node(s) didn't find available persistent volumes to bind";
const NO_ROOM: &str = "node(s) did not have enough free storage";

impl UnboundClaim {
    fn decide(&self, node: &Node, taken: &HashSet<String>) -> Result<Decision, &'static str> {
        if let Some(Decision::Volume(name)) = &self.decision {
            let reaches = self.candidates.iter().any(|volume| volumes::reaches(volume, &node.labels));
            return if reaches { Ok(Decision::Volume(name.clone())) } else { Err(NO_VOLUME) };
        }
        let selected = match &self.decision {
            Some(Decision::Node(name)) => Some(name.as_str()),
            _ => annotation(&self.claim.metadata, SELECTED_NODE),
        };
        if let Some(selected) = selected {
            return if selected == node.name { self.provision(node) } else { Err(NO_VOLUME) };
        }
        let is_near = |volume: &&Arc<PersistentVolume>| volumes::reaches(volume, &node.labels);
        let fits = |volume: &&Arc<PersistentVolume>| {
            volumes::best(&self.claim, std::slice::from_ref(*volume), false).is_some()
        };
        let free = self.candidates.iter().filter(|volume| !taken.contains(refs::name(&***volume)));
        let reserved = free.clone().find(|volume| volumes::is_bound_to(volume, &self.claim) && fits(volume));
        if reserved.is_some_and(|volume| !is_near(&volume)) {
            return Err(NO_VOLUME);
        }
        // Unlike the PersistentVolume controller, the scheduler does not prefer fewer access modes.
        let smallest = free.filter(is_near).filter(fits).min_by_key(|volume| volumes::capacity(volume));
        match reserved.or(smallest) {
            Some(volume) => Ok(Decision::Volume(refs::name(&**volume).to_owned())),
            None => self.provision(node),
        }
    }

    /// Decides to provision a volume for the node, if the class and the capacity allow it.
    fn provision(&self, node: &Node) -> Result<Decision, &'static str> {
        let is_dynamic = !matches!(self.class.provisioner.as_str(), "" | NO_PROVISIONER);
        if !is_dynamic || !allows(&self.class, node) {
            return Err(NO_VOLUME);
        }
        if self.room.is_some() && self.pools(node).next().is_none() {
            return Err(NO_ROOM);
        }
        Ok(Decision::Node(node.name.clone()))
    }

    /// Iterates over the pools that have room for the claim and are accessible from the node.
    fn pools<'a>(&'a self, node: &'a Node) -> impl Iterator<Item = &'a Arc<CSIStorageCapacity>> {
        self.room.iter().flatten().filter(move |pool| {
            let nodes = pool.node_topology.as_ref();
            nodes.is_some_and(|selector| client::labels::matches(selector, Some(&node.labels)))
        })
    }
}

/// Whether the node matches the class's `allowedTopologies`.
fn allows(class: &StorageClass, node: &Node) -> bool {
    let terms = class.allowed_topologies.as_deref().unwrap_or_default();
    let holds = |term: &k8s_openapi::api::core::v1::TopologySelectorTerm| {
        let expressions = term.match_label_expressions.as_deref().unwrap_or_default();
        !expressions.is_empty()
            && expressions
                .iter()
                .all(|wanted| node.labels.get(&wanted.key).is_some_and(|value| wanted.values.contains(value)))
    };
    terms.is_empty() || terms.iter().any(holds)
}

impl Prepared for VolumeBinding {
    fn filter(&self, node: &Node, _cluster: &Cluster) -> Option<Reason> {
        self.decide(node).err()
    }

    fn score(&self, feasible: &[Slot], cluster: &Cluster) -> Option<Vec<i64>> {
        let has_sizes = self.waiting.iter().any(|one| one.room.is_some() || !one.candidates.is_empty());
        has_sizes.then(|| feasible.iter().map(|slot| self.spare_share(&cluster.nodes[*slot])).collect())
    }
}
