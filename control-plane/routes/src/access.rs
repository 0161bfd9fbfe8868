//! Access control and rate limits.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use http::{HeaderName, HeaderValue, Method};
use ipnet::IpNet;

use crate::backends::Target;

/// The access checks of a routing rule. A request must pass all of them.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// The allowed client CIDRs. Empty allows all.
    pub allowed: Vec<IpNet>,
    /// The denied client CIDRs.
    pub denied: Vec<IpNet>,
    /// Per-client rate and concurrency limits.
    pub limits: ClientLimits,
    /// Basic authentication, if required.
    pub basic: Option<Arc<BasicAuthentication>>,
    /// External authentication, if required.
    pub external: Option<Arc<ExternalAuthentication>>,
}

impl Access {
    /// Returns whether there are no address restrictions and no authentication.
    pub fn is_open(&self) -> bool {
        self.allowed.is_empty() && self.denied.is_empty() && self.basic.is_none() && self.external.is_none()
    }

    /// Returns whether the client address is allowed.
    pub fn admits(&self, client: IpAddr) -> bool {
        let has = |ranges: &[IpNet]| ranges.iter().any(|range| range.contains(&client));
        (self.allowed.is_empty() || has(&self.allowed)) && !has(&self.denied)
    }
}

/// Request limits per client, Ingress and node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientLimits {
    /// The per-second and per-minute rate limits.
    pub rates: [Option<Rate>; 2],
    /// The maximum number of concurrent requests.
    pub open_max: Option<u32>,
    /// Client CIDRs that are exempt from the limits.
    pub exempt: Vec<IpNet>,
}

/// A request rate limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate {
    /// The interval between requests at the sustained rate.
    pub interval: Duration,
    /// The number of requests allowed in a burst above the sustained rate.
    pub burst: u32,
}

/// Basic authentication (RFC 7617).
#[derive(Debug)]
pub struct BasicAuthentication {
    /// The value of `WWW-Authenticate`.
    pub challenge: HeaderValue,
    /// Password hashes by user, in `htpasswd` format.
    pub users: Arc<BTreeMap<String, String>>,
}

/// An external authentication server. It receives each request's headers, and allows the request by
/// responding with a success status.
#[derive(Debug)]
pub struct ExternalAuthentication {
    /// Whether the server uses HTTPS.
    pub is_secure: bool,
    /// The server's hostname. `$host` expands to the request's host.
    pub host: String,
    /// The server's port.
    pub port: u16,
    /// The backend, if the host names a Service. Other hosts are resolved through DNS.
    pub service: Option<Target>,
    /// Path and query, with [variables](crate::variables).
    pub path: String,
    /// The HTTP method of the authentication request.
    pub method: Method,
    /// The authentication response headers to pass to the backend, replacing any sent by the client.
    pub response_headers: Vec<HeaderName>,
    /// The URL to which unauthenticated clients are redirected, with [variables](crate::variables).
    pub sign_in: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_denied_range_counts_inside_an_allowed_one() {
        let ranges = |text: &str| vec![text.parse().unwrap()];
        let access =
            Access { allowed: ranges("10.0.0.0/8"), denied: ranges("10.1.0.0/16"), ..Access::default() };
        let admitted =
            ["10.0.0.1", "10.1.0.1", "11.0.0.1", "fd00::1"].map(|ip| access.admits(ip.parse().unwrap()));
        assert_eq!(admitted, [true, false, false, false]);
    }
}
