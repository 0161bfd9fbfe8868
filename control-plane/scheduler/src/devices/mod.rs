//! Dynamic resource allocation: tracks devices and their usage, and allocates them to claims. No I/O.
//!
//! ```text
//!   ResourceSlices --> pool ---+
//!   DeviceClasses --+          +--> allocator (one node; backtracking) --> allocation (what is written to the claim)
//!   ResourceClaims -+> request +
//! ```
//!
//! A device counts as used as soon as its pod is assigned a node. The allocation is *assumed* until it
//! appears in the claim.

pub(crate) mod allocation;
pub(crate) mod allocator;
mod capacity;
pub(crate) mod extended;
mod pool;
pub(crate) mod request;
mod totals;

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use client::{ObjectKey, refs};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceClass, DeviceTaintRule, ResourceClaim, ResourceSlice,
};

use self::{
    capacity::Amounts,
    extended::{ExtendedClaim, Providers},
    pool::{Pool, PoolId},
    request::Selectors,
};

/// A scheduled pod's claim and its existing or pending allocation.
#[derive(Clone, Debug)]
pub struct Reservation {
    pub(crate) key: ObjectKey,
    pub(crate) uid: String,
    pub(crate) allocation: Arc<AllocationResult>,
    /// Whether the claim already had the allocation. If it loses it, the devices must be chosen again.
    pub(crate) was_allocated: bool,
    /// The claim from the latest API response, which may be newer than the cache.
    pub(crate) latest: Option<Arc<ResourceClaim>>,
    /// Set for the pod's extended resource claim. An empty `uid` means that it has not been created yet.
    pub(crate) extended: Option<Arc<ExtendedClaim>>,
}

impl Reservation {
    /// Reserves `claim` with `allocation`, which must match the claim's existing allocation, if any.
    pub fn new(claim: &ResourceClaim, allocation: Arc<AllocationResult>) -> Self {
        Self {
            key: ObjectKey::of(&claim.metadata),
            uid: refs::uid(claim).to_owned(),
            allocation,
            was_allocated: allocation::of(claim).is_some(),
            latest: None,
            extended: None,
        }
    }
}

/// The usage of a device, excluding allocations with admin access.
#[derive(Debug, Default)]
struct Usage {
    /// Number of exclusive allocations.
    whole: usize,
    /// Number of shared allocations.
    shares: usize,
    /// Capacity consumed by the shared allocations.
    consumed: Amounts,
}

/// Devices, their classes, and the claims on them.
#[derive(Debug, Default)]
pub struct Devices {
    classes: HashMap<String, Arc<DeviceClass>>,
    claims: HashMap<ObjectKey, Arc<ResourceClaim>>,
    /// Maps ResourceSlice names to pools, because a deletion event carries only the name.
    slices: HashMap<String, PoolId>,
    pools: HashMap<PoolId, Pool>,
    /// Node-local pools, by node name. All other pools are under the empty key.
    pools_of: HashMap<String, BTreeSet<PoolId>>,
    /// Allocations being written, with the number of pods that depend on each.
    assumed: HashMap<ObjectKey, (Arc<AllocationResult>, usize)>,
    /// The allocations included in `usage`.
    counted: HashMap<ObjectKey, Arc<AllocationResult>>,
    usage: HashMap<PoolId, HashMap<String, Usage>>,
    selectors: Selectors,
    /// Rules that add device taints on top of those in the slices.
    pub(crate) taint_rules: Vec<Arc<DeviceTaintRule>>,
    /// Claims being released. Their allocations must not be used in the meantime.
    pub(crate) releasing: HashSet<ObjectKey>,
    /// How long an allocation may take to meet its binding conditions. `None` means no limit.
    pub(crate) binding_timeout: Option<Duration>,
}

impl Devices {
    /// Adds or updates a DeviceClass, or removes it if `class` is `None`.
    pub(crate) fn put_class(&mut self, name: &str, class: Option<Arc<DeviceClass>>) {
        match class {
            Some(class) => drop(self.classes.insert(name.to_owned(), class)),
            None => drop(self.classes.remove(name)),
        }
    }

    /// Returns the DeviceClass that provides each extended resource.
    pub(crate) fn providers(&self) -> Providers {
        extended::providers(self.classes.iter().map(|(name, class)| (name, &**class)))
    }

    /// Adds or updates a ResourceSlice, or removes it if `slice` is `None`.
    pub(crate) fn put_slice(&mut self, name: &str, slice: Option<Arc<ResourceSlice>>) {
        if let Some(id) = self.slices.remove(name) {
            self.rebuild(&id, name, None);
        }
        if let Some(slice) = slice {
            let id = PoolId { driver: slice.spec.driver.clone(), name: slice.spec.pool.name.clone() };
            self.rebuild(&id, name, Some(slice));
            self.slices.insert(name.to_owned(), id);
        }
    }

