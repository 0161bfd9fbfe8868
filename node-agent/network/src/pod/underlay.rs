//! Queries the kernel about the network between nodes: which nodes are on-link, and the MTU.

use std::net::IpAddr;

use futures::TryStreamExt;
use rtnetlink::packet_route::link::{LinkAttribute, LinkFlags, LinkLayerType, LinkMessage};
use rtnetlink::packet_route::route::RouteAttribute;
use rtnetlink::{Handle, RouteMessageBuilder};

use super::error::{Error, Result};
use super::thread;

/// How another node is reached.
#[derive(Clone, Copy, Debug)]
pub struct Path {
    /// Whether the node is on the same link, so that pod traffic needs no encapsulation.
    pub on_link: bool,
    /// The MTU of the outgoing interface, in bytes.
    pub mtu: Option<u32>,
}

/// Returns the path to an address, or `None` if there is no route.
pub async fn path(handle: &Handle, to: IpAddr) -> Option<Path> {
    let host_mask = if to.is_ipv4() { 32 } else { 128 };
    let request = RouteMessageBuilder::<IpAddr>::new().destination_prefix(to, host_mask).ok()?.build();
    let route = std::pin::pin!(handle.route().get(request).execute()).try_next().await.ok()??;
    let (mut has_router, mut index) = (false, None);
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Gateway(_) | RouteAttribute::Via(_) => has_router = true,
            RouteAttribute::Oif(interface) => index = Some(*interface),
            _ => {}
        }
    }
    let link = link(handle, index?).await?;
    // A route without a gateway is not enough to make the peer on-link. A VPN such as WireGuard has no
    // gateway either, but it selects the peer by the packet's destination address instead of by the next hop.
    let has_neighbours =
        link.header.link_layer_type == LinkLayerType::Ether && !link.header.flags.contains(LinkFlags::Noarp);
    Some(Path { on_link: has_neighbours && !has_router, mtu: mtu(&link) })
}

/// Returns the smallest MTU among the interfaces with these addresses, or `None` if the addresses are only on
/// loopback.
pub async fn mtu_of(addresses: &[IpAddr]) -> Result<Option<u32>> {
    let addresses = addresses.to_vec();
    thread::run(None, move |handle| async move {
        let mut all = Vec::new();
        for address in addresses {
            let found = handle.address().get().set_address_filter(address).execute().try_collect::<Vec<_>>();
            for found in found.await.map_err(Error::netlink(format!("looking up {address}")))? {
                let link = link(&handle, found.header.index).await;
                let link = link.filter(|link| !link.header.flags.contains(LinkFlags::Loopback));
                all.extend(link.as_ref().and_then(mtu));
            }
        }
        Ok(all.into_iter().min())
    })
    .await
}

async fn link(handle: &Handle, index: u32) -> Option<LinkMessage> {
    std::pin::pin!(handle.link().get().match_index(index).execute()).try_next().await.ok()?
}

fn mtu(link: &LinkMessage) -> Option<u32> {
    link.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::Mtu(mtu) => Some(*mtu),
        _ => None,
    })
}
