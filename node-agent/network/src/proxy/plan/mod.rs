//! What the kernel should hold for a set of services and endpoints. Pure.

mod ownership;
mod part;
pub(crate) mod service;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
    sync::Arc,
};

use client::{
    ObjectKey,
    protected::Protected,
    remote_nodes::{Reachability, SOURCE_CLUSTER},
};
use ipnet::IpNet;
use k8s_openapi::api::{
    core::v1::{ConfigMap, Node, Service},
    discovery::v1::EndpointSlice,
    networking::v1::ServiceCIDR,
};

pub use self::part::{Changed, Part, Plan};
use self::{
    ownership::{Claims, Ownership},
    service::{Fronts, Port, address_of, fronts},
};
use super::{
    Options,
    affinity::{Affinity, Entry},
    flows::Udp,
    machine::Machine,
};
use crate::{Family, limits};

/// Label of a node that names its zone.
const ZONE: &str = "topology.kubernetes.io/zone";

/// Transport protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
}

impl Protocol {
    /// As nft writes it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        }
    }

    fn api_name(self) -> &'static str {
        match self {
            Self::Tcp => "TCP",
            Self::Udp => "UDP",
            Self::Sctp => "SCTP",
        }
    }

    /// As the API writes it; nothing is TCP.
    pub fn read(text: Option<&str>) -> Option<Self> {
        match text.unwrap_or("TCP") {
            "TCP" => Some(Self::Tcp),
            "UDP" => Some(Self::Udp),
            "SCTP" => Some(Self::Sctp),
            _ => None,
        }
    }
}

/// An address, protocol and port that clients connect to.
pub type Front = (IpAddr, Protocol, u16);
/// A port of the node that clients connect to.
pub type NodeFront = (Protocol, u16);
/// Where a pod listens.
pub type Back = (IpAddr, u16);

/// How a connection finds its endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pick {
    /// Among how many.
    pub count: usize,
    /// Whether a chain of its own first looks for the endpoint that the client had before.
    pub has_affinity: bool,
}

/// What the kernel should hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Desired {
    /// Map `services`.
    pub services: BTreeMap<Front, Pick>,
    /// Map `endpoints`.
    pub endpoints: BTreeMap<(Front, usize), Back>,
    /// Map `node-ports`.
    pub node_ports: BTreeMap<NodeFront, Pick>,
    /// Map `node-endpoints`.
    pub node_endpoints: BTreeMap<(NodeFront, usize), Back>,
    /// Set `keep-source`.
    pub keep_source: BTreeSet<NodeFront>,
    /// Set `dead-node-ports`.
    pub dead_node_ports: BTreeSet<NodeFront>,
    /// Set `hairpin`.
    pub hairpin: BTreeSet<IpAddr>,
    /// Set `keep-source-of`.
    pub keep_source_of: BTreeSet<Front>,
    /// Set `guarded`.
    pub guarded: BTreeSet<Front>,
    /// Set `sources`.
    pub sources: BTreeSet<(Front, IpNet)>,
    /// Set `pool-addresses`.
    pub pool_addresses: BTreeSet<IpAddr>,
    /// Set `pool-ports`.
    pub pool_ports: BTreeSet<Front>,
    /// The ranges of ServiceCIDRs besides the one that the proxy was started with.
    pub added_cidrs: Vec<IpNet>,
    /// The chains of services with session affinity.
    pub affinity: BTreeMap<Entry, Affinity>,
    /// Where connection tracking may lead UDP.
    pub udp: Udp,
}

/// Why Services are not served, or not wholly: the first reason of each.
pub type Faults = BTreeMap<ObjectKey, String>;

#[derive(Clone, Debug)]
struct Endpoint {
    address: IpAddr,
    ready: bool,
    serving_while_terminating: bool,
    local: bool,
    /// It is in another cluster, and its Service prefers near endpoints.
    is_fallback: bool,
    /// What its hints say about this node; none without hints for nodes.
    for_this_node: Option<bool>,
    /// The zones that its hints name.
    for_zones: Vec<String>,
}

