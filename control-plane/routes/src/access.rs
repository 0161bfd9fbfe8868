//! Access control and rate limits.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use http::{HeaderName, HeaderValue, Method};
use ipnet::IpNet;

use crate::backends::Target;

/// A request has to pass all of this.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// Where clients may come from; everywhere when empty.
    pub allowed: Vec<IpNet>,
    /// Where they may not come from.
    pub denied: Vec<IpNet>,
    /// How much one client may ask.
    pub limits: ClientLimits,
    /// Users and passwords.
    pub basic: Option<Arc<BasicAuthentication>>,
    /// A server that is asked about each request.
    pub external: Option<Arc<ExternalAuthentication>>,
}

impl Access {
    /// Whether everybody may ask.
    pub fn is_open(&self) -> bool {
        self.allowed.is_empty() && self.denied.is_empty() && self.basic.is_none() && self.external.is_none()
    }

    /// Whether a client may come from this address.
    pub fn admits(&self, client: IpAddr) -> bool {
        let has = |ranges: &[IpNet]| ranges.iter().any(|range| range.contains(&client));
        (self.allowed.is_empty() || has(&self.allowed)) && !has(&self.denied)
    }
}

/// What one client may ask of one Ingress on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientLimits {
    /// The limits by second and by minute.
    pub rates: [Option<Rate>; 2],
    /// Requests that are open at once.
    pub open_max: Option<u32>,
    /// Clients without limits.
    pub exempt: Vec<IpNet>,
}

/// A limit of the rate of requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate {
    /// The time between two requests, in the long run.
    pub interval: Duration,
    /// Requests that may come ahead of their time.
    pub burst: u32,
}

/// Basic authentication (RFC 7617).
#[derive(Debug)]
pub struct BasicAuthentication {
    /// The value of `WWW-Authenticate`.
    pub challenge: HeaderValue,
    /// Hashes of passwords by user, as `htpasswd` writes them.
    pub users: BTreeMap<String, String>,
}

/// A server that gets the headers of each request, and lets it pass by a status of success.
#[derive(Debug)]
pub struct ExternalAuthentication {
    /// Whether it speaks HTTPS.
    pub is_secure: bool,
    /// Its name. `$host` stands for the host of the request.
    pub host: String,
    /// Its port.
    pub port: u16,
    /// Its pods, if the name is that of a Service. Other names are looked up.
    pub service: Option<Target>,
    /// Path and query, with [variables](crate::variables).
    pub path: String,
    /// The method that it is asked with.
    pub method: Method,
    /// Headers of its answer that pods get, in place of what the client sent.
    pub response_headers: Vec<HeaderName>,
    /// Where clients are sent that it does not know, with [variables](crate::variables).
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
