//! Resolves Services to endpoints, and balances requests across them.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
};

use k8s_openapi::api::{
    core::v1::{Service, ServicePort, ServiceSpec},
    discovery::v1::EndpointSlice,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::{Key, behavior::Behavior, key, limits, quota::Quota, tls::BackendTls};

/// The label that names the Service owning an EndpointSlice.
const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// Marks an EndpointSlice imported from a remote cluster as a fallback, for a Service that prefers local
/// endpoints.
const FALLBACK: &str = "multicluster.kontiki.io/fallback";

/// The label that names the cluster from which an EndpointSlice was imported.
const SOURCE_CLUSTER: &str = "multicluster.kubernetes.io/source-cluster";

/// The API group of ServiceImports.
pub(crate) const MULTICLUSTER: &str = "multicluster.x-k8s.io";

/// The source of a backend's addresses. It determines where the proxy may connect, and with which identity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Origin {
    /// Pods in the rule's namespace, or in a namespace that granted access.
    Pods,
    /// Pods in another namespace, which has not granted access.
    ForeignPods,
    /// Arbitrary addresses listed in an EndpointSlice.
    #[default]
    Addresses,
    /// Addresses resolved from an ExternalName Service.
    ExternalName,
    /// Addresses resolved from the host of an `auth-url`.
    AuthenticationUrl,
}

/// The endpoints of one Service port.
#[derive(Debug, Default)]
pub struct Backend {
    /// The endpoint addresses.
    pub pods: Vec<SocketAddr>,
    /// An external hostname and port to use instead of pods. Resolved at request time.
    pub name: Option<(String, u16)>,
    /// The source of the addresses.
    pub origin: Origin,
    /// Whether the Service exists, even if it has no endpoints.
    pub exists: bool,
    /// The name of the port in the Service.
    pub(crate) port_name: String,
    /// Whether the port's `appProtocol` indicates HTTP/2.
    pub(crate) speaks_http2: bool,
    turn: AtomicUsize,
}

impl Backend {
    /// Creates a backend from endpoint addresses.
    pub fn new(pods: Vec<SocketAddr>) -> Self {
        Self { pods, exists: true, ..Self::default() }
    }

    /// Sets the source of the addresses.
    #[must_use]
    pub fn with_origin(self, origin: Origin) -> Self {
        Self { origin, ..self }
    }

    /// Returns the endpoints in the order to try them. The starting point rotates round-robin.
    pub fn tries(&self) -> impl Iterator<Item = SocketAddr> + Clone + '_ {
        let first = match self.pods.len() {
            0 => 0,
            count => self.turn.fetch_add(1, Ordering::Relaxed) % count,
        };
        self.pods[first..].iter().chain(&self.pods[..first]).copied()
    }
}

/// A backend and its connection settings. The default is a nonexistent backend.
#[derive(Clone, Debug, Default)]
pub struct Target {
    /// The backend's endpoints.
    pub backend: Arc<Backend>,
    /// Whether to use HTTP/2.
    pub speaks_http2: bool,
    /// The TLS and verification settings, if the backend uses TLS.
    pub tls: Option<Arc<BackendTls>>,
    /// Overrides the routing rule's request processing settings if the backend has its own filters.
    pub behavior: Option<Arc<Behavior>>,
}

impl From<Arc<Backend>> for Target {
    fn from(backend: Arc<Backend>) -> Self {
        Self { speaks_http2: backend.speaks_http2, backend, tls: None, behavior: None }
    }
}

/// The weighted backends of a rule.
#[derive(Debug, Default)]
pub struct Shares(pub Vec<(u32, Target)>);

impl Shares {
    /// Sends all requests to one backend.
    pub fn one(target: Target) -> Self {
        Self(vec![(1, target)])
    }

    /// Selects a backend by weight, given a random number. Never selects a backend with weight 0.
    pub fn pick(&self, random: u32) -> Option<&Target> {
        let total = self.0.iter().fold(0u32, |sum, (weight, _)| sum.saturating_add(*weight));
        let mut at = scale_to_range(random, total);
        self.0.iter().find_map(|(weight, target)| match at.checked_sub(*weight) {
            Some(left) => {
                at = left;
                None
            }
            None => Some(target),
        })
    }
}

