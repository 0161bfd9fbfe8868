//! What the kernel should hold for a set of services and endpoints. Pure.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
};

use client::ObjectKey;
use ipnet::IpNet;
use k8s_openapi::api::{
    core::v1::{Service, ServicePort, ServiceSpec},
    discovery::v1::EndpointSlice,
};

use super::{
    Options,
    affinity::{Affinity, Entry},
    flows::Udp,
};
use crate::Family;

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
    /// The chains of services with session affinity.
    pub affinity: BTreeMap<Entry, Affinity>,
    /// Where connection tracking may lead UDP.
    pub udp: Udp,
}

/// A service port with everything that can be known without its endpoints.
#[derive(Clone, Debug)]
struct Port {
    name: String,
    protocol: Protocol,
    port: u16,
    node_port: Option<u16>,
}

#[derive(Clone, Debug)]
struct Fronts {
    /// For pods.
    cluster: Vec<IpAddr>,
    /// For others: external addresses and those of load balancers.
    external: Vec<IpAddr>,
    balanced: Vec<IpAddr>,
    /// Who may use the balancers' addresses; everybody when there is no list.
    sources: Option<Vec<IpNet>>,
    ports: Vec<Port>,
    /// For how long a client keeps its endpoint, in a service with session affinity.
    affinity_seconds: Option<u32>,
    local_outside: bool,
    local_inside: bool,
}

#[derive(Clone, Debug)]
struct Endpoint {
    address: IpAddr,
    ready: bool,
    serving_while_terminating: bool,
    local: bool,
    /// What its hints say about this node; none without hints for nodes.
    for_this_node: Option<bool>,
    /// The zones that its hints name.
    for_zones: Vec<String>,
}

#[derive(Clone, Debug)]
struct Slice {
    service: ObjectKey,
    /// Port by name and protocol.
    ports: HashMap<(String, Protocol), u16>,
    endpoints: Vec<Endpoint>,
}

/// Keeps services and slices in the form the plan needs, so that a change costs what changed.
pub struct Planner {
    options: Options,
    zone: Option<String>,
    services: BTreeMap<ObjectKey, Fronts>,
    slices: BTreeMap<ObjectKey, Slice>,
    by_service: BTreeMap<ObjectKey, BTreeSet<ObjectKey>>,
}

impl Planner {
    /// With nothing yet.
    pub fn new(options: Options) -> Self {
        Self {
            options,
            zone: None,
            services: BTreeMap::new(),
            slices: BTreeMap::new(),
            by_service: BTreeMap::new(),
        }
    }

    /// The zone of this node changed.
    pub fn put_zone(&mut self, zone: Option<String>) {
        self.zone = zone;
    }

