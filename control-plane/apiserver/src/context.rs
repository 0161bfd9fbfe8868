//! One request after authentication, as its handler sees it.

use std::{net::IpAddr, sync::Arc};

use http::HeaderMap;
use registry::Registry;

use crate::{audit, authn::Identity, lifecycle::Lifecycle, query::Query, request::Attributes};

/// An HTTP request that has been parsed and authenticated.
pub struct Context {
    /// The objects that it may be about.
    pub registry: Registry,
    /// For work that outlasts the response head: watches, WebSockets and tunnels.
    pub lifecycle: Arc<Lifecycle>,
    /// The user, after impersonation.
    pub who: Identity,
    /// The attributes that are authorized and executed.
    pub what: Attributes,
    /// The query, decoded.
    pub query: Query,
    /// The headers.
    pub headers: HeaderMap,
    /// The client's address, if the request came by network.
    pub remote: Option<IpAddr>,
    /// Takes the objects that are to be audited.
    pub audit: audit::Objects,
}
