//! `kontiki.objects.v1`: the verbs for plugins, on the same port, with the same identities and rules as REST.
//!
//! Every call is authorized by itself; a batch is authorized write by write, and each watch of a multiplexed stream
//! when it starts. Failures carry the Kubernetes `Status` as JSON in the binary metadata `kontiki-status-bin`.

mod convert;
mod discover;
mod pod_addresses;
mod read;
mod service;
mod watch;
mod write;

use std::{convert::Infallible, sync::Arc};

use api::Status;
use bytes::Bytes;
use http::Request;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use prometheus_client::metrics::gauge::Gauge;
use proto::objects::objects_server::ObjectsServer;
use registry::{AuditAnnotations, Registry};
use tower::ServiceExt;

use crate::{
    aggregation::{self, Aggregator},
    audit,
    authn::{Authenticator, Identity},
    authz::Authorizer,
    connect,
    deadline::Timed,
    filters::{self, Filters},
    flow_control::Seats,
    inflight::{self, Inflight},
    lifecycle::Lifecycle,
    limits,
    reply::{BoxError, Response},
    request::Attributes,
    resource_metrics::ResourceMetrics,
    served,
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
}

/// Answers one gRPC request of an authenticated sender.
pub async fn serve(
    handler: &Arc<Handler>,
    who: Identity,
    sent: Sent,
    request: Request<Incoming>,
) -> Response {
    let call = Call { handler: handler.clone(), who: who.clone(), sent: Arc::new(sent) };
    let bytes_max = match inflight::is_trusted(&who) {
        true => limits::GRPC_MESSAGE_BYTES_MAX,
        false => limits::GRPC_MESSAGE_BYTES_MAX_OF_OTHERS,
    };
    let service = ObjectsServer::new(service::Objects { call })
        .max_decoding_message_size(bytes_max)
        .max_encoding_message_size(limits::GRPC_MESSAGE_BYTES_MAX);
    // Watches are asked for as long as their stream is open.
    let place = match request.uri().path().ends_with("/Watch") {
        true => return answer(service.oneshot(request).await),
        false => handler.inflight.enter_message(&who),
    };
    let deadline = tokio::time::Instant::now() + limits::REQUEST_TIMEOUT;
    match place {
        Ok(place) => answer(service.oneshot(request.map(|body| Timed::new(deadline, place, body))).await),
        Err(status) => refusal(&status),
    }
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
    /// Takes seats for an action, authorizes it, and looks whether it is served.
    async fn admit(&self, entry: &audit::Entry<'_>, what: &Attributes) -> Result<Option<Seats>, Status> {
        let filters = &self.handler.filters;
        let class = filters.classify(&self.who, what);
        let seats = filters.with_priority_and_fairness(&class, &self.who, what).await?;
        filters.with_authorization(entry).await?;
        if !pod_addresses::is_asked(what)
            && aggregation::elsewhere(&self.handler.registry, &what.path).is_none()
        {
            if served::depends_on_definitions(&self.handler.registry, what) {
                self.handler.registry.definitions_current().await?;
            }
            if what.path == discover::PATH {
                return Ok(seats);
            }
            let row = served::find(&self.handler.registry, what).await?;
            if connect::handles(what) {
                let mut status = Status::method_not_allowed(&row.group_resource(), &what.verb);
                status.message = format!("{} is spoken over HTTP only", what.qualified_resource());
                return Err(status);
            }
        }
        Ok(seats)
    }

    /// Performs a short action that was admitted, within the time limit, and counts and records its outcome.
    async fn perform<T>(
        &self,
        what: &Attributes,
        action: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        self.recorded(self.begin(what).await, what, action).await
    }

    /// Begins what lasts, such as a watch. Its record ends when that of the outcome is dropped.
    async fn begin_lasting<T>(
        &self,
        what: &Attributes,
        action: impl Future<Output = Result<T, Status>>,
    ) -> Result<(T, Option<audit::Open>), Status> {
        let entry = self.begin(what).await;
        let outcome = self.admitted(&entry, what, action).await;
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
        action: impl FnOnce(AuditAnnotations) -> F,
    ) -> Result<Bytes, Status> {
        let entry = self.begin(what).await;
        let objects = entry.objects();
        objects.sent_bytes(sent);
        let action = async {
            registry::offload::weigh(sent.len()).await;
            let answer = action(objects.annotations()).await?;
            objects.answered(&answer);
            Ok(answer)
        };
        self.recorded(entry, what, action).await
    }

    async fn begin<'a>(&'a self, what: &'a Attributes) -> audit::Entry<'a> {
        let Sent { sender, origin } = &*self.sent;
        let (sender, acting) = match sender {
            Some(sender) => (sender, Some(&self.who)),
            None => (&self.who, None),
        };
        self.handler.filters.with_audit(sender, acting, what, origin).await
    }

    async fn recorded<T>(
        &self,
        entry: audit::Entry<'_>,
        what: &Attributes,
        action: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let outcome = self.admitted(&entry, what, action).await;
        self.ended(entry, what, outcome)
    }

    async fn admitted<T>(
        &self,
        entry: &audit::Entry<'_>,
        what: &Attributes,
        action: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let _seats = self.admit(entry, what).await?;
        filters::assert_authorized(entry, &self.who, what);
        let deadline = tokio::time::Instant::now() + limits::REQUEST_TIMEOUT;
        self.handler.filters.with_timeout(deadline, &what.namespace, std::pin::pin!(action)).await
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
