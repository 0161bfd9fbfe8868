//! The per-request context passed to handlers.

use std::{net::IpAddr, sync::Arc};

use http::HeaderMap;
use parking_lot::Mutex;
use registry::Registry;

use crate::{authn::Identity, lifecycle::Lifecycle, query::Query, request::Attributes};

/// An HTTP request that has been parsed and authenticated.
#[derive(Clone)]
pub struct Context {
    /// The registry of API objects.
    pub registry: Registry,
    /// Tracks work that continues after the response headers: watches, WebSockets and tunnels.
    pub lifecycle: Arc<Lifecycle>,
    /// The user, after impersonation.
    pub requester: Identity,
    /// The request attributes, used for both authorization and execution.
    pub what: Attributes,
    /// The decoded query parameters.
    pub query: Query,
    /// The request headers.
    pub headers: HeaderMap,
    /// The client's address, or `None` for in-memory requests.
    pub remote: Option<IpAddr>,
    /// The warnings for the client, which an error response carries too.
    pub warnings: Arc<Mutex<Vec<String>>>,
}
