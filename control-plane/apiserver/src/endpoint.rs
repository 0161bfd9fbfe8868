//! Non-resource URLs that the embedding program answers, such as `/kontiki/upgrade`.
//!
//! The API server authenticates, authorizes and records these requests like all others. They have no body: all parameters are in
//! the query, where the audit log sees them.

use api::Status;
use async_trait::async_trait;
use bytes::Bytes;
use registry::Caller;

pub use crate::query::Query;
use crate::{
    context::Context,
    reply::{self, Response},
};

/// A request that was authorized.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    /// Who sent it.
    pub caller: &'a Caller,
    /// Its method in lower case, such as `get`.
    pub verb: &'a str,
    /// Its path.
    pub path: &'a str,
    /// Its parameters.
    pub query: &'a Query,
}

/// Answers the requests for one path.
#[async_trait]
pub trait Endpoint: Send + Sync {
    /// The body of the answer.
    async fn serve(&self, request: Request<'_>) -> Result<Bytes, Status>;
}

pub(crate) async fn serve(endpoint: &dyn Endpoint, context: &Context) -> Result<Response, Status> {
    let Context { who, what, query, .. } = context;
    let request = Request { caller: &who.caller, verb: what.verb.as_str(), path: &what.path, query };
    Ok(reply::bytes(200, "application/octet-stream", endpoint.serve(request).await?))
}
