//! Non-resource URLs served by the embedding application. The API server authenticates, authorizes and audits
//! these requests like all others.
//!
//! * A [`Service`] with a name serves all paths under `/kontiki/v1/NAME`, which every authenticated user can
//!   reach. It must therefore authorize its own reads and writes, as verbs on resources, through [`Access`].
//! * A [`Service`] for one path, such as `/kontiki/upgrade`, requires permission for that path. Its parameters
//!   belong in the query, so that the audit log records them.

use std::{collections::BTreeMap, sync::Arc};

use api::Status;
use async_trait::async_trait;
use bytes::Bytes;
use fair_share::Budget;
use futures::{Stream, StreamExt as _, stream::BoxStream};
use http::{HeaderMap, HeaderName, HeaderValue, Method};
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

/// The path prefix of every named [`Service`].
pub const PREFIX: &str = "/kontiki/v1/";

/// Handles the requests under one service name. See [`Access::serve`].
#[async_trait]
pub trait Service: Send + Sync {
    /// Handles a call. The future is dropped at the request deadline or when the client disconnects.
    async fn serve(&self, call: Call) -> Result<ServiceResponse, Status>;

    /// Maximum number of concurrent calls, shared fairly among tenants. Excess calls wait and then fail
    /// with 429.
    fn calls_max(&self) -> usize {
        limits::SERVICE_CALLS_MAX
    }

    /// Overrides the request body limit, in bytes, for this user. With an override, the body is read only
    /// after the call has passed the concurrency limit.
    fn upload_bytes_max(&self, _caller: &Caller) -> Option<usize> {
        None
    }

    /// Maximum number of open streaming responses, shared fairly among tenants. Excess calls fail with 429.
    fn streams_max(&self) -> usize {
        limits::SERVICE_STREAMS_MAX
    }
}

/// A request to a [`Service`]. The user is authenticated but may have no permissions.
#[derive(Debug)]
pub struct Call {
    /// The user, after impersonation.
    pub caller: Caller,
    /// The HTTP method.
    pub method: Method,
    /// The percent-encoded path after the service name, without leading or trailing slashes.
    pub path: String,
    /// The query parameters.
    pub query: Query,
    /// The request headers.
    pub headers: HeaderMap,
    /// Request extensions set by the server or the embedding application.
    pub extensions: http::Extensions,
    /// The request body, at most 3 MiB by default. It is not audited.
    pub body: Bytes,
}

/// A successful response from a [`Service`]. The status is 200, or 206 with a `Content-Range` header.
pub struct ServiceResponse {
    content_type: &'static str,
    content: Content,
    headers: HeaderMap,
}

enum Content {
    Whole(Bytes),
    Stream(BoxStream<'static, Result<Bytes, Status>>),
}

impl ServiceResponse {
    /// Creates a response with a buffered body.
    pub fn bytes(content_type: &'static str, body: impl Into<Bytes>) -> Self {
        Self { content_type, content: Content::Whole(body.into()), headers: HeaderMap::new() }
    }

    /// Creates a JSON response. Fails if `value` cannot be serialized.
    pub fn json(value: &impl serde::Serialize) -> Result<Self, Status> {
        Ok(Self::bytes(reply::JSON, serde_json::to_vec(value).map_err(Status::internal)?))
    }

    /// Creates a streaming response, which has no deadline and holds no priority and fairness seat. Streams
    /// are limited in number and end at server shutdown. An error item aborts the response.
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

/// An HTTP response extension that marks the response of a `/kontiki/v1/` service as long-running.
#[derive(Clone, Copy)]
pub(crate) struct LongRunning;

/// The in-process services under `/kontiki/v1/`, by name.
#[derive(Default)]
pub(crate) struct Services(RwLock<BTreeMap<&'static str, Registered>>);

/// An in-process `/kontiki/v1/` service and its concurrency limits.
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

    /// Whether an in-process service is registered for this path.
    pub(crate) fn has(&self, path: &str) -> bool {
        self.0.read().contains_key(split(path).0)
    }

    pub(crate) async fn serve(
        &self,
        inflight: &inflight::Inflight,
        context: &Context,
        request: http::Request<RequestBody>,
    ) -> Result<Response, Status> {
        let (name, path) = split(&context.what.path);
        let Registered { service, calls, streams } =
            self.0.read().get(name).cloned().ok_or_else(Status::no_such_resource)?;
        let (head, body) = request.into_parts();
        let caller = &context.requester.caller;
        let (body, _permit) = match service.upload_bytes_max(caller) {
            None => (
                rest::body::read(inflight, &context.requester, body).await?,
                inflight::wait(&calls, caller).await?,
            ),
            Some(limit) => {
                let permit = inflight::wait(&calls, caller).await?;
                let body = http_client::read(body, limit).await;
                let body =
                    body.map_err(|why| Status::bad_request(format!("unable to read the body: {why}")))?;
                (body, permit)
            }
        };
        let call = Call {
            caller: context.requester.caller.clone(),
            method: head.method,
            path: path.to_owned(),
            query: context.query.clone(),
            headers: head.headers,
            extensions: head.extensions,
            body,
        };
        let ServiceResponse { content_type, content, headers } = service.serve(call).await?;
        let mut response = match content {
            Content::Whole(body) => reply::bytes(200, content_type, body),
            Content::Stream(pieces) => {
                let slot = streams
                    .try_acquire(&tenant(&context.requester.caller))
                    .ok_or_else(inflight::too_many_requests_error)?;
                let pieces = pieces.take_until(context.lifecycle.closing.clone().cancelled_owned());
                let pieces = pieces.map(move |piece| {
                    let _held = &slot;
                    piece.map_err(|status| BoxError::from(status.message))
                });
                let mut response = reply::stream(content_type, pieces);
                response.extensions_mut().insert(LongRunning);
                response
            }
        };
        if headers.contains_key(http::header::CONTENT_RANGE) {
            *response.status_mut() = http::StatusCode::PARTIAL_CONTENT;
        }
        response.headers_mut().extend(headers);
        Ok(response)
    }
}

/// Splits a path into the service name and the remainder.
fn split(path: &str) -> (&str, &str) {
    let path = path.trim_end_matches('/');
    path.strip_prefix(PREFIX).map_or((path, ""), |rest| rest.split_once('/').unwrap_or((rest, "")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_segment_names_the_service() {
        assert_eq!(split("/kontiki/v1/logs"), ("logs", ""));
        assert_eq!(split("/kontiki/v1/logs/a/b/"), ("logs", "a/b"));
        assert_eq!(split("/metrics/state"), ("/metrics/state", ""));
        // Every authenticated user may access `/kontiki/v1/`. That must not grant access to a path that
        // requires its own RBAC rule.
        assert_eq!(split("/kontiki/v1//metrics/state").0, "");
    }
}
