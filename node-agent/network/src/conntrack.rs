//! Conntrack cleanup and limits.
//!
//! Removes flows from the kernel's connection tracking.
//!
//! The kernel applies NAT to the first packet of a flow and reuses the mapping for later packets. UDP has no
//! teardown, so a continuously sending client sticks to its pod even after the pod is deleted. Deleting the
//! flow makes the next packet pass through NAT again.
//!
//! This module uses ctnetlink (`linux/netfilter/nfnetlink_conntrack.h`). The message layout is:
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 4 | length of the message |
//! | 4 | 2 | type |
//! | 6 | 2 | flags |
//! | 8 | 8 | sequence number and sender, both 0 here |
//! | 16 | 4 | address family, then zeros; in an error, the negated error number |
//! | 20 | | attributes: 2 bytes of length, 2 of type, the value, zeros up to a multiple of 4 |

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr},
    os::fd::OwnedFd,
};

use rustix::{
    io::Errno,
    net::{self, AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, sockopt},
};

use crate::{
    Family, limits,
    netlink::{HEADER_BYTES, attributes, find},
};

// Message types.
const ERROR: u16 = 2;
const DONE: u16 = 3;
const GET: u16 = 0x101;
const DELETE: u16 = 0x102;
// Message flags.
const REQUEST: u16 = 0x1;
const ACKNOWLEDGE: u16 = 0x4;
const DUMP: u16 = 0x300;
// Attributes of a flow.
const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
const ID: u16 = 12;
const ZONE: u16 = 18;
// Attributes of a tuple, which describes one direction of a flow.
const ADDRESSES: u16 = 1;
const TRANSPORT: u16 = 2;
// Transport-layer attributes of a tuple.
const PROTOCOL: u16 = 1;
const SOURCE_PORT: u16 = 2;
const DESTINATION_PORT: u16 = 3;

const UDP: u8 = 17;

/// A UDP flow that the kernel tracks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flow {
    /// The original destination.
    pub destination: SocketAddr,
    /// Whether `destination` is an address of this node.
    pub to_node: bool,
    /// The destination after NAT; equal to `destination` if the flow is not translated.
    pub endpoint: SocketAddr,
}

/// Raises the kernel's limits to suit a node. The sysctls exist only after a rule has loaded the conntrack
/// module, and a container may not write all of them.
#[cfg(feature = "proxy")]
pub(crate) fn raise_limits() {
    let cpus = count_cpus(&std::fs::read_to_string("/proc/stat").unwrap_or_default());
    for (name, minimum) in minimums(cpus) {
        let path = format!("/proc/sys/net/netfilter/nf_conntrack_{name}");
        let current = std::fs::read_to_string(&path).ok().and_then(|text| text.trim().parse::<u64>().ok());
        if current.is_some_and(|current| current < minimum)
            && let Err(error) = std::fs::write(&path, minimum.to_string())
        {
            tracing::warn!(%path, minimum, %error, "cannot raise a connection tracking limit");
        }
    }
}

/// Counts the machine's CPUs in `/proc/stat`, including those that the agent itself may not use.
#[cfg(feature = "proxy")]
fn count_cpus(stat: &str) -> u64 {
    stat.lines().filter(|line| line.starts_with("cpu") && !line.starts_with("cpu ")).count() as u64
}

