//! The cluster state used for policy enforcement: pods, namespace labels and policies.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    net::IpAddr,
};

use api::identity::BUILT_IN_NETWORK;
use client::{ObjectKey, labels::Labels};
use ipnet::IpNet;
use k8s_openapi::api::{core::v1::Node, networking::v1::NetworkPolicy};

use super::{
    facts::{Manifest, Pod},
    ranges::Ranges,
    rules::Protocol,
    spec::Policy,
};
use crate::IngressProxy;

/// The namespace and `app.kubernetes.io/name` label under which policies can select the ingress proxy. The
/// second entry supports policies written for ingress-nginx, even if that namespace does not exist.
const PROXY_IDENTITIES: [(&str, &str); 2] =
    [("kube-system", "kontiki-ingress"), ("ingress-nginx", "ingress-nginx")];

/// The inputs to policy planning. The `put` methods return whether anything relevant changed.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    pods: BTreeMap<ObjectKey, Pod>,
    namespaces: BTreeMap<String, Labels>,
    policies: BTreeMap<ObjectKey, Policy>,
    /// Local pods whose addresses the node agent reported directly. Their status in the API may lag behind.
    arrived: HashSet<ObjectKey>,
    /// Pairs of a node address and that node's ingress proxy address in the same IP family.
    proxies: BTreeSet<(IpAddr, IpAddr)>,
    proxy_ports: BTreeSet<(Protocol, u16)>,
    networks: HashMap<String, NodeNetwork>,
}

#[derive(Clone, Debug, PartialEq)]
struct NodeNetwork {
    is_built_in: bool,
    pod_cidrs: Vec<IpNet>,
}

/// The key of the synthetic pod that represents cluster DNS. No real pod can have this name.
fn dns_key() -> ObjectKey {
    ObjectKey::new("kube-system", "kontiki:dns")
}

impl Cluster {
    /// Adds, updates or removes a pod.
    pub fn put_pod(&mut self, key: &ObjectKey, manifest: Option<&Manifest>) -> bool {
        let mut pod = manifest.and_then(Pod::read);
        match (&mut pod, self.pods.get(key)) {
            // Keep the node and addresses that the agent reported: the watch may lag so far that it still
            // shows the pod as unbound.
            (Some(pod), Some(known))
                if self.arrived.contains(key) && (pod.node == known.node || pod.uid == known.uid) =>
            {
                pod.node.clone_from(&known.node);
                pod.addresses.clone_from(&known.addresses);
            }
            _ => drop(self.arrived.remove(key)),
        }
        put(&mut self.pods, key, pod)
    }

    /// Records the addresses of a new local pod, which the watch may not have delivered yet.
    pub fn pod_arrived(&mut self, key: &ObjectKey, pod: Pod) -> bool {
        let pod = match self.pods.get(key) {
            Some(known) if known.uid == pod.uid => {
                Pod { addresses: pod.addresses, node: pod.node, ..known.clone() }
            }
            _ => pod,
        };
        let had_address = |other: &Pod| other.addresses.iter().any(|address| pod.addresses.contains(address));
        let count = self.arrived.len();
        self.arrived.retain(|other| other == key || !self.pods.get(other).is_some_and(had_address));
        let is_taken_over = self.arrived.len() < count;
        is_taken_over | self.arrived.insert(key.clone()) | put(&mut self.pods, key, Some(pod))
    }

    /// Lets policies select cluster DNS in the usual way: as a `kube-system` pod labeled `k8s-app: kube-dns`.
    pub fn put_dns(&mut self, address: IpAddr) {
        let pod = Pod {
            labels: Some([("k8s-app".to_owned(), "kube-dns".to_owned())].into()),
            addresses: vec![address],
            ports: vec![("dns".to_owned(), Protocol::Udp, 53), ("dns-tcp".to_owned(), Protocol::Tcp, 53)],
            ..Pod::default()
        };
        self.pods.insert(dns_key(), pod);
    }

