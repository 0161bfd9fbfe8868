//! Allocates devices on one node for all of a pod's requests, using depth-first search with backtracking.
//!
//! Like kube-scheduler, it tries requests and alternatives in order, and devices by driver, pool and slice.
//! The first solution is therefore the one that users and drivers expect.

use std::collections::HashMap;

use api::quantity::Quantity;
use expressions::{Budget, EvaluationError};
use k8s_openapi::api::resource::v1::Device;

use super::{
    Devices, Usage,
    capacity::{self, Amounts},
    pool::{Pool, PoolId, State, counters_of, is_shareable},
    request::{Alternative, Requests},
};
use crate::{
    cluster::Node,
    limits::{CLAIM_DEVICES_MAX, DEVICE_CHECKS_MAX, SEARCH_DEPTH_MAX, SELECTOR_COST_MAX},
};

/// An allocation failure on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// This node does not fit, but another may.
    Unfit(&'static str),
    /// An error that prevents scheduling on any node.
    Error(String),
}

const TIMED_OUT: Failure = Failure::Unfit("timed out trying to allocate devices");

/// Amounts by counter set and counter name.
type Counters<'a> = HashMap<(&'a str, &'a str), Quantity>;

/// A pod's budget for device matching, shared across all nodes.
pub(crate) struct MatchBudget {
    cost: Budget,
    checks: usize,
}

impl Default for MatchBudget {
    fn default() -> Self {
        Self { cost: Budget::new(SELECTOR_COST_MAX), checks: DEVICE_CHECKS_MAX }
    }
}

/// A candidate device that matches one alternative of a device request.
#[derive(Clone)]
pub(super) struct Offer<'a> {
    pub(super) pool: &'a Pool,
    /// The device's index in the pool.
    pub(super) at: usize,
    usage: Option<&'a Usage>,
    /// Whether the device request tolerates the device's taints.
    is_tolerated: bool,
    /// The capacity that the device request would consume, if the device is shared.
    pub(super) consumed: Amounts,
}

impl<'a> Offer<'a> {
    pub(super) fn device(&self) -> &'a Device {
        self.pool.device(self.at)
    }

    fn is(&self, other: &Self) -> bool {
        std::ptr::eq(self.pool, other.pool) && self.at == other.at
    }

    /// Whether another claim holds the device exclusively.
    fn is_taken(&self) -> bool {
        self.usage.is_some_and(|usage| usage.whole > 0 || !is_shareable(self.device()))
    }

    /// Whether a shared device has capacity for this offer, besides its allocations and the `pending` ones.
    fn has_capacity<'p>(&self, pending: impl Iterator<Item = &'p Amounts> + Clone) -> bool {
        self.device().capacity.iter().flatten().all(|(name, all)| {
            let amount = |share: &Amounts| share.get(name).copied();
            let own = [amount(&self.consumed), self.usage.and_then(|usage| amount(&usage.consumed))];
            sum(pending.clone().map(amount).chain(own).flatten()) <= capacity::read(&all.value)
        })
    }
}

/// The candidate devices for a device request, or for one of its `firstAvailable` alternatives.
struct Offers<'a> {
    all: Vec<Offer<'a>>,
    /// The error that stopped the search for matching devices, if any. It is reported only if the devices
    /// found before it cannot satisfy the request.
    error: Option<Failure>,
}

/// A device allocated to a request.
#[derive(Clone)]
pub(crate) struct Choice<'a> {
    pub(super) request: usize,
    pub(super) alternative: usize,
    pub(super) offer: Offer<'a>,
}

/// Allocates devices for all requests. `budget` limits the work of finding the devices that match each
/// request, and `steps` limits the backtracking search that follows.
pub(crate) fn allocate<'a>(
    requests: &Requests<'_>,
    node: &Node,
    devices: &'a Devices,
    steps: usize,
    budget: &mut MatchBudget,
) -> Result<Vec<Choice<'a>>, Failure> {
    let pools = pools_of(node, devices);
    let mut offers = Vec::with_capacity(requests.requests.len());
    for request in &requests.requests {
        let origin = || format!("{}, request {}", requests.describe(request.claim), request.name);
        let of = |alternative| offers_for(alternative, &pools, node, devices, budget, &origin);
        offers.push(request.alternatives.iter().map(of).collect::<Vec<_>>());
    }
    let spent = pools.iter().filter(|pool| !pool.counters.is_empty());
    let spent = spent.map(|pool| (&pool.id, spent_counters(pool, devices))).collect();
    let mut search = Search { requests, offers: &offers, spent, chosen: Vec::new(), steps };
    search.check_sizes()?;
    if search.serve(0)? {
        let owned = |chosen: &TentativeChoice<'_, 'a>| Choice {
            request: chosen.request,
            alternative: chosen.alternative,
            offer: chosen.offer.clone(),
        };
        return Ok(search.chosen.iter().map(owned).collect());
    }
    let is_invalid = pools.iter().any(|pool| pool.state == State::Invalid);
    Err(Failure::Unfit(if is_invalid {
        "invalid resource pools were encountered"
    } else {
        "cannot allocate all claims"
    }))
}

