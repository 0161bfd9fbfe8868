//! Conntrack cleanup.
//!
//! Removes flows from the kernel's connection tracking.
//!
//! The kernel translates the first packet of a flow and treats all later ones alike. UDP has no end, so a client that
//! never pauses stays with its pod for ever, also when the pod is gone. When the flow is deleted, the next packet is a
//! first one again.
//!
//! This speaks ctnetlink (`linux/netfilter/nfnetlink_conntrack.h`). A message is:
//!
//! | offset | bytes | what |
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

// Types of messages.
const ERROR: u16 = 2;
const DONE: u16 = 3;
const GET: u16 = 0x101;
const DELETE: u16 = 0x102;
// Their flags.
const REQUEST: u16 = 0x1;
const ACKNOWLEDGE: u16 = 0x4;
const DUMP: u16 = 0x300;
// Attributes of a flow.
const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
const ID: u16 = 12;
const ZONE: u16 = 18;
// Attributes of a direction.
const ADDRESSES: u16 = 1;
const TRANSPORT: u16 = 2;
// Attributes of its transport.
const PROTOCOL: u16 = 1;
const SOURCE_PORT: u16 = 2;
const DESTINATION_PORT: u16 = 3;

const UDP: u8 = 17;

/// A UDP flow that the kernel tracks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flow {
    /// Where the client sends to.
    pub destination: SocketAddr,
    /// Whether that is an address of this node.
    pub to_node: bool,
    /// Where the packets go instead; the same when they are not translated.
    pub endpoint: SocketAddr,
}

/// Deletes the UDP flows of a family that are stale, and says how many those were.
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

/// Deletes the flows of every protocol from and to an address. Its next owner would inherit them, and policies let the
/// answers of a known flow pass.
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

/// Deletes the flows of every protocol that were translated to an endpoint that is lost. A client that still tries to connect then gets
/// another endpoint, and one that was connected gets a reset instead of waiting.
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

fn delete(family: Family, is_stale: &dyn Fn(&[u8]) -> bool) -> io::Result<usize> {
    // One socket cannot answer a request while it is in the middle of a list.
    let (lister, deleter) = (open()?, open()?);
    let mut deleted = 0;
    exchange(&lister, &message(GET, DUMP, family, &[]), &mut |entry| {
        if !is_stale(entry) {
            return Ok(());
        }
        // With the id, a newer flow between the same ports stays.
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

/// Sends a request and hands over the attributes of each answer, until the kernel says that it is done.
fn exchange(
    socket: &OwnedFd,
    request: &[u8],
    each: &mut dyn FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let damaged = || io::Error::new(io::ErrorKind::InvalidData, "a netlink message is cut off");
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

/// The attributes of the source and the destination address.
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

/// `None` for flows of other protocols.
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
    // Answers come from where the packets really went.
    Some(Flow { destination, to_node, endpoint: end(REPLY, source, SOURCE_PORT)? })
}
