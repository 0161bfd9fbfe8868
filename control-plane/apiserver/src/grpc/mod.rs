//! `kontiki.objects.v1`: the verbs for plugins, on the same port, with the same identities and rules as REST.
//!
//! Every call is authorized by itself; a batch is authorized write by write, and each watch of a multiplexed stream
//! when it starts, where its token is checked again too. Failures carry the Kubernetes `Status` as JSON in the binary metadata `kontiki-status-bin`.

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
use http::Request;
use http_body_util::BodyExt;
use prometheus_client::metrics::gauge::Gauge;
use proto::objects::objects_server::ObjectsServer;
use registry::{AuditAnnotations, Registry};
use tonic::body::Body as RequestBody;
use tower::ServiceExt;
use tracing::Instrument as _;

use crate::{
    aggregation::{self, Aggregator, Elsewhere},
    audit,
    authn::{Authenticator, Identity},
    authz::Authorizer,
    connect,
    credentials::Credentials,
    deadline::Timed,
    filters::{self, Filters},
    inflight::{self, Inflight},
    lifecycle::Lifecycle,
    limits,
    reply::{BoxError, Response},
    request::Attributes,
    resource_metrics::ResourceMetrics,
    served, traces,
    watch_pacing::WatchPacing,
};

/// What gRPC calls need.
pub struct Handler {
    /// The objects.
    pub registry: Registry,
    /// Ends the watches at shutdown.
    pub lifecycle: Arc<Lifecycle>,
    /// A call may hold many actions, and each passes these by itself.
    pub filters: Arc<Filters>,
    /// For TokenReviews and TokenRequests.
    pub authenticator: Arc<Authenticator>,
    /// For access reviews, escalation checks and open watches.
    pub authorizer: Authorizer,
    /// Reaches aggregated API servers.
    pub aggregator: Arc<Aggregator>,
    /// Serves `metrics.k8s.io`.
    pub resource_metrics: Arc<ResourceMetrics>,
    /// Bounds the messages that are being read, and the open watches.
    pub inflight: Arc<Inflight>,
    /// Counts the open watches.
    pub watches: Gauge,
    /// Where the watches of nodes wait that resume after a start.
    pub watch_pacing: WatchPacing,
}

/// Where calls come from, for their records.
pub struct Sent {
    /// Who acts as somebody else, if so.
    pub sender: Option<Identity>,
    /// What the request says of itself.
    pub origin: audit::Origin,
    /// Set for a stream that may outlast its token or its right to impersonate.
    pub credentials: Option<Arc<Credentials>>,
}

/// Whether a call opens a stream of watches.
pub fn is_watch(request: &Request<RequestBody>) -> bool {
    request.uri().path().ends_with("/Watch")
}

/// Answers one gRPC request of an authenticated sender.
pub async fn serve(
    handler: &Arc<Handler>,
    who: Identity,
    sent: Sent,
    request: Request<RequestBody>,
) -> Response {
    let call = Call { handler: handler.clone(), who: who.clone(), sent: Arc::new(sent) };
    let bytes_max = match inflight::is_trusted(&who) {
        true => limits::GRPC_MESSAGE_BYTES_MAX,
        false => limits::GRPC_MESSAGE_BYTES_MAX_OF_OTHERS,
    };
    let objects = |call| {
        ObjectsServer::new(service::Objects { call })
            .max_decoding_message_size(bytes_max)
            .max_encoding_message_size(limits::GRPC_MESSAGE_BYTES_MAX)
    };
    // Watches are asked for as long as their stream is open.
    if is_watch(&request) {
        return answer(objects(call).oneshot(request).await);
    }
    let deadline = tokio::time::Instant::now() + limits::REQUEST_TIMEOUT;
    let request = match handler.inflight.enter_message(&who) {
        Ok(place) => request.map(|body| Timed::new(deadline, place, body)),
        Err(status) => return refusal(&status),
    };
    if reflection::handles(request.uri().path()) {
        let reflected = Box::pin(reflection::serve(&call, request.map(tonic::body::Body::new))).await;
        return reflected.unwrap_or_else(|status| refusal(&status));
    }
    answer(objects(call).oneshot(request).await)
}

fn answer(outcome: Result<http::Response<tonic::body::Body>, Infallible>) -> Response {
    match outcome {
        Ok(response) => response.map(|body| body.map_err(BoxError::from).boxed_unsync()),
        Err(never) => match never {},
    }
}

/// The answer to a call that nobody looks into.
pub fn refusal(status: &Status) -> Response {
    let (parts, body) = convert::failure(status).into_http::<tonic::body::Body>().into_parts();
    Response::from_parts(parts, body.map_err(BoxError::from).boxed_unsync())
}

/// What every call needs: the server, and who calls.
#[derive(Clone)]
pub(crate) struct Call {
    handler: Arc<Handler>,
    who: Identity,
    sent: Arc<Sent>,
}

