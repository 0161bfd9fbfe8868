//! Session affinity: a cookie keeps a client with one pod. Its value is a hash of the pod's address, so every node
//! understands what another has set.

use std::net::{IpAddr, SocketAddr};

use http::{HeaderMap, HeaderValue, header};

use crate::backends::Backend;

/// The cookie of a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Affinity {
    /// Its name.
    pub name: String,
    /// What follows its value, such as `; Path=/; HttpOnly`.
    pub attributes: String,
    /// Whether it is marked `Secure` for plain requests, too.
    pub is_always_secure: bool,
}

impl Affinity {
    /// The pod that a request has a session with, while it is one of the backend.
    pub fn pod(&self, headers: &HeaderMap, backend: &Backend) -> Option<SocketAddr> {
        let wanted = u64::from_str_radix(cookie(headers, &self.name)?, 16).ok()?;
        backend.pods.iter().copied().find(|pod| hash(*pod) == wanted)
    }

    /// The value of `Set-Cookie` that begins a session with a pod.
    pub fn set_cookie(&self, pod: SocketAddr, is_secure: bool) -> Option<HeaderValue> {
        let secure = if is_secure || self.is_always_secure { "; Secure" } else { "" };
        format!("{}={:016x}{}{secure}", self.name, hash(pod), self.attributes).try_into().ok()
    }
}

/// The value of a request's cookie.
pub(crate) fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let pairs =
        headers.get_all(header::COOKIE).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    let mut pairs = pairs.filter_map(|pair| std::str::from_utf8(pair).ok()?.trim().split_once('='));
    pairs.find(|(known, _)| *known == name).map(|(_, value)| value)
}

/// FNV-1a. It must stay the same in all versions, or an upgrade would end all sessions.
fn hash(pod: SocketAddr) -> u64 {
    let address = match pod.ip() {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    };
    let bytes = address.octets().into_iter().chain(pod.port().to_be_bytes());
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}
