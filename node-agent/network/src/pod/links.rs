//! The veth pair between the node and each pod. The link is point-to-point, so all pod traffic passes through
//! the node.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsRawFd;
use std::path::Path;

use futures::TryStreamExt;
use ipnet::IpNet;
use rtnetlink::packet_route::address::AddressHeaderFlags;
use rtnetlink::packet_route::link::{InfoKind, LinkAttribute, LinkInfo, LinkMessage};
use rtnetlink::packet_route::route::RouteScope;
use rtnetlink::{Handle, LinkUnspec, LinkVeth, RouteMessageBuilder};

use super::error::{Error, Result};
use super::ipam::gateway;
use super::options::{Options, fnv1a};
use super::{Probe, routes, thread};
use crate::{Family, forwarding};

/// The interface name inside the pod.
const POD_INTERFACE: &str = "eth0";
/// The name prefix of host-side veth interfaces.
pub const HOST_END_PREFIX: &str = "kv";
/// The name prefix of pod-side veth interfaces, until they move into their pod.
pub const POD_END_PREFIX: &str = "kp";
/// The source address of the node's neighbor solicitations. It is assigned explicitly, because the kernel can
/// take up to a second to assign a link-local address.
const LINK_LOCAL: IpNet = IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1)), 64);

/// Returns the name of a pod's host-side veth.
fn host_end(id: &str) -> String {
    format!(
        "{HOST_END_PREFIX}{}",
        id.chars().filter(char::is_ascii_alphanumeric).take(12).collect::<String>()
    )
}

/// Returns the temporary name of the pod-side veth, used until it moves into the pod.
fn pod_end(id: &str) -> String {
    format!("{POD_END_PREFIX}{}", id.chars().filter(char::is_ascii_alphanumeric).take(12).collect::<String>())
}

/// Derives a stable, locally administered MAC address from a name.
pub fn mac_address(name: &str) -> [u8; 6] {
    let [_, _, _, a, b, c, d, e] = fnv1a(name.as_bytes()).to_be_bytes();
    [0x02, a, b, c, d, e]
}

/// Enables forwarding and adds routes to those `pods` that have a veth.
pub async fn route_all(
    options: &Options,
    cidrs: &[IpNet],
    pods: BTreeMap<String, Vec<IpAddr>>,
) -> Result<()> {
    let (options, cidrs) = (options.clone(), cidrs.to_vec());
    thread::run(None, move |handle| async move {
        for family in cidrs.iter().map(|cidr| Family::of(cidr.addr())) {
            forwarding::enable(family).map_err(Error::file("enabling forwarding in", "/proc/sys/net"))?;
        }
        // Disable ICMP redirects, which would tell pods to bypass the node's address translation.
        set("ipv4/conf/all/send_redirects", "0")?;
        for (id, addresses) in &pods {
            let host = host_end(id);
            // Ignore the error if the veth does not exist, because the pod may be attaching or detaching
            // concurrently.
            if let Err(error) = route(&handle, &options, &host, addresses, &cidrs).await
                && find(&handle, &host).await?.is_some()
            {
                tracing::warn!(sandbox = id, ?error, "failed to add routes to a pod");
            }
        }
        Ok(())
    })
    .await
}

/// Configures the host-side veth as its pod's gateway. Idempotent.
async fn route(
    handle: &Handle,
    options: &Options,
    host: &str,
    addresses: &[IpAddr],
    cidrs: &[IpNet],
) -> Result<()> {
    let index = require(handle, host).await?;
    for name in ["send_redirects", "accept_redirects", "proxy_arp"] {
        set(&format!("ipv4/conf/{host}/{name}"), "0")?;
    }
    // Reverse path filtering validates IPv4 source addresses even while our nftables table is missing, unless
    // the host enables loose mode globally.
    set(&format!("ipv4/conf/{host}/rp_filter"), "1")?;
    let has_ipv6 = addresses.iter().any(IpAddr::is_ipv6);
    let disabled = if has_ipv6 { "0" } else { "1" };
    set_ipv6(
        host,
        &[("accept_ra", "0"), ("accept_redirects", "0"), ("accept_dad", "0"), ("disable_ipv6", disabled)],
    )?;
    // A fixed MAC address keeps the pod's neighbor entry for its gateway valid.
    let change = LinkUnspec::new_with_index(index)
        .link_group(options.interface_group())
        .address(mac_address(&options.name).to_vec())
        .up();
    update(handle, change.build(), &format!("starting {host}")).await?;
    if has_ipv6 {
        add_address(handle, index, LINK_LOCAL).await?;
    }
    for address in addresses {
        if let Some(gateway) = cidrs.iter().find(|cidr| cidr.contains(address)).and_then(gateway) {
            add_address(handle, index, gateway.into()).await?;
        }
        routes::add_to_pod(handle, *address, index).await?;
    }
    Ok(())
}

