//! `kontiki.objects.v1`: the gRPC API for plugins. It shares its port, authentication and authorization with
//! REST.
//!
//! Each call and each write of a batch is executed separately. Each watch on a multiplexed stream is
//! reauthenticated and executed when it starts. Errors carry the Kubernetes `Status` as JSON in the binary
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
use futures::StreamExt as _;
use http::Request;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use proto::objects::objects_server::ObjectsServer;
use registry::Registry;
use tonic::body::Body as RequestBody;
use tower::ServiceExt;

use crate::{
    aggregation::Aggregator,
    audit,
    authn::{Authenticator, Identity},
    authz::{
        Authorizer,
        impersonate::{Impersonation, Mode},
    },
    credentials::Credentials,
    deadline::Timed,
    execute::{self, Executor, Held, Output, Protocol, Route},
    inflight::{self, Inflight, Upload},
    lifecycle::Lifecycle,
    limits,
    reply::{self, BoxError, Response},
    request::Attributes,
    watch_pacing::WatchPacing,
};

/// The state shared by all gRPC calls.
pub struct Handler {
    /// The registry of API objects.
    pub registry: Registry,
    /// Ends the watches at shutdown.
    pub lifecycle: Arc<Lifecycle>,
    /// Executes each action of a call.
    pub executor: Arc<Executor>,
    /// Reauthenticates a stream when it starts a watch.
    pub authenticator: Arc<Authenticator>,
    /// Reports whether the RBAC policy is current.
    pub authorizer: Authorizer,
    /// Proxies to aggregated API servers.
    pub aggregator: Arc<Aggregator>,
    /// Limits the number of watch streams, and of messages being read concurrently.
    pub inflight: Arc<Inflight>,
    /// Throttles the watches that nodes resume after this server starts.
    pub watch_pacing: WatchPacing,
}

/// The origin and credentials of a call, for auditing and reauthentication.
pub struct CallOrigin {
    /// The call's impersonation. In a constrained mode, each action has yet to be authorized.
    pub impersonation: Option<Arc<Impersonation>>,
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
    let objects = |call: Call| {
        ObjectsServer::new(call)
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
    let Ok(response) = outcome;
    response.map(|body| body.map_err(BoxError::from).boxed_unsync())
}

/// Builds the gRPC error response for a call rejected before it is decoded.
pub fn refusal(status: &Status) -> Response {
    into_response(Ok(convert::failure(status).into_http()))
}

/// The context of one gRPC call: the shared handler and the caller.
#[derive(Clone)]
pub(crate) struct Call {
    handler: Arc<Handler>,
    requester: Identity,
    sent: Arc<CallOrigin>,
}

impl Call {
    /// Executes one action of the call. See [`Executor::execute`].
    async fn execute<'a, T, F: Future<Output = Result<Output<T>, Status>>>(
        &'a self,
        what: &'a Attributes,
        handler: impl FnOnce(Route<'a>) -> F,
    ) -> Result<(T, Held), Status> {
        let impersonator = match self.sent.impersonation.as_deref() {
            None => None,
            Some(Impersonation { sender, mode: Mode::Legacy, .. }) => Some((sender, Mode::Legacy)),
            Some(constrained) => {
                let mode = Box::pin(constrained.authorize(what)).await;
                Some((&constrained.sender, mode.inspect_err(|status| self.audit_refusal(what, status))?))
            }
        };
        let request = execute::Request {
            requester: &self.requester,
            impersonator,
            what,
            origin: &self.sent.origin,
            credentials: self.sent.credentials.as_ref(),
            protocol: Protocol::Grpc,
        };
        self.handler.executor.execute(request, handler).await.result
    }

    /// Audits an action that was refused before it could be executed.
    fn audit_refusal(&self, what: &Attributes, status: &Status) {
        let sender = self.sent.impersonation.as_ref().map_or(&self.requester, |acting| &acting.sender);
        self.handler.executor.audit_refusal(sender, what, &self.sent.origin, status);
    }
}

/// Returns the verbs of a resource that this server serves over gRPC.
fn resource<'a>(route: Route<'a>, what: &Attributes) -> Result<execute::Authorized<'a>, Status> {
    let Route::Resource(authorized) = route else { return Err(Status::no_such_resource()) };
    if authorized.served_by() == registry::ServedBy::Connection {
        let mut status = Status::method_not_allowed(&authorized.row().group_resource(), &what.verb);
        status.message = format!("{} is only available over HTTP", what.qualified_resource());
        return Err(status);
    }
    Ok(authorized)
}
