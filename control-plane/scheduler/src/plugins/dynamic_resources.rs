//! DynamicResources: selects nodes that can access or allocate the devices of a pod's ResourceClaims.
//!
//! This is the most expensive filter, so it runs last. Pods are not preempted for devices.

use std::sync::Arc;

use client::{ObjectKey, refs};
use expressions::Budget;
use k8s_openapi::api::resource::v1::{AllocationResult, ResourceClaim};

use super::Reason;
use crate::{
    cluster::{Cluster, Node, Slot},
    devices::{
        Devices, Reservation, allocation,
        allocator::{self, Failure, MatchBudget},
        extended::ExtendedClaim,
        request::{CycleError, Requests},
    },
    framework::{ClaimReservations, LastFilter, Local, View},
    limits::{SEARCH_STEPS_MAX, SEARCH_STEPS_MIN, SELECTOR_COST_MAX},
    pod::{DeviceClaim, Pod, Requirements},
};

/// The plugin's name in kube-scheduler's configuration.
pub const NAME: &str = "DynamicResources";
/// Maximum consumers per claim, as enforced by API validation.
const CONSUMERS_MAX: usize = 256;

/// Whether the pod is waiting for the controller to create a claim. The wait is brief, so it is not reported.
pub(crate) fn awaits_claims(pod: &Pod, devices: &Devices) -> bool {
    pod.device_claims.iter().any(|claim| match claim {
        DeviceClaim::Awaited => true,
        DeviceClaim::Generated(name) => devices.claim(&ObjectKey::new(&pod.namespace, name)).is_none(),
        DeviceClaim::Named(_) => false,
    })
}

pub(super) fn prepare_last<'a>(
    pod: &'a Pod,
    cluster: &'a Cluster,
) -> Result<Option<Box<dyn LastFilter + 'a>>, CycleError> {
    if pod.device_claims.is_empty() && pod.extended_claim.is_none() && !cluster.provides_to(pod) {
        return Ok(None);
    }
    Ok(Some(Box::new(DynamicResources::prepare(pod, &cluster.devices)?)))
}

pub(super) fn reserve(pod: &Pod, view: &View<'_>, claims: &mut ClaimReservations) -> bool {
    if pod.device_claims.is_empty() && !view.cluster().provides_to(pod) {
        return true;
    }
    let plugin = DynamicResources::prepare(pod, &view.cluster().devices).ok();
    let Some(devices) = plugin.and_then(|plugin| plugin.decide(view.node())) else { return false };
    claims.devices.extend(devices);
    true
}

/// Returns how much `plugin`'s score of each node changes if devices count as the extended resources that
/// their classes provide. `scored` names the resources that the plugin scores. Allocations do not change a
/// node's generation, so this part cannot be cached with the local score.
pub(super) fn score_change<'a>(
    plugin: &dyn Local,
    scored: impl Iterator<Item = &'a String>,
    pod: &Requirements,
    feasible: &[Slot],
    cluster: &Cluster,
) -> Option<Vec<i64>> {
    let requested: Vec<&String> = scored.filter(|name| pod.requests.extended.contains_key(*name)).collect();
    if requested.is_empty() {
        return None;
    }
    let mut budget = Budget::new(SELECTOR_COST_MAX);
    let mut change = |node: &Node| {
        let mut with_devices = None;
        for &name in &requested {
            let Some(class) = node.provider_of(name) else { continue };
            let (used, all) = cluster.devices.totals(class, node, &mut budget)?;
            let copy = with_devices.get_or_insert_with(|| Node {
                allocatable: node.allocatable.clone(),
                requested: node.requested.clone(),
                scored: node.scored.clone(),
                ..Node::default()
            });
            copy.allocatable.extended.insert(name.clone(), all);
            copy.requested.extended.insert(name.clone(), used);
            copy.scored.extended.insert(name.clone(), used);
        }
        Some(plugin.score(pod, &with_devices?)? - plugin.score(pod, node)?)
    };
    Some(feasible.iter().map(|slot| change(&cluster.nodes[*slot]).unwrap_or(0)).collect())
}

/// The DynamicResources filter state for one pod's ResourceClaims.
pub(crate) struct DynamicResources<'a> {
    pod: &'a Pod,
    devices: &'a Devices,
    allocated: Vec<(&'a Arc<ResourceClaim>, &'a Arc<AllocationResult>)>,
    unallocated: Vec<&'a ResourceClaim>,
    requests: Requests<'a>,
    budget: MatchBudget,
    /// A releasable claim whose allocation ruled out a node.
    stranded: Option<ObjectKey>,
}

