//! `kontiki.objects.v1`: the gRPC API for plugins. It shares its port, authentication and authorization with
//! REST.
//!
//! Each call and each write of a batch is authorized separately. Each watch on a multiplexed stream is
//! reauthenticated and authorized when it starts. Errors carry the Kubernetes `Status` as JSON in the binary
//! metadata `kontiki-status-bin`.

mod aggregated;
mod convert;
mod discover;
mod pod_addresses;
mod read;
mod reflection;
mod service;
mod watch;
mod write;

use std::{convert::Infallible, sync::Arc};

use api::Status;
use bytes::Bytes;
use futures::StreamExt as _;
use http::Request;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use prometheus_client::metrics::gauge::Gauge;
use proto::objects::objects_server::ObjectsServer;
use registry::{AuditAnnotations, Registry};
use tonic::body::Body as RequestBody;
use tower::ServiceExt;
use tracing::Instrument as _;

use crate::{
    aggregation::{self, Aggregator, ExtensionServer},
    audit,
    authn::{Authenticator, Identity},
    authz::Authorizer,
    connect,
    credentials::Credentials,
    deadline::Timed,
    filters::{self, Filters},
    inflight::{self, Inflight, Upload},
    lifecycle::Lifecycle,
    limits,
    reply::{self, BoxError, Response},
    request::Attributes,
    resource_metrics::ResourceMetrics,
    served, traces,
    watch_pacing::WatchPacing,
};

/// The state shared by all gRPC calls.
pub struct Handler {
    /// The registry of API objects.
    pub registry: Registry,
    /// Ends the watches at shutdown.
    pub lifecycle: Arc<Lifecycle>,
    /// The filter chain, applied separately to each action of a call.
    pub filters: Arc<Filters>,
    /// Serves TokenReviews and TokenRequests.
    pub authenticator: Arc<Authenticator>,
    /// Serves access reviews, checks for escalation, and reauthorizes open watches.
    pub authorizer: Authorizer,
    /// Proxies to aggregated API servers.
    pub aggregator: Arc<Aggregator>,
    /// Serves `metrics.k8s.io`.
    pub resource_metrics: Arc<ResourceMetrics>,
    /// Limits the number of open watches and of messages being read concurrently.
    pub inflight: Arc<Inflight>,
    /// Counts the open watches.
    pub watches: Gauge,
    /// Throttles the watches that nodes resume after this server starts.
    pub watch_pacing: WatchPacing,
}

/// The origin and credentials of a call, for auditing and reauthentication.
pub struct CallOrigin {
    /// The impersonating user, if the call uses impersonation.
    pub sender: Option<Identity>,
    /// Request metadata for audit events.
    pub origin: audit::Origin,
    /// The credentials to recheck periodically. Set only for a stream that may outlive its token or its
    /// permission to impersonate.
    pub credentials: Option<Arc<Credentials>>,
}

/// Whether the request calls the `Watch` RPC.
pub fn is_watch(request: &Request<RequestBody>) -> bool {
    request.uri().path().ends_with("/Watch")
}