impl Call {
    /// Finds the aggregated API server of an action, or makes sure that this one serves it.
    async fn route(&self, what: &Attributes) -> Result<Option<Elsewhere>, Status> {
        if pod_addresses::is_asked(what) {
            return Ok(None);
        }
        let registry = &self.handler.registry;
        let find = || match what.is_resource() {
            true => aggregation::server_of(registry, &what.group, &what.version),
            false => aggregation::elsewhere(registry, &what.path),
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
            status.message = format!("{} is spoken over HTTP only", what.qualified_resource());
            return Err(status);
        }
        Ok(None)
    }

    /// Passes a short action through the filters. It is told which aggregated API server is to serve it, if any.
    async fn perform<T, F: Future<Output = Result<T, Status>>>(
        &self,
        what: &Attributes,
        action: impl FnOnce(Option<Elsewhere>) -> F,
    ) -> Result<T, Status> {
        let entry = self.begin(what).await;
        let outcome = self.filtered(&entry, what, action).await;
        self.ended(entry, what, outcome)
    }

    /// Begins what lasts, such as a watch. Its record ends when that of the outcome is dropped.
    async fn begin_lasting<T, F: Future<Output = Result<T, Status>>>(
        &self,
        what: &Attributes,
        action: impl FnOnce(Option<Elsewhere>) -> F,
    ) -> Result<(T, Option<audit::Open>), Status> {
        let entry = self.begin(what).await;
        if let Some(credentials) = &self.sent.credentials
            && let Err(status) =
                Box::pin(credentials.check(&self.handler.authenticator, &self.handler.authorizer)).await
        {
            return self.ended(entry, what, Err(status));
        }
        let outcome = self.filtered(&entry, what, action).await;
        match outcome {
            Err(status) => self.ended(entry, what, Err(status)),
            Ok(begun) => {
                let (record, took) = entry.begins(200);
                self.handler.filters.count(what, 200, took);
                Ok((begun, record))
            }
        }
    }

    /// The same for one object, which may be recorded: what was sent, if anything, what admission says, and what is answered.
    async fn exchange<F: Future<Output = Result<Bytes, Status>>>(
        &self,
        what: &Attributes,
        sent: &Bytes,
        action: impl FnOnce(AuditAnnotations, Option<Elsewhere>) -> F,
    ) -> Result<Bytes, Status> {
        let entry = self.begin(what).await;
        let objects = &entry.objects();
        objects.sent_bytes(sent);
        let action = move |server: Option<Elsewhere>| async move {
            registry::offload::weigh(sent.len()).await;
            let answer = action(objects.annotations(), server).await?;
            objects.answered(&answer);
            Ok::<_, Status>(answer)
        };
        let outcome = self.filtered(&entry, what, action).await;
        self.ended(entry, what, outcome)
    }

    async fn begin<'a>(&'a self, what: &'a Attributes) -> audit::Entry<'a> {
        let Sent { sender, origin, .. } = &*self.sent;
        let (sender, acting) = match sender {
            Some(sender) => (sender, Some(&self.who)),
            None => (&self.who, None),
        };
        self.handler.filters.with_audit(sender, acting, what, origin).await
    }

    async fn filtered<T, F: Future<Output = Result<T, Status>>>(
        &self,
        entry: &audit::Entry<'_>,
        what: &Attributes,
        action: impl FnOnce(Option<Elsewhere>) -> F,
    ) -> Result<T, Status> {
        let filters = &self.handler.filters;
        let class = filters.classify(&self.who, what);
        let span = traces::request(&self.who, what, None);
        let failed = |status: &Status| _ = span.record("code", status.code);
        let seats = filters
            .with_priority_and_fairness(&class, &self.who, what)
            .instrument(span.clone())
            .await
            .inspect_err(failed)?;
        filters.with_authorization(entry).instrument(span.clone()).await.inspect_err(failed)?;
        let server = self.route(what).await.inspect_err(failed)?;
        // A watch has its seat until it begins. Nobody knows when another server lets it begin.
        let _seats = seats.filter(|_| !(what.is_long_running() && server.is_some()));
        filters::assert_authorized(entry, &self.who, what);
        let deadline = tokio::time::Instant::now() + limits::REQUEST_TIMEOUT;
        let action = std::pin::pin!(action(server));
        let outcome = filters.with_timeout(deadline, &what.namespace, action).instrument(span.clone()).await;
        span.record("code", outcome.as_ref().err().map_or(200, |status| status.code));
        outcome
    }

    fn ended<T>(
        &self,
        entry: audit::Entry<'_>,
        what: &Attributes,
        outcome: Result<T, Status>,
    ) -> Result<T, Status> {
        let code = outcome.as_ref().err().map_or(200, |status| status.code);
        let took = entry.answered(code, outcome.as_ref().err());
        self.handler.filters.count(what, code, took);
        outcome
    }
}