/// A fraction of requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fraction {
    /// The number of requests selected out of every `denominator`.
    pub numerator: u32,
    /// The total that `numerator` is relative to.
    pub denominator: u32,
}

impl Fraction {
    /// Returns whether a request with this random number is selected.
    pub fn includes(self, random: u32) -> bool {
        scale_to_range(random, self.denominator) < self.numerator
    }
}

/// Maps a random `u32` to the range `0..end`.
fn scale_to_range(random: u32, end: u32) -> u32 {
    ((u64::from(random) * u64::from(end)) >> 32) as u32
}

/// A reference to a Service port.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum PortRef {
    /// The port name.
    Name(String),
    /// The port number.
    Number(i32),
}

impl PortRef {
    fn names(&self, port: &ServicePort) -> bool {
        match self {
            Self::Name(name) => port.name.as_ref() == Some(name),
            Self::Number(number) => port.port == *number,
        }
    }
}

impl std::fmt::Display for PortRef {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Name(name) => f.write_str(name),
            Self::Number(number) => number.fmt(f),
        }
    }
}

/// Resolves Service ports to backends. Results are cached and shared by all rules.
pub struct Backends<'a> {
    services: HashMap<Key, &'a Service>,
    slices: HashMap<Key, Vec<&'a EndpointSlice>>,
    known: HashMap<(Key, PortRef, &'static str), Arc<Backend>>,
    /// Copies of the `known` backends for rules in other namespaces.
    foreign: HashMap<(Key, u16), Arc<Backend>>,
    by_cluster_ip: OnceLock<HashMap<IpAddr, &'a Service>>,
    /// The derived Service of each ServiceImport.
    by_import: OnceLock<HashMap<Key, Key>>,
    /// The Services that were looked up.
    read: HashSet<Key>,
    /// The number of addresses of each Service that was resolved.
    sizes: HashMap<Key, usize>,
    endpoints: Quota<{ limits::NAMESPACE_ENDPOINTS_MAX }>,
}

impl<'a> Backends<'a> {
    /// Creates a resolver over all Services and EndpointSlices.
    pub fn new(services: &'a [Arc<Service>], slices: &'a [Arc<EndpointSlice>]) -> Self {
        let mut by_service: HashMap<Key, Vec<&EndpointSlice>> = HashMap::new();
        // FQDN slices have no defined meaning in Kubernetes, and their names are unchecked: `127.0.0.1` is
        // accepted.
        for slice in slices.iter().filter(|slice| slice.address_type != "FQDN") {
            if let Some(service) = service_of(slice) {
                by_service.entry(service).or_default().push(slice);
            }
        }
        let services = services.iter().map(|service| (key(&service.metadata), &**service)).collect();
        let (known, foreign, by_cluster_ip, by_import, read, sizes, endpoints) = Default::default();
        Self {
            services,
            slices: by_service,
            known,
            foreign,
            by_cluster_ip,
            by_import,
            read,
            sizes,
            endpoints,
        }
    }

    /// Whether this Service was looked up while resolving backends, so that the routing plan depends on it.
    pub fn has_read_service(&self, service: &Service) -> bool {
        self.read.contains(&key(&service.metadata))
    }

    /// Whether the routing plan depends on this EndpointSlice.
    pub fn has_read_slice(&self, slice: &EndpointSlice) -> bool {
        service_of(slice).is_some_and(|service| self.read.contains(&service))
    }