/// Allows routing packets from `127.0.0.1` to a pod. Does nothing for pods attached by a CNI plugin, which
/// use different interfaces.
pub fn route_localhost(id: &str) -> Result<()> {
    let name = format!("ipv4/conf/{}/route_localnet", host_end(id));
    if Path::new("/proc/sys/net").join(&name).exists() { set(&name, "1") } else { Ok(()) }
}

/// Adds an address without duplicate address detection, since it is known to be unique.
pub async fn add_address(handle: &Handle, index: u32, address: IpNet) -> Result<()> {
    let mut request = handle.address().add(index, address.addr(), address.prefix_len()).replace();
    request.message_mut().header.flags |= AddressHeaderFlags::Nodad;
    request.execute().await.map_err(Error::netlink(format!("adding address {address}")))
}

/// Sets an interface's IPv6 sysctls, if the kernel supports IPv6.
fn set_ipv6(interface: &str, settings: &[(&str, &str)]) -> Result<()> {
    if !Path::new("/proc/sys/net/ipv6/conf").join(interface).exists() {
        return Ok(());
    }
    settings.iter().try_for_each(|(name, value)| set(&format!("ipv6/conf/{interface}/{name}"), value))
}

fn set(name: &str, value: &str) -> Result<()> {
    forwarding::set(name, value).map_err(Error::file("setting", Path::new("/proc/sys/net").join(name)))
}

/// Creates a veth pair between the node and a pod, and assigns the pod's addresses. Replaces leftovers from
/// an earlier attempt.
pub async fn connect(
    options: &Options,
    id: &str,
    namespace: &Path,
    addresses: &[IpAddr],
    cidrs: &[IpNet],
    mtu: Option<u32>,
) -> Result<()> {
    disconnect(id).await?;
    let (host, pod) = (host_end(id), pod_end(id));
    let target = File::open(namespace).map_err(Error::file("opening", namespace))?;
    thread::run(None, move |handle| async move {
        create_veth(&handle, &host, &pod, mtu).await?;
        let moved = LinkUnspec::new_with_name(&pod).setns_by_fd(target.as_raw_fd()).build();
        update(&handle, moved, "moving an interface into the pod").await
    })
    .await?;
    let (pod, own) = (pod_end(id), addresses.to_vec());
    let gateways: Vec<IpAddr> = cidrs.iter().filter_map(gateway).collect();
    thread::run(
        Some(namespace),
        move |handle| async move { configure_pod(&handle, &pod, &own, &gateways).await },
    )
    .await?;
    let (options, host, addresses, cidrs) =
        (options.clone(), host_end(id), addresses.to_vec(), cidrs.to_vec());
    thread::run(None, move |handle| async move { route(&handle, &options, &host, &addresses, &cidrs).await })
        .await
}