/// Sums the counters that a pool's allocated devices consume.
fn spent_counters<'a>(pool: &'a Pool, devices: &Devices) -> Counters<'a> {
    let mut spent = Counters::new();
    let Some(allocated) = devices.usage.get(&pool.id) else { return spent };
    let in_use = pool.devices().filter(|device| allocated.contains_key(&device.name));
    for (set, name, amount) in in_use.flat_map(counters_of) {
        let total = spent.entry((set, name)).or_default();
        *total = total.plus(amount);
    }
    spent
}

/// Returns the pools accessible from a node. Those without binding conditions there come first.
pub(super) fn pools_of<'a>(node: &Node, devices: &'a Devices) -> Vec<&'a Pool> {
    let listed =
        |name: &str| devices.pools_of.get(name).into_iter().flatten().filter_map(|id| devices.pools.get(id));
    let reaches =
        |pool: &&Pool| pool.is_expected_on(node) || (0..pool.len()).any(|at| pool.reach(at).includes(node));
    let mut pools: Vec<&Pool> = listed(&node.name).chain(listed("").filter(reaches)).collect();
    let waits = |pool: &Pool| {
        let is_waiting = |at| pool.device(at).binding_conditions.is_some() && pool.reach(at).includes(node);
        pool.has_binding_conditions && (0..pool.len()).any(is_waiting)
    };
    pools.sort_by_cached_key(|pool: &&'a Pool| (waits(pool), &pool.id));
    pools
}

fn offers_for<'a>(
    wanted: &Alternative<'_>,
    pools: &[&'a Pool],
    node: &Node,
    devices: &'a Devices,
    budget: &mut MatchBudget,
    origin: &dyn Fn() -> String,
) -> Offers<'a> {
    let mut all = Vec::new();
    for pool in pools.iter().copied() {
        match (pool.state, wanted.count) {
            (State::Complete, _) => {}
            (State::Incomplete | State::Invalid, Some(_)) => continue,
            (state, None) => {
                let state = if state == State::Invalid { "invalid" } else { "being updated" };
                let why = format!(
                    "{}: asks for all devices, but resource pool {} is currently {state}",
                    origin(),
                    pool.id
                );
                return Offers { all, error: Some(Failure::Error(why)) };
            }
        }
        // Looking up a cached result hashes the selector's text, so a long selector counts as several checks
        // against the pod's device matching budget.
        let checks: usize = wanted.selectors.iter().map(|(_, text, _)| 1 + text.len() / 128).sum();
        let Some(left) = budget.checks.checked_sub(pool.len() * (1 + checks)) else {
            return Offers { all, error: Some(TIMED_OUT) };
        };
        budget.checks = left;
        let usage = devices.usage.get(&pool.id);
        for (at, device) in pool.devices().enumerate().filter(|(at, _)| pool.reach(*at).includes(node)) {
            let usage = usage.and_then(|of_pool| of_pool.get(&device.name));
            let is_tolerated = wanted.tolerates(devices, &pool.id, device);
            let mut offer = Offer { pool, at, usage, is_tolerated, consumed: Amounts::new() };
            // In allocation mode `All`, keep unavailable devices in the list, so that the request fails
            // later.
            let is_closed = offer.is_taken() && !wanted.has_admin_access || !is_tolerated;
            if is_closed && wanted.count.is_some() {
                continue;
            }
            match is_selected(wanted, pool, at, budget) {
                Ok(true) => {}
                Ok(false) => continue,
                Err(error) => return Offers { all, error: Some(error) },
            }
            if is_shareable(device) || !wanted.capacity.is_empty() {
                let Some(consumed) = capacity::consumption(device, &wanted.capacity) else { continue };
                offer.consumed = if is_shareable(device) { consumed } else { Amounts::new() };
            }
            // A shared device without enough capacity left does not match, so `All` does not include it.
            if wanted.has_admin_access || !is_shareable(device) || offer.has_capacity(std::iter::empty()) {
                all.push(offer);
            }
        }
    }
    Offers { all, error: None }
}

