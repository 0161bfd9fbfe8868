//! Virtual IPs.
//!
//! Assigns and announces virtual IPs, which move between machines. Examples are the addresses of the API
//! server and of load balancers.
//!
//! A virtual IP is assigned to the interface whose subnet contains it, so the kernel responds to ARP requests
//! and neighbor solicitations for it. A gratuitous ARP request (RFC 5227) or an unsolicited neighbor
//! advertisement (RFC 4861, 7.2.6) updates neighbors that have cached the previous holder.
//!
//! This module does not decide which machine holds an address. It operates in the network namespace of the
//! process.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6, UdpSocket},
    os::fd::AsRawFd,
    time::{Duration, Instant},
};

use async_recursion::async_recursion as boxed;
use futures::TryStreamExt;
use ipnet::IpNet;
use nix::{
    ifaddrs::{InterfaceAddress, getifaddrs},
    net::if_::InterfaceFlags,
    sys::socket::{LinkAddr, MsgFlags, SockaddrStorage},
};
use rtnetlink::packet_route::address::{AddressAttribute, AddressFlags, CacheInfo};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType, eth, ipproto, sockopt};

/// Why an address could not be added, announced or removed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The address is not in any directly connected subnet.
    #[error("no network interface has a subnet that contains {0}")]
    NoLink(IpAddr),
    /// The address is one of the machine's own, and must not be moved.
    #[error("{0} is one of this machine's own addresses")]
    OwnAddress(IpAddr),
    /// The kernel rejected the request.
    #[error("cannot {action} address {address}")]
    Kernel {
        /// The failed operation.
        action: &'static str,
        /// The affected address.
        address: IpAddr,
        /// The cause.
        #[source]
        source: io::Error,
    },
}

/// The IPv6 all-nodes multicast address.
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// Neighbor discovery requires this hop limit, which proves that no router forwarded the packet.
const HOP_LIMIT: u32 = 255;
/// The position of the sender's IP address in an Ethernet frame with ARP. Its hardware address precedes it.
const ARP_SENDER: std::ops::Range<usize> = 28..32;

/// Assigns `address` for `lifetime`, rounded down to whole seconds with a minimum of one. Calling it again
/// renews the lifetime. The kernel removes an expired address, so a killed process leaves none behind.
#[boxed]
pub async fn add(address: IpAddr, lifetime: Duration) -> Result<(), Error> {
    let index = link(address)?.ifindex() as u32;
    let (handle, _driver) = crate::netlink::connect().map_err(failed("add", address))?;
    let mut request = handle.address().add(index, address, IpNet::from(address).prefix_len()).replace();
    // Leave the preferred lifetime at 0, so that outgoing connections do not use this source address.
    let mut lifetimes = CacheInfo::default();
    lifetimes.ifa_valid = u32::try_from(lifetime.as_secs()).unwrap_or(u32::MAX).max(1);
    let attributes = &mut request.message_mut().attributes;
    attributes.push(AddressAttribute::CacheInfo(lifetimes));
    if address.is_ipv6() {
        // Skip duplicate address detection, because the previous holder may still respond briefly.
        attributes.push(AddressAttribute::Flags(AddressFlags::Nodad | AddressFlags::Noprefixroute));
    }
    request.execute().await.map_err(io::Error::other).map_err(failed("add", address))
}

/// Announces a previously added `address` to the neighbors. Callers should repeat this, because packets can
/// be lost.
pub fn announce(address: IpAddr) -> Result<(), Error> {
    let link = link(address)?;
    let sent = match address {
        IpAddr::V4(address) => send_arp(&link, address),
        IpAddr::V6(address) => send_advertisement(&link, address),
    };
    sent.map_err(failed("announce", address))
}

/// Removes an address assigned by [`add`]. Succeeds if it is not assigned.
#[boxed]
pub async fn remove(address: IpAddr) -> Result<(), Error> {
    let (handle, _driver) = crate::netlink::connect().map_err(failed("remove", address))?;
    let removed = async {
        let all: Vec<_> = handle.address().get().execute().try_collect().await?;
        for message in all {
            let is_single = message.header.prefix_len == IpNet::from(address).prefix_len();
            if is_single && message.attributes.contains(&AddressAttribute::Address(address)) {
                handle.address().del(message).execute().await.or_else(ignore_missing)?;
            }
        }
        Ok::<(), rtnetlink::Error>(())
    };
    removed.await.map_err(io::Error::other).map_err(failed("remove", address))
}

