//! Computes the desired kernel state for a set of Services and endpoints. Performs no I/O.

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
    service::{Frontends, Port, address_of, fronts},
};
use super::{
    Options,
    affinity::{Affinity, Entry},
    flows::Udp,
    machine::Machine,
};
use crate::{Family, limits};

/// The node label that holds the topology zone.
const ZONE: &str = "topology.kubernetes.io/zone";

/// The index of a frontend's first endpoint for `externalTrafficPolicy: Local`, after its others.
pub const LOCAL_INDEX: usize = limits::PORT_ENDPOINTS_MAX;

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
    /// Returns the protocol name in nft syntax.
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

    /// Parses a Kubernetes protocol name. Defaults to TCP.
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
pub type Frontend = (IpAddr, Protocol, u16);
/// A protocol and node port that clients connect to.
pub type NodeFrontend = (Protocol, u16);
/// The address and port of an endpoint.
pub type Backend = (IpAddr, u16);

/// How an endpoint is selected for a new connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pick {
    /// The number of endpoints. Zero drops the packet, so that a retransmission can still succeed.
    pub count: usize,
    /// Whether a session affinity chain first looks up the client's previous endpoint.
    pub has_affinity: bool,
}

/// The desired contents of the proxy's nftables table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Desired {
    /// Map `services`.
    pub services: BTreeMap<Frontend, Pick>,
    /// Map `endpoints`.
    pub endpoints: BTreeMap<(Frontend, usize), Backend>,
    /// Map `node-ports`.
    pub node_ports: BTreeMap<NodeFrontend, Pick>,
    /// Map `node-endpoints`.
    pub node_endpoints: BTreeMap<(NodeFrontend, usize), Backend>,
    /// Map `local-services`.
    pub local_services: BTreeMap<Frontend, Pick>,
    /// Map `local-node-ports`.
    pub local_node_ports: BTreeMap<NodeFrontend, Pick>,
    /// Set `keep-source`.
    pub keep_source: BTreeSet<NodeFrontend>,
    /// Set `dead-node-ports`.
    pub dead_node_ports: BTreeSet<NodeFrontend>,
    /// Set `hairpin`.
    pub hairpin: BTreeSet<IpAddr>,
    /// Set `dead-services`.
    pub dead_services: BTreeSet<Frontend>,
    /// Set `guarded`.
    pub guarded: BTreeSet<Frontend>,
    /// Set `sources`.
    pub sources: BTreeSet<(Frontend, IpNet)>,
    /// Set `pool-addresses`.
    pub pool_addresses: BTreeSet<IpAddr>,
    /// Set `pool-ports`.
    pub pool_ports: BTreeSet<Frontend>,
    /// ServiceCIDR ranges other than the primary range configured at startup.
    pub added_cidrs: Vec<IpNet>,
    /// The chains of services with session affinity.
    pub affinity: BTreeMap<Entry, Affinity>,
    /// The valid endpoints for UDP conntrack entries.
    pub udp: Udp,
}

/// The first reason why each Service is not served, or only partly served.
pub type Faults = BTreeMap<ObjectKey, String>;

#[derive(Clone, Debug)]
struct Endpoint {
    address: IpAddr,
    ready: bool,
    serving: bool,
    terminating: bool,
    local: bool,
    /// Whether the endpoint is in another cluster and its Service prefers nearby endpoints.
    is_fallback: bool,
    /// Whether the endpoint's node hints include this node; `None` if it has no node hints.
    for_this_node: Option<bool>,
    /// The zones in the endpoint's hints.
    for_zones: Vec<String>,
}

impl Endpoint {
    fn is_draining(&self) -> bool {
        self.serving && self.terminating
    }
}

#[derive(Clone, Debug)]
struct Slice {
    service: ObjectKey,
    /// The source cluster of an imported slice.
    source: Option<String>,
    /// Port by name and protocol.
    ports: HashMap<(String, Protocol), u16>,
    endpoints: Vec<Endpoint>,
}

