//! Determines the sender of a request: the connection's peer, or the client reported by a trusted proxy.
//! Performs no I/O.

use std::net::{IpAddr, SocketAddr};

use http::{HeaderMap, HeaderValue};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// Proxies and load balancers in front of the nodes that are trusted to report client addresses.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct TrustedProxies {
    /// The CIDRs of the trusted proxies.
    pub ranges: Vec<IpNet>,
    /// Whether the proxies start each TCP connection with a PROXY protocol header.
    pub use_proxy_protocol: bool,
}

/// The client as reported to pods, access checks and logs.
#[derive(Clone)]
pub struct Sender {
    /// The client's IP address; never an IPv4-mapped IPv6 address.
    pub address: IpAddr,
    /// The port that the client connected to.
    pub port: u16,
    /// Whether the client uses TLS.
    pub is_secure: bool,
    pub(super) address_header: HeaderValue,
    pub(super) port_header: HeaderValue,
}

impl Sender {
    /// Creates a sender and precomputes its header values for all requests on the connection.
    pub fn new(address: IpAddr, port: u16, is_secure: bool) -> Self {
        let address = address.to_canonical();
        let address_header =
            HeaderValue::try_from(address.to_string()).expect("an address is a header value");
        Self { address, port, is_secure, address_header, port_header: port.into() }
    }

    /// `http` or `https`.
    pub fn scheme(&self) -> &'static str {
        if self.is_secure { "https" } else { "http" }
    }
}

impl TrustedProxies {
    /// Whether a connection from `peer` must start with a PROXY protocol header.
    pub(crate) fn expects_proxy_protocol(&self, peer: IpAddr) -> bool {
        self.use_proxy_protocol && self.includes(peer)
    }

    /// Returns the client that a trusted proxy reports, or `None` if `peer` is not trusted.
    ///
    /// Each proxy appends its peer to `X-Forwarded-For`, so the list is read backward up to the first
    /// untrusted address. Earlier entries are controlled by the client.
    pub(super) fn forwarded_client(&self, peer: &Sender, headers: &HeaderMap) -> Option<Sender> {
        if !self.includes(peer.address) {
            return None;
        }
        let mut address = peer.address;
        for hop in from_the_end(headers, "x-forwarded-for").map_while(parse) {
            address = hop;
            if !self.includes(hop) {
                break;
            }
        }
        let (port, is_secure) = match from_the_end(headers, "x-forwarded-proto").next() {
            Some(b"https") if !peer.is_secure => (443, true),
            Some(b"http") if peer.is_secure => (80, false),
            _ => (peer.port, peer.is_secure),
        };
        Some(Sender::new(address, port, is_secure))
    }

    fn includes(&self, address: IpAddr) -> bool {
        self.ranges.iter().any(|range| range.contains(&address.to_canonical()))
    }
}

/// Iterates over a header's list items in reverse. Uses bytes, so that invalid text from a client cannot hide
/// what a proxy appended.
fn from_the_end<'a>(headers: &'a HeaderMap, name: &'static str) -> impl Iterator<Item = &'a [u8]> {
    let lines = headers.get_all(name).into_iter().rev();
    lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b',')).map(<[u8]>::trim_ascii)
}

/// Parses an address with an optional port, which some load balancers add.
fn parse(hop: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(hop).ok()?;
    text.parse().ok().or_else(|| text.parse().ok().map(|with_port: SocketAddr| with_port.ip()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_client_is_the_last_address_that_is_not_trusted() {
        let trusted =
            TrustedProxies { ranges: vec!["10.0.0.0/24".parse().unwrap()], use_proxy_protocol: false };
        for (peer, lines, scheme, expect) in [
            ("10.0.0.1", &["192.0.2.1"][..], "https", "https 192.0.2.1 443"),
            ("::ffff:10.0.0.1", &["192.0.2.1:5000"], "http", "http 192.0.2.1 8080"),
            ("10.0.0.1", &["10.0.0.9, 192.0.2.1, 10.0.0.2"], "https, http", "http 192.0.2.1 8080"),
            ("10.0.0.1", &["198.51.100.1", "\u{e9}, 192.0.2.1", "10.0.0.2"], "", "http 192.0.2.1 8080"),
            ("10.0.0.1", &["192.0.2.1, unknown"], "", "http 10.0.0.1 8080"),
            ("10.0.0.1", &[], "", "http 10.0.0.1 8080"),
            ("10.0.1.1", &["192.0.2.1"], "https", "http 10.0.1.1 8080"),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("x-forwarded-proto", HeaderValue::from_static(scheme));
            for line in lines {
                headers.append("x-forwarded-for", HeaderValue::from_bytes(line.as_bytes()).unwrap());
            }
            let peer = Sender::new(peer.parse().unwrap(), 8080, false);
            let sender = trusted.forwarded_client(&peer, &headers).unwrap_or(peer);
            assert_eq!(
                format!("{} {} {}", sender.scheme(), sender.address, sender.port),
                expect,
                "{lines:?}"
            );
        }
    }
}
