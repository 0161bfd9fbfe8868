//! The addresses of this machine, and the ports on which host processes listen. No Service may take these.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{BufRead, BufReader},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use super::plan::{Front, Protocol};

/// From here on the kernel chooses ports for clients. VPNs such as WireGuard also listen in this range.
const EPHEMERAL_PORT_MIN: u16 = 32_768;
/// The state of a listening socket of TCP, as `/proc/net` writes it.
const LISTEN: &str = "0A";
/// That of a UDP socket that is not connected.
const UNCONNECTED: &str = "07";

/// What was found at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Machine {
    /// The addresses of all interfaces.
    pub addresses: BTreeSet<IpAddr>,
    /// The address is unspecified for a socket on all addresses.
    pub sockets: BTreeSet<Front>,
}

impl Machine {
    /// Asks the kernel about the network namespace of this thread. What cannot be read counts as empty.
    pub fn read() -> Self {
        let lines = |name: &str| {
            let file = File::open(format!("/proc/thread-self/net/{name}")).ok();
            file.into_iter().flat_map(|file| BufReader::new(file).lines().map_while(Result::ok).skip(1))
        };
        let mut sockets = BTreeSet::new();
        for [tcp, udp] in [["tcp", "udp"], ["tcp6", "udp6"]] {
            // Listening sockets come first, and the connections after them can be very many.
            sockets.extend(lines(tcp).map_while(|line| socket(&line, Protocol::Tcp, LISTEN)));
            sockets.extend(lines(udp).filter_map(|line| socket(&line, Protocol::Udp, UNCONNECTED)));
        }
        Self { addresses: crate::conntrack::own_addresses().unwrap_or_default(), sockets }
    }

    /// Removes and returns the UDP sockets on ephemeral ports, most of which belong to short-lived clients.
    pub fn take_ephemeral(&mut self) -> BTreeSet<Front> {
        self.sockets
            .extract_if(.., |(_, protocol, port)| *protocol == Protocol::Udp && *port >= EPHEMERAL_PORT_MIN)
            .collect()
    }

    /// Whether a program answers there.
    pub fn listens(&self, (address, protocol, port): Front) -> bool {
        let any = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { address };
        let bound = [address, any, Ipv6Addr::UNSPECIFIED.into()];
        self.addresses.contains(&address)
            && bound.iter().any(|bound| self.sockets.contains(&(*bound, protocol, port)))
    }
}

/// A line such as `0: 0100007F:1F90 00000000:0000 0A`. Addresses are words of 32 bits in the machine's byte order.
fn socket(line: &str, protocol: Protocol, state: &str) -> Option<Front> {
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