    /// A service appeared, changed or went away.
    pub fn put_service(&mut self, key: &ObjectKey, service: Option<&Service>) {
        match service.and_then(|service| fronts(service, self.options.family())) {
            Some(fronts) => {
                self.services.insert(key.clone(), fronts);
            }
            None => {
                self.services.remove(key);
            }
        }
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
        }
        let Some(slice) = slice.and_then(|slice| self.read(slice)) else { return };
        self.by_service.entry(slice.service.clone()).or_default().insert(key.clone());
        self.slices.insert(key.clone(), slice);
    }

    fn read(&self, slice: &EndpointSlice) -> Option<Slice> {
        if slice.address_type != self.options.family().name() {
            return None;
        }
        let labels = slice.metadata.labels.as_ref()?;
        let service = labels.get("kubernetes.io/service-name")?;
        let namespace = slice.metadata.namespace.as_deref().unwrap_or_default();
        let ports = slice.ports.iter().flatten().filter_map(|port| {
            let protocol = Protocol::read(port.protocol.as_deref())?;
            Some(((port.name.clone().unwrap_or_default(), protocol), u16::try_from(port.port?).ok()?))
        });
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
                })
            })
        });
        Some(Slice {
            service: ObjectKey::new(namespace, service),
            ports: ports.collect(),
            endpoints: endpoints.collect(),
        })
    }

    /// The endpoints of a port, each with where it listens.
    fn endpoints(&self, service: &ObjectKey, port: &Port) -> Vec<(&Endpoint, Back)> {
        let mut all = Vec::new();
        for slice in self.by_service.get(service).into_iter().flatten().filter_map(|key| self.slices.get(key))
        {
            let Some(target) = slice.ports.get(&(port.name.clone(), port.protocol)) else { continue };
            all.extend(slice.endpoints.iter().map(|endpoint| (endpoint, (endpoint.address, *target))));
        }
        all
    }

    /// Who gets new connections: the closest ready endpoints or, when none is ready, those that still serve while they
    /// terminate.
    fn backs(&self, service: &ObjectKey, port: &Port, local_only: bool) -> Vec<Back> {
        let mut usable = self.endpoints(service, port);
        usable.retain(|(endpoint, _)| !local_only || endpoint.local);
        if usable.iter().any(|(endpoint, _)| endpoint.ready) {
            usable.retain(|(endpoint, _)| endpoint.ready);
            if !local_only {
                self.follow_hints(&mut usable);
            }
        } else {
            usable.retain(|(endpoint, _)| endpoint.serving_while_terminating);
        }
        usable.into_iter().map(|(_, back)| back).collect::<BTreeSet<_>>().into_iter().collect()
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
    fn allow_flows(&self, udp: &mut Udp, service: &ObjectKey, fronts: &Fronts, port: &Port) {
        let endpoints = self.endpoints(service, port).into_iter();
        let serving = endpoints.filter(|(endpoint, _)| endpoint.ready || endpoint.serving_while_terminating);
        let serving: BTreeSet<Back> = serving.map(|(_, back)| back).collect();
        let addresses = fronts.cluster.iter().chain(&fronts.external).chain(&fronts.balanced);
        udp.services.extend(addresses.map(|address| ((*address, port.port), serving.clone())));
        udp.node_ports.extend(port.node_port.map(|node_port| (node_port, serving)));
    }

    /// Everything the kernel should hold.
    pub fn desired(&self) -> Desired {
        let mut desired = Desired::default();
        for (key, fronts) in &self.services {
            for port in &fronts.ports {
                let inside = self.backs(key, port, fronts.local_inside);
                let outside = self.backs(key, port, fronts.local_outside);
                let has_affinity = fronts.affinity_seconds.is_some();
                let pick = |backs: &[Back]| Pick { count: backs.len(), has_affinity };
                let affinity = |entry: Entry, backs: &[Back]| {
                    let timeout_seconds = fronts.affinity_seconds?;
                    let service = (*fronts.cluster.first()?, port.protocol, port.port);
                    Some((entry, Affinity { service, timeout_seconds, backs: backs.to_vec() }))
                };
                desired.hairpin.extend(inside.iter().chain(&outside).map(|(address, _)| *address));
                let front = |address: &IpAddr| (*address, port.protocol, port.port);
                let for_others = || fronts.external.iter().chain(&fronts.balanced).map(front);
                let all = fronts.cluster.iter().map(front).map(|front| (front, &inside));
                for (front, backs) in all.chain(for_others().map(|front| (front, &outside))) {
                    if !backs.is_empty() {
                        desired.services.insert(front, pick(backs));
                        desired.affinity.extend(affinity(Entry::Address(front), backs));
                        let numbered = backs.iter().enumerate();
                        desired.endpoints.extend(numbered.map(|(at, back)| ((front, at), *back)));
                    }
                }
                if fronts.local_outside {
                    desired.keep_source_of.extend(for_others());
                }
                for front in fronts.balanced.iter().map(front).filter(|_| fronts.sources.is_some()) {
                    desired.guarded.insert(front);
                    desired.sources.extend(fronts.sources.iter().flatten().map(|range| (front, *range)));
                }
                if port.protocol == Protocol::Udp {
                    self.allow_flows(&mut desired.udp, key, fronts, port);
                }
                let Some(node_port) = port.node_port else { continue };
                let front = (port.protocol, node_port);
                if fronts.local_outside {
                    desired.keep_source.insert(front);
                }
                if outside.is_empty() {
                    desired.dead_node_ports.insert(front);
                } else {
                    desired.node_ports.insert(front, pick(&outside));
                    desired.affinity.extend(affinity(Entry::NodePort(front), &outside));
                    desired
                        .node_endpoints
                        .extend(outside.iter().enumerate().map(|(at, back)| ((front, at), *back)));
                }
            }
        }
        desired
    }
}

