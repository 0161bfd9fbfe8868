//! Restricts the proxy's destinations. All backend sockets are created here, always for a resolved IP
//! address.
//!
//! Users who write an Ingress, Service or EndpointSlice control its addresses, and must not gain access to
//! destinations that only the node can reach.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::fd::OwnedFd,
    sync::Arc,
};

use api::traffic_claims;
use arc_swap::ArcSwap;
use ipnet::IpNet;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, setsockopt, socket, sockopt};
use parking_lot::Mutex;
use routes::{backends::Origin, claims::NODE_BACKEND_PORTS};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::limits;

/// The `SO_PRIORITY` that identifies ingress controller traffic to network policies. It is the only packet
/// property that nftables can match and an unprivileged process can set. Queuing disciplines treat 4 like the
/// default 0.
pub const IDENTITY_PRIORITY: u8 = 4;

/// Cloud metadata addresses outside the link-local range: Alibaba, Azure, Oracle, AWS and Google.
const METADATA: [IpAddr; 5] = [
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
    IpAddr::V4(Ipv4Addr::new(192, 0, 0, 192)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
];

/// The addresses and ports that belong to the cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Topology {
    /// Addresses of all nodes.
    pub nodes: BTreeSet<IpAddr>,
    pub pod_cidrs: Vec<IpNet>,
    pub service_cidrs: Vec<IpNet>,
    /// The HTTP and HTTPS ports.
    pub ingress_ports: [u16; 2],
    /// Ports that this node uses in addition to the well-known ports of node components.
    pub reserved_ports: Vec<u16>,
    /// Ports on node addresses that the administrator allows EndpointSlices to target.
    #[serde(default)]
    pub backend_ports: BTreeSet<u16>,
}

/// Creates sockets for allowed destinations. Cheap to clone.
#[derive(Clone, Default)]
pub struct Destinations(Arc<State>);

#[derive(Default)]
struct State {
    topology: ArcSwap<Topology>,
    /// The addresses of this machine's interfaces, and when they were read.
    local: Mutex<Option<(Instant, BTreeSet<IpAddr>)>>,
}

impl Destinations {
    /// Updates the topology. Only new connections are affected.
    pub fn set(&self, topology: Topology) {
        self.0.topology.store(Arc::new(topology));
    }

    /// Fails with `PermissionDenied` if the destination is not allowed.
    pub fn check(&self, to: SocketAddr, origin: Origin) -> io::Result<()> {
        let is_pod_of_a_test = cfg!(test) && origin == Origin::Addresses && to.ip() == Ipv4Addr::LOCALHOST;
        if !is_pod_of_a_test {
            self.0.topology.load().check(to, origin, self.is_local(to.ip().to_canonical())?)?;
        }
        Ok(())
    }

    /// Creates a non-blocking socket for connecting to `to`. Fails if the destination is not allowed.
    pub fn socket(&self, to: SocketAddr, origin: Origin, kind: SockType) -> io::Result<OwnedFd> {
        self.check(to, origin)?;
        let family = if to.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
        let socket = socket(family, kind, SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC, None)?;
        if kind == SockType::Stream {
            // Request half the size, because the kernel doubles `SO_RCVBUF`.
            setsockopt(&socket, sockopt::RcvBuf, &(limits::POD_RECEIVE_BUFFER_BYTES / 2))?;
            crate::capacity::limit_unsent(&socket);
        }
        // Mark the socket as ingress traffic only for pods in the route's namespace, or in a namespace that
        // granted access. Otherwise a NetworkPolicy that allows the proxy would also admit other namespaces'
        // routes to its pods.
        if origin == Origin::Pods {
            setsockopt(&socket, sockopt::Priority, &i32::from(IDENTITY_PRIORITY))?;
        }
        Ok(socket)
    }

    fn is_local(&self, address: IpAddr) -> io::Result<bool> {
        let mut local = self.0.local.lock();
        if local.as_ref().is_none_or(|(read, _)| read.elapsed() > limits::LOCAL_ADDRESSES_AGE_MAX) {
            let addresses = nix::ifaddrs::getifaddrs()?.filter_map(|interface| {
                let address = interface.address?;
                let v4 = address.as_sockaddr_in().map(|v4| IpAddr::from(v4.ip()));
                v4.or_else(|| address.as_sockaddr_in6().map(|v6| v6.ip().into()))
            });
            *local = Some((Instant::now(), addresses.collect()));
        }
        Ok(local.as_ref().is_some_and(|(_, addresses)| addresses.contains(&address)))
    }
}