fn is_selected(
    wanted: &Alternative<'_>,
    pool: &Pool,
    at: usize,
    budget: &mut MatchBudget,
) -> Result<bool, Failure> {
    for (origin, text, selector) in &wanted.selectors {
        match pool.matches(at, text, selector, &mut budget.cost) {
            Ok(true) => {}
            Ok(false) => return Ok(false),
            Err(EvaluationError::OutOfBudget) => {
                return Err(Failure::Error(format!("{origin}: timed out trying to allocate devices")));
            }
            Err(why) => return Err(Failure::Error(format!("{origin}: CEL runtime error: {why}"))),
        }
    }
    Ok(true)
}

/// A tentative [`Choice`].
#[derive(Clone, Copy)]
struct TentativeChoice<'s, 'a> {
    request: usize,
    alternative: usize,
    offer: &'s Offer<'a>,
}

/// The search state. All constraints are derived from `chosen`, so backtracking is a `pop`.
struct Search<'s, 'a> {
    requests: &'s Requests<'s>,
    /// The candidate devices, indexed by device request and then by `firstAvailable` alternative.
    offers: &'s [Vec<Offers<'a>>],
    /// The counters that other claims consume, for each pool that has any.
    spent: HashMap<&'a PoolId, Counters<'a>>,
    chosen: Vec<TentativeChoice<'s, 'a>>,
    steps: usize,
}

impl<'s, 'a> Search<'s, 'a> {
    fn count(&self, request: usize, alternative: usize) -> usize {
        let requested = self.requests.requests[request].alternatives[alternative].count;
        requested.unwrap_or(self.offers[request][alternative].all.len())
    }

    /// Rejects claims that exceed the size limit for every choice of alternatives.
    fn check_sizes(&self) -> Result<(), Failure> {
        let mut sizes = vec![0_usize; self.requests.claims.len()];
        for (at, request) in self.requests.requests.iter().enumerate() {
            let fewest = (0..request.alternatives.len()).map(|one| self.count(at, one)).min().unwrap_or(0);
            sizes[request.claim] = sizes[request.claim].saturating_add(fewest);
        }
        match sizes.iter().enumerate().find(|(_, size)| **size > CLAIM_DEVICES_MAX) {
            Some((claim, size)) => Err(Failure::Error(format!(
                "{}: number of requested devices {size} exceeds the claim limit of {CLAIM_DEVICES_MAX}",
                self.requests.describe(claim)
            ))),
            None => Ok(()),
        }
    }

