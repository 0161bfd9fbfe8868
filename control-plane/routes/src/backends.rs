//! The pods behind Services, and how requests are shared among them.

use std::{
    collections::{BTreeSet, HashMap},
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use k8s_openapi::api::{
    core::v1::{Service, ServicePort},
    discovery::v1::EndpointSlice,
};

use crate::{Key, behaviour::Behaviour, key, tls::BackendTls};

/// Names the Service of a slice.
const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// The pods of a Service's port.
#[derive(Debug, Default)]
pub struct Backend {
    /// Where they listen.
    pub pods: Vec<SocketAddr>,
    /// Whether there is such a Service; it may have no pods.
    pub exists: bool,
    /// The name of the port in the Service.
    pub(crate) port_name: String,
    /// Whether the Service says that they speak HTTP/2.
    pub(crate) speaks_http2: bool,
    turn: AtomicUsize,
}

impl Backend {
    /// Of these pods.
    pub fn new(pods: Vec<SocketAddr>) -> Self {
        Self { pods, exists: true, ..Self::default() }
    }

    /// The pods in the order in which they are to be tried: each is the first in its turn.
    pub fn tries(&self) -> impl Iterator<Item = SocketAddr> + Clone + '_ {
        let first = match self.pods.len() {
            0 => 0,
            count => self.turn.fetch_add(1, Ordering::Relaxed) % count,
        };
        self.pods[first..].iter().chain(&self.pods[..first]).copied()
    }
}

/// A backend, and how a rule speaks to it. The default is one that does not exist.
#[derive(Clone, Debug, Default)]
pub struct Target {
    /// Its pods.
    pub backend: Arc<Backend>,
    /// Whether they are asked by HTTP/2.
    pub speaks_http2: bool,
    /// Whether they are asked by TLS, and how they prove who they are.
    pub tls: Option<Arc<BackendTls>>,
    /// Takes the place of the rule's behaviour, if the backend has filters of its own.
    pub behaviour: Option<Arc<Behaviour>>,
}

impl From<Arc<Backend>> for Target {
    fn from(backend: Arc<Backend>) -> Self {
        Self { speaks_http2: backend.speaks_http2, backend, tls: None, behaviour: None }
    }
}

/// Backends that share the requests of a rule, each with its weight.
#[derive(Debug, Default)]
pub struct Shares(pub Vec<(u32, Target)>);

impl Shares {
    /// One backend for all.
    pub fn one(target: Target) -> Self {
        Self(vec![(1, target)])
    }

    /// The backend that a random number stands for. One without weight is never picked.
    pub fn pick(&self, random: u32) -> Option<&Target> {
        let total = self.0.iter().fold(0u32, |sum, (weight, _)| sum.saturating_add(*weight));
        let mut at = scaled(random, total);
        self.0.iter().find_map(|(weight, target)| match at.checked_sub(*weight) {
            Some(left) => {
                at = left;
                None
            }
            None => Some(target),
        })
    }
}

/// A part of all requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fraction {
    /// So many requests...
    pub numerator: u32,
    /// ...of so many.
    pub denominator: u32,
}

impl Fraction {
    /// Whether the request that drew this random number belongs to the part.
    pub fn includes(self, random: u32) -> bool {
        scaled(random, self.denominator) < self.numerator
    }
}

/// A random number below `end`.
fn scaled(random: u32, end: u32) -> u32 {
    ((u64::from(random) * u64::from(end)) >> 32) as u32
}

/// What a port of a Service is named by.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum PortRef {
    /// Its name.
    Name(String),
    /// Its number.
    Number(i32),
}

impl std::fmt::Display for PortRef {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Name(name) => f.write_str(name),
            Self::Number(number) => number.fmt(f),
        }
    }
}

/// Finds pods. Each port of a Service is looked for once, and all rules share what was found.
pub struct Backends<'a> {
    services: HashMap<Key, &'a Service>,
    slices: HashMap<Key, Vec<&'a EndpointSlice>>,
    known: HashMap<(Key, PortRef, &'static str), Arc<Backend>>,
}

impl<'a> Backends<'a> {
    /// Among all Services and slices.
    pub fn new(services: &'a [Arc<Service>], slices: &'a [Arc<EndpointSlice>]) -> Self {
        let mut by_service: HashMap<Key, Vec<&EndpointSlice>> = HashMap::new();
        for slice in slices {
            let name = slice.metadata.labels.as_ref().and_then(|labels| labels.get(SERVICE_NAME));
            if let Some(name) = name {
                by_service.entry((key(&slice.metadata).0, name.clone())).or_default().push(slice);
            }
        }
        let services = services.iter().map(|service| (key(&service.metadata), &**service)).collect();
        Self { services, slices: by_service, known: HashMap::new() }
    }

    /// The pods of a port with the protocol `TCP` or `UDP`, or what is missing.
    pub fn find(
        &mut self,
        service: Key,
        port: PortRef,
        protocol: &'static str,
    ) -> Result<Arc<Backend>, String> {
        let id = (service, port, protocol);
        if let Some(known) = self.known.get(&id) {
            return Ok(Arc::clone(known));
        }
        let (service, wanted, _) = &id;
        let shown = format!("Service \"{}/{}\"", service.0, service.1);
        let found = self.services.get(service).ok_or_else(|| format!("{shown} does not exist"))?;
        let ports = found.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
        let mut ports = ports.filter(|port| port.protocol.as_deref().unwrap_or("TCP") == protocol);
        let is_wanted = |port: &&ServicePort| match wanted {
            PortRef::Name(name) => port.name.as_ref() == Some(name),
            PortRef::Number(number) => port.port == *number,
        };
        let port = ports.find(is_wanted).ok_or_else(|| format!("{shown} has no port {wanted}"))?;
        let name = port.name.as_deref().unwrap_or_default();
        let slices = self.slices.get(service).into_iter().flatten();
        let pods: BTreeSet<SocketAddr> = slices.flat_map(|slice| pods(slice, name)).collect();
        let speaks_http2 =
            port.app_protocol.as_deref().is_some_and(|by| by == "kubernetes.io/h2c" || by == "grpc");
        let backend = Backend::new(pods.into_iter().collect());
        let backend = Arc::new(Backend { port_name: name.to_owned(), speaks_http2, ..backend });
        self.known.insert(id, Arc::clone(&backend));
        Ok(backend)
    }
}

/// Where a slice's ready pods listen for a port of the Service.
fn pods<'a>(slice: &'a EndpointSlice, port: &str) -> impl Iterator<Item = SocketAddr> + 'a {
    let mut ports = slice.ports.iter().flatten();
    let port = ports.find(|one| one.name.as_deref().unwrap_or_default() == port).and_then(|one| one.port);
    let port = port.and_then(|port| u16::try_from(port).ok());
    let endpoints = slice.endpoints.iter().flatten();
    let ready =
        endpoints.filter(|endpoint| endpoint.conditions.as_ref().is_none_or(|c| c.ready != Some(false)));
    let addresses = ready.flat_map(|endpoint| &endpoint.addresses).filter_map(|address| address.parse().ok());
    addresses.zip(std::iter::repeat(port)).filter_map(|(address, port)| Some(SocketAddr::new(address, port?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backend(count: u16) -> Backend {
        Backend::new((1..=count).map(|port| SocketAddr::from(([10, 0, 0, 1], port))).collect())
    }

    /// A thousand numbers that are spread evenly over all.
    fn randoms() -> impl Iterator<Item = u32> {
        (0..1000).map(|step| step * (u32::MAX / 1000) + 1000)
    }

    #[test]
    fn pods_take_turns() {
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
