//! Non-resource URLs that the embedding program answers. The API server authenticates, authorizes and records these requests like
//! all others.
//!
//! * An [`Endpoint`] has one path, such as `/kontiki/upgrade`, and needs a rule for that path. Its requests have no body: all parameters
//!   are in the query, where the audit log sees them.
//! * A [`Service`] has all paths below `/kontiki/v1/NAME`, which every authenticated user may reach. So it must authorize what it shows
//!   and does, as verbs on resources: [`Access`] is its way to do that.

use std::{collections::BTreeMap, sync::Arc};

use api::Status;
use async_trait::async_trait;
use bytes::Bytes;
use fair_share::Budget;
use futures::{Stream, StreamExt as _, stream::BoxStream};
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use http_body_util::{BodyExt as _, Limited};
use parking_lot::RwLock;
use registry::Caller;
use tonic::body::Body as RequestBody;

use crate::{
    context::Context,
    inflight, limits,
    reply::{self, Response},
    rest,
};
pub use crate::{
    inflight::tenant,
    query::{Query, decode, encode},
    reply::{Body, BoxError, status as refusal},
    server::access::{Access, Action},
};

/// What the path of every [`Service`] begins with.
pub const PREFIX: &str = "/kontiki/v1/";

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

/// Answers the requests below one name; see [`Access::serve`].
#[async_trait]
pub trait Service: Send + Sync {
    /// Runs under the deadline of a request, and is dropped at it or when the client goes.
    async fn serve(&self, call: Call) -> Result<Answer, Status>;

    /// How many calls run at once. The server divides them among tenants; further calls wait, and then get a 429.
    fn calls_max(&self) -> usize {
        limits::SERVICE_CALLS_MAX
    }

    /// Replaces the usual limit on request bodies for this caller. Such a body is read only once the call may run.
    fn upload_bytes_max(&self, _caller: &Caller) -> Option<usize> {
        None
    }

    /// How many streamed responses are open at once. The server divides them among tenants; further calls get a 429.
    fn streams_max(&self) -> usize {
        limits::SERVICE_STREAMS_MAX
    }
}

/// A request to a [`Service`], of a user who is authenticated and may have no rights at all.
#[derive(Debug)]
pub struct Call {
    /// Who sent it, after impersonation.
    pub caller: Caller,
    /// Its method.
    pub method: Method,
    /// The path behind the name of the service, without a slash at either end, and still encoded.
    pub path: String,
    /// Its parameters.
    pub query: Query,
    /// Its headers.
    pub headers: HeaderMap,
    /// What the server or the embedding program has attached to it.
    pub extensions: http::Extensions,
    /// Its body, at most 3 MiB by default. The audit log does not see it.
    pub body: Bytes,
}

/// What a [`Service`] answers with the code 200, or 206 if it has a `Content-Range` header.
pub struct Answer {
    content_type: &'static str,
    content: Content,
    headers: HeaderMap,
}

enum Content {
    Whole(Bytes),
    Stream(BoxStream<'static, Result<Bytes, Status>>),
}

impl Answer {
    /// An answer that is complete.
    pub fn bytes(content_type: &'static str, body: impl Into<Bytes>) -> Self {
        Self { content_type, content: Content::Whole(body.into()), headers: HeaderMap::new() }
    }

    /// A value as JSON.
    pub fn json(value: &impl serde::Serialize) -> Result<Self, Status> {
        Ok(Self::bytes(reply::JSON, serde_json::to_vec(value).map_err(Status::internal)?))
    }

    /// An answer that may last: it has no deadline and holds no seat. The number of them is bounded, and they end when the server
    /// stops. An error cuts the answer off.
    pub fn stream(
        content_type: &'static str,
        pieces: impl Stream<Item = Result<Bytes, Status>> + Send + 'static,
    ) -> Self {
        Self { content_type, content: Content::Stream(pieces.boxed()), headers: HeaderMap::new() }
    }

    /// Adds a header, such as `Content-Encoding`.
    #[must_use]
    pub fn with_header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.append(name, value);
        self
    }
}