    /// Allocates this request and all following ones.
    fn serve(&mut self, request: usize) -> Result<bool, Failure> {
        let Some(requested) = self.requests.requests.get(request) else { return Ok(true) };
        if request + self.chosen.len() > SEARCH_DEPTH_MAX {
            return Err(Failure::Error(format!(
                "the claims of a pod may have at most {SEARCH_DEPTH_MAX} requests and devices"
            )));
        }
        let in_claim = self.chosen.iter().filter(|chosen| self.claim_of(chosen) == requested.claim).count();
        for (alternative, wanted) in requested.alternatives.iter().enumerate() {
            if let (None, Some(error)) = (wanted.count, &self.offers[request][alternative].error) {
                return Err(error.clone());
            }
            let count = self.count(request, alternative);
            if (1..=CLAIM_DEVICES_MAX - in_claim).contains(&count)
                && self.choose(request, alternative, 0, count)?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Selects `missing` more devices from the candidates starting at index `first`. Order is irrelevant, so
    /// each combination is tried once.
    fn choose(
        &mut self,
        request: usize,
        alternative: usize,
        first: usize,
        missing: usize,
    ) -> Result<bool, Failure> {
        if missing == 0 {
            return self.serve(request + 1);
        }
        let offers: &'s Offers<'a> = &self.offers[request][alternative];
        let last = (offers.all.len() + 1).saturating_sub(missing);
        for (at, offer) in offers.all.iter().enumerate().take(last).skip(first) {
            // Checking shared counters sums over the chosen devices.
            let cost = if offer.pool.counters.is_empty() { 1 } else { 1 + self.chosen.len() };
            self.steps = self.steps.checked_sub(cost).ok_or(TIMED_OUT)?;
            let next = TentativeChoice { request, alternative, offer };
            if self.is_free(&next) && self.meets_constraints(&next) && self.has_counters(&next) {
                self.chosen.push(next);
                if self.choose(request, alternative, at + 1, missing - 1)? {
                    return Ok(true);
                }
                self.chosen.pop();
            }
        }
        offers.error.clone().map_or(Ok(false), Err)
    }

    fn claim_of(&self, chosen: &TentativeChoice<'_, '_>) -> usize {
        self.requests.requests[chosen.request].claim
    }

    fn chosen_alternative(&self, chosen: &TentativeChoice<'_, '_>) -> &'s Alternative<'s> {
        &self.requests.requests[chosen.request].alternatives[chosen.alternative]
    }

    /// Returns the chosen devices that count as in use, which excludes those allocated with admin access.
    fn devices_in_use(&self) -> impl Iterator<Item = &'s Offer<'a>> + Clone {
        self.chosen
            .iter()
            .filter(|chosen| !self.chosen_alternative(chosen).has_admin_access)
            .map(|chosen| chosen.offer)
    }

    fn is_free(&self, next: &TentativeChoice<'s, 'a>) -> bool {
        let (offer, device) = (next.offer, next.offer.device());
        let mut same = self.chosen.iter().filter(|chosen| chosen.offer.is(offer));
        if !offer.is_tolerated {
            return false;
        }
        if self.chosen_alternative(next).has_admin_access {
            return is_shareable(device) || same.all(|chosen| self.claim_of(chosen) != self.claim_of(next));
        }
        if !is_shareable(device) {
            return !offer.is_taken() && same.next().is_none();
        }
        let pending = self.devices_in_use().filter(|other| other.is(offer)).map(|other| &other.consumed);
        !offer.is_taken() && offer.has_capacity(pending)
    }

    fn meets_constraints(&self, next: &TentativeChoice<'s, 'a>) -> bool {
        let claim = self.claim_of(next);
        self.requests.constraints(claim).iter().all(|constraint| {
            let is_bound = |one: &TentativeChoice<'s, 'a>| {
                let request = &self.requests.requests[one.request];
                request.claim == claim && request.is_among(one.alternative, constraint.requests.as_deref())
            };
            let name = constraint
                .match_attribute
                .as_deref()
                .or(constraint.distinct_attribute.as_deref())
                .unwrap_or("");
            let value = |one: &TentativeChoice<'s, 'a>| one.offer.pool.attribute(one.offer.at, name);
            if !is_bound(next) {
                return true;
            }
            let own = value(next);
            let mut others = self.chosen.iter().filter(|one| is_bound(one));
            own.is_some() && others.all(|one| (value(one) == own) == constraint.match_attribute.is_some())
        })
    }

    /// Checks the counters shared by partitions of the same hardware. A device consumes them once, regardless
    /// of how often it is allocated.
    fn has_counters(&self, next: &TentativeChoice<'s, 'a>) -> bool {
        let Offer { pool, usage, .. } = *next.offer;
        let is_counted = || usage.is_some() || self.devices_in_use().any(|other| other.is(next.offer));
        if pool.counters.is_empty() || self.chosen_alternative(next).has_admin_access || is_counted() {
            return true;
        }
        let is_new = |other: &&Offer<'_>| std::ptr::eq(other.pool, pool) && other.usage.is_none();
        let mut chosen: Vec<usize> = self.devices_in_use().filter(is_new).map(|other| other.at).collect();
        chosen.push(next.offer.at);
        chosen.sort_unstable();
        chosen.dedup();
        let taken: Vec<_> = chosen.into_iter().flat_map(|at| counters_of(pool.device(at))).collect();
        counters_of(next.offer.device()).all(|(set, name, _)| {
            let spent = self.spent.get(&pool.id).and_then(|spent| spent.get(&(set, name))).copied();
            let amounts =
                taken.iter().filter(|one| one.0 == set && one.1 == name).map(|one| one.2).chain(spent);
            pool.counters.get(set).and_then(|set| set.get(name)).is_some_and(|all| sum(amounts) <= *all)
        })
    }
}

fn sum(amounts: impl Iterator<Item = Quantity>) -> Quantity {
    amounts.fold(Quantity::default(), Quantity::plus)
}
