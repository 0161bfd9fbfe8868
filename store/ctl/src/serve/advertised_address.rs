//! Derives a member's advertised URL from its listen URL.
//!
//! A member may listen on a wildcard address (`http://0.0.0.0:2379`), which clients and peers cannot connect
//! to.

use std::net::{IpAddr, SocketAddr, UdpSocket};

/// Returns a URL's scheme and port if its host is a wildcard address.
fn parse_wildcard_url(url: &str) -> Option<(&str, u16)> {
    let (scheme, host) = url.split_once("://")?;
    let address: SocketAddr = host.trim_end_matches('/').parse().ok()?;
    address.ip().is_unspecified().then(|| (scheme, address.port()))
}

/// Whether a listen URL can be advertised, that is, its host is not a wildcard address.
pub fn is_advertisable(url: &str) -> bool {
    parse_wildcard_url(url).is_none()
}

/// Returns the URL to advertise for a listen URL. Like etcd, replaces a wildcard with the default route's
/// address.
pub fn advertised(url: &str) -> String {
    let Some((scheme, port)) = parse_wildcard_url(url) else { return url.to_owned() };
    match default_route_address() {
        Some(address) => format!("{scheme}://{}", SocketAddr::new(address, port)),
        None => format!("{scheme}://localhost:{port}"),
    }
}

/// Finds the default route's source address by connecting a UDP socket, which sends no packets.
fn default_route_address() -> Option<IpAddr> {
    // These addresses are reserved for documentation, so they match only the default route.
    let routes = [("0.0.0.0:0", "192.0.2.1:9"), ("[::]:0", "[2001:db8::1]:9")];
    routes.into_iter().find_map(|(from, to)| {
        let socket = UdpSocket::bind(from).ok()?;
        socket.connect(to).ok()?;
        Some(socket.local_addr().ok()?.ip())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_url_is_not_advertised() {
        for url in ["http://0.0.0.0:2379", "https://[::]:2379/"] {
            assert!(!is_advertisable(url), "{url}");
            let found = advertised(url);
            assert!(is_advertisable(&found) && found.ends_with(":2379"), "{url}: {found}");
            assert_eq!(found.split_once("://").unwrap().0, url.split_once("://").unwrap().0);
        }
        for url in ["http://10.0.0.1:2379", "http://localhost:2379", "http://[::1]:2379/", "nonsense"] {
            assert!(is_advertisable(url), "{url}");
            assert_eq!(advertised(url), url);
        }
    }
}