/// Caches Services and EndpointSlices in preprocessed form, so that planning can be incremental.
pub struct Planner {
    options: Options,
    zone: Option<String>,
    added_cidrs: Vec<IpNet>,
    services: BTreeMap<ObjectKey, Frontends>,
    slices: BTreeMap<ObjectKey, Slice>,
    by_service: BTreeMap<ObjectKey, BTreeSet<ObjectKey>>,
    /// The addresses of all nodes.
    nodes: BTreeSet<IpAddr>,
    machine: Machine,
    /// The UDP sockets on ephemeral ports in the previous host snapshot.
    ephemeral_sockets: Option<BTreeSet<Frontend>>,
    reachability: Reachability,
    claims: Option<Claims>,
    /// Services that nft rejected, with its error message.
    refused: Faults,
    /// The rejected Services that are due for a retry.
    retries: BTreeSet<ObjectKey>,
}

impl Planner {
    /// Creates an empty planner.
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

    /// Replaces the node list. Returns whether that affects the plan, which most node changes do not.
    pub fn put_nodes(&mut self, all: &[Arc<Node>]) -> bool {
        let own = all.iter().find(|node| node.metadata.name.as_ref() == Some(&self.options.node_name));
        let zone = own.and_then(|node| node.metadata.labels.as_ref()?.get(ZONE).cloned());
        let addresses = all.iter().filter_map(|node| node.status.as_ref()?.addresses.as_ref()).flatten();
        let nodes = addresses.filter_map(|one| one.address.parse().ok()).collect();
        replace(&mut self.zone, zone)
            | (replace(&mut self.nodes, nodes) && self.services.values().any(Frontends::is_exposed))
    }

    /// Reads from the traffic claims ConfigMap which Services may use which ports on the node addresses.
    /// Returns whether that changed.
    pub fn put_claims(&mut self, map: Option<&Protected<ConfigMap>>) -> bool {
        replace(&mut self.claims, map.and_then(Claims::read))
    }

    /// Whether the plan depends on the host state passed to [`Planner::put_machine`].
    pub fn needs_machine(&self) -> bool {
        self.services.values().any(|fronts| !fronts.external.is_empty() || !fronts.balanced.is_empty())
    }

    /// Updates the host's known addresses and listening sockets. Returns whether they changed.
    pub fn put_machine(&mut self, mut machine: Machine) -> bool {
        // A short-lived UDP client socket on the host must neither take a port away from a Service nor cause
        // the rules to be recomputed.
        let ephemeral = machine.take_ephemeral();
        let ports = self.services.values().flat_map(|fronts| &fronts.ports);
        let wanted: BTreeSet<u16> =
            ports.filter(|port| port.protocol == Protocol::Udp).map(|port| port.port).collect();
        let lasting = ephemeral.intersection(self.ephemeral_sockets.as_ref().unwrap_or(&ephemeral));
        machine.sockets.extend(lasting.filter(|(.., port)| wanted.contains(port)).copied());
        self.ephemeral_sockets = Some(ephemeral);
        replace(&mut self.machine, machine)
    }

    /// Updates the reachability of other nodes.
    pub fn put_reachability(&mut self, reachability: Reachability) {
        self.reachability = reachability;
    }

    /// Excludes a Service from the plan and records `rejection`, nft's error message, as the reason. Passing
    /// `None` includes the Service again. An excluded Service is retried once, and then after each change.
    pub fn refuse(&mut self, key: &ObjectKey, rejection: Option<String>) {
        match rejection {
            Some(why) => {
                self.refused.insert(key.clone(), format!("not served because nft rejects its rules: {why}"))
            }
            None => self.refused.remove(key),
        };
        self.note_change(key);
    }

    /// Dequeues up to `count_max` excluded Services that are due for a retry.
    pub fn take_retries(&mut self, count_max: usize) -> Vec<ObjectKey> {
        std::iter::from_fn(|| self.retries.pop_first()).take(count_max).collect()
    }

    fn note_change(&mut self, service: &ObjectKey) {
        if self.refused.contains_key(service) {
            self.retries.insert(service.clone());
        }
    }

    /// Replaces the ServiceCIDR list. Terminating ranges are included, because Services may still use their
    /// addresses.
    pub fn put_service_cidrs(&mut self, all: &[Arc<ServiceCIDR>]) {
        let texts = all.iter().filter_map(|cidr| cidr.spec.as_ref()?.cidrs.as_ref()).flatten();
        let mut ranges: Vec<IpNet> = texts.filter_map(|text| text.parse().ok()).collect();
        let Options { service_cidr, .. } = self.options;
        ranges.retain(|range| {
            Family::of(range.addr()) == self.options.family() && !service_cidr.contains(range)
        });
        self.added_cidrs = IpNet::aggregate(&ranges);
    }

    /// Adds, updates or removes a Service.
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