/// Marks the response of a service that may last.
#[derive(Clone, Copy)]
pub(crate) struct Lasting;

/// The services of a server, by name.
#[derive(Default)]
pub(crate) struct Services(RwLock<BTreeMap<&'static str, Registered>>);

/// A service and its budgets.
#[derive(Clone)]
struct Registered {
    service: Arc<dyn Service>,
    calls: Budget,
    streams: Budget,
}

impl Services {
    pub(crate) fn insert(&self, name: &'static str, service: Arc<dyn Service>) {
        let (calls, streams) = (Budget::fair(service.calls_max()), Budget::fair(service.streams_max()));
        self.0.write().insert(name, Registered { service, calls, streams });
    }

    pub(crate) fn paths(&self) -> Vec<String> {
        self.0
            .read()
            .keys()
            .map(|name| format!("{}{name}", if name.starts_with('/') { "" } else { PREFIX }))
            .collect()
    }

    /// Whether a service answers this path.
    pub(crate) fn has(&self, path: &str) -> bool {
        self.0.read().contains_key(split(path).0)
    }

    pub(crate) async fn serve(
        &self,
        context: &Context,
        request: http::Request<RequestBody>,
    ) -> Result<Response, Status> {
        let (name, path) = split(&context.what.path);
        let Registered { service, calls, streams } =
            self.0.read().get(name).cloned().ok_or_else(Status::no_such_resource)?;
        let (head, body) = request.into_parts();
        let caller = &context.who.caller;
        let (body, _permit) = match service.upload_bytes_max(caller) {
            None => (rest::body::read(body).await?, inflight::wait(&calls, caller).await?),
            Some(limit) => {
                let permit = inflight::wait(&calls, caller).await?;
                let body = Limited::new(body, limit).collect().await;
                let body =
                    body.map_err(|why| Status::bad_request(format!("unable to read the body: {why}")))?;
                (body.to_bytes(), permit)
            }
        };
        let call = Call {
            caller: context.who.caller.clone(),
            method: head.method,
            path: path.to_owned(),
            query: context.query.clone(),
            headers: head.headers,
            extensions: head.extensions,
            body,
        };
        let Answer { content_type, content, headers } = service.serve(call).await?;
        let mut response = match content {
            Content::Whole(body) if headers.contains_key(http::header::CONTENT_RANGE) => {
                reply::bytes(206, content_type, body)
            }
            Content::Whole(body) => reply::bytes(200, content_type, body),
            Content::Stream(pieces) => {
                let slot = streams.try_acquire(&tenant(&context.who.caller)).ok_or_else(inflight::refused)?;
                let pieces = pieces.take_until(context.lifecycle.closing.clone().cancelled_owned());
                let pieces = pieces.map(move |piece| {
                    let _held = &slot;
                    piece.map_err(|status| BoxError::from(status.message))
                });
                let mut response = reply::stream(content_type, pieces);
                response.extensions_mut().insert(Lasting);
                response
            }
        };
        response.headers_mut().extend(headers);
        Ok(response)
    }
}

/// The name of the service, and the path behind it.
fn split(path: &str) -> (&str, &str) {
    let path = path.trim_end_matches('/');
    path.strip_prefix(PREFIX).map_or((path, ""), |rest| rest.split_once('/').unwrap_or((rest, "")))
}

pub(crate) async fn serve(endpoint: &dyn Endpoint, context: &Context) -> Result<Response, Status> {
    let Context { who, what, query, .. } = context;
    let request = Request { caller: &who.caller, verb: what.verb.as_str(), path: &what.path, query };
    Ok(reply::bytes(200, "application/octet-stream", endpoint.serve(request).await?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_segment_names_the_service() {
        assert_eq!(split("/kontiki/v1/logs"), ("logs", ""));
        assert_eq!(split("/kontiki/v1/logs/a/b/"), ("logs", "a/b"));
        assert_eq!(split("/metrics/state"), ("/metrics/state", ""));
        // The rule for the prefix must not open a path that needs a rule of its own.
        assert_eq!(split("/kontiki/v1//metrics/state").0, "");
    }
}