/// Returns the minimum of each sysctl. The hash table grows with the capacity, so that lookups stay fast.
#[cfg(feature = "proxy")]
fn minimums(cpus: u64) -> [(&'static str, u64); 3] {
    let capacity = table_capacity(cpus);
    [
        ("tcp_timeout_close_wait", limits::CONNTRACK_CLOSE_WAIT_S_MIN),
        ("max", capacity),
        ("buckets", capacity / 4),
    ]
}

#[cfg(feature = "proxy")]
fn table_capacity(cpus: u64) -> u64 {
    (cpus * limits::CONNTRACK_ENTRIES_PER_CPU)
        .clamp(limits::CONNTRACK_ENTRIES_MIN, limits::CONNTRACK_ENTRIES_MAX)
}

/// Deletes the stale UDP flows of an IP family and returns their count.
pub async fn delete_udp(
    family: Family,
    is_stale: impl Fn(&Flow) -> bool + Send + 'static,
) -> io::Result<usize> {
    let work = move || {
        let own = own_addresses()?;
        delete(family, &|entry| flow(entry, family, &own).is_some_and(|flow| is_stale(&flow)))
    };
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}

/// Deletes all flows from and to an address. Otherwise its next owner would inherit them, and network
/// policies allow replies on established flows.
pub async fn delete_of(address: IpAddr) -> io::Result<usize> {
    let octets = match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    let names_it = move |entry: &[u8]| {
        let ends =
            [ORIGINAL, REPLY].into_iter().filter_map(|direction| find(find(entry, direction)?, ADDRESSES));
        ends.flat_map(attributes).any(|end| end.value == octets)
    };
    tokio::task::spawn_blocking(move || delete(Family::of(address), &names_it))
        .await
        .map_err(io::Error::other)?
}

/// Deletes all flows that were translated to an endpoint for which `is_lost` returns true. A connecting
/// client then gets another endpoint, and a connected client gets a reset instead of hanging.
#[cfg(feature = "proxy")]
pub async fn delete_translated(
    family: Family,
    is_lost: impl Fn(IpAddr) -> bool + Send + 'static,
) -> io::Result<usize> {
    let (source, destination) = address_attributes(family);
    let is_stale = move |entry: &[u8]| {
        let end = |direction, kind| address(find(entry, direction)?, kind, family);
        end(REPLY, source).is_some_and(|to| end(ORIGINAL, destination) != Some(to) && is_lost(to))
    };
    tokio::task::spawn_blocking(move || delete(family, &is_stale)).await.map_err(io::Error::other)?
}

/// Deletes the connection attempts that were translated to one of `endpoints` and got no reply.
#[cfg(feature = "proxy")]
pub async fn delete_unanswered(family: Family, endpoints: BTreeSet<(IpAddr, u16)>) -> io::Result<usize> {
    const STATUS: u16 = 3;
    const SEEN_REPLY: u32 = 0x2;
    const DESTINATION_NAT: u32 = 0x20;
    let awaited = move |entry: &[u8]| {
        let status = u32::from_be_bytes(find(entry, STATUS)?.try_into().ok()?);
        let reply =
            find(entry, REPLY).filter(|_| status & (SEEN_REPLY | DESTINATION_NAT) == DESTINATION_NAT)?;
        let transport = find(reply, TRANSPORT).filter(|of| find(of, PROTOCOL) != Some(&[UDP]))?;
        let port = u16::from_be_bytes(find(transport, SOURCE_PORT)?.try_into().ok()?);
        Some((address(reply, address_attributes(family).0, family)?, port))
    };
    let is_stale = move |entry: &[u8]| awaited(entry).is_some_and(|endpoint| endpoints.contains(&endpoint));
    tokio::task::spawn_blocking(move || delete(family, &is_stale)).await.map_err(io::Error::other)?
}

fn delete(family: Family, is_stale: &dyn Fn(&[u8]) -> bool) -> io::Result<usize> {
    // Use two sockets, because a netlink socket cannot serve another request during a dump.
    let (lister, deleter) = (open()?, open()?);
    let mut deleted = 0;
    exchange(&lister, &message(GET, DUMP, family, &[]), &mut |entry| {
        if !is_stale(entry) {
            return Ok(());
        }
        // Include the ID, so that a newer flow between the same ports is not deleted.
        let named = attributes(entry).filter(|attribute| [ORIGINAL, ID, ZONE].contains(&attribute.kind));
        let key: Vec<u8> = named.flat_map(|attribute| attribute.whole).copied().collect();
        match exchange(&deleter, &message(DELETE, ACKNOWLEDGE, family, &key), &mut |_| Ok(())) {
            Ok(()) => deleted += 1,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        Ok(())
    })?;
    Ok(deleted)
}

pub(crate) fn own_addresses() -> io::Result<BTreeSet<IpAddr>> {
    let addresses = nix::ifaddrs::getifaddrs()?.filter_map(|interface| {
        let address = interface.address?;
        let four = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
        four.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
    });
    Ok(addresses.collect())
}

fn open() -> io::Result<OwnedFd> {
    let protocol = Some(netlink::NETFILTER);
    let socket = net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
    sockopt::set_socket_timeout(&socket, sockopt::Timeout::Recv, Some(limits::CONNTRACK_TIMEOUT))?;
    Ok(socket)
}

fn message(kind: u16, flags: u16, family: Family, attributes: &[u8]) -> Vec<u8> {
    let length = u32::try_from(HEADER_BYTES + 4 + attributes.len()).expect("a key has a few dozen bytes");
    let family = match family {
        Family::V4 => 2,
        Family::V6 => 10,
    };
    let flags = (REQUEST | flags).to_ne_bytes();
    [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags, &[0; 8], &[family, 0, 0, 0], attributes].concat()
}

/// Sends a request and passes the attributes of each response to `each`, until the kernel signals completion.
fn exchange(
    socket: &OwnedFd,
    request: &[u8],
    each: &mut dyn FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let damaged = || io::Error::new(io::ErrorKind::InvalidData, "truncated netlink message");
    net::send(socket, request, SendFlags::empty())?;
    let mut buffer = vec![0; limits::NETLINK_DATAGRAM_BYTES_MAX];
    loop {
        let (received, _) = match net::recv(socket, &mut buffer[..], RecvFlags::empty()) {
            Err(Errno::INTR) => continue,
            received => received?,
        };
        let mut rest = &buffer[..received];
        while let Some(&[a, b, c, d, low, high]) = rest.first_chunk() {
            let length = u32::from_ne_bytes([a, b, c, d]) as usize;
            let body = rest.get(HEADER_BYTES..length).and_then(<[u8]>::split_first_chunk::<4>);
            let (first, attributes) = body.ok_or_else(damaged)?;
            match (u16::from_ne_bytes([low, high]), i32::from_ne_bytes(*first)) {
                (ERROR | DONE, 0) => return Ok(()),
                (ERROR | DONE, code) => return Err(io::Error::from_raw_os_error(-code)),
                _ => each(attributes)?,
            }
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

/// Returns the netlink attribute types for the source and destination addresses.
fn address_attributes(family: Family) -> (u16, u16) {
    match family {
        Family::V4 => (1, 2),
        Family::V6 => (3, 4),
    }
}

fn address(direction: &[u8], kind: u16, family: Family) -> Option<IpAddr> {
    let address = find(find(direction, ADDRESSES)?, kind)?;
    Some(match family {
        Family::V4 => IpAddr::from(<[u8; 4]>::try_from(address).ok()?),
        Family::V6 => IpAddr::from(<[u8; 16]>::try_from(address).ok()?),
    })
}

/// Parses a UDP flow. Returns `None` for other protocols.
fn flow(entry: &[u8], family: Family, own: &BTreeSet<IpAddr>) -> Option<Flow> {
    let (source, destination) = address_attributes(family);
    let end = |direction: u16, kind: u16, port: u16| {
        let direction = find(entry, direction)?;
        let transport = find(direction, TRANSPORT).filter(|of| find(of, PROTOCOL) == Some(&[UDP]))?;
        let address = address(direction, kind, family)?;
        Some(SocketAddr::new(address, u16::from_be_bytes(find(transport, port)?.try_into().ok()?)))
    };
    let destination = end(ORIGINAL, destination, DESTINATION_PORT)?;
    let to_node = destination.ip().is_loopback() || own.contains(&destination.ip());
    // The reply source is the destination after NAT.
    Some(Flow { destination, to_node, endpoint: end(REPLY, source, SOURCE_PORT)? })
}

#[cfg(test)]
#[cfg(feature = "proxy")]
mod tests {
    #[test]
    fn the_table_scales_with_the_cpus() {
        assert_eq!(super::count_cpus("cpu  3 0\ncpu0 1 0\ncpu1 2 0\nctxt 9\n"), 2);
        assert_eq!([1, 16, 128].map(super::table_capacity), [131_072, 524_288, 1_048_576]);
        assert!(super::minimums(16).contains(&("buckets", 131_072)));
    }
}
