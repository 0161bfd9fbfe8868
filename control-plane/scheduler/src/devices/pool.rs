//! A pool: the devices that one driver publishes together, in one or more ResourceSlices.
//!
//! Only slices of the newest generation count, and only when all of them are there. Otherwise a device could be handed out that the
//! driver has withdrawn.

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

/// Names a pool.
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

/// Whether devices may be taken from a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Complete,
    /// The driver has not yet published all slices of the generation.
    Incomplete,
    /// The slices contradict each other.
    Invalid,
}

/// Which nodes reach a device.
#[derive(Clone, Copy, Debug)]
pub(super) enum Reach<'a> {
    Node(&'a str),
    Selected(&'a NodeSelector),
    All,
    Nowhere,
}

impl<'a> Reach<'a> {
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

/// What a selector said of a device, once it was asked.
type Answer = Option<Result<bool, EvaluationError>>;

#[derive(Debug)]
pub(super) struct Pool {
    pub(super) id: PoolId,
    pub(super) state: State,
    /// By name, of all generations.
    slices: BTreeMap<String, Arc<ResourceSlice>>,
    /// The devices of the newest generation: their slice, and their place in it.
    devices: Vec<(Arc<ResourceSlice>, usize)>,
    /// What its devices take from, by set and name.
    pub(super) counters: HashMap<String, HashMap<String, Quantity>>,
    /// Whether a pod may have to wait for one of its devices.
    pub(super) has_binding_conditions: bool,
    /// By expression and device. A pool is made anew whenever a slice changes, so they are never stale.
    answers: RefCell<HashMap<String, Vec<Answer>>>,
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
            answers: RefCell::default(),
        };
        let has_binding_conditions = pool.devices().any(|device| device.binding_conditions.is_some());
        pool.has_binding_conditions = has_binding_conditions;
        if is_complete && !(is_valid && pool.has_valid_devices()) {
            pool.state = State::Invalid;
        }
        pool
    }

    /// Whether names differ, and every counter exists that a device takes from.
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

    /// The node that all its slices name, or empty.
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

    pub(super) fn reach(&self, at: usize) -> Reach<'_> {
        let (spec, device) = (&self.devices[at].0.spec, self.device(at));
        if spec.per_device_node_selection == Some(true) {
            Reach::new(device.node_name.as_deref(), device.node_selector.as_ref(), device.all_nodes)
        } else {
            Reach::new(spec.node_name.as_deref(), spec.node_selector.as_ref(), spec.all_nodes)
        }
    }

    /// Whether a device is one of those that the expression `text`, compiled to `selector`, means.
    pub(super) fn matches(
        &self,
        at: usize,
        text: &str,
        selector: &Selector,
        budget: &mut Budget,
    ) -> Result<bool, EvaluationError> {
        let mut answers = self.answers.borrow_mut();
        if let Some(known) = answers.get(text).and_then(|of_devices| of_devices[at].clone()) {
            return known;
        }
        let answer = selector.matches(&self.view(at), budget);
        if answer != Err(EvaluationError::OutOfBudget) {
            if answers.len() >= SELECTORS_MAX && !answers.contains_key(text) {
                answers.clear();
            }
            answers.entry(text.to_owned()).or_insert_with(|| vec![None; self.devices.len()])[at] =
                Some(answer.clone());
        }
        answer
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

    /// The attribute `domain/name` of a device, which may leave out the domain if that is the driver's.
    pub(super) fn attribute(&self, at: usize, name: &str) -> Option<Attribute<'_>> {
        let attributes = self.device(at).attributes.as_ref()?;
        let short = || attributes.get(name.strip_prefix(self.id.driver.as_str())?.strip_prefix('/')?);
        value(attributes.get(name).or_else(short)?)
    }
}

/// Whether several requests may each have a part of the device.
pub(super) fn is_shareable(device: &Device) -> bool {
    device.allow_multiple_allocations == Some(true)
}

/// Set, name and amount of the counters that a device takes from while it is allocated.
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