impl<'a> DynamicResources<'a> {
    pub(crate) fn prepare(pod: &'a Pod, devices: &'a Devices) -> Result<Self, CycleError> {
        let (mut allocated, mut unallocated, mut seen) = (Vec::new(), Vec::new(), Vec::new());
        for wanted in pod.device_claims.iter() {
            let claim = find(pod, wanted, devices).map_err(CycleError::Unschedulable)?;
            let key = ObjectKey::of(&claim.metadata);
            // A pod may name one claim twice.
            if seen.contains(&key) {
                continue;
            }
            match devices.allocation(&key) {
                Some(allocation) => allocated.push((claim, allocation)),
                None => unallocated.push(&**claim),
            }
            seen.push(key);
        }
        let requests = Requests::read(unallocated.clone(), devices)?;
        Ok(Self {
            pod,
            devices,
            allocated,
            unallocated,
            requests,
            budget: MatchBudget::default(),
            stranded: None,
        })
    }

    /// Returns a copy of this state that also includes the pod's extended resource claim, which an earlier
    /// scheduling attempt may already have created. The remaining device matching budget is transferred to
    /// the copy.
    fn with<'b>(&mut self, extended: &'b ExtendedClaim) -> Result<DynamicResources<'b>, CycleError>
    where
        'a: 'b,
    {
        let (mut allocated, mut unallocated): (Vec<_>, Vec<&'b ResourceClaim>) =
            (self.allocated.clone(), self.unallocated.clone());
        let (devices, key) = (self.devices, ObjectKey::of(&extended.claim.metadata));
        if devices.claim(&key).is_some() {
            let claim = find(self.pod, &DeviceClaim::Generated(key.name.clone()), devices);
            let claim = claim.map_err(CycleError::Unschedulable)?;
            match devices.allocation(&key) {
                Some(allocation) => allocated.push((claim, allocation)),
                None => unallocated.push(&**claim),
            }
        } else {
            unallocated.push(&extended.claim);
        }
        let requests = Requests::read(unallocated.clone(), devices)?;
        let (budget, stranded) = (std::mem::take(&mut self.budget), self.stranded.take());
        Ok(DynamicResources { pod: self.pod, devices, allocated, unallocated, requests, budget, stranded })
    }

    fn filter_claims(
        &mut self,
        node: &Node,
        nodes: usize,
    ) -> Result<Result<Option<i64>, Reason>, CycleError> {
        let is_elsewhere = |allocation: &AllocationResult| {
            let nodes = allocation.node_selector.as_ref();
            nodes.is_some_and(|selector| !client::nodes::selects(selector, &node.name, &node.labels))
        };
        let unusable: Vec<_> = self
            .allocated
            .iter()
            .filter(|(claim, allocation)| is_elsewhere(allocation) || self.has_failed(claim))
            .collect();
        if !unusable.is_empty() {
            let given_up = unusable.iter().find(|(claim, _)| self.can_release(claim));
            let given_up = given_up.map(|(claim, _)| ObjectKey::of(&claim.metadata));
            self.stranded = self.stranded.take().or(given_up);
            return Ok(Err(Reason::unresolvable("resourceclaim not available on the node")));
        }
        let steps = (SEARCH_STEPS_MAX / nodes.max(1)).max(SEARCH_STEPS_MIN);
        match allocator::allocate(&self.requests, node, self.devices, steps, &mut self.budget) {
            Ok(choices) => {
                // Existing allocations add the same to every node, which narrows the normalized differences.
                let existing =
                    self.allocated.iter().map(|(claim, kept)| allocation::score_existing(claim, kept));
                Ok(Ok(allocation::score(&self.requests, &choices).map(|new| new + existing.sum::<i64>())))
            }
            Err(Failure::Unfit(why)) => Ok(Err(Reason::unresolvable(why))),
            Err(Failure::Error(why)) => Err(CycleError::Error(why)),
        }
    }

    /// Whether a claim's devices report a binding failure, or did not become ready in time.
    fn has_failed(&self, claim: &ResourceClaim) -> bool {
        match allocation::is_ready(claim) {
            Ok(true) => false,
            Ok(false) => {
                self.devices.binding_timeout.is_some_and(|timeout| allocation::is_older_than(claim, timeout))
            }
            Err(_) => true,
        }
    }

    /// Whether releasing would change the claim, by removing the pod's reservation or deallocating unused
    /// devices.
    fn can_release(&self, claim: &ResourceClaim) -> bool {
        let consumers = allocation::consumers(claim);
        self.devices.pending_reservations(&ObjectKey::of(&claim.metadata)) == 0
            && (consumers.is_empty() && allocation::is_protected(claim)
                || consumers.iter().any(|one| one.uid == self.pod.uid))
    }

    /// Returns the reservations to write for this node, or `None` if the pod does not fit.
    pub(crate) fn decide(mut self, node: &Node) -> Option<Vec<Reservation>> {
        let Some(extended) = ExtendedClaim::of(self.pod, node) else { return self.decide_claims(node) };
        let mut reservations = self.with(&extended).ok()?.decide_claims(node)?;
        let key = ObjectKey::of(&extended.claim.metadata);
        reservations.iter_mut().find(|one| one.key == key)?.extended = Some(Arc::new(extended));
        Some(reservations)
    }

    fn decide_claims(mut self, node: &Node) -> Option<Vec<Reservation>> {
        let choices =
            allocator::allocate(&self.requests, node, self.devices, SEARCH_STEPS_MAX, &mut self.budget)
                .ok()?;
        let allocated =
            allocation::build(&self.requests, &choices, &node.name, &|| uuid::Uuid::new_v4().to_string());
        let kept = self.allocated.iter().map(|(claim, allocation)| (&***claim, Arc::clone(allocation)));
        let all = kept.chain(self.unallocated.iter().copied().zip(allocated.into_iter().map(Arc::new)));
        Some(all.map(|(claim, allocation)| Reservation::new(claim, allocation)).collect())
    }
}

