//! Cookie-based session affinity. The cookie value is a hash of the pod's address, so it is valid on every
//! node.

use std::hash::Hasher as _;
use std::net::{IpAddr, SocketAddr};

use http::{HeaderMap, HeaderValue, header};

use crate::{backends::Backend, table::Rule};

/// A rule's session cookie settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Affinity {
    /// The cookie name.
    pub name: String,
    /// The cookie's path. Defaults to that of the rule, so that the sessions of a host's Services do not
    /// replace each other.
    pub path: Option<String>,
    /// The other cookie attributes, such as `; HttpOnly`.
    pub attributes: String,
    /// Whether to set `Secure` even for plain HTTP requests.
    pub is_always_secure: bool,
}

impl Affinity {
    /// Returns the pod that the request's cookie identifies, if it is still in the backend.
    pub fn pod(&self, headers: &HeaderMap, backend: &Backend) -> Option<SocketAddr> {
        let wanted = u64::from_str_radix(cookie(headers, &self.name)?, 16).ok()?;
        backend.pods.iter().copied().find(|pod| hash(*pod) == wanted)
    }

    /// Returns the `Set-Cookie` value that starts a session with a pod.
    pub fn set_cookie(&self, pod: SocketAddr, is_secure: bool, rule: &Rule) -> Option<HeaderValue> {
        let is_plain = |text: &&str| text.bytes().all(|c| c.is_ascii_alphanumeric() || b"/-_".contains(&c));
        let plain_regex = || rule.ingress_path.as_ref().map(|path| &*path.text).filter(is_plain);
        let literal = rule.path.literal().or_else(plain_regex);
        let literal = literal.filter(|path| !path.is_empty() && !path.contains(';'));
        let path = self.path.as_deref().or(literal).unwrap_or("/");
        let secure = if is_secure || self.is_always_secure { "; Secure" } else { "" };
        format!("{}={:016x}; Path={path}{}{secure}", self.name, hash(pod), self.attributes).try_into().ok()
    }
}

/// The value of a request's cookie.
pub(crate) fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let pairs =
        headers.get_all(header::COOKIE).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    let mut pairs = pairs.filter_map(|pair| std::str::from_utf8(pair).ok()?.trim().split_once('='));
    pairs.find(|(known, _)| *known == name).map(|(_, value)| value)
}

/// Hashes an address with FNV-1a. It must be stable across versions, or an upgrade would reset all sessions.
fn hash(pod: SocketAddr) -> u64 {
    let address = match pod.ip() {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    };
    let mut hasher = fnv::FnvHasher::default();
    hasher.write(&address.octets());
    hasher.write(&pod.port().to_be_bytes());
    hasher.finish()
}