/// Handles one authenticated gRPC request.
pub async fn serve(
    handler: &Arc<Handler>,
    requester: Identity,
    sent: CallOrigin,
    request: Request<RequestBody>,
) -> Response {
    let call = Call { handler: handler.clone(), requester: requester.clone(), sent: Arc::new(sent) };
    let bytes_max = match inflight::is_trusted(&requester) {
        true => limits::GRPC_MESSAGE_BYTES_MAX,
        // A node's selectors contain names that tenants choose, and must not end its other watches.
        false if is_watch(&request) && requester.node().is_none() => limits::GRPC_WATCH_REQUEST_BYTES_MAX,
        false => limits::GRPC_UNTRUSTED_MESSAGE_BYTES_MAX,
    };
    let objects = |call| {
        ObjectsServer::new(service::Objects { call })
            .max_decoding_message_size(bytes_max)
            .max_encoding_message_size(limits::GRPC_MESSAGE_BYTES_MAX)
    };
    // No body deadline here: watch requests keep arriving for as long as the stream is open.
    if is_watch(&request) {
        return match handler.inflight.enter_watch_stream(&requester) {
            Ok(permit) => reply::holding(into_response(objects(call).oneshot(request).await), permit),
            Err(status) => refusal(&status),
        };
    }
    let deadline = tokio::time::Instant::now() + limits::REQUEST_TIMEOUT;
    let request = match handler.inflight.enter_message(&requester) {
        Ok(permit) => request
            .map(|body| Timed::new(deadline, permit, charged(handler.inflight.upload(&requester), body))),
        Err(status) => return refusal(&status),
    };
    if reflection::handles(request.uri().path()) {
        let reflected = Box::pin(reflection::serve(&call, request.map(tonic::body::Body::new))).await;
        return reflected.unwrap_or_else(|status| refusal(&status));
    }
    into_response(objects(call).oneshot(request).await)
}

/// Makes a request body fail once its tenant's unfinished uploads take too much memory.
fn charged(mut upload: Upload, body: RequestBody) -> RequestBody {
    let frames = BodyStream::new(body).map(move |frame| {
        let frame = frame?;
        upload.add(&frame).map_err(|status| convert::failure(&status))?;
        Ok::<_, tonic::Status>(frame)
    });
    RequestBody::new(StreamBody::new(frames))
}

fn into_response(outcome: Result<http::Response<tonic::body::Body>, Infallible>) -> Response {
    match outcome {
        Ok(response) => response.map(|body| body.map_err(BoxError::from).boxed_unsync()),
        Err(never) => match never {},
    }
}

/// Builds the gRPC error response for a call rejected before it is decoded.
pub fn refusal(status: &Status) -> Response {
    let (parts, body) = convert::failure(status).into_http::<tonic::body::Body>().into_parts();
    Response::from_parts(parts, body.map_err(BoxError::from).boxed_unsync())
}

/// The context of one gRPC call: the shared handler and the caller.
#[derive(Clone)]
pub(crate) struct Call {
    handler: Arc<Handler>,
    requester: Identity,
    sent: Arc<CallOrigin>,
}

impl Call {
    /// Returns the aggregated API server that serves an action, or `None` if this server serves it. Fails if
    /// the action is not served at all.
    async fn route(&self, what: &Attributes) -> Result<Option<ExtensionServer>, Status> {
        if pod_addresses::is_requested(what) {
            return Ok(None);
        }
        let registry = &self.handler.registry;
        let find = || match what.is_resource() {
            true => aggregation::server_of(registry, &what.group, &what.version),
            false => aggregation::extension_server(registry, &what.path),
        };
        let mut server = find();
        if server.is_none() && served::depends_on_definitions(registry, what) {
            registry.definitions_current().await?;
            server = find();
        }
        if server.is_some() || what.path == discover::PATH {
            return Ok(server);
        }
        let row = served::find(registry, what).await?;
        if connect::handles(what) {
            let mut status = Status::method_not_allowed(&row.group_resource(), &what.verb);
            status.message = format!("{} is only available over HTTP", what.qualified_resource());
            return Err(status);
        }
        Ok(None)
    }

    /// Runs a short action through the filters. `action` receives the aggregated API server that serves it,
    /// if any.
    async fn perform<T, F: Future<Output = Result<T, Status>>>(
        &self,
        what: &Attributes,
        action: impl FnOnce(Option<ExtensionServer>) -> F,
    ) -> Result<T, Status> {
        let entry = self.begin(what).await;
        let outcome = self.run_with_filters(&entry, what, action).await;
        self.record_outcome(entry, what, outcome)
    }