/// Connects a [`Probe`] like a pod, and returns `false` if another is connected. Unlike a pod's, its veth pair
/// is created in `namespace`, so it can never outlive that. `host` is the node's namespace.
pub async fn connect_probe(
    options: &Options,
    namespace: &Path,
    host: File,
    address: IpAddr,
    cidr: IpNet,
    mtu: Option<u32>,
) -> Result<bool> {
    let is_moved = thread::run(Some(namespace), move |handle| async move {
        let pod = pod_end("probe");
        create_veth(&handle, Probe::INTERFACE, &pod, mtu).await?;
        configure_pod(&handle, &pod, &[address], gateway(&cidr).as_slice()).await?;
        let index = require(&handle, Probe::INTERFACE).await?;
        let moved = LinkUnspec::new_with_index(index).setns_by_fd(host.as_raw_fd()).build();
        let exists = -rustix::io::Errno::EXIST.raw_os_error();
        match handle.link().set(moved).execute().await {
            Err(rtnetlink::Error::NetlinkError(message)) if message.raw_code() == exists => Ok(false),
            moved => moved.map(|()| true).map_err(Error::netlink("moving an interface to the node")),
        }
    });
    if !is_moved.await? {
        return Ok(false);
    }
    let options = options.clone();
    thread::run(None, move |handle| async move {
        route(&handle, &options, Probe::INTERFACE, &[address], &[cidr]).await.map(|()| true)
    })
    .await
}

/// Brings up a pod's loopback interface.
pub async fn start_loopback(namespace: &Path) -> Result<()> {
    thread::run(Some(namespace), |handle| async move {
        let up = LinkUnspec::new_with_name("lo").up().build();
        update(&handle, up, "starting loopback").await
    })
    .await
}

async fn create_veth(handle: &Handle, host: &str, pod: &str, mtu: Option<u32>) -> Result<()> {
    let mut veth = LinkVeth::new(host, pod);
    if let Some(mtu) = mtu {
        veth = veth.mtu(mtu);
    }
    handle
        .link()
        .add(veth.build())
        .execute()
        .await
        .map_err(Error::netlink(format!("creating veth {host}")))?;
    if let Some(mtu) = mtu {
        let change = LinkUnspec::new_with_name(pod).mtu(mtu).build();
        update(handle, change, &format!("setting the MTU of veth {pod}")).await?;
    }
    Ok(())
}

async fn configure_pod(handle: &Handle, pod: &str, addresses: &[IpAddr], gateways: &[IpAddr]) -> Result<()> {
    let index = require(handle, pod).await?;
    // All traffic must pass through the node, which proxies Services and enforces policies. The pod therefore
    // ignores redirects and router advertisements, and needs no link-local address.
    set_ipv6(pod, &[("accept_redirects", "0"), ("accept_ra", "0"), ("addr_gen_mode", "1")])?;
    let change = LinkUnspec::new_with_index(index).name(POD_INTERFACE);
    update(handle, change.build(), "naming the pod's interface").await?;
    let up = LinkUnspec::new_with_index(index).up().build();
    update(handle, up, "starting the pod's interface").await?;
    for address in addresses {
        add_address(handle, index, IpNet::from(*address)).await?;
    }
    for gateway in gateways {
        add_default_route(handle, index, *gateway)
            .await
            .map_err(Error::netlink(format!("routing to {gateway}")))?;
    }
    Ok(())
}

/// Adds an on-link route to the gateway, which no prefix covers, and a default route through it.
async fn add_default_route(
    handle: &Handle,
    index: u32,
    gateway: IpAddr,
) -> std::result::Result<(), rtnetlink::Error> {
    let routes = match gateway {
        IpAddr::V4(gateway) => {
            let new = || RouteMessageBuilder::<Ipv4Addr>::new().output_interface(index);
            [
                new().destination_prefix(gateway, 32).scope(RouteScope::Link).build(),
                new().gateway(gateway).build(),
            ]
        }
        IpAddr::V6(gateway) => {
            let new = || RouteMessageBuilder::<Ipv6Addr>::new().output_interface(index);
            [new().destination_prefix(gateway, 128).build(), new().gateway(gateway).build()]
        }
    };
    for route in routes {
        handle.route().add(route).execute().await?;
    }
    Ok(())
}

/// Derives the interface group of CNI plugins' bridges from that of host-side veths.
pub fn bridge_group(interface_group: u32) -> u32 {
    interface_group ^ (1 << 24)
}

