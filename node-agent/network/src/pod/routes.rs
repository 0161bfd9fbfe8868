//! Routes to local and remote pods. Kontiki identifies its routes by dedicated protocol numbers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use futures::TryStreamExt;
use ipnet::IpNet;
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use rtnetlink::{Handle, RouteMessageBuilder};

use super::error::{Error, Result};
use super::peers::{self, Encapsulation, Peer, Route};
use super::{links, thread, underlay, vxlan, wireguard};
use crate::Family;

/// The protocol number of routes to other nodes; see `/etc/iproute2/rt_protos`. Numbers from 128 are
/// available to applications.
pub(super) const PROTOCOL: u8 = 177;
/// The protocol number of routes to local pods.
pub(super) const LOCAL_PROTOCOL: u8 = 178;
/// The protocol number of routes into the tunnel to other clusters.
#[cfg(feature = "proxy")]
const CLUSTERS_PROTOCOL: u8 = 179;
/// The protocol number of the fallback unreachable routes for other clusters.
#[cfg(feature = "proxy")]
const CLOSED_PROTOCOL: u8 = 180;
/// The route metric of the fallback unreachable routes. It is above the default of both IP families, so that
/// the routes into the tunnel take precedence.
#[cfg(feature = "proxy")]
const CLOSED_METRIC: u32 = 4096;

/// Routes `address` to the veth with this index.
pub async fn add_to_pod(handle: &Handle, address: IpAddr, index: u32) -> Result<()> {
    let route = local(address.into())?.output_interface(index).scope(RouteScope::Link).build();
    replace(handle, route, format!("routing to {address}")).await
}

/// Sets unreachable routes for exactly these CIDRs, so that packets to unassigned pod IPs do not follow the
/// default route. `metric` distinguishes them from the routes of other nodes on the same machine.
pub async fn refuse_unused(cidrs: Vec<IpNet>, metric: u32) -> Result<()> {
    thread::run(None, move |handle| async move {
        for route in ours(&handle, LOCAL_PROTOCOL).await? {
            let is_wanted = destination(&route).is_some_and(|of| cidrs.iter().any(|cidr| cidr.trunc() == of));
            if !is_wanted && route.attributes.contains(&RouteAttribute::Priority(metric)) {
                delete(&handle, route, "pods").await?;
            }
        }
        for cidr in cidrs {
            let route = local(cidr)?.kind(RouteType::Unreachable).priority(metric).build();
            replace(&handle, route, format!("routing {cidr}")).await?;
        }
        Ok(())
    })
    .await
}

/// Returns the CIDRs that were last passed to [`refuse_unused`] with this `metric`, by any process.
pub async fn own_cidrs(metric: u32) -> Result<Vec<IpNet>> {
    thread::run(None, move |handle| async move {
        let mut routes = ours(&handle, LOCAL_PROTOCOL).await?;
        routes.retain(|route| route.attributes.contains(&RouteAttribute::Priority(metric)));
        Ok(routes.iter().filter_map(destination).collect())
    })
    .await
}

fn local(to: IpNet) -> Result<RouteMessageBuilder<IpAddr>> {
    RouteMessageBuilder::<IpAddr>::new()
        .protocol(RouteProtocol::from(LOCAL_PROTOCOL))
        .destination_prefix(to.network(), to.prefix_len())
        .map_err(|error| Error::Invalid(format!("invalid route to {to}: {error}")))
}

/// Reconciles routes and tunnels from the node `own` to exactly these peers. A failure for one peer does not
/// stop the others.
pub async fn set(own: Peer, peers: Vec<Peer>, encapsulation: Encapsulation) -> Result<()> {
    thread::run(None, move |handle| async move {
        let mut paths = BTreeMap::new();
        for address in peers.iter().flat_map(|peer| &peer.addresses) {
            paths.extend(underlay::path(&handle, *address).await.map(|path| (*address, path)));
        }
        let is_on_link = |address| paths.get(&address).is_some_and(|path| path.on_link);
        let routes = peers::plan(&own.addresses, &peers, encapsulation, is_on_link);
        let (tunneled, direct): (Vec<Route>, Vec<Route>) = routes.iter().partition(|route| route.tunneled);
        let mut outcome =
            remove_others(&handle, PROTOCOL, routes.iter().map(|route| route.cidr).collect()).await;
        outcome = outcome.and(links::delete_with(&handle, &wireguard::device_name(wireguard::DEVICE)).await);
        for route in &direct {
            outcome = outcome.and(add(&handle, route, None).await);
        }
        for family in [Family::V4, Family::V6] {
            let routes: Vec<Route> =
                tunneled.iter().copied().filter(|to| Family::of(to.node) == family).collect();
            let mtu = routes.iter().filter_map(|route| paths.get(&route.node)?.mtu).min();
            outcome = outcome.and(tunnel(&handle, family, &own, mtu, &routes).await);
        }
        outcome
    })
    .await
}