    /// Like [`Backends::find`] for TCP, but also supports ExternalName Services.
    pub(crate) fn find_or_follow(&mut self, service: Key, port: PortRef) -> Result<Arc<Backend>, String> {
        let spec = self.services.get(&service).copied().and_then(|found| found.spec.as_ref());
        let Some(spec) = spec.filter(|spec| spec.type_.as_deref() == Some("ExternalName")) else {
            let port = spec.and_then(|spec| by_target_port(spec, &port)).unwrap_or(port);
            return self.find(service, port, "TCP");
        };
        self.read.insert(service.clone());
        // An ExternalName Service need not list its ports.
        let number = match (spec.ports.iter().flatten().find(|one| port.names(one)), &port) {
            (Some(ServicePort { target_port: Some(IntOrString::Int(number @ 1..)), .. }), _)
            | (Some(ServicePort { port: number, .. }), _)
            | (None, PortRef::Number(number)) => u16::try_from(*number).ok(),
            (None, PortRef::Name(_)) => None,
        };
        let number =
            number.ok_or_else(|| format!("Service \"{}/{}\" has no port {port}", service.0, service.1))?;
        let host = spec.external_name.as_deref().unwrap_or_default();
        self.find_by_host(&service.0, host, number).unwrap_or_else(|| {
            let name = Some((host.to_owned(), number));
            Ok(Arc::new(Backend { name, origin: Origin::ExternalName, exists: true, ..Backend::default() }))
        })
    }

    /// Resolves a `host` of the form `NAME.NAMESPACE.svc`, or a cluster IP, to a Service backend for a rule
    /// in namespace `from`. Such hosts are resolved here because nodes do not use cluster DNS. Returns `None`
    /// for other hosts.
    pub(crate) fn find_by_host(
        &mut self,
        from: &str,
        host: &str,
        port: u16,
    ) -> Option<Result<Arc<Backend>, String>> {
        let service: Key = match host.split('.').collect::<Vec<_>>()[..] {
            [name, namespace, "svc", "clusterset", "local", ..] => {
                match self.derived_service(&(namespace.into(), name.into())) {
                    Ok(service) => service,
                    Err(why) => return Some(Err(why)),
                }
            }
            [name, namespace, "svc", ..] => (namespace.into(), name.into()),
            _ => {
                let address: IpAddr = host.trim_matches(['[', ']']).parse().ok()?;
                key(&self.with_cluster_ip(address)?.metadata)
            }
        };
        Some(self.find_for(from, service.clone(), PortRef::Number(port.into()), "TCP").map(|found| {
            if service.0 == from || found.origin != Origin::Pods {
                return found;
            }
            Arc::clone(self.foreign.entry((service, port)).or_insert_with(|| {
                let backend = Backend::new(found.pods.clone()).with_origin(Origin::ForeignPods);
                Arc::new(Backend { speaks_http2: found.speaks_http2, ..backend })
            }))
        }))
    }

    /// Returns a ServiceImport's derived Service, which is the Service that it controls in its namespace.
    pub(crate) fn derived_service(&self, import: &Key) -> Result<Key, String> {
        let index = self.by_import.get_or_init(|| {
            let mut pairs: Vec<(Key, Key)> = Vec::new();
            for (key, service) in &self.services {
                let owners = service.metadata.owner_references.iter().flatten().filter(|owner| {
                    owner.controller == Some(true)
                        && owner.kind == "ServiceImport"
                        && owner.api_version.split('/').next() == Some(MULTICLUSTER)
                });
                pairs.extend(owners.map(|owner| ((key.0.clone(), owner.name.clone()), key.clone())));
            }
            // If a ServiceImport controls several Services, the first by name wins, as in cluster DNS.
            pairs.sort();
            pairs.into_iter().rev().collect()
        });
        index.get(import).cloned().ok_or_else(|| {
            format!("ServiceImport \"{}/{}\" does not exist or is not ready", import.0, import.1)
        })
    }