    /// Returns the cluster DNS address if `blocks` cover the entire pod CIDR of at least one node. In other
    /// distributions, cluster DNS runs as a pod, so such an `ipBlock` could match it.
    pub fn dns_in(&self, blocks: &Ranges) -> &[IpAddr] {
        let mut cidrs = self.networks.values().flat_map(|network| &network.pod_cidrs);
        let is_covered =
            cidrs.any(|cidr| blocks.contains(cidr.network()) && blocks.contains(cidr.broadcast()));
        self.pods.get(&dns_key()).filter(|_| is_covered).map_or(&[], |dns| &dns.addresses)
    }

    /// Records the nodes' pod CIDRs, and lets policies select their ingress proxies like ingress controller
    /// pods. Only the built-in pod network reserves an address for the proxy. flannel uses the same address for
    /// all of a node's traffic to remote pods, including connections to node ports.
    pub fn put_nodes<'a>(&mut self, nodes: impl Iterator<Item = &'a Node>) -> bool {
        let (mut proxies, mut networks) = (BTreeSet::new(), HashMap::new());
        let mut addresses: BTreeSet<IpAddr> = BTreeSet::new();
        for node in nodes {
            let pairs = proxies_of(node);
            let is_built_in = node.metadata.labels.iter().any(|labels| labels.contains_key(BUILT_IN_NETWORK));
            if is_built_in {
                addresses.extend(pairs.iter().map(|(_, proxy)| *proxy));
            }
            proxies.extend(pairs);
            let network = NodeNetwork { is_built_in, pod_cidrs: pod_cidrs(node).collect() };
            networks.extend(node.metadata.name.clone().map(|name| (name, network)));
        }
        if proxies == self.proxies && networks == self.networks {
            return false;
        }
        self.networks = networks;
        for (namespace, name) in PROXY_IDENTITIES {
            let labels = [("name", name), ("instance", name), ("component", "controller")];
            let labels = labels.map(|(key, value)| (format!("app.kubernetes.io/{key}"), value.to_owned()));
            // The colon keeps this synthetic pod's name distinct from all real pod and node names. Each
            // synthetic pod also gets its own node name, because pods on one node cannot share addresses.
            let name = format!("kontiki:{name}");
            let addresses = addresses.iter().copied().collect();
            let pod = Pod { labels: Some(labels.into()), node: name.clone(), addresses, ..Pod::default() };
            self.pods.insert(ObjectKey::new(namespace, &name), pod);
            if !self.namespaces.contains_key(namespace) {
                self.put_namespace(namespace, None);
            }
        }
        self.proxies = proxies;
        true
    }

    /// Updates the ports on which the local ingress proxy listens.
    pub fn put_proxy_ports(&mut self, ports: BTreeSet<(Protocol, u16)>) -> bool {
        std::mem::replace(&mut self.proxy_ports, ports) != self.proxy_ports
    }

    /// Returns pairs of a node address and its ingress proxy address.
    pub fn proxies(&self) -> &BTreeSet<(IpAddr, IpAddr)> {
        &self.proxies
    }

    /// Returns pairs of a node's address and the gateway of its pods, if it uses a CNI plugin. The node connects
    /// to its own pods from the gateway, which the `host-local` plugin puts after the network address.
    pub fn gateways(&self, node: &str) -> Vec<(IpAddr, IpAddr)> {
        let Some(network) = self.networks.get(node).filter(|network| !network.is_built_in) else {
            return Vec::new();
        };
        let with_node = |cidr: &IpNet| {
            let (own, _) = self.proxies.iter().find(|(_, proxy)| *proxy == IngressProxy::address(cidr))?;
            Some((*own, cidr.hosts().find(|host| *host != cidr.network())?))
        };
        network.pod_cidrs.iter().filter_map(with_node).collect()
    }

    /// Returns the ports on which the local ingress proxy listens.
    pub fn proxy_ports(&self) -> &BTreeSet<(Protocol, u16)> {
        &self.proxy_ports
    }

    /// Adds, updates or removes a namespace.
    pub fn put_namespace(&mut self, name: &str, labels: Option<Labels>) -> bool {
        let is_of_proxy = PROXY_IDENTITIES.iter().any(|(namespace, _)| *namespace == name);
        let labels = labels.or_else(|| {
            is_of_proxy.then(|| [("kubernetes.io/metadata.name".to_owned(), name.to_owned())].into())
        });
        put(&mut self.namespaces, &name.to_owned(), labels)
    }

    /// Adds, updates or removes a policy.
    pub fn put_policy(&mut self, key: &ObjectKey, policy: Option<&NetworkPolicy>) -> bool {
        // An empty policy denies all ingress traffic in its namespace.
        let read = |policy: &NetworkPolicy| {
            Policy::read(&key.namespace, policy.spec.as_ref().unwrap_or(&Default::default()))
        };
        put(&mut self.policies, key, policy.map(read))
    }

    /// Returns the pods that have addresses, by namespace. If two pods on a node report the same address, one
    /// status is stale. The address then belongs to the pod reported by the node agent, or else to neither,
    /// so that no pod inherits another's rules.
    pub fn addressed_pods(&self, own_node: &str) -> BTreeMap<&str, Vec<&Pod>> {
        let mut claims: HashMap<(&str, IpAddr), usize> = HashMap::new();
        for pod in self.pods.values() {
            for address in &pod.addresses {
                *claims.entry((&pod.node, *address)).or_default() += 1;
            }
        }
        let mut pods: BTreeMap<&str, Vec<&Pod>> = BTreeMap::new();
        for (key, pod) in self.pods.iter().filter(|(_, pod)| !pod.addresses.is_empty()) {
            let is_alone = pod.addresses.iter().all(|address| claims[&(pod.node.as_str(), *address)] == 1);
            if is_alone && self.is_plausible(pod, own_node) || self.arrived.contains(key) {
                pods.entry(&key.namespace).or_default().push(pod);
            }
        }
        pods
    }

    /// Whether a pod's reported addresses are plausible. With the built-in pod network, a remote pod's
    /// addresses must be in its node's pod CIDRs. Whether that network is in use is read from this node's own
    /// label, so a remote node cannot disable the check.
    fn is_plausible(&self, pod: &Pod, own_node: &str) -> bool {
        let is_built_in = self.networks.get(own_node).is_some_and(|own| own.is_built_in);
        // The synthetic pods for DNS and the ingress proxy have no UID.
        if !is_built_in || pod.node == own_node || pod.uid.is_none() {
            return true;
        }
        self.networks.get(&pod.node).is_some_and(|network| {
            pod.addresses.iter().all(|address| network.pod_cidrs.iter().any(|cidr| cidr.contains(address)))
        })
    }

    /// Names and labels of the namespaces.
    pub fn namespaces(&self) -> impl Iterator<Item = (&str, &Labels)> {
        self.namespaces.iter().map(|(name, labels)| (name.as_str(), labels))
    }

    /// Whether there is any policy.
    pub fn has_policies(&self) -> bool {
        !self.policies.is_empty()
    }

    /// The policies of a namespace.
    pub fn policies_in<'a>(
        &'a self,
        namespace: &'a str,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a Policy)> {
        let from = ObjectKey::new(namespace, "");
        self.policies.range(from..).take_while(move |(key, _)| key.namespace == namespace)
    }
}

fn pod_cidrs(node: &Node) -> impl Iterator<Item = IpNet> {
    let cidrs = node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().flatten().chain(&spec.pod_cidr));
    cidrs.filter_map(|cidr| cidr.parse().ok())
}

fn proxies_of(node: &Node) -> Vec<(IpAddr, IpAddr)> {
    let proxies = pod_cidrs(node).map(|cidr| IngressProxy::address(&cidr));
    let all = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    let own: Vec<IpAddr> =
        all.filter(|one| one.type_ == "InternalIP").filter_map(|one| one.address.parse().ok()).collect();
    // A node may lack an address in one of its pods' IP families.
    let with_node = |proxy: IpAddr| {
        (own.iter().copied().find(|one| one.is_ipv4() == proxy.is_ipv4()).unwrap_or(proxy), proxy)
    };
    proxies.map(with_node).collect()
}

fn put<K: Ord + Clone, V: PartialEq>(map: &mut BTreeMap<K, V>, key: &K, value: Option<V>) -> bool {
    if map.get(key) == value.as_ref() {
        return false;
    }
    match value {
        Some(value) => drop(map.insert(key.clone(), value)),
        None => drop(map.remove(key)),
    }
    true
}