/// Checks that `address` can be added, without changing anything.
pub fn check(address: IpAddr) -> Result<(), Error> {
    link(address).map(drop)
}

/// Returns the hardware addresses of the other machines on `interface` that claim `address`. Sends an ARP
/// probe (RFC 5227), which changes no neighbor's cache, and blocks for `wait`.
pub fn claimants(interface: &str, address: Ipv4Addr, wait: Duration) -> io::Result<BTreeSet<[u8; 6]>> {
    let links: Vec<(String, LinkAddr)> = getifaddrs()?
        .filter_map(|entry| Some((entry.interface_name, *entry.address?.as_link_addr()?)))
        .collect();
    let (_, link) = links.iter().find(|(name, _)| name == interface).ok_or(io::ErrorKind::NotFound)?;
    let socket = rustix::net::socket_with(
        AddressFamily::PACKET,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        Some(eth::ARP),
    )?;
    nix::sys::socket::bind(socket.as_raw_fd(), link)?;
    let mut frame = gratuitous_arp(link.addr().unwrap_or_default(), address);
    frame[ARP_SENDER].fill(0);
    nix::sys::socket::sendto(socket.as_raw_fd(), &frame, link, MsgFlags::MSG_DONTWAIT)?;
    let (socket, deadline, mut found) = (UdpSocket::from(socket), Instant::now() + wait, BTreeSet::new());
    socket.set_read_timeout(Some(wait))?;
    while Instant::now() < deadline
        && let Ok(length) = socket.recv(&mut frame)
    {
        if length == frame.len() && frame[ARP_SENDER] == address.octets() {
            found.extend(frame[..ARP_SENDER.start].last_chunk::<6>());
        }
    }
    found.retain(|mac| links.iter().all(|(_, own)| own.addr() != Some(*mac)));
    Ok(found)
}

/// An address can expire, or lose its interface, between being listed and being deleted.
fn ignore_missing(error: rtnetlink::Error) -> Result<(), rtnetlink::Error> {
    let missing = [Errno::ADDRNOTAVAIL, Errno::NODEV].map(|errno| -errno.raw_os_error());
    match error {
        rtnetlink::Error::NetlinkError(message) if missing.contains(&message.raw_code()) => Ok(()),
        other => Err(other),
    }
}

fn failed(action: &'static str, address: IpAddr) -> impl FnOnce(io::Error) -> Error {
    move |source| Error::Kernel { action, address, source }
}

/// Returns the index and hardware address of the interface whose subnet contains `address`.
fn link(address: IpAddr) -> Result<LinkAddr, Error> {
    let all = getifaddrs().map_err(io::Error::from).map_err(failed("find the link of", address))?;
    let is_usable = |entry: &InterfaceAddress| {
        entry.flags.contains(InterfaceFlags::IFF_UP) && !entry.flags.contains(InterfaceFlags::IFF_LOOPBACK)
    };
    let entries: Vec<InterfaceAddress> = all.filter(is_usable).collect();
    let subnets: Vec<(&str, IpNet)> = entries.iter().filter_map(subnet).collect();
    let name = choose(&subnets, address)?;
    let mut of_link = entries.iter().filter(|entry| entry.interface_name == name);
    of_link.find_map(|entry| entry.address?.as_link_addr().copied()).ok_or(Error::NoLink(address))
}

/// Returns an entry's interface name and its address with prefix length.
fn subnet(entry: &InterfaceAddress) -> Option<(&str, IpNet)> {
    let ip = |address: SockaddrStorage| {
        let v4 = address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())))
    };
    // An address with the label `eth0:1` is on `eth0`.
    let name = entry.interface_name.split(':').next()?;
    Some((name, IpNet::with_netmask(ip(entry.address?)?, ip(entry.netmask?)?).ok()?))
}

/// Returns the interface with the narrowest subnet that contains `address`. Ignores host prefixes, such as
/// virtual IPs.
fn choose<'a>(subnets: &[(&'a str, IpNet)], address: IpAddr) -> Result<&'a str, Error> {
    let around =
        subnets.iter().filter(|(_, net)| net.prefix_len() < net.max_prefix_len() && net.contains(&address));
    if around.clone().any(|(_, net)| net.addr() == address) {
        return Err(Error::OwnAddress(address));
    }
    around.max_by_key(|(_, net)| net.prefix_len()).map(|(name, _)| *name).ok_or(Error::NoLink(address))
}