    /// Starts a long-running action, such as a watch. Its audit entry completes when the returned guard is
    /// dropped.
    async fn start_long_running<T, F: Future<Output = Result<T, Status>>>(
        &self,
        what: &Attributes,
        action: impl FnOnce(Option<ExtensionServer>) -> F,
    ) -> Result<(T, Option<audit::LongRunningGuard>), Status> {
        let entry = self.begin(what).await;
        if let Some(credentials) = &self.sent.credentials
            && let Err(status) =
                Box::pin(credentials.check(&self.handler.authenticator, &self.handler.authorizer)).await
        {
            return self.record_outcome(entry, what, Err(status));
        }
        let outcome = self.run_with_filters(&entry, what, action).await;
        match outcome {
            Err(status) => self.record_outcome(entry, what, Err(status)),
            Ok(begun) => {
                let (record, took) = entry.response_started(200);
                self.handler.filters.count(what, 200, took);
                Ok((begun, record))
            }
        }
    }

    /// Like `perform`, but also audits the request object, the admission annotations and the response object.
    async fn exchange<F: Future<Output = Result<Bytes, Status>>>(
        &self,
        what: &Attributes,
        sent: &Bytes,
        action: impl FnOnce(AuditAnnotations, Option<ExtensionServer>) -> F,
    ) -> Result<Bytes, Status> {
        let entry = self.begin(what).await;
        let objects = &entry.objects();
        objects.sent_bytes(sent);
        let action = move |server: Option<ExtensionServer>| async move {
            registry::offload::report_size(sent.len()).await;
            let response = action(objects.annotations(), server).await?;
            objects.record_response(&response);
            Ok::<_, Status>(response)
        };
        let outcome = self.run_with_filters(&entry, what, action).await;
        self.record_outcome(entry, what, outcome)
    }

    async fn begin<'a>(&'a self, what: &'a Attributes) -> audit::Entry<'a> {
        let CallOrigin { sender, origin, .. } = &*self.sent;
        let (sender, acting) = match sender {
            Some(sender) => (sender, Some(&self.requester)),
            None => (&self.requester, None),
        };
        self.handler.filters.with_audit(sender, acting, what, origin).await
    }

    async fn run_with_filters<T, F: Future<Output = Result<T, Status>>>(
        &self,
        entry: &audit::Entry<'_>,
        what: &Attributes,
        action: impl FnOnce(Option<ExtensionServer>) -> F,
    ) -> Result<T, Status> {
        let filters = &self.handler.filters;
        let class = filters.classify(&self.requester, what);
        let span = traces::request(&self.requester, what, None);
        let failed = |status: &Status| _ = span.record("code", status.code);
        let seats = filters
            .with_priority_and_fairness(&class, &self.requester, what)
            .instrument(span.clone())
            .await
            .inspect_err(failed)?;
        filters.with_authorization(entry).instrument(span.clone()).await.inspect_err(failed)?;
        let server = self.route(what).await.inspect_err(failed)?;
        // A watch normally holds its priority and fairness seat until it is established. Release the seat
        // early if an aggregated API server serves the watch, because that server's latency is unpredictable.
        let _seats = seats.filter(|_| !(what.is_long_running() && server.is_some()));
        filters::assert_authorized(entry, &self.requester, what);
        let deadline = tokio::time::Instant::now() + limits::REQUEST_TIMEOUT;
        let action = std::pin::pin!(action(server));
        let outcome = filters.with_timeout(deadline, &what.namespace, action).instrument(span.clone()).await;
        span.record("code", outcome.as_ref().err().map_or(200, |status| status.code));
        outcome
    }

    fn record_outcome<T>(
        &self,
        entry: audit::Entry<'_>,
        what: &Attributes,
        outcome: Result<T, Status>,
    ) -> Result<T, Status> {
        let code = outcome.as_ref().err().map_or(200, |status| status.code);
        let took = entry.complete(code, outcome.as_ref().err());
        self.handler.filters.count(what, code, took);
        outcome
    }
}