impl Topology {
    /// Fails with `PermissionDenied` if the destination is not allowed.
    fn check(&self, to: SocketAddr, origin: Origin, is_local: bool) -> io::Result<()> {
        let denied =
            |what: &str| Err(io::Error::new(io::ErrorKind::PermissionDenied, format!("{to} is {what}")));
        let (address, port) = (to.ip().to_canonical(), to.port());
        let is_in = |ranges: &[IpNet]| ranges.iter().any(|range| range.contains(&address));
        let is_named = matches!(origin, Origin::ExternalName | Origin::AuthenticationUrl);
        let is_node = is_local || self.nodes.contains(&address);
        let is_reserved = self.reserved_ports.contains(&port)
            || traffic_claims::reserved_purpose("TCP", port.into()).is_some()
                && !traffic_claims::NODE_PORTS.contains(&port.into());
        let is_open_on_nodes = match origin {
            // A pod whose IP is a node address uses the host network, and is a valid backend.
            Origin::Pods | Origin::ForeignPods => true,
            // Allow the ingress ports, because a URL such as `https://$host/oauth2/auth` points back to an
            // ingress proxy.
            Origin::AuthenticationUrl => self.ingress_ports.contains(&port),
            Origin::Addresses => self.backend_ports.contains(&port),
            Origin::ExternalName => false,
        };
        if is_special(address) {
            denied("a loopback, link-local, multicast or metadata address")
        } else if is_in(&self.service_cidrs) || is_named && is_in(&self.pod_cidrs) {
            denied("a cluster-internal address, which must be referenced through its Service")
        } else if is_node && !is_open_on_nodes && !is_reserved && !is_named {
            denied(&format!(
                "on a node; an administrator can add {port} to {NODE_BACKEND_PORTS} in the ConfigMap {}/{}",
                traffic_claims::NAMESPACE,
                traffic_claims::NAME
            ))
        } else if is_node && !is_open_on_nodes || is_reserved && (is_node || is_named) {
            // Reserved ports are also denied for DNS names, which may resolve to a control plane server that
            // is not a Node.
            denied("a protected port on a node")
        } else {
            Ok(())
        }
    }
}

fn is_special(address: IpAddr) -> bool {
    let by_family = match address {
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_broadcast() || v4.octets()[0] == 0,
        IpAddr::V6(v6) => match v6.segments() {
            // NAT64 translates to the IPv4 address in the last four bytes (RFC 6052).
            [0x64, 0xff9b, ..] => is_special(Ipv4Addr::from(v6.to_bits() as u32).into()),
            _ => v6.is_unicast_link_local() || v6.is_unspecified(),
        },
    };
    by_family || address.is_loopback() || address.is_multicast() || METADATA.contains(&address)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORIGINS: [Origin; 5] = [
        Origin::Pods,
        Origin::ForeignPods,
        Origin::Addresses,
        Origin::ExternalName,
        Origin::AuthenticationUrl,
    ];

    #[test]
    fn node_only_destinations_are_refused() {
        let topology = Topology {
            nodes: ["192.0.2.1".parse().unwrap()].into(),
            pod_cidrs: vec!["10.244.0.0/16".parse().unwrap()],
            service_cidrs: vec!["10.96.0.0/16".parse().unwrap()],
            ingress_ports: [80, 443],
            reserved_ports: vec![10251],
            backend_ports: [8080, 10250].into(),
        };
        // Each letter stands for an `Origin` that may connect: `Pods`, `ForeignPods`, `Addresses`,
        // `ExternalName` and (U) `AuthenticationUrl`.
        for (to, expect) in [
            ("198.51.100.1:80", "PFAEU"),
            ("[64:ff9b::198.51.100.1]:80", "PFAEU"),
            ("198.51.100.1:2379", "PFA--"),
            ("10.244.1.2:22", "PFA--"),
            ("10.244.1.2:80", "PFA--"),
            ("192.0.2.1:9100", "PF---"),
            ("172.17.0.1:9100", "PF---"),
            ("192.0.2.1:8080", "PFA--"),
            ("127.0.0.1:8080", "-----"),
            ("192.0.2.1:443", "PF--U"),
            ("192.0.2.1:10250", "-----"),
            ("[::ffff:192.0.2.1]:10251", "-----"),
            ("10.96.0.1:443", "-----"),
            ("127.1.2.3:80", "-----"),
            ("0.0.0.0:80", "-----"),
            ("[::]:80", "-----"),
            ("[::1]:80", "-----"),
            ("[::ffff:127.0.0.1]:80", "-----"),
            ("169.254.169.254:80", "-----"),
            ("[64:ff9b::169.254.169.254]:80", "-----"),
            ("[fd00:ec2::254]:80", "-----"),
            ("[fe80::1]:80", "-----"),
            ("224.0.0.251:5353", "-----"),
        ] {
            let may = |origin| topology.check(to.parse().unwrap(), origin, to.starts_with("172.")).is_ok();
            let found = ORIGINS
                .into_iter()
                .zip("PFAEU".chars())
                .map(|(origin, yes)| if may(origin) { yes } else { '-' });
            assert_eq!(found.collect::<String>(), expect, "{to}");
        }
    }

    #[tokio::test]
    async fn only_the_pods_of_a_rule_are_dialed_with_the_identity() {
        let priority = |origin| {
            let socket =
                Destinations::default().socket("198.51.100.1:80".parse().unwrap(), origin, SockType::Stream);
            nix::sys::socket::getsockopt(&socket.unwrap(), sockopt::Priority).unwrap()
        };
        assert_eq!(ORIGINS.map(priority), [IDENTITY_PRIORITY.into(), 0, 0, 0, 0]);
    }
}