    fn with_cluster_ip(&self, address: IpAddr) -> Option<&'a Service> {
        let index = self.by_cluster_ip.get_or_init(|| {
            let mut index = HashMap::new();
            for &service in self.services.values() {
                let all = service.spec.iter().flat_map(|spec| spec.cluster_ips.iter().flatten());
                index.extend(all.filter_map(|one| Some((one.parse::<IpAddr>().ok()?, service))));
            }
            index
        });
        index.get(&address).copied()
    }

    /// Resolves a `TCP` or `UDP` Service port. Fails if the Service or port does not exist.
    pub(crate) fn find(
        &mut self,
        service: Key,
        port: PortRef,
        protocol: &'static str,
    ) -> Result<Arc<Backend>, String> {
        self.find_for(&service.0.clone(), service, port, protocol)
    }

    /// Counts the endpoints toward the limit of `from`, so that a namespace cannot use up that of another.
    fn find_for(
        &mut self,
        from: &str,
        service: Key,
        port: PortRef,
        protocol: &'static str,
    ) -> Result<Arc<Backend>, String> {
        let id = (service, port, protocol);
        if let Some(known) = self.known.get(&id) {
            return Ok(Arc::clone(known));
        }
        let (service, wanted, _) = &id;
        self.read.insert(service.clone());
        let rendered = format!("Service \"{}/{}\"", service.0, service.1);
        let found = self.services.get(service).ok_or_else(|| format!("{rendered} does not exist"))?;
        let ports = found.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
        let mut ports = ports.filter(|port| port.protocol.as_deref().unwrap_or("TCP") == protocol);
        let port = ports
            .find(|port| wanted.names(port))
            .ok_or_else(|| format!("{rendered} has no port {wanted}"))?;
        let name = port.name.as_deref().unwrap_or_default();
        let slices = self.slices.get(service).into_iter().flatten();
        let endpoints = slices.clone().flat_map(|slice| slice.endpoints.iter().flatten());
        let size = || endpoints.clone().map(|one| one.addresses.len()).sum();
        if !self.endpoints.spend(from, *self.sizes.entry(service.clone()).or_insert_with(size)) {
            return Err(format!("{rendered}: the backends of the namespace have too many endpoints"));
        }
        let mut references = endpoints.map(|one| &one.target_ref);
        let are_pods = references.all(|to| to.as_ref().is_some_and(|to| to.kind.as_deref() == Some("Pod")));
        let origin = if are_pods { Origin::Pods } else { Origin::Addresses };
        // A hand-written slice often omits its ports or names them differently. An imported slice lists all
        // ports that its cluster exports.
        let is_listed = slices.clone().any(|slice| {
            slice.metadata.labels.iter().any(|all| all.contains_key(SOURCE_CLUSTER))
                || port_named(slice, name).is_some()
        });
        let number_in = |slice: &EndpointSlice| match (slice.ports.as_deref(), &port.target_port) {
            _ if is_listed => port_named(slice, name),
            (Some([only]), _) if name.is_empty() => only.port,
            (_, Some(IntOrString::Int(number))) => Some(*number),
            _ => None,
        };
        let near = slices
            .clone()
            .filter(|slice| slice.metadata.labels.iter().all(|all| !all.contains_key(FALLBACK)));
        let near: BTreeSet<SocketAddr> = near.flat_map(|slice| pods(slice, number_in(slice))).collect();
        let pods = if near.is_empty() {
            slices.flat_map(|slice| pods(slice, number_in(slice))).collect()
        } else {
            near
        };
        let speaks_http2 =
            port.app_protocol.as_deref().is_some_and(|by| by == "kubernetes.io/h2c" || by == "grpc");
        let backend = Backend::new(pods.into_iter().collect());
        let backend = Arc::new(Backend { port_name: name.to_owned(), speaks_http2, origin, ..backend });
        self.known.insert(id, Arc::clone(&backend));
        Ok(backend)
    }
}

/// Returns the TCP port whose target port is `wanted`, unless the Service has the port `wanted` itself.
/// ingress-nginx accepts both, so many Ingresses name the container's port.
fn by_target_port(spec: &ServiceSpec, wanted: &PortRef) -> Option<PortRef> {
    let mut ports =
        spec.ports.iter().flatten().filter(|port| port.protocol.as_deref().unwrap_or("TCP") == "TCP");
    if ports.clone().any(|port| wanted.names(port)) {
        return None;
    }
    let target = Some(match wanted {
        PortRef::Name(name) => IntOrString::String(name.clone()),
        PortRef::Number(number) => IntOrString::Int(*number),
    });
    ports.find(|port| port.target_port == target).map(|port| PortRef::Number(port.port))
}