fn send_arp(link: &LinkAddr, address: Ipv4Addr) -> io::Result<()> {
    let socket =
        rustix::net::socket_with(AddressFamily::PACKET, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
    let frame = gratuitous_arp(link.addr().unwrap_or_default(), address);
    nix::sys::socket::sendto(socket.as_raw_fd(), &frame, link, MsgFlags::MSG_DONTWAIT)?;
    Ok(())
}

fn send_advertisement(link: &LinkAddr, address: Ipv6Addr) -> io::Result<()> {
    let protocol = Some(ipproto::ICMPV6);
    let socket =
        rustix::net::socket_with(AddressFamily::INET6, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
    let index = link.ifindex() as u32;
    sockopt::set_ipv6_multicast_hops(&socket, HOP_LIMIT)?;
    sockopt::set_ipv6_multicast_loop(&socket, false)?;
    rustix::net::bind(&socket, &SocketAddrV6::new(address, 0, 0, index))?;
    let message = neighbour_advertisement(link.addr().unwrap_or_default(), address);
    rustix::net::sendto(&socket, &message, SendFlags::DONTWAIT, &SocketAddrV6::new(ALL_NODES, 0, 0, index))?;
    Ok(())
}

/// Builds a broadcast Ethernet frame with an ARP request whose sender and target are both `address`.
fn gratuitous_arp(mac: [u8; 6], address: Ipv4Addr) -> Vec<u8> {
    let (broadcast, ether_type, ip) = ([0xff; 6], [0x08, 0x06], address.octets());
    // ARP header: hardware type Ethernet, protocol type IPv4, their address lengths, and the request opcode.
    let header = [0, 1, 0x08, 0x00, 6, 4, 0, 1];
    [&broadcast[..], &mac, &ether_type, &header, &mac, &ip, &[0; 6], &ip].concat()
}

/// Builds an ICMPv6 message that overrides neighbor cache entries for `address`. The kernel fills in the
/// checksum.
fn neighbour_advertisement(mac: [u8; 6], address: Ipv6Addr) -> Vec<u8> {
    // Type, code, checksum and the Override flag.
    let header = [136, 0, 0, 0, 0x20, 0, 0, 0];
    // The 8-byte Target Link-Layer Address option.
    let option = [2, 1];
    [&header[..], &address.octets(), &option, &mac].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAC: [u8; 6] = [2, 0, 0, 0, 0, 9];

    #[test]
    fn an_address_goes_to_the_narrowest_subnet_that_contains_it() {
        let subnets = [
            ("eth0", "10.0.0.5/8"),
            ("eth1", "10.1.0.5/24"),
            ("eth1", "fd00::5/64"),
            ("eth0", "10.1.0.100/32"),
        ];
        let subnets = subnets.map(|(name, net)| (name, net.parse().unwrap()));
        let chosen = |address: &str| choose(&subnets, address.parse().unwrap());
        assert_eq!(chosen("10.2.0.1").unwrap(), "eth0");
        assert_eq!(chosen("10.1.0.100").unwrap(), "eth1");
        assert_eq!(chosen("fd00::100").unwrap(), "eth1");
        assert!(matches!(chosen("192.0.2.1"), Err(Error::NoLink(_))));
        assert!(matches!(chosen("fd00::5"), Err(Error::OwnAddress(_))));
    }

    #[test]
    fn a_gratuitous_arp_request_names_the_address_as_sender_and_target() {
        let frame = gratuitous_arp(MAC, Ipv4Addr::new(10, 1, 0, 100));
        assert_eq!(frame.len(), 42);
        assert_eq!((&frame[6..12], &frame[22..28]), (&MAC[..], &MAC[..]));
        assert_eq!((&frame[28..32], &frame[38..]), (&[10, 1, 0, 100][..], &[10, 1, 0, 100][..]));
    }

    #[test]
    fn an_advertisement_contains_the_address_and_its_owner() {
        let address: Ipv6Addr = "fd00::100".parse().unwrap();
        let message = neighbour_advertisement(MAC, address);
        assert_eq!((&message[8..24], &message[26..]), (&address.octets()[..], &MAC[..]));
    }

    #[test]
    fn removing_an_expired_address_succeeds() {
        for (errno, succeeds) in [(Errno::ADDRNOTAVAIL, true), (Errno::PERM, false)] {
            let mut message = rtnetlink::packet_core::ErrorMessage::default();
            message.code = std::num::NonZero::new(-errno.raw_os_error());
            assert_eq!(ignore_missing(rtnetlink::Error::NetlinkError(message)).is_ok(), succeeds);
        }
    }
}