/// The timeout of session affinity where a service names none: three hours, as the API's default.
const AFFINITY_SECONDS_DEFAULT: u32 = 10_800;

fn affinity_seconds(spec: &ServiceSpec) -> Option<u32> {
    let config = spec.session_affinity_config.as_ref().and_then(|config| config.client_ip.as_ref());
    let seconds = config.and_then(|config| u32::try_from(config.timeout_seconds?).ok());
    (spec.session_affinity.as_deref() == Some("ClientIP"))
        .then(|| seconds.filter(|seconds| *seconds > 0).unwrap_or(AFFINITY_SECONDS_DEFAULT))
}

fn address_of(text: &str, family: Family) -> Option<IpAddr> {
    text.parse().ok().filter(|address| Family::of(*address) == family)
}

/// What clients connect to in a family; `None` for services that need no proxy (headless, external names) or have
/// another one.
fn fronts(service: &Service, family: Family) -> Option<Fronts> {
    let spec = service.spec.as_ref()?;
    let labels = service.metadata.labels.as_ref();
    let has_other_proxy =
        labels.is_some_and(|all| all.contains_key("service.kubernetes.io/service-proxy-name"));
    if has_other_proxy || spec.type_.as_deref() == Some("ExternalName") {
        return None;
    }
    let cluster: Vec<IpAddr> = match &spec.cluster_ips {
        Some(ips) => ips.iter().filter_map(|ip| address_of(ip, family)).collect(),
        None => spec.cluster_ip.iter().filter_map(|ip| address_of(ip, family)).collect(),
    };
    if cluster.is_empty() {
        return None;
    }
    let ranges = spec.load_balancer_source_ranges.iter().flatten();
    let ranges: Vec<IpNet> = ranges.filter_map(|range| range.trim().parse().ok()).collect();
    let is_guarded = !ranges.is_empty();
    let ranges: Vec<IpNet> = ranges.into_iter().filter(|range| Family::of(range.addr()) == family).collect();
    let external = spec.external_ips.iter().flatten().filter_map(|ip| address_of(ip, family));
    let status = service.status.as_ref().and_then(|s| s.load_balancer.as_ref());
    let balanced = status
        .into_iter()
        .flat_map(|lb| lb.ingress.iter().flatten())
        // Such a balancer may end TLS or add a header, so pods have to go through it too.
        .filter(|i| i.ip_mode.as_deref() != Some("Proxy"))
        .filter_map(|i| address_of(i.ip.as_ref()?, family));
    let is = |policy: &Option<String>| policy.as_deref() == Some("Local");
    Some(Fronts {
        cluster,
        external: external.collect(),
        balanced: balanced.collect(),
        // What overlaps is one range in the kernel's set.
        sources: (is_guarded && ranges.iter().all(|range| range.prefix_len() > 0))
            .then(|| IpNet::aggregate(&ranges)),
        ports: spec.ports.iter().flatten().filter_map(port).collect(),
        affinity_seconds: affinity_seconds(spec),
        local_outside: is(&spec.external_traffic_policy),
        local_inside: is(&spec.internal_traffic_policy),
    })
}

fn port(port: &ServicePort) -> Option<Port> {
    Some(Port {
        name: port.name.clone().unwrap_or_default(),
        protocol: Protocol::read(port.protocol.as_deref())?,
        port: u16::try_from(port.port).ok()?,
        node_port: port.node_port.and_then(|port| u16::try_from(port).ok()).filter(|port| *port != 0),
    })
}
