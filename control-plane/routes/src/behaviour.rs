//! What happens to requests on their way. An Ingress says it in annotations, a route in filters.

use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue};

use crate::{
    access::Access,
    affinity::Affinity,
    backends::{Fraction, Target},
    cors::Cors,
    limits,
};

/// How the requests of a rule are treated.
#[derive(Clone, Debug, Default)]
pub struct Behaviour {
    /// All requests get this status, because the rule asks for something that cannot be done and may be meant to protect.
    pub refusal: Option<u16>,
    /// Access control and rate limits.
    pub access: Access,
    /// Plain requests are redirected to HTTPS.
    pub redirects_to_tls: bool,
    /// They are redirected unless they say that a proxy before us was reached by HTTPS.
    pub always_redirects_to_tls: bool,
    /// Path that pods see.
    pub rewrite: Option<Rewrite>,
    /// Host that pods see.
    pub rewrite_host: Option<HeaderValue>,
    /// Changes of what is asked, in their order.
    pub request_headers: Vec<HeaderChanges>,
    /// Changes of what is answered, in their order.
    pub answer_headers: Vec<HeaderChanges>,
    /// Where `/` is redirected to.
    pub root: Option<String>,
    /// Where everything is redirected to.
    pub redirect: Option<Redirect>,
    /// Which other sites may read the answers in a browser.
    pub cors: Option<Cors>,
    /// Keeps a client with one pod.
    pub affinity: Option<Affinity>,
    /// Backends that get a copy of a part of the requests. Their answers are dropped.
    pub mirrors: Vec<(Fraction, Target)>,
    /// Bytes of a request's body.
    pub body_max: Option<u64>,
    /// How long things may take.
    pub timeouts: Timeouts,
    /// When a request that a pod has seen is sent again.
    pub retry: Option<Retry>,
    /// Requests without an `X-Request-ID` get one.
    pub adds_request_id: bool,
    /// Answers over TLS tell browsers never to ask without it (HSTS, RFC 6797).
    pub adds_hsts: bool,
    /// Every request is written to the node's log.
    pub logs_access: bool,
}

/// How long things may take; without end where nothing is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts {
    /// To connect to a pod.
    pub connect: Duration,
    /// From the last byte that a pod was sent until its answer begins.
    pub answer: Option<Duration>,
    /// One try, until the last byte of the answer.
    pub backend_request: Option<Duration>,
    /// All tries, until the last byte of the answer.
    pub request: Option<Duration>,
}

impl Default for Timeouts {
    fn default() -> Self {
        let (connect, answer) = (limits::CONNECT_TIMEOUT, Some(limits::ANSWER_TIMEOUT));
        Self { connect, answer, backend_request: None, request: None }
    }
}

/// A request is sent again after a broken connection, a timeout, or one of some statuses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Retry {
    /// The statuses.
    pub codes: Vec<u16>,
    /// How often, not counting the first try.
    pub attempts: usize,
    /// The wait before each of them.
    pub backoff: Duration,
}

/// Where requests are sent instead of to a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Redirect {
    /// The status.
    pub code: u16,
    /// The place.
    pub to: RedirectTarget,
}

/// The target of a redirect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RedirectTarget {
    /// As written, with [variables](crate::variables).
    Url(String),
    /// The same with the groups of the rule's expression. The query of the request is appended, unless it ends in `?`.
    Rewritten(String),
    /// The URL of the request, but for these parts.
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

/// Another path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rewrite {
    /// In which `$1` is the first group of the rule's expression.
    Whole(String),
    /// In place of the part that the rule names.
    Prefix(String),
}

/// Changes of headers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeaderChanges {
    /// In place of others of the name.
    pub set: Vec<(HeaderName, HeaderValue)>,
    /// Beside them.
    pub add: Vec<(HeaderName, HeaderValue)>,
    /// Taken away.
    pub remove: Vec<HeaderName>,
}

impl HeaderChanges {
    /// Makes the changes.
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
