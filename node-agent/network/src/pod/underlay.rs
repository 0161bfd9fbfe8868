//! Asks the kernel about the network between nodes: who is on the same link, and how large packets may be.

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
    /// Whether packets for its pods can be handed to it as they are.
    pub on_link: bool,
    /// Largest packet of the interface that leads there, in bytes.
    pub mtu: Option<u32>,
}

/// The path to an address; none when the kernel knows no way there.
pub async fn path(handle: &Handle, to: IpAddr) -> Option<Path> {
    let host_mask = if to.is_ipv4() { 32 } else { 128 };
    let question = RouteMessageBuilder::<IpAddr>::new().destination_prefix(to, host_mask).ok()?.build();
    let route = std::pin::pin!(handle.route().get(question).execute()).try_next().await.ok()??;
    let (mut has_router, mut index) = (false, None);
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Gateway(_) | RouteAttribute::Via(_) => has_router = true,
            RouteAttribute::Oif(interface) => index = Some(*interface),
            _ => {}
        }
    }
    let link = link(handle, index?).await?;
    // A VPN such as WireGuard has no router either, but it finds the receiver by the address in the packet.
    let has_neighbours =
        link.header.link_layer_type == LinkLayerType::Ether && !link.header.flags.contains(LinkFlags::Noarp);
    Some(Path { on_link: has_neighbours && !has_router, mtu: mtu(&link) })
}

/// The smallest MTU of the interfaces that have these addresses; none if only loopback has them.
pub async fn mtu_of(addresses: &[IpAddr]) -> Result<Option<u32>> {
    let addresses = addresses.to_vec();
    thread::run(None, move |handle| async move {
        let mut all = Vec::new();
        for address in addresses {
            let found = handle.address().get().set_address_filter(address).execute().try_collect::<Vec<_>>();
            for found in found.await.map_err(Error::netlink(format!("looking for {address}")))? {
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