fn service_of(slice: &EndpointSlice) -> Option<Key> {
    let name = slice.metadata.labels.as_ref()?.get(SERVICE_NAME)?;
    Some((key(&slice.metadata).0, name.clone()))
}

fn port_named(slice: &EndpointSlice, name: &str) -> Option<i32> {
    slice.ports.iter().flatten().find(|one| one.name.as_deref().unwrap_or_default() == name)?.port
}

/// Returns the addresses of a slice's ready endpoints, with this port.
fn pods(slice: &EndpointSlice, port: Option<i32>) -> impl Iterator<Item = SocketAddr> + '_ {
    let port = port.and_then(|port| u16::try_from(port).ok());
    let endpoints = slice.endpoints.iter().flatten();
    let ready =
        endpoints.filter(|endpoint| endpoint.conditions.as_ref().is_none_or(|c| c.ready != Some(false)));
    let addresses = ready.flat_map(|endpoint| &endpoint.addresses).filter_map(|address| address.parse().ok());
    addresses.zip(std::iter::repeat(port)).filter_map(|(address, port)| Some(SocketAddr::new(address, port?)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixtures::{object, read, with_backends};

    fn backend(count: u16) -> Backend {
        Backend::new((1..=count).map(|port| SocketAddr::from(([10, 0, 0, 1], port))).collect())
    }

    /// Returns 1,000 numbers spread evenly over the `u32` range.
    fn randoms() -> impl Iterator<Item = u32> {
        (0..1000).map(|step| step * (u32::MAX / 1000) + 1000)
    }

    #[test]
    fn backend_records_its_address_origin() {
        let ports = json!([{"port": 80}]);
        let external = |key, name: &str| object(key, json!({"type": "ExternalName", "externalName": name}));
        let services = [
            object("web", json!({"ports": ports, "clusterIPs": ["10.96.0.9"]})),
            object("manual", json!({"ports": ports})),
            object("names", json!({"ports": ports})),
            external("own", "web.ns.svc.cluster.local."),
            external("other/by-name", "web.ns.svc"),
            external("other/by-address", "10.96.0.9"),
            external("outside", "example.com"),
            external("circle", "circle.ns.svc"),
        ];
        let slice = |name: &str, address_type: &str, address: &str, target| {
            read(
                json!({"metadata": {"namespace": "ns", "labels": {SERVICE_NAME: name}}, "addressType": address_type,
                "ports": ports, "endpoints": [{"addresses": [address], "targetRef": target}]}),
            )
        };
        let slices = [
            slice("web", "IPv4", "10.0.0.1", json!({"kind": "Pod"})),
            slice("manual", "IPv4", "192.0.2.1", json!(null)),
            slice("names", "FQDN", "127.0.0.1", json!(null)),
        ];
        let mut backends = Backends::new(&services, &slices);
        assert!(!backends.has_read_slice(&slices[0]));
        for (namespace, name, expect) in [
            ("ns", "own", "Pods [10.0.0.1:80] None"),
            ("ns", "manual", "Addresses [192.0.2.1:80] None"),
            ("ns", "names", "Pods [] None"),
            ("other", "by-name", "ForeignPods [10.0.0.1:80] None"),
            ("other", "by-address", "ForeignPods [10.0.0.1:80] None"),
            ("ns", "outside", "ExternalName [] Some((\"example.com\", 80))"),
            ("ns", "circle", "Service \"ns/circle\" has no port 80"),
        ] {
            let found = backends.find_or_follow((namespace.into(), name.into()), PortRef::Number(80));
            let rendered = found.map(|found| format!("{:?} {:?} {:?}", found.origin, found.pods, found.name));
            assert_eq!(rendered.unwrap_or_else(|why| why), expect);
        }
        let [first, second] = ["web.ns.svc", "10.96.0.9"]
            .map(|host| backends.find_by_host("other", host, 80).unwrap().unwrap());
        assert!(Arc::ptr_eq(&first, &second), "rules share the list of pods");
        assert!(
            backends.has_read_slice(&slices[0]) && services.iter().all(|one| backends.has_read_service(one))
        );
    }

    #[test]
    fn other_clusters_serve_a_near_service_only_while_this_one_cannot() {
        let services = [object("web", json!({"ports": [{"port": 80}]}))];
        for (is_ready, expect) in [(true, "[10.0.0.1:80]"), (false, "[10.9.0.1:80]")] {
            let slice = |labels: serde_json::Value, address: &str, is_ready: bool| {
                read(
                    json!({"metadata": {"namespace": "ns", "labels": labels}, "addressType": "IPv4", "ports": [{"port": 80}],
                    "endpoints": [{"addresses": [address], "conditions": {"ready": is_ready}}]}),
                )
            };
            let slices = [
                slice(json!({SERVICE_NAME: "web"}), "10.0.0.1", is_ready),
                slice(json!({SERVICE_NAME: "web", FALLBACK: "true"}), "10.9.0.1", true),
            ];
            let found = Backends::new(&services, &slices).find(
                ("ns".into(), "web".into()),
                PortRef::Number(80),
                "TCP",
            );
            assert_eq!(format!("{:?}", found.unwrap().pods), expect);
        }
    }

    #[test]
    fn each_port_counts_toward_the_endpoints_of_the_referring_namespace() {
        with_backends(|all| {
            assert!(all.endpoints.spend("ns", limits::NAMESPACE_ENDPOINTS_MAX - 2));
            assert!(all.find_by_host("other", "b.ns.svc", 80).unwrap().is_ok());
            let find = |port| all.find(("ns".into(), "a".into()), PortRef::Number(port), "TCP").is_ok();
            assert_eq!([80, 81, 80].map(find), [true, false, true]);
        });
    }

    #[test]
    fn a_slice_need_not_name_the_port_of_its_service() {
        for (name, ports, label, expect) in [
            ("http", json!([]), "own", "[10.0.0.1:8080]"),
            ("http", json!([{"name": "web", "port": 81}]), "own", "[10.0.0.1:8080]"),
            ("", json!([{"name": "web", "port": 81}]), "own", "[10.0.0.1:81]"),
            ("http", json!([{"name": "web", "port": 81}]), SOURCE_CLUSTER, "[]"),
        ] {
            let services =
                [object("web", json!({"ports": [{"name": name, "port": 80, "targetPort": 8080}]}))];
            let slices =
                [read(json!({"metadata": {"namespace": "ns", "labels": {SERVICE_NAME: "web", label: "x"}},
                "addressType": "IPv4", "ports": ports, "endpoints": [{"addresses": ["10.0.0.1"]}]}))];
            let found = Backends::new(&services, &slices).find(
                ("ns".into(), "web".into()),
                PortRef::Number(80),
                "TCP",
            );
            assert_eq!(format!("{:?}", found.unwrap().pods), expect, "{name} {label}");
        }
    }

    #[test]
    fn pods_are_selected_round_robin() {
        let backend = backend(3);
        let firsts: Vec<u16> = (0..4).map(|_| backend.tries().next().unwrap().port()).collect();
        assert_eq!(firsts, [1, 2, 3, 1]);
        assert_eq!((backend.tries().count(), Backend::default().tries().count()), (3, 0));
    }

    #[test]
    fn backends_get_their_share() {
        let of = |weight: u32, count: u16| (weight, Target::from(Arc::new(backend(count))));
        let shares = Shares(vec![of(0, 3), of(90, 1), of(10, 2)]);
        let mut counts = [0; 3];
        randoms().for_each(|random| counts[shares.pick(random).unwrap().backend.pods.len() - 1] += 1);
        assert_eq!(counts, [900, 100, 0]);
        assert!(Shares::default().pick(0).is_none() && Shares(vec![of(0, 1)]).pick(0).is_none());
        for (numerator, denominator, expect) in [(0, 100, 0), (1, 4, 250), (100, 100, 1000)] {
            let part = Fraction { numerator, denominator };
            assert_eq!(randoms().filter(|random| part.includes(*random)).count(), expect);
        }
    }
}
