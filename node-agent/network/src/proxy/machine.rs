//! The host's addresses and listening ports, which no Service may capture.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{BufRead, BufReader},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use super::plan::{Frontend, Protocol};

/// The start of the ephemeral port range. VPNs such as WireGuard also listen in this range.
const EPHEMERAL_PORT_MIN: u16 = 32_768;
/// The `/proc/net` state of a listening TCP socket.
const LISTEN: &str = "0A";
/// The `/proc/net` state of an unconnected UDP socket.
const UNCONNECTED: &str = "07";

/// A snapshot of the host's addresses and listening sockets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Machine {
    /// The addresses of all interfaces.
    pub addresses: BTreeSet<IpAddr>,
    /// The listening sockets. Wildcard sockets have the unspecified address.
    pub sockets: BTreeSet<Frontend>,
}

impl Machine {
    /// Reads the state of this thread's network namespace. Unreadable parts are treated as empty.
    pub fn read() -> Self {
        let lines = |name: &str| {
            let file = File::open(format!("/proc/thread-self/net/{name}")).ok();
            file.into_iter().flat_map(|file| BufReader::new(file).lines().map_while(Result::ok).skip(1))
        };
        let mut sockets = BTreeSet::new();
        for [tcp, udp] in [["tcp", "udp"], ["tcp6", "udp6"]] {
            // Stop after the listening sockets, which come first; the connection list can be very long.
            sockets.extend(lines(tcp).map_while(|line| socket(&line, Protocol::Tcp, LISTEN)));
            sockets.extend(lines(udp).filter_map(|line| socket(&line, Protocol::Udp, UNCONNECTED)));
        }
        Self { addresses: crate::conntrack::own_addresses().unwrap_or_default(), sockets }
    }

    /// Removes and returns the UDP sockets on ephemeral ports, most of which belong to short-lived clients.
    pub fn take_ephemeral(&mut self) -> BTreeSet<Frontend> {
        self.sockets
            .extract_if(.., |(_, protocol, port)| *protocol == Protocol::Udp && *port >= EPHEMERAL_PORT_MIN)
            .collect()
    }

    /// Whether a host process listens on this address and port.
    pub fn listens(&self, (address, protocol, port): Frontend) -> bool {
        let any = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { address };
        let bound = [address, any, Ipv6Addr::UNSPECIFIED.into()];
        self.addresses.contains(&address)
            && bound.iter().any(|bound| self.sockets.contains(&(*bound, protocol, port)))
    }
}

/// Parses a line such as `0: 0100007F:1F90 00000000:0000 0A`. Addresses are 32-bit words in host byte order.
fn socket(line: &str, protocol: Protocol, state: &str) -> Option<Frontend> {
    let mut fields = line.split_whitespace();
    let (address, port) = fields.nth(1)?.split_once(':').filter(|_| fields.nth(1) == Some(state))?;
    let word = |at: usize| u32::from_str_radix(address.get(at..at + 8)?, 16).ok().map(u32::to_ne_bytes);
    let bytes = (0..address.len()).step_by(8).map(word).collect::<Option<Vec<_>>>()?.concat();
    let address = match <[u8; 4]>::try_from(bytes.as_slice()) {
        Ok(four) => IpAddr::from(four),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
    };
    Some((address, protocol, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listening_socket_is_found_at_the_addresses_of_the_machine() {
        for bound in ["127.0.0.1:0", "0.0.0.0:0"] {
            let listener = std::net::TcpListener::bind(bound).unwrap();
            let (port, machine) = (listener.local_addr().unwrap().port(), Machine::read());
            let listens = |address: [u8; 4]| machine.listens((address.into(), Protocol::Tcp, port));
            assert_eq!([[127, 0, 0, 1], [203, 0, 113, 77]].map(listens), [true, false]);
        }
    }
}
