//! VXLAN (RFC 7348) tunnels to nodes behind routers. Each IP family of node addresses has one device, which
//! exists only while needed.
//!
//! ```text
//!   route: their pods -> next hop     neighbor: next hop -> MAC address     forwarding entry: MAC address -> their node
//! ```
//!
//! There is no learning or flooding. A device's MAC address is derived from its node's IP, so nodes do not
//! need to exchange it.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};

use futures::TryStreamExt;
use ipnet::IpNet;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::link::LinkAttribute;
use rtnetlink::packet_route::neighbour::{NeighbourAttribute, NeighbourFlags};
use rtnetlink::{Handle, LinkVxlan};

use super::error::{Error, Result};
use super::links::{self, mac_address};
use super::peers::Route;
use crate::Family;

/// The UDP port that IANA has assigned to VXLAN.
pub const PORT: u16 = api::listeners::VXLAN.port;
/// Kontiki's VXLAN network identifier, "KT" in ASCII. Other users of the port have different VNIs.
pub const VNI: u32 = 0x4b54;
/// The Ethernet MTU, used if the path MTU is not known yet.
const DEFAULT_MTU: u32 = 1500;

/// Returns the device name for an underlay IP family.
pub fn device(family: Family) -> &'static str {
    match family {
        Family::V4 => "kontiki-vxlan4",
        Family::V6 => "kontiki-vxlan6",
    }
}

/// Returns the encapsulation overhead in bytes: the IP, UDP, VXLAN and Ethernet headers.
fn overhead(family: Family) -> u32 {
    match family {
        Family::V4 => 20 + 8 + 8 + 14,
        Family::V6 => 40 + 8 + 8 + 14,
    }
}

/// Returns the gateway of a tunneled route. No interface has this address; it only maps to a MAC address.
pub fn next_hop(route: &Route) -> IpAddr {
    match route.cidr {
        IpNet::V4(cidr) => cidr.network().into(),
        IpNet::V6(_) => {
            let [a, b, c, d, e, f] = mac_address(&route.node.to_string());
            Ipv6Addr::from([0xfe, 0x80, 0, 0, 0, 0, 0, 0, 0, 0, a, b, c, d, e, f]).into()
        }
    }
}

/// Ensures that the device for the node address `own` exists with exactly the peers in `routes`. Returns its
/// index.
pub async fn ensure(
    handle: &Handle,
    own: IpAddr,
    pod_cidrs: &[IpNet],
    path_mtu: Option<u32>,
    routes: &[Route],
) -> Result<u32> {
    let (name, mac) = (device(Family::of(own)), mac_address(&own.to_string()).to_vec());
    let present = links::find(handle, name).await?;
    // A different MAC address means that the node's IP changed after the device was created.
    if !present.is_some_and(|link| link.attributes.contains(&LinkAttribute::Address(mac.clone()))) {
        links::delete_with(handle, name).await?;
        let new = LinkVxlan::new(name, VNI).port(PORT).learning(false).address(mac);
        let new = match own {
            IpAddr::V4(own) => new.local(own),
            IpAddr::V6(own) => new.local6(own),
        };
        handle.link().add(new.build()).execute().await.map_err(Error::netlink(format!("creating {name}")))?;
    }
    let mtu = path_mtu.unwrap_or(DEFAULT_MTU).saturating_sub(overhead(Family::of(own)));
    // Host traffic uses a source address in the pod CIDR, so that replies return through the tunnel.
    let index = links::start_tunnel(handle, name, mtu, pod_cidrs).await?;
    set_neighbours(handle, index, routes)
        .await
        .map_err(Error::netlink(format!("updating the neighbor entries of {name}")))?;
    Ok(index)
}

async fn set_neighbours(
    handle: &Handle,
    index: u32,
    routes: &[Route],
) -> std::result::Result<(), rtnetlink::Error> {
    let neighbours = handle.neighbours();
    let mut wanted = BTreeSet::new();
    for route in routes {
        let mac = mac_address(&route.node.to_string());
        let forwarding =
            neighbours.add_bridge(index, &mac).flags(NeighbourFlags::Own).destination(route.node);
        forwarding.replace().execute().await?;
        neighbours.add(index, next_hop(route)).link_layer_address(&mac).replace().execute().await?;
        wanted.insert(mac.to_vec());
    }
    for family in [AddressFamily::Inet, AddressFamily::Inet6, AddressFamily::Bridge] {
        let all: Vec<_> = neighbours.get().set_address_family(family).execute().try_collect().await?;
        for entry in all.into_iter().filter(|entry| entry.header.ifindex == index) {
            // Keep the kernel's multicast entries, whose MAC addresses have an odd first byte.
            let is_stale = |attribute: &NeighbourAttribute| {
                matches!(attribute, NeighbourAttribute::LinkLayerAddress(mac)
                    if mac.first().is_some_and(|byte| byte % 2 == 0) && !wanted.contains(mac))
            };
            if entry.attributes.iter().any(is_stale) {
                neighbours.del(entry).execute().await?;
            }
        }
    }
    Ok(())
}