    /// Adds, updates or removes an EndpointSlice.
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
        // As in kube-proxy, ignore the slices of headless Services, which are only for DNS.
        let labels = slice.metadata.labels.as_ref();
        let labels = labels.filter(|labels| !labels.contains_key("service.kubernetes.io/headless"))?;
        let service = labels.get("kubernetes.io/service-name")?;
        let namespace = slice.metadata.namespace.as_deref().unwrap_or_default();
        let ports = slice.ports.iter().flatten().filter_map(|port| {
            let protocol = Protocol::read(port.protocol.as_deref())?;
            let number = u16::try_from(port.port?).ok().filter(|number| *number != 0)?;
            Some(((port.name.clone().unwrap_or_default(), protocol), number))
        });
        let is_fallback = labels.contains_key("multicluster.kontiki.io/fallback");
        let endpoints = slice.endpoints.iter().flatten().filter_map(|endpoint| {
            let conditions = endpoint.conditions.clone().unwrap_or_default();
            let terminating = conditions.terminating.unwrap_or(false);
            let serving = conditions.serving.unwrap_or(true);
            let local = endpoint.node_name.as_deref() == Some(self.options.node_name.as_str());
            let hints = endpoint.hints.clone().unwrap_or_default();
            let nodes = hints.for_nodes.filter(|nodes| !nodes.is_empty());
            let for_this_node =
                nodes.map(|nodes| nodes.iter().any(|node| node.name == self.options.node_name));
            let for_zones: Vec<String> =
                hints.for_zones.into_iter().flatten().map(|zone| zone.name).collect();
            Some(Endpoint {
                // The API gives no meaning to further addresses.
                address: address_of(endpoint.addresses.first()?, self.options.family())?,
                for_this_node,
                for_zones,
                ready: conditions.ready.unwrap_or(true),
                serving,
                terminating,
                local,
                is_fallback,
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

    /// Returns the endpoints of a Service port, each with its target address and port.
    fn endpoints(&self, service: &ObjectKey, port: &Port) -> Vec<(&Endpoint, Backend)> {
        let mut all = Vec::new();
        for slice in self.slices_of(service) {
            let Some(target) = slice.ports.get(&(port.name.clone(), port.protocol)) else { continue };
            all.extend(slice.endpoints.iter().map(|endpoint| (endpoint, (endpoint.address, *target))));
        }
        // A new pod can get the address of a pod that is still listed as terminating.
        if all.iter().any(|(endpoint, _)| endpoint.terminating) {
            let current: BTreeSet<_> =
                all.iter().filter(|(one, _)| !one.terminating).map(|(_, back)| *back).collect();
            all.retain(|(endpoint, back)| !endpoint.terminating || !current.contains(back));
        }
        all
    }

    /// Selects the endpoints for new connections: the closest ready endpoints or, if none is ready, the
    /// terminating endpoints that are still serving. Unreachable endpoints are a last resort.
    fn backends(&self, service: &ObjectKey, port: &Port, local_only: bool) -> Vec<Backend> {
        let mut usable = self.endpoints(service, port);
        usable.retain(|(endpoint, _)| !local_only || endpoint.local);
        let is_reachable = |endpoint: &Endpoint| !self.reachability.is_unreachable(endpoint.address);
        if usable.iter().any(|(one, _)| (one.ready || one.is_draining()) && is_reachable(one)) {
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
            usable.retain(|(endpoint, _)| endpoint.is_draining());
        }
        let distinct: BTreeSet<_> = usable.into_iter().map(|(_, back)| back).collect();
        let count_max = if local_only { limits::LOCAL_ENDPOINTS_MAX } else { limits::PORT_ENDPOINTS_MAX };
        distinct.into_iter().take(count_max).collect()
    }

    /// Keeps the endpoints hinted for this node, or else for its zone. Hints apply only if every endpoint has
    /// them; during a rollout of hints, a few endpoints would otherwise get all traffic.
    fn follow_hints(&self, ready: &mut Vec<(&Endpoint, Backend)>) {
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

    /// Records the valid endpoints for UDP flows. A flow stays with its endpoint while that is serving, even
    /// if terminating.
    fn allow_flows(&self, udp: &mut Udp, service: &ObjectKey, addresses: &[IpAddr], port: &Port) {
        let endpoints = self.endpoints(service, port).into_iter();
        let serving = endpoints.filter(|(endpoint, _)| endpoint.ready || endpoint.serving);
        let serving: BTreeSet<Backend> = serving.map(|(_, back)| back).collect();
        udp.services.extend(addresses.iter().map(|address| ((*address, port.port), serving.clone())));
        udp.node_ports.extend(port.node_port.map(|node_port| (node_port, serving)));
    }

    /// Returns the desired kernel state.
    pub fn desired(&self) -> Desired {
        self.plan().0
    }

    /// Returns the desired kernel state, and the reasons why any Services are not fully served.
    pub fn plan(&self) -> (Desired, Faults) {
        let Plan { desired, faults, .. } = self.whole();
        (desired, faults)
    }

    /// Returns the full plan, to which [incremental updates](Planner::put) can be applied.
    pub fn whole(&self) -> Plan {
        self.plan_of(self.by_age(self.services.keys()))
    }

    /// Returns the Services whose rules nft has not rejected, oldest first.
    pub fn included(&self) -> Vec<ObjectKey> {
        self.by_age(self.services.keys()).into_iter().map(|(key, _)| key.clone()).collect()
    }

    /// Returns the desired kernel state for only these Services.
    pub fn desired_of(&self, services: &[ObjectKey]) -> Desired {
        self.plan_of(services.iter().filter_map(|key| self.services.get_key_value(key)).collect()).desired
    }

    fn by_age<'a>(&self, keys: impl IntoIterator<Item = &'a ObjectKey>) -> Vec<(&ObjectKey, &Frontends)> {
        let included = keys.into_iter().filter(|key| !self.refused.contains_key(key));
        let mut all: Vec<_> = included.filter_map(|key| self.services.get_key_value(key)).collect();
        all.sort_by_key(|(_, fronts)| fronts.created);
        all
    }

    /// Plans the Services in order. Earlier ones win port conflicts, and are the first to count toward their
    /// namespace's limit on nftables elements.
    fn plan_of<'a>(&'a self, services: Vec<(&'a ObjectKey, &'a Frontends)>) -> Plan {
        let pool_addresses = self.services.values().flat_map(|fronts| &fronts.announced);
        let mut desired = Desired {
            added_cidrs: self.added_cidrs.clone(),
            // Exclude node addresses, so that a load balancer address pool that contains a node's address
            // cannot block access to that node.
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
                let outside = self.backends(key, port, fronts.local_outside);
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

    /// Returns the Service's external IPs and load balancer addresses that fit in the element budget, each
    /// with a flag that is true for an external IP. Returns `None` if the Service does not fit even with only
    /// its cluster IP. `spent` is the number of elements that the namespace has used so far.
    fn afford(
        &self,
        key: &ObjectKey,
        fronts: &Frontends,
        spent: &mut usize,
        fault: &mut dyn FnMut(String),
    ) -> Option<Vec<(IpAddr, bool)>> {
        const TOO_LARGE: &str =
            "its addresses, ports and endpoints need too many rules for one Service or its namespace";
        let (ports, weight) =
            (fronts.ports.len(), fronts.affinity_seconds.map_or(1, |_| limits::AFFINITY_ELEMENTS));
        let (mut searches, mut per_address, mut endpoints) = (0, ports, 0);
        for slice in self.slices_of(key) {
            searches += ports;
            endpoints += slice.endpoints.len();
            let local = slice.endpoints.iter().filter(|one| fronts.local_outside && one.local).count();
            per_address += slice.ports.len().min(ports) * (slice.endpoints.len() + local) * weight;
        }
        let has_node_ports = fronts.ports.iter().any(|port| port.node_port.is_some());
        let least = searches + per_address * (fronts.cluster.len() + usize::from(has_node_ports));
        let Some(left) =
            limits::SERVICE_ELEMENTS_MAX.min(limits::NAMESPACE_ELEMENTS_MAX - *spent).checked_sub(least)
        else {
            fault(format!("it is not served: {TOO_LARGE}"));
            return None;
        };
        if endpoints > limits::PORT_ENDPOINTS_MAX {
            fault(format!("each port uses at most {} of its endpoints", limits::PORT_ENDPOINTS_MAX));
        }
        let balanced = fronts.balanced.iter().map(|address| (*address, false));
        let mut outer: Vec<_> =
            balanced.chain(fronts.external.iter().map(|address| (*address, true))).collect();
        // If the Service's addresses would exceed its limit on nftables elements, omit the addresses of other
        // nodes first. Packets for those addresses still reach their nodes and are translated there.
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

    /// Adds the nftables map elements for one Service port. `outer` holds the external addresses on which the
    /// Service owns the port, and `outside` the endpoints for external traffic.
    fn add_port(
        &self,
        desired: &mut Desired,
        (key, fronts): (&ObjectKey, &Frontends),
        port: &Port,
        outer: &[(IpAddr, bool)],
        outside: &[Backend],
    ) {
        // `externalTrafficPolicy: Local` does not apply to clients inside the cluster.
        let anywhere = if fronts.local_outside { self.backends(key, port, false) } else { outside.to_vec() };
        let inside = if fronts.local_inside { self.backends(key, port, true) } else { anywhere.clone() };
        let is_dead = anywhere.is_empty();
        let pick = |affinities: &mut BTreeMap<Entry, Affinity>, entry: Entry, backends: &[Backend]| {
            let timeout = fronts.affinity_seconds.filter(|_| !backends.is_empty());
            if let Some((timeout_seconds, address)) = timeout.zip(fronts.cluster.first()) {
                let service = (*address, port.protocol, port.port);
                affinities.insert(entry, Affinity { service, timeout_seconds, backends: backends.to_vec() });
            }
            Pick { count: backends.len(), has_affinity: timeout.is_some() }
        };
        desired.hairpin.extend(inside.iter().chain(outside).chain(&anywhere).map(|(address, _)| *address));
        let front = |address: &IpAddr| (*address, port.protocol, port.port);
        let all = fronts.cluster.iter().map(|address| (front(address), &inside));
        for (front, backends) in all.chain(outer.iter().map(|(address, _)| (front(address), &anywhere))) {
            if !is_dead {
                desired.services.insert(front, pick(&mut desired.affinity, Entry::Address(front), backends));
                desired.endpoints.extend(numbered(front, 0, backends));
            }
        }
        for (address, is_external) in outer {
            let front = front(address);
            if is_dead {
                // A node refuses connections to its own address.
                desired.dead_services.extend((!self.nodes.contains(address)).then_some(front));
            } else if fronts.local_outside {
                let pick = pick(&mut desired.affinity, Entry::LocalAddress(front), outside);
                desired.local_services.insert(front, pick);
                desired.endpoints.extend(numbered(front, LOCAL_INDEX, outside));
            }
            if desired.pool_addresses.contains(address) {
                desired.pool_ports.insert(front);
            }
            if let Some(sources) = fronts.sources.as_ref().filter(|_| !is_external) {
                desired.guarded.insert(front);
                desired.sources.extend(sources.iter().map(|range| (front, *range)));
                // If this node has the address, its own connections use it as their source.
                let is_allowed = |address: &IpAddr| sources.iter().any(|range| range.contains(address));
                if !is_allowed(address) && self.nodes.intersection(&self.machine.addresses).any(is_allowed) {
                    desired.sources.insert((front, IpNet::from(*address)));
                }
            }
        }
        if port.protocol == Protocol::Udp {
            let addresses: Vec<IpAddr> =
                fronts.cluster.iter().chain(outer.iter().map(|(address, _)| address)).copied().collect();
            self.allow_flows(&mut desired.udp, key, &addresses, port);
        }
        let Some(node_port) = port.node_port else { return };
        let front = (port.protocol, node_port);
        if is_dead {
            desired.dead_node_ports.insert(front);
            return;
        }
        desired.node_ports.insert(front, pick(&mut desired.affinity, Entry::NodePort(front), &anywhere));
        desired.node_endpoints.extend(numbered(front, 0, &anywhere));
        if fronts.local_outside {
            let pick = pick(&mut desired.affinity, Entry::LocalNodePort(front), outside);
            desired.local_node_ports.insert(front, pick);
            desired.node_endpoints.extend(numbered(front, LOCAL_INDEX, outside));
            desired.keep_source.extend((!outside.is_empty()).then_some(front));
        }
    }
}

/// Returns a frontend's elements of an endpoint map, with indexes from `first`.
fn numbered<F: Copy>(
    front: F,
    first: usize,
    backends: &[Backend],
) -> impl Iterator<Item = ((F, usize), Backend)> {
    (first..).zip(backends).map(move |(at, back)| ((front, at), *back))
}

/// Replaces the value and returns whether it changed.
fn replace<T: PartialEq>(known: &mut T, new: T) -> bool {
    std::mem::replace(known, new) != *known
}
