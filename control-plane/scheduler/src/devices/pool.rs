//! A pool: the devices that one driver publishes together, in one or more ResourceSlices.
//!
//! Only slices of the newest generation are used, and only once all are present. Otherwise, a device that the
//! driver has withdrawn could be allocated.

use std::{
    cell::RefCell,
    collections::{BTreeMap, HashMap, HashSet},
    fmt,
    sync::Arc,
};

use api::quantity::Quantity;
use expressions::{
    Budget, EvaluationError,
    devices::{self, Attribute, Selector},
};
use k8s_openapi::api::{
    core::v1::NodeSelector,
    resource::v1::{Device, DeviceAttribute, ResourceSlice},
};

use super::capacity;
use crate::{cluster::Node, limits::SELECTORS_MAX};

/// Identifies a pool.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct PoolId {
    pub(super) driver: String,
    pub(super) name: String,
}

impl fmt::Display for PoolId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.driver, self.name)
    }
}

/// Whether a pool can be used for allocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Complete,
    /// The driver has not yet published all slices of the generation.
    Incomplete,
    /// The slices contradict each other.
    Invalid,
}

/// The nodes that can access a device.
#[derive(Clone, Copy, Debug)]
pub(super) enum NodeAccess<'a> {
    Node(&'a str),
    Selected(&'a NodeSelector),
    All,
    Nowhere,
}

impl<'a> NodeAccess<'a> {
    fn new(name: Option<&'a str>, selector: Option<&'a NodeSelector>, all: Option<bool>) -> Self {
        let rest = if all == Some(true) { Self::All } else { Self::Nowhere };
        name.map(Self::Node).or(selector.map(Self::Selected)).unwrap_or(rest)
    }

    pub(super) fn includes(self, node: &Node) -> bool {
        match self {
            Self::Node(name) => name == node.name,
            Self::Selected(selector) => client::nodes::selects(selector, &node.name, &node.labels),
            Self::All => true,
            Self::Nowhere => false,
        }
    }
}

/// A selector's cached result for a device, or `None` if it has not been evaluated.
type CachedMatch = Option<Result<bool, EvaluationError>>;

#[derive(Debug)]
pub(super) struct Pool {
    pub(super) id: PoolId,
    pub(super) state: State,
    /// The pool's ResourceSlices by name, including those of outdated pool generations.
    slices: BTreeMap<String, Arc<ResourceSlice>>,
    /// The devices of the newest generation, as `(slice, index)`.
    devices: Vec<(Arc<ResourceSlice>, usize)>,
    /// Shared counters, by counter set and name.
    pub(super) counters: HashMap<String, HashMap<String, Quantity>>,
    /// Whether any device has binding conditions that a pod must wait for.
    pub(super) has_binding_conditions: bool,
    /// Selector results by expression and device. The pool is rebuilt whenever a slice changes, so they are
    /// never stale.
    match_cache: RefCell<HashMap<String, Vec<CachedMatch>>>,
}

impl Pool {
    pub(super) fn new(id: PoolId, slices: BTreeMap<String, Arc<ResourceSlice>>) -> Self {
        let newest = slices.values().map(|slice| slice.spec.pool.generation).max();
        let current: Vec<_> =
            slices.values().filter(|slice| Some(slice.spec.pool.generation) == newest).collect();
        let (mut devices, mut counters, mut is_valid) = (Vec::new(), HashMap::new(), true);
        for slice in &current {
            devices.extend(
                (0..slice.spec.devices.as_ref().map_or(0, Vec::len)).map(|at| (Arc::clone(slice), at)),
            );
            for set in slice.spec.shared_counters.iter().flatten() {
                let amounts =
                    set.counters.iter().map(|(name, one)| (name.clone(), capacity::read(&one.value)));
                is_valid &= counters.insert(set.name.clone(), amounts.collect()).is_none();
            }
        }
        let is_complete = current
            .iter()
            .all(|slice| usize::try_from(slice.spec.pool.resource_slice_count) == Ok(current.len()));
        let state = if is_complete { State::Complete } else { State::Incomplete };
        let mut pool = Self {
            id,
            state,
            slices,
            devices,
            counters,
            has_binding_conditions: false,
            match_cache: RefCell::default(),
        };
        let has_binding_conditions = pool.devices().any(|device| device.binding_conditions.is_some());
        pool.has_binding_conditions = has_binding_conditions;
        if is_complete && !(is_valid && pool.has_valid_devices()) {
            pool.state = State::Invalid;
        }
        pool
    }

    /// Whether device names are unique and all referenced counters exist.
    fn has_valid_devices(&self) -> bool {
        let mut names = HashSet::new();
        self.devices().all(|device| {
            names.insert(&device.name)
                && counters_of(device)
                    .all(|(set, name, _)| self.counters.get(set).is_some_and(|set| set.contains_key(name)))
        })
    }

    pub(super) fn into_slices(self) -> BTreeMap<String, Arc<ResourceSlice>> {
        self.slices
    }

    /// Returns the node name if all of the pool's ResourceSlices name the same node, or else an empty string.
    pub(super) fn node(&self) -> &str {
        let mut names = self.slices.values().map(|slice| slice.spec.node_name.as_deref().unwrap_or(""));
        let first = names.next().unwrap_or("");
        if names.all(|name| name == first) { first } else { "" }
    }

    pub(super) fn len(&self) -> usize {
        self.devices.len()
    }

    pub(super) fn devices(&self) -> impl Iterator<Item = &Device> {
        (0..self.devices.len()).map(|at| self.device(at))
    }

    pub(super) fn device(&self, at: usize) -> &Device {
        let (slice, at) = &self.devices[at];
        &slice.spec.devices.as_deref().unwrap_or_default()[*at]
    }

    pub(super) fn reach(&self, at: usize) -> NodeAccess<'_> {
        let (spec, device) = (&self.devices[at].0.spec, self.device(at));
        if spec.per_device_node_selection == Some(true) {
            NodeAccess::new(device.node_name.as_deref(), device.node_selector.as_ref(), device.all_nodes)
        } else {
            NodeAccess::new(spec.node_name.as_deref(), spec.node_selector.as_ref(), spec.all_nodes)
        }
    }

    /// Whether the pool is incomplete, and its published slices suggest that it will have devices for `node`.
    pub(super) fn is_expected_on(&self, node: &Node) -> bool {
        if self.state != State::Incomplete {
            return false;
        }
        let specs = || self.slices.values().map(|slice| &slice.spec);
        let newest = specs().map(|spec| spec.pool.generation).max();
        specs().filter(|spec| Some(spec.pool.generation) == newest).any(|spec| {
            let access =
                NodeAccess::new(spec.node_name.as_deref(), spec.node_selector.as_ref(), spec.all_nodes);
            access.includes(node)
                || spec.per_device_node_selection == Some(true) && spec.shared_counters.is_some()
        })
    }

    /// Evaluates `selector` for a device, caching the result under its source `text`.
    pub(super) fn matches(
        &self,
        at: usize,
        text: &str,
        selector: &Selector,
        budget: &mut Budget,
    ) -> Result<bool, EvaluationError> {
        let mut match_cache = self.match_cache.borrow_mut();
        if let Some(known) = match_cache.get(text).and_then(|of_devices| of_devices[at].clone()) {
            return known;
        }
        let result = selector.matches(&self.view(at), budget);
        if result != Err(EvaluationError::OutOfBudget) {
            if match_cache.len() >= SELECTORS_MAX && !match_cache.contains_key(text) {
                match_cache.clear();
            }
            match_cache.entry(text.to_owned()).or_insert_with(|| vec![None; self.devices.len()])[at] =
                Some(result.clone());
        }
        result
    }

    fn view(&self, at: usize) -> devices::Device<'_> {
        let device = self.device(at);
        let (attributes, capacities) = (device.attributes.iter().flatten(), device.capacity.iter().flatten());
        devices::Device {
            driver: &self.id.driver,
            allows_multiple_allocations: is_shareable(device),
            attributes: attributes
                .filter_map(|(name, written)| Some((name.as_str(), value(written)?)))
                .collect(),
            capacity: capacities.map(|(name, one)| (name.as_str(), capacity::read(&one.value))).collect(),
        }
    }

    /// Looks up the attribute `domain/name`. A device may omit the domain if it is the driver's.
    pub(super) fn attribute(&self, at: usize, name: &str) -> Option<Attribute<'_>> {
        let attributes = self.device(at).attributes.as_ref()?;
        let short = || attributes.get(name.strip_prefix(self.id.driver.as_str())?.strip_prefix('/')?);
        value(attributes.get(name).or_else(short)?)
    }
}

/// Whether the device allows multiple allocations.
pub(super) fn is_shareable(device: &Device) -> bool {
    device.allow_multiple_allocations == Some(true)
}

/// Returns the counters that an allocated device consumes, as `(set, name, amount)`.
pub(super) fn counters_of(device: &Device) -> impl Iterator<Item = (&str, &str, Quantity)> {
    device.consumes_counters.iter().flatten().flat_map(|set| {
        set.counters
            .iter()
            .map(|(name, one)| (set.counter_set.as_str(), name.as_str(), capacity::read(&one.value)))
    })
}

fn value(written: &DeviceAttribute) -> Option<Attribute<'_>> {
    let plain = written.bool.map(Attribute::Bool).or(written.int.map(Attribute::Int));
    plain
        .or(written.string.as_deref().map(Attribute::String))
        .or(written.version.as_deref().map(Attribute::Version))
}