    fn rebuild(&mut self, id: &PoolId, name: &str, slice: Option<Arc<ResourceSlice>>) {
        let old = self.pools.remove(id);
        if let Some(old) = &old
            && let Some(neighbours) = self.pools_of.get_mut(old.node())
        {
            neighbours.remove(id);
            if neighbours.is_empty() {
                self.pools_of.remove(old.node());
            }
        }
        let mut slices = old.map(Pool::into_slices).unwrap_or_default();
        slices.remove(name);
        slices.extend(slice.map(|slice| (name.to_owned(), slice)));
        if !slices.is_empty() {
            let pool = Pool::new(id.clone(), slices);
            self.pools_of.entry(pool.node().to_owned()).or_default().insert(id.clone());
            self.pools.insert(id.clone(), pool);
        }
    }

    /// Adds, updates or removes a claim, ignoring outdated versions. Returns whether devices were freed.
    pub(crate) fn put_claim(&mut self, key: &ObjectKey, claim: Option<Arc<ResourceClaim>>) -> bool {
        match claim {
            Some(claim) => {
                let revision = refs::revision(&claim.metadata);
                if self.claims.get(key).is_some_and(|known| refs::revision(&known.metadata) > revision) {
                    return false;
                }
                self.claims.insert(key.clone(), claim);
            }
            None => drop(self.claims.remove(key)),
        }
        self.recount(key)
    }

    /// Updates a claim from a write response, unless it has since been deleted.
    pub(crate) fn refresh(&mut self, claim: &Arc<ResourceClaim>) -> bool {
        let key = ObjectKey::of(&claim.metadata);
        let is_known = self.claims.get(&key).is_some_and(|known| known.metadata.uid == claim.metadata.uid);
        is_known && self.put_claim(&key, Some(Arc::clone(claim)))
    }

    /// Whether the claim is being released. Its allocation must not be used in the meantime.
    pub fn is_releasing(&self, key: &ObjectKey) -> bool {
        self.releasing.contains(key)
    }

    /// A ResourceClaim, at least as new as the scheduler's last write to it.
    pub fn claim(&self, key: &ObjectKey) -> Option<&Arc<ResourceClaim>> {
        self.claims.get(key)
    }

    /// Returns a ResourceClaim's allocation, including one that the scheduler has chosen but not yet written.
    pub fn allocation(&self, key: &ObjectKey) -> Option<&Arc<AllocationResult>> {
        self.counted.get(key)
    }

    /// Returns the number of pods whose reservation of the claim is still being written.
    pub fn pending_reservations(&self, key: &ObjectKey) -> usize {
        self.assumed.get(key).map_or(0, |(_, pods)| *pods)
    }

    /// Counts the reserved devices as in use until [`Devices::settle`] is called.
    pub(crate) fn assume(&mut self, reservations: &[Reservation]) {
        for Reservation { key, allocation, .. } in reservations {
            self.assumed.entry(key.clone()).or_insert_with(|| (Arc::clone(allocation), 0)).1 += 1;
            self.recount(key);
        }
    }

    /// Drops the assumed allocations after their writes succeed or fail. Returns whether devices were freed.
    pub(crate) fn settle(&mut self, reservations: &[Reservation]) -> bool {
        let mut is_freed = false;
        for Reservation { key, latest, .. } in reservations {
            is_freed |= latest.as_ref().is_some_and(|claim| self.refresh(claim));
            match self.assumed.get_mut(key) {
                Some((_, pods @ 2..)) => *pods -= 1,
                Some(_) | None => drop(self.assumed.remove(key)),
            }
            is_freed |= self.recount(key);
        }
        is_freed
    }

    /// Recomputes the device usage of one claim. Returns whether an allocation was released.
    fn recount(&mut self, key: &ObjectKey) -> bool {
        let written = self.claims.get(key).and_then(|claim| allocation::of(claim));
        let now = written.or_else(|| self.assumed.get(key).map(|(allocation, _)| &**allocation));
        let before = self.counted.get(key).map(|allocation| &**allocation);
        let is_same = match (before, now) {
            (Some(before), Some(now)) => allocation::is_same(before, now),
            (before, now) => before.is_none() && now.is_none(),
        };
        if is_same {
            return false;
        }
        let now = now.cloned().map(Arc::new);
        let before = self.counted.remove(key);
        if let Some(before) = &before {
            self.count(before, false);
        }
        if let Some(now) = now {
            self.count(&now, true);
            self.counted.insert(key.clone(), now);
        }
        before.is_some()
    }

    fn count(&mut self, allocation: &AllocationResult, is_added: bool) {
        for result in
            allocation::results(allocation).iter().filter(|result| result.admin_access != Some(true))
        {
            let id = PoolId { driver: result.driver.clone(), name: result.pool.clone() };
            let pool = self.usage.entry(id.clone()).or_default();
            let usage = pool.entry(result.device.clone()).or_default();
            let count = if result.share_id.is_some() { &mut usage.shares } else { &mut usage.whole };
            *count = if is_added { *count + 1 } else { count.saturating_sub(1) };
            for (name, written) in result.consumed_capacity.iter().flatten() {
                let (sum, amount) =
                    (usage.consumed.entry(name.clone()).or_default(), capacity::read(written));
                *sum = if is_added { sum.plus(amount) } else { sum.minus(amount) };
            }
            if usage.whole + usage.shares == 0 {
                pool.remove(&result.device);
            }
            if pool.is_empty() {
                self.usage.remove(&id);
            }
        }
    }
}