#[derive(Clone, Debug)]
struct Slice {
    service: ObjectKey,
    /// The cluster that it is imported from.
    source: Option<String>,
    /// Port by name and protocol.
    ports: HashMap<(String, Protocol), u16>,
    endpoints: Vec<Endpoint>,
}

/// Keeps services and slices in the form the plan needs, so that a change costs what changed.
pub struct Planner {
    options: Options,
    zone: Option<String>,
    added_cidrs: Vec<IpNet>,
    services: BTreeMap<ObjectKey, Fronts>,
    slices: BTreeMap<ObjectKey, Slice>,
    by_service: BTreeMap<ObjectKey, BTreeSet<ObjectKey>>,
    /// The addresses of all nodes.
    nodes: BTreeSet<IpAddr>,
    machine: Machine,
    /// The UDP sockets on ephemeral ports at the previous reading of the machine.
    ephemeral_sockets: Option<BTreeSet<Front>>,
    reachability: Reachability,
    claims: Option<Claims>,
    /// Services that are left out, with what nft said.
    refused: Faults,
    /// Those of them that are to be tried again.
    retries: BTreeSet<ObjectKey>,
}

impl Planner {
    /// With nothing yet.
    pub fn new(options: Options) -> Self {
        Self {
            options,
            zone: None,
            added_cidrs: Vec::new(),
            services: BTreeMap::new(),
            slices: BTreeMap::new(),
            by_service: BTreeMap::new(),
            nodes: BTreeSet::new(),
            machine: Machine::default(),
            ephemeral_sockets: None,
            reachability: Reachability::default(),
            claims: None,
            refused: Faults::new(),
            retries: BTreeSet::new(),
        }
    }

    /// These are all nodes now. True if that changes the plan, which most changes of nodes do not.
    pub fn put_nodes(&mut self, all: &[Arc<Node>]) -> bool {
        let own = all.iter().find(|node| node.metadata.name.as_ref() == Some(&self.options.node_name));
        let zone = own.and_then(|node| node.metadata.labels.as_ref()?.get(ZONE).cloned());
        let addresses = all.iter().filter_map(|node| node.status.as_ref()?.addresses.as_ref()).flatten();
        let nodes = addresses.filter_map(|one| one.address.parse().ok()).collect();
        replace(&mut self.zone, zone)
            | (replace(&mut self.nodes, nodes) && self.services.values().any(Fronts::is_exposed))
    }

    /// The ConfigMap with the table of claims changed. True if it says something else.
    pub fn put_claims(&mut self, map: Option<&Protected<ConfigMap>>) -> bool {
        replace(&mut self.claims, map.and_then(Claims::read))
    }

    /// Whether the plan depends on what [`Planner::put_machine`] is told.
    pub fn needs_machine(&self) -> bool {
        self.services.values().any(|fronts| !fronts.external.is_empty() || !fronts.balanced.is_empty())
    }

    /// The machine was looked at again. True if it has changed.
    pub fn put_machine(&mut self, mut machine: Machine) -> bool {
        // Short-lived client sockets must neither displace a Service nor cause a new plan.
        let ephemeral = machine.take_ephemeral();
        let ports = self.services.values().flat_map(|fronts| &fronts.ports);
        let wanted: BTreeSet<u16> =
            ports.filter(|port| port.protocol == Protocol::Udp).map(|port| port.port).collect();
        let lasting = ephemeral.intersection(self.ephemeral_sockets.as_ref().unwrap_or(&ephemeral));
        machine.sockets.extend(lasting.filter(|(.., port)| wanted.contains(port)).copied());
        self.ephemeral_sockets = Some(ephemeral);
        replace(&mut self.machine, machine)
    }

    /// Nodes of other clusters have stopped or begun to answer.
    pub fn put_reachability(&mut self, reachability: Reachability) {
        self.reachability = reachability;
    }

    /// Leaves a Service out because of what nft said, or takes it back. It is tried once more, and again after each change.
    pub fn refuse(&mut self, key: &ObjectKey, complaint: Option<String>) {
        match complaint {
            Some(why) => self
                .refused
                .insert(key.clone(), format!("it is not served, since nft refuses its rules: {why}")),
            None => self.refused.remove(key),
        };
        self.note_change(key);
    }

