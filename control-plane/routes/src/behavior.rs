//! Request and response processing, as configured by Ingress annotations or route filters.

use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue};

use crate::{
    access::Access,
    affinity::Affinity,
    backends::{Fraction, Target},
    cors::Cors,
    limits,
};

/// The processing settings of a rule.
#[derive(Clone, Debug, Default)]
pub struct Behavior {
    /// Rejects all requests with this status, because the rule has an unusable setting that may be
    /// security-relevant.
    pub refusal: Option<u16>,
    /// Access control and rate limits.
    pub access: Access,
    /// Whether to redirect plain HTTP requests to HTTPS.
    pub redirects_to_tls: bool,
    /// Whether to redirect plain HTTP requests unless their headers indicate that a proxy in front terminated
    /// HTTPS.
    pub always_redirects_to_tls: bool,
    /// Rewrites the path sent to the backend.
    pub rewrite: Option<Rewrite>,
    /// Rewrites the host sent to the backend.
    pub rewrite_host: Option<HeaderValue>,
    /// Request headers to set, with [variables](crate::variables) and the capture groups of the rule's regex.
    pub request_templates: Vec<(HeaderName, String)>,
    /// Request header modifications, applied in order.
    pub request_headers: Vec<HeaderChanges>,
    /// Response header modifications, applied in order.
    pub response_headers: Vec<HeaderChanges>,
    /// A redirect for all requests.
    pub redirect: Option<Redirect>,
    /// The CORS policy.
    pub cors: Option<Cors>,
    /// Cookie-based session affinity.
    pub affinity: Option<Affinity>,
    /// Backends that receive a copy of a fraction of the requests. Their responses are discarded.
    pub mirrors: Vec<(Fraction, Target)>,
    /// The maximum request body size in bytes.
    pub body_max: Option<u64>,
    /// Whether to buffer a request body of unknown length, so that the backend receives a `Content-Length`.
    pub buffers_requests: bool,
    /// The request timeouts.
    pub timeouts: Timeouts,
    /// The retry policy for requests that have already reached a backend.
    pub retry: Option<Retry>,
    /// Whether nginx's defaults apply: add an `X-Request-ID`, refuse `TRACE`, hide the pod's `Server` header,
    /// and repeat a failed idempotent request on other pods.
    pub follows_nginx: bool,
    /// Whether to add an HSTS header (RFC 6797) to responses over TLS.
    pub adds_hsts: bool,
    /// Whether to write every request to the node's log.
    pub logs_access: bool,
}

/// Request timeouts. `None` means no timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts {
    /// The timeout for connecting to a backend.
    pub connect: Duration,
    /// The timeout from the last byte sent to the backend until its response starts.
    pub response: Option<Duration>,
    /// How long a backend may stop reading the request body, if that is longer than `response`.
    pub upload: Option<Duration>,
    /// The timeout for a backend to continue a response that it has started.
    pub response_idle: Option<Duration>,
    /// The timeout for one attempt, including the full response.
    pub backend_request: Option<Duration>,
    /// The timeout for all attempts, including the full response.
    pub request: Option<Duration>,
}

impl Default for Timeouts {
    fn default() -> Self {
        let (connect, response) = (limits::CONNECT_TIMEOUT, Some(limits::RESPONSE_TIMEOUT));
        Self { connect, response, upload: None, response_idle: None, backend_request: None, request: None }
    }
}

/// A policy for retrying after a connection failure, a timeout or a listed status code.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Retry {
    /// The status codes to retry.
    pub codes: Vec<u16>,
    /// The maximum number of retries, excluding the first attempt.
    pub attempts: usize,
    /// The delay before each retry.
    pub backoff: Duration,
}

/// A redirect that is returned instead of proxying the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Redirect {
    /// The status code.
    pub code: u16,
    /// The redirect location.
    pub to: RedirectTarget,
}

/// The target of a redirect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RedirectTarget {
    /// A URL with [variables](crate::variables).
    Url(String),
    /// A URL with variables and the capture groups of the rule's regex. The request's query is appended
    /// unless the URL ends in `?`.
    Rewritten(String),
    /// The request URL with these parts replaced.
    Parts {
        /// `http` or `https`.
        scheme: Option<String>,
        /// The host.
        host: Option<String>,
        /// The port.
        port: Option<u16>,
        /// The path.
        path: Option<Rewrite>,
    },
}

/// A path rewrite.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rewrite {
    /// Replaces the whole path. `$1` expands to the first capture group of the rule's regex.
    Whole(String),
    /// Replaces the whole path with a text that has [variables](crate::variables) and capture groups.
    Template(String),
    /// Replaces the matched prefix.
    Prefix(String),
}

/// Header modifications.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeaderChanges {
    /// Headers to set, replacing existing values.
    pub set: Vec<(HeaderName, HeaderValue)>,
    /// Headers to append to existing values.
    pub add: Vec<(HeaderName, HeaderValue)>,
    /// Headers to remove.
    pub remove: Vec<HeaderName>,
}

impl HeaderChanges {
    /// Applies the modifications in this order: remove, set, add.
    pub fn apply(&self, headers: &mut HeaderMap) {
        for name in &self.remove {
            headers.remove(name);
        }
        for (name, value) in &self.set {
            headers.insert(name, value.clone());
        }
        for (name, value) in &self.add {
            headers.append(name, value.clone());
        }
    }
}