/// Routes exactly these CIDRs through the interface index `device`, and removes the VXLAN devices.
pub async fn route_via_device(device: u32, cidrs: BTreeSet<IpNet>) -> Result<()> {
    let mut outcome = replace_all(PROTOCOL, cidrs, move |route| route.output_interface(device)).await;
    for family in [Family::V4, Family::V6] {
        outcome = outcome.and(links::delete(vxlan::device(family).to_owned()).await);
    }
    outcome
}

/// Routes exactly these pod CIDRs of other clusters through the interface index `device`.
#[cfg(feature = "proxy")]
pub async fn route_clusters(device: u32, cidrs: BTreeSet<IpNet>) -> Result<()> {
    replace_all(CLUSTERS_PROTOCOL, cidrs, move |route| route.output_interface(device)).await
}

/// Sets fallback unreachable routes for exactly these pod CIDRs of other clusters, so that packets do not
/// follow the default route while the cross-cluster WireGuard device is missing.
#[cfg(feature = "proxy")]
pub async fn refuse_clusters(cidrs: BTreeSet<IpNet>) -> Result<()> {
    replace_all(CLOSED_PROTOCOL, cidrs, |route| route.kind(RouteType::Unreachable).priority(CLOSED_METRIC))
        .await
}

/// Replaces all routes of `protocol` with routes to `cidrs`. A failure for one CIDR does not stop the others.
async fn replace_all(
    protocol: u8,
    cidrs: BTreeSet<IpNet>,
    complete: impl Fn(RouteMessageBuilder<IpAddr>) -> RouteMessageBuilder<IpAddr> + Send + 'static,
) -> Result<()> {
    thread::run(None, move |handle| async move {
        let mut outcome = remove_others(&handle, protocol, cidrs.clone()).await;
        for cidr in cidrs {
            let route = complete(local(cidr)?.protocol(RouteProtocol::from(protocol))).build();
            outcome = outcome.and(replace(&handle, route, format!("routing {cidr}")).await);
        }
        outcome
    })
    .await
}

async fn tunnel(
    handle: &Handle,
    family: Family,
    own: &Peer,
    mtu: Option<u32>,
    routes: &[Route],
) -> Result<()> {
    let address = own.addresses.iter().find(|address| Family::of(**address) == family);
    let Some(address) = address.filter(|_| !routes.is_empty()) else {
        return links::delete_with(handle, vxlan::device(family)).await;
    };
    let device = vxlan::ensure(handle, *address, &own.pod_cidrs, mtu, routes).await?;
    let mut outcome = Ok(());
    for route in routes {
        outcome = outcome.and(add(handle, route, Some(device)).await);
    }
    outcome
}

async fn add(handle: &Handle, route: &Route, tunnel: Option<u32>) -> Result<()> {
    let Route { cidr, node, .. } = route;
    let gateway = if tunnel.is_some() { vxlan::next_hop(route) } else { *node };
    let message = RouteMessageBuilder::<IpAddr>::new()
        .protocol(RouteProtocol::from(PROTOCOL))
        .destination_prefix(cidr.network(), cidr.prefix_len())
        .and_then(|message| message.gateway(gateway))
        .map_err(|error| Error::Invalid(format!("invalid route to {cidr} via {gateway}: {error}")))?;
    let message = match tunnel {
        Some(device) => message.output_interface(device).onlink(),
        None => message,
    };
    replace(handle, message.build(), format!("routing {cidr} to {node}")).await
}

async fn remove_others(handle: &Handle, protocol: u8, wanted: BTreeSet<IpNet>) -> Result<()> {
    for route in ours(handle, protocol).await? {
        if destination(&route).is_none_or(|cidr| !wanted.contains(&cidr)) {
            delete(handle, route, "a node").await?;
        }
    }
    Ok(())
}

async fn ours(handle: &Handle, protocol: u8) -> Result<Vec<RouteMessage>> {
    let mut all = Vec::new();
    let filters =
        [RouteMessageBuilder::<Ipv4Addr>::new().build(), RouteMessageBuilder::<Ipv6Addr>::new().build()];
    for filter in filters {
        let routes = handle.route().get(filter).execute();
        futures::pin_mut!(routes);
        while let Some(route) = routes.try_next().await.map_err(Error::netlink("listing routes"))? {
            if route.header.protocol == RouteProtocol::from(protocol) {
                all.push(route);
            }
        }
    }
    Ok(all)
}

fn destination(route: &RouteMessage) -> Option<IpNet> {
    let address = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Destination(RouteAddress::Inet(address)) => Some(IpAddr::V4(*address)),
        RouteAttribute::Destination(RouteAddress::Inet6(address)) => Some(IpAddr::V6(*address)),
        _ => None,
    })?;
    IpNet::new(address, route.header.destination_prefix_length).ok()
}

async fn replace(handle: &Handle, route: RouteMessage, action: String) -> Result<()> {
    handle.route().add(route).replace().execute().await.map_err(Error::netlink(action))
}

async fn delete(handle: &Handle, route: RouteMessage, to: &str) -> Result<()> {
    handle.route().del(route).execute().await.map_err(Error::netlink(format!("removing a route to {to}")))
}
