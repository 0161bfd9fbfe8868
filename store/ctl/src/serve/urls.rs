//! Parses the flags that list URLs.
//!
//! A listen URL's scheme decides whether clients need a certificate, so an unknown scheme is an error.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};

use store::Error;

use super::refuse;

/// The addresses of a flag's listen URLs, by scheme.
#[derive(Debug, Default)]
pub struct Addresses {
    /// The addresses of `https` URLs.
    pub tls: Vec<SocketAddr>,
    /// The addresses of `http` URLs.
    pub plain: Vec<SocketAddr>,
}

/// Removes surrounding spaces and trailing slashes, and converts the scheme to lowercase.
pub fn normalize(url: &str) -> String {
    let url = url.trim().trim_end_matches('/');
    match url.split_once("://") {
        Some((scheme, host)) => format!("{}://{host}", scheme.to_ascii_lowercase()),
        None => url.to_owned(),
    }
}

/// Normalizes and validates URLs. Omits empty and repeated ones.
pub fn parse(flag: &'static str, urls: &[impl AsRef<str>]) -> Result<Vec<String>, Error> {
    let mut parsed = Vec::new();
    for url in urls.iter().map(|url| normalize(url.as_ref())).filter(|url| !url.is_empty()) {
        let host = url.strip_prefix("http://").or_else(|| url.strip_prefix("https://"));
        let port = host.filter(|host| !host.contains('/')).and_then(|host| host.rsplit_once(':'));
        if port.is_none_or(|(host, port)| host.is_empty() || port.parse::<u16>().is_err()) {
            return Err(refuse(flag, &format!("{url} is neither http://HOST:PORT nor https://HOST:PORT")));
        }
        if !parsed.contains(&url) {
            parsed.push(url);
        }
    }
    Ok(parsed)
}

/// Whether a normalized URL uses TLS.
pub fn is_tls(url: &str) -> bool {
    url.starts_with("https://")
}

/// Whether two normalized URLs have the same scheme and resolve to a common address.
pub fn resolve_alike(one: &str, other: &str) -> bool {
    let addresses = |url: &str| resolve(url).unwrap_or_default();
    let others = addresses(other);
    is_tls(one) == is_tls(other) && addresses(one).iter().any(|address| others.contains(address))
}

/// Parses listen URLs, and resolves each to one address.
pub fn addresses(flag: &'static str, urls: &[String]) -> Result<Addresses, Error> {
    let mut found = Vec::new();
    for url in parse(flag, urls)? {
        let all = resolve(&url).map_err(|error| refuse(flag, &format!("{url}: {error}")))?;
        // If the host has several addresses, prefer the first IPv4 one, which clients use by default.
        let address = all.iter().find(|address| address.is_ipv4()).or(all.first()).copied();
        found.push((address.ok_or_else(|| refuse(flag, &format!("{url} has no address")))?, is_tls(&url)));
    }
    let mut addresses = Addresses::default();
    for &(address, uses_tls) in &found {
        // As in Go, `0.0.0.0` includes IPv6, unless that would conflict with another URL.
        let conflicts = |(other, _): &(SocketAddr, bool)| {
            other.port() == address.port() && other.is_ipv6() && !other.ip().is_unspecified()
        };
        let address = match address.ip() == Ipv4Addr::UNSPECIFIED && !found.iter().any(conflicts) {
            true => SocketAddr::from((Ipv6Addr::UNSPECIFIED, address.port())),
            false => address,
        };
        let Addresses { tls, plain } = &mut addresses;
        let (same, other) = if uses_tls { (tls, plain) } else { (plain, tls) };
        if address.port() != 0 && other.contains(&address) {
            return Err(refuse(flag, &format!("{address} cannot serve both http and https")));
        }
        if !same.contains(&address) {
            same.push(address);
        }
    }
    Ok(addresses)
}

fn resolve(url: &str) -> std::io::Result<Vec<SocketAddr>> {
    Ok(url.split_once("://").map_or(url, |(_, host)| host).to_socket_addrs()?.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scheme_decides_whether_an_address_uses_tls() {
        for (urls, expected) in [
            ("https://10.0.0.1:1, https://10.0.0.2:1", Some("[10.0.0.1:1, 10.0.0.2:1] []")),
            ("HTTPS://10.0.0.1:1/,http://10.0.0.1:2,", Some("[10.0.0.1:1] [10.0.0.1:2]")),
            ("http://127.0.0.1:1,http://127.0.0.1:1,http://localhost:1", Some("[] [127.0.0.1:1]")),
            ("http://0.0.0.0:1", Some("[] [[::]:1]")),
            ("http://0.0.0.0:1,http://[::]:1", Some("[] [[::]:1]")),
            ("http://0.0.0.0:1,http://[::1]:1", Some("[] [0.0.0.0:1, [::1]:1]")),
            ("http://10.0.0.1:1,https://10.0.0.1:1", None),
            ("htps://10.0.0.1:1", None),
            ("10.0.0.1:1", None),
            ("https://10.0.0.1:1/path", None),
        ] {
            let list: Vec<_> = urls.split(',').map(str::to_owned).collect();
            let found = addresses("flag", &list).map(|Addresses { tls, plain }| format!("{tls:?} {plain:?}"));
            assert_eq!(found.ok().as_deref(), expected, "{urls}");
        }
    }
}