    /// Services that are left out and should be tried again.
    pub fn take_retries(&mut self, count_max: usize) -> Vec<ObjectKey> {
        std::iter::from_fn(|| self.retries.pop_first()).take(count_max).collect()
    }

    fn note_change(&mut self, service: &ObjectKey) {
        if self.refused.contains_key(service) {
            self.retries.insert(service.clone());
        }
    }

    /// These are all ServiceCIDRs now. One that is being deleted counts, since services may still have its addresses.
    pub fn put_service_cidrs(&mut self, all: &[Arc<ServiceCIDR>]) {
        let texts = all.iter().filter_map(|cidr| cidr.spec.as_ref()?.cidrs.as_ref()).flatten();
        let mut ranges: Vec<IpNet> = texts.filter_map(|text| text.parse().ok()).collect();
        let Options { service_cidr, .. } = self.options;
        ranges.retain(|range| {
            Family::of(range.addr()) == self.options.family() && !service_cidr.contains(range)
        });
        self.added_cidrs = IpNet::aggregate(&ranges);
    }

    /// A service appeared, changed or went away.
    pub fn put_service(&mut self, key: &ObjectKey, service: Option<&Service>) {
        match service.and_then(|service| fronts(service, self.options.family())) {
            Some(fronts) => {
                self.services.insert(key.clone(), fronts);
            }
            None => {
                self.services.remove(key);
                self.refused.remove(key);
            }
        }
        self.note_change(key);
    }

    /// A slice appeared, changed or went away.
    pub fn put_slice(&mut self, key: &ObjectKey, slice: Option<&EndpointSlice>) {
        if let Some(before) = self.slices.remove(key)
            && let Some(keys) = self.by_service.get_mut(&before.service)
        {
            keys.remove(key);
            if keys.is_empty() {
                self.by_service.remove(&before.service);
            }
            self.note_change(&before.service);
        }
        let Some(slice) = slice.and_then(|slice| self.read(slice)) else { return };
        self.by_service.entry(slice.service.clone()).or_default().insert(key.clone());
        self.note_change(&slice.service);
        self.slices.insert(key.clone(), slice);
    }

    fn read(&self, slice: &EndpointSlice) -> Option<Slice> {
        if slice.address_type != self.options.family().name() {
            return None;
        }
        // As for kube-proxy, the slices of headless Services are for DNS only.
        let labels = slice.metadata.labels.as_ref();
        let labels = labels.filter(|labels| !labels.contains_key("service.kubernetes.io/headless"))?;
        let service = labels.get("kubernetes.io/service-name")?;
        let namespace = slice.metadata.namespace.as_deref().unwrap_or_default();
        let ports = slice.ports.iter().flatten().filter_map(|port| {
            let protocol = Protocol::read(port.protocol.as_deref())?;
            Some(((port.name.clone().unwrap_or_default(), protocol), u16::try_from(port.port?).ok()?))
        });
        let is_fallback = labels.contains_key("multicluster.kontiki.io/fallback");
        let endpoints = slice.endpoints.iter().flatten().flat_map(|endpoint| {
            let conditions = endpoint.conditions.clone().unwrap_or_default();
            let terminating = conditions.terminating.unwrap_or(false);
            let local = endpoint.node_name.as_deref() == Some(self.options.node_name.as_str());
            let hints = endpoint.hints.clone().unwrap_or_default();
            let nodes = hints.for_nodes.filter(|nodes| !nodes.is_empty());
            let for_this_node =
                nodes.map(|nodes| nodes.iter().any(|node| node.name == self.options.node_name));
            let for_zones: Vec<String> =
                hints.for_zones.into_iter().flatten().map(|zone| zone.name).collect();
            endpoint.addresses.iter().filter_map(move |address| {
                Some(Endpoint {
                    address: address_of(address, self.options.family())?,
                    for_this_node,
                    for_zones: for_zones.clone(),
                    ready: conditions.ready.unwrap_or(true),
                    serving_while_terminating: terminating && conditions.serving.unwrap_or(false),
                    local,
                    is_fallback,
                })
            })
        });
        Some(Slice {
            service: ObjectKey::new(namespace, service),
            source: labels.get(SOURCE_CLUSTER).cloned(),
            ports: ports.collect(),
            endpoints: endpoints.collect(),
        })
    }