/// Moves the bridges among `names` to the [`bridge_group`], by which policy rules recognize them. A bridge with
/// ports other than veths stays out of the group or leaves it, because it also carries the traffic of a LAN or of
/// virtual machines.
pub async fn group_bridges(options: &Options, names: Vec<String>) -> Result<()> {
    let group = bridge_group(options.interface_group());
    thread::run(None, move |handle| async move {
        for name in names {
            let Some(link) = find(&handle, &name).await? else { continue };
            if !is_kind(&link, InfoKind::Bridge) {
                continue;
            }
            let all = handle.link().get().execute().try_collect::<Vec<LinkMessage>>().await;
            let all = all.map_err(Error::netlink("listing network interfaces"))?;
            let controller = LinkAttribute::Controller(link.header.index);
            let mut ports = all.iter().filter(|port| port.attributes.contains(&controller));
            let has_only_pods = ports.all(|port| is_kind(port, InfoKind::Veth));
            if has_only_pods != link.attributes.contains(&LinkAttribute::Group(group)) {
                let wanted = if has_only_pods { group } else { 0 };
                let change = LinkUnspec::new_with_index(link.header.index).link_group(wanted).build();
                update(&handle, change, &format!("setting the group of {name}")).await?;
            }
        }
        Ok(())
    })
    .await
}

fn is_kind(link: &LinkMessage, kind: InfoKind) -> bool {
    let kind = LinkInfo::Kind(kind);
    link.attributes.iter().any(|one| matches!(one, LinkAttribute::LinkInfo(infos) if infos.contains(&kind)))
}

/// Deletes a pod's veth pair.
pub async fn disconnect(id: &str) -> Result<()> {
    delete(host_end(id)).await
}

/// Deletes an interface on a dedicated thread.
pub async fn delete(name: String) -> Result<()> {
    thread::run(None, move |handle| async move { delete_with(&handle, &name).await }).await
}

/// Deletes an interface. Succeeds if it does not exist.
pub async fn delete_with(handle: &Handle, name: &str) -> Result<()> {
    let Some(link) = find(handle, name).await? else { return Ok(()) };
    match handle.link().del(link.header.index).execute().await {
        Err(error) if !is_gone(&error) => Err(Error::netlink(format!("removing {name}"))(error)),
        _ => Ok(()),
    }
}

/// Returns the index of an interface. Fails if it does not exist.
pub async fn require(handle: &Handle, name: &str) -> Result<u32> {
    let found = find(handle, name).await?;
    found
        .map(|link| link.header.index)
        .ok_or_else(|| Error::Invalid(format!("network interface {name} vanished")))
}

/// Looks up an interface by name.
pub async fn find(handle: &Handle, name: &str) -> Result<Option<LinkMessage>> {
    let found = {
        let links = handle.link().get().match_name(name.to_string()).execute();
        futures::pin_mut!(links);
        links.try_next().await
    };
    match found {
        Err(error) if is_gone(&error) => Ok(None),
        result => result.map_err(Error::netlink(format!("looking up {name}"))),
    }
}

fn is_gone(error: &rtnetlink::Error) -> bool {
    let gone = [rustix::io::Errno::NODEV, rustix::io::Errno::NXIO].map(|errno| -errno.raw_os_error());
    matches!(error, rtnetlink::Error::NetlinkError(message) if gone.contains(&message.raw_code()))
}

async fn update(handle: &Handle, change: LinkMessage, action: &str) -> Result<()> {
    handle.link().set(change).execute().await.map_err(Error::netlink(action))
}

/// Sets a tunnel device up, gives it the gateway address of each pod CIDR, and returns its index.
pub async fn start_tunnel(handle: &Handle, name: &str, mtu: u32, pod_cidrs: &[IpNet]) -> Result<u32> {
    let index = require(handle, name).await?;
    let change = LinkUnspec::new_with_index(index).mtu(mtu).up().build();
    update(handle, change, &format!("starting {name}")).await?;
    for address in pod_cidrs.iter().filter_map(gateway) {
        add_address(handle, index, address.into()).await?;
    }
    Ok(index)
}