impl LastFilter for DynamicResources<'_> {
    /// Returns the node's raw score or its rejection reason. `nodes` is the total number of candidate nodes.
    /// The outer error aborts the scheduling cycle.
    fn filter(&mut self, node: &Node, nodes: usize) -> Result<Result<Option<i64>, Reason>, CycleError> {
        match ExtendedClaim::of(self.pod, node) {
            None if self.pod.extended_claim.is_some() => {
                let key =
                    self.pod.extended_claim.as_ref().map(|name| ObjectKey::new(&self.pod.namespace, name));
                self.stranded = self.stranded.take().or(key);
                Ok(Err(Reason::unresolvable("resourceclaim not available on the node")))
            }
            None => self.filter_claims(node, nodes),
            Some(extended) => {
                let mut with_it = self.with(&extended)?;
                let result = with_it.filter_claims(node, nodes);
                (self.budget, self.stranded) = (with_it.budget, with_it.stranded);
                result
            }
        }
    }

    fn stranded_claim(&mut self) -> Option<ObjectKey> {
        self.stranded.take()
    }
}

/// Looks up one of the pod's claims. Fails if the pod cannot currently use it.
fn find<'a>(pod: &Pod, wanted: &DeviceClaim, devices: &'a Devices) -> Result<&'a Arc<ResourceClaim>, String> {
    let Some(name) = wanted.name() else {
        return Err(format!("pod {:?}: ResourceClaim not created yet", pod.key()));
    };
    let key = ObjectKey::new(&pod.namespace, name);
    let claim =
        devices.claim(&key).ok_or_else(|| format!("could not find ResourceClaim {:?}", key.to_string()))?;
    if refs::is_terminating(&**claim) {
        return Err(format!("resourceclaim {name:?} is being deleted"));
    }
    if matches!(wanted, DeviceClaim::Generated(_)) && !refs::is_controlled_by(&claim.metadata, &pod.uid) {
        return Err(format!("ResourceClaim {key} was not created for Pod {} (Pod is not owner)", pod.key()));
    }
    if devices.is_releasing(&key) {
        return Err(format!("resource claim {key} is in the process of being deallocated"));
    }
    let consumers = allocation::consumers(claim);
    if consumers.len() + devices.pending_reservations(&key) >= CONSUMERS_MAX
        && consumers.iter().all(|one| one.uid != pod.uid)
    {
        return Err("resourceclaim in use".to_owned());
    }
    Ok(claim)
}