    fn slices_of(&self, service: &ObjectKey) -> impl Iterator<Item = &Slice> + use<'_> {
        let all = self.by_service.get(service).into_iter().flatten().filter_map(|key| self.slices.get(key));
        all.filter(|slice| slice.source.as_ref().is_none_or(|name| !self.reachability.refused.contains(name)))
    }

    /// The endpoints of a port, each with where it listens.
    fn endpoints(&self, service: &ObjectKey, port: &Port) -> Vec<(&Endpoint, Back)> {
        let mut all = Vec::new();
        for slice in self.slices_of(service) {
            let Some(target) = slice.ports.get(&(port.name.clone(), port.protocol)) else { continue };
            all.extend(slice.endpoints.iter().map(|endpoint| (endpoint, (endpoint.address, *target))));
        }
        all
    }

    /// Who gets new connections: the closest ready endpoints or, when none is ready, those that still serve while they
    /// terminate. Those in other clusters that are unreachable count only when no other is left.
    fn backs(&self, service: &ObjectKey, port: &Port, local_only: bool) -> Vec<Back> {
        let mut usable = self.endpoints(service, port);
        usable.retain(|(endpoint, _)| !local_only || endpoint.local);
        let is_reachable = |endpoint: &Endpoint| !self.reachability.is_unreachable(endpoint.address);
        if usable.iter().any(|(one, _)| (one.ready || one.serving_while_terminating) && is_reachable(one)) {
            usable.retain(|(endpoint, _)| is_reachable(endpoint));
        }
        if usable.iter().any(|(endpoint, _)| endpoint.ready) {
            usable.retain(|(endpoint, _)| endpoint.ready);
            if usable.iter().any(|(endpoint, _)| !endpoint.is_fallback) {
                usable.retain(|(endpoint, _)| !endpoint.is_fallback);
            }
            if !local_only {
                self.follow_hints(&mut usable);
            }
        } else {
            usable.retain(|(endpoint, _)| endpoint.serving_while_terminating);
        }
        usable
            .into_iter()
            .map(|(_, back)| back)
            .collect::<BTreeSet<_>>()
            .into_iter()
            .take(limits::PORT_ENDPOINTS_MAX)
            .collect()
    }

    /// Keeps the endpoints that are meant for this node, or else those for its zone. Hints count only if every endpoint
    /// has them: otherwise they are just being written, and a few endpoints would get everything.
    fn follow_hints(&self, ready: &mut Vec<(&Endpoint, Back)>) {
        let by_node = |endpoint: &Endpoint| endpoint.for_this_node;
        let by_zone = |endpoint: &Endpoint| {
            let zone = self.zone.as_ref().filter(|_| !endpoint.for_zones.is_empty())?;
            Some(endpoint.for_zones.contains(zone))
        };
        for is_for_us in [&by_node as &dyn Fn(&Endpoint) -> Option<bool>, &by_zone] {
            let hints: Option<Vec<bool>> = ready.iter().map(|(endpoint, _)| is_for_us(endpoint)).collect();
            if hints.is_some_and(|hints| hints.contains(&true)) {
                return ready.retain(|(endpoint, _)| is_for_us(endpoint) == Some(true));
            }
        }
    }

    /// A UDP flow stays with its endpoint as long as that serves, also while it terminates.
    fn allow_flows(&self, udp: &mut Udp, service: &ObjectKey, addresses: &[IpAddr], port: &Port) {
        let endpoints = self.endpoints(service, port).into_iter();
        let serving = endpoints.filter(|(endpoint, _)| endpoint.ready || endpoint.serving_while_terminating);
        let serving: BTreeSet<Back> = serving.map(|(_, back)| back).collect();
        udp.services.extend(addresses.iter().map(|address| ((*address, port.port), serving.clone())));
        udp.node_ports.extend(port.node_port.map(|node_port| (node_port, serving)));
    }

    /// Everything the kernel should hold.
    pub fn desired(&self) -> Desired {
        self.plan().0
    }

    /// The same, with what is left out of it.
    pub fn plan(&self) -> (Desired, Faults) {
        let Plan { desired, faults, .. } = self.whole();
        (desired, faults)
    }

    /// The same in a form that [parts](Planner::put) can be put into.
    pub fn whole(&self) -> Plan {
        self.plan_of(self.by_age(self.services.keys()))
    }

    /// The Services that nft has not refused, the oldest first.
    pub fn included(&self) -> Vec<ObjectKey> {
        self.by_age(self.services.keys()).into_iter().map(|(key, _)| key.clone()).collect()
    }

    /// What the kernel should hold if there were only these Services.
    pub fn desired_of(&self, services: &[ObjectKey]) -> Desired {
        self.plan_of(services.iter().filter_map(|key| self.services.get_key_value(key)).collect()).desired
    }

    fn by_age<'a>(&self, keys: impl IntoIterator<Item = &'a ObjectKey>) -> Vec<(&ObjectKey, &Fronts)> {
        let included = keys.into_iter().filter(|key| !self.refused.contains_key(key));
        let mut all: Vec<_> = included.filter_map(|key| self.services.get_key_value(key)).collect();
        all.sort_by_key(|(_, fronts)| fronts.created);
        all
    }

    /// Earlier Services come first, for ports and for the budget of their namespace.
    fn plan_of<'a>(&'a self, services: Vec<(&'a ObjectKey, &'a Fronts)>) -> Plan {
        let pool_addresses = self.services.values().flat_map(|fronts| &fronts.announced);
        let mut desired = Desired {
            added_cidrs: self.added_cidrs.clone(),
            // A pool that includes the address of a node must not close that node.
            pool_addresses: pool_addresses.filter(|address| !self.nodes.contains(address)).copied().collect(),
            ..Desired::default()
        };
        let (mut ownership, mut faults) = (Ownership::new(self), self.refused.clone());
        let mut spent: HashMap<&str, usize> = HashMap::new();
        for (key, fronts) in services {
            let mut fault = |why: String| _ = faults.entry(key.clone()).or_insert(why);
            let Some(outer) = self.afford(key, fronts, spent.entry(&key.namespace).or_default(), &mut fault)
            else {
                continue;
            };
            for port in &fronts.ports {
                let outside = self.backs(key, port, fronts.local_outside);
                let mut owned = outer.clone();
                owned.retain(|address| {
                    let taken = ownership.take(key, *address, port, &outside);
                    taken.map_err(|why| why.map(&mut fault)) == Ok(true)
                });
                self.add_port(&mut desired, (key, fronts), port, &owned, &outside);
            }
        }
        Plan {
            desired,
            faults,
            spent: spent.into_iter().map(|(namespace, spent)| (namespace.to_owned(), spent)).collect(),
        }
    }

    /// The addresses besides its cluster IP that the budget lets a Service have, each with whether it is an external IP.
    /// Nothing if it does not even fit without them. `spent` is what its namespace has cost so far.
    fn afford(
        &self,
        key: &ObjectKey,
        fronts: &Fronts,
        spent: &mut usize,
        fault: &mut dyn FnMut(String),
    ) -> Option<Vec<(IpAddr, bool)>> {
        const TOO_LARGE: &str =
            "addresses, ports and endpoints make too many rules for one Service or its namespace";
        let (ports, weight) =
            (fronts.ports.len(), fronts.affinity_seconds.map_or(1, |_| limits::AFFINITY_ELEMENTS));
        let (mut searches, mut per_address) = (0, ports);
        for slice in self.slices_of(key) {
            searches += ports;
            per_address += slice.ports.len().min(ports) * slice.endpoints.len() * weight;
        }
        let has_node_ports = fronts.ports.iter().any(|port| port.node_port.is_some());
        let least = searches + per_address * (fronts.cluster.len() + usize::from(has_node_ports));
        let Some(left) =
            limits::SERVICE_ELEMENTS_MAX.min(limits::NAMESPACE_ELEMENTS_MAX - *spent).checked_sub(least)
        else {
            fault(format!("it is not served: {TOO_LARGE}"));
            return None;
        };
        let balanced = fronts.balanced.iter().map(|address| (*address, false));
        let mut outer: Vec<_> =
            balanced.chain(fronts.external.iter().map(|address| (*address, true))).collect();
        // The addresses of other nodes are missed least: their packets go there, and are translated there.
        let is_elsewhere =
            |address: &IpAddr| self.nodes.contains(address) && !self.machine.addresses.contains(address);
        outer.sort_by_key(|(address, _)| is_elsewhere(address));
        let each = (per_address + ports * fronts.sources.as_ref().map_or(0, Vec::len)).max(1);
        if let Some((address, _)) = outer.get(left / each).filter(|(address, _)| !is_elsewhere(address)) {
            fault(format!("it is not served at {address}: {TOO_LARGE}"));
        }
        outer.truncate(left / each);
        *spent += least + each * outer.len();
        Some(outer)
    }

    /// `outer` are the addresses at which the Service has this port, and `outside` the endpoints for those.
    fn add_port(
        &self,
        desired: &mut Desired,
        (key, fronts): (&ObjectKey, &Fronts),
        port: &Port,
        outer: &[(IpAddr, bool)],
        outside: &[Back],
    ) {
        let inside = self.backs(key, port, fronts.local_inside);
        let has_affinity = fronts.affinity_seconds.is_some();
        let pick = |backs: &[Back]| Pick { count: backs.len(), has_affinity };
        let affinity = |entry: Entry, backs: &[Back]| {
            let timeout_seconds = fronts.affinity_seconds?;
            let service = (*fronts.cluster.first()?, port.protocol, port.port);
            Some((entry, Affinity { service, timeout_seconds, backs: backs.to_vec() }))
        };
        desired.hairpin.extend(inside.iter().chain(outside).map(|(address, _)| *address));
        let front = |address: &IpAddr| (*address, port.protocol, port.port);
        let all = fronts.cluster.iter().map(|address| (front(address), inside.as_slice()));
        for (front, backs) in all.chain(outer.iter().map(|(address, _)| (front(address), outside))) {
            if !backs.is_empty() {
                desired.services.insert(front, pick(backs));
                desired.affinity.extend(affinity(Entry::Address(front), backs));
                desired.endpoints.extend(backs.iter().enumerate().map(|(at, back)| ((front, at), *back)));
            }
        }
        for (address, is_external) in outer {
            let front = front(address);
            if fronts.local_outside {
                desired.keep_source_of.insert(front);
            }
            if desired.pool_addresses.contains(address) {
                desired.pool_ports.insert(front);
            }
            if let Some(sources) = fronts.sources.as_ref().filter(|_| !is_external) {
                desired.guarded.insert(front);
                desired.sources.extend(sources.iter().map(|range| (front, *range)));
            }
        }
        if port.protocol == Protocol::Udp {
            let addresses: Vec<IpAddr> =
                fronts.cluster.iter().chain(outer.iter().map(|(address, _)| address)).copied().collect();
            self.allow_flows(&mut desired.udp, key, &addresses, port);
        }
        let Some(node_port) = port.node_port else { return };
        let front = (port.protocol, node_port);
        if fronts.local_outside {
            desired.keep_source.insert(front);
        }
        if outside.is_empty() {
            desired.dead_node_ports.insert(front);
        } else {
            desired.node_ports.insert(front, pick(outside));
            desired.affinity.extend(affinity(Entry::NodePort(front), outside));
            desired.node_endpoints.extend(outside.iter().enumerate().map(|(at, back)| ((front, at), *back)));
        }
    }
}

/// True if the value is another one now.
fn replace<T: PartialEq>(known: &mut T, new: T) -> bool {
    std::mem::replace(known, new) != *known
}
