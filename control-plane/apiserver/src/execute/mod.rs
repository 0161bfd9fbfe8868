//! Executes authenticated requests, whatever their transport (invariants C1 and C2).
//!
//! ```text
//!            ┌──────────────────────── Executor::execute ────────────────────────┐
//! REST ─┐    │                                         ┌─ Resource: the verbs ─┐ │
//!       ├────┼─ seat ─ deadline ─ authorization ─ route┼─ Extension ───────────┼─┼─ audit ─ metrics
//! gRPC ─┘    │                                         └─ Path ────────────────┘ │
//!            └───────────────────────────────────────────────────────────────────┘
//! ```
//!
//! A transport passes a handler that decodes the request, calls one verb of [`Authorized`], and encodes the
//! result. Decoding follows authorization, so that an unauthorized body is never parsed. Only this module can
//! create an [`Authorized`], and `tests/tidy` keeps transports from calling the registry's verbs directly.

mod components;
mod past;
mod review;
mod served;
mod verbs;

use std::{borrow::Cow, pin::pin, sync::Arc};

use api::{GroupVersionResource, Reason, Status};
use fair_share::Permit;
use futures::{FutureExt as _, future::OptionFuture};
use http::HeaderMap;
use prometheus_client::metrics::gauge::Gauge;
use registry::{Registry, offload};
use tokio::time::Instant;
use tracing::Instrument as _;

pub use self::{
    past::bad_path,
    verbs::{Authorized, List, Write, list_metadata},
};
use crate::{
    aggregation::{self, ExtensionServer},
    audit::{self, Auditor, Origin, secret_reads},
    authn::{Authenticator, Identity, unauthorized},
    authz::impersonate::Mode,
    credentials::Credentials,
    deadline,
    flow_control::{Classification, Seats},
    inflight::Inflight,
    lifecycle::Lifecycle,
    limits,
    metrics::Metrics,
    query::Query,
    readiness::Readiness,
    request::{self, Attributes},
    resource_metrics::ResourceMetrics,
    traces,
};

/// The message that kubectl shows when kube-apiserver times out.
const TIMED_OUT: &str = "the server was unable to return a response in the time allotted, but may still be \
    processing the request";

/// An authenticated REST request, or one action of a gRPC call.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    /// The user, after impersonation.
    pub requester: &'a Identity,
    /// If the request uses impersonation, the authenticated user and the mode that allows this action.
    pub impersonator: Option<(&'a Identity, Mode)>,
    /// The attributes that are authorized and executed.
    pub what: &'a Attributes,
    /// Request metadata for audit events.
    pub origin: &'a Origin,
    /// The credentials to recheck while a watch is open.
    pub credentials: Option<&'a Arc<Credentials>>,
    /// The transport.
    pub protocol: Protocol<'a>,
}

/// The transport of a request, with the parameters that only this transport has.
#[derive(Clone, Copy)]
pub enum Protocol<'a> {
    /// HTTP with Kubernetes' paths and encodings.
    Rest {
        /// The query parameters.
        query: &'a Query,
        /// The request headers.
        headers: &'a HeaderMap,
        /// Whether the request is made while serving another request, which already holds a seat.
        is_nested: bool,
        /// When authentication started. The request's timeout counts from then.
        arrived: Instant,
    },
    /// `kontiki.objects.v1`.
    Grpc,
}

/// The destination of an authorized request.
pub enum Route<'a> {
    /// A resource that this server serves.
    Resource(Authorized<'a>),
    /// A group version of an aggregated API server.
    Extension(ExtensionServer),
    /// A non-resource URL of this server.
    Path {
        /// The registry's state at the requested point in time, for a historical read.
        past: Option<Registry>,
        /// Whether the catalog is known to have all CRDs and APIServices that the response depends on.
        is_current: bool,
        /// Records the response.
        audit: audit::Objects,
    },
}

/// A handler's encoded response.
pub struct Output<T> {
    /// The response.
    pub value: T,
    /// The HTTP status code, for the audit event and the metrics.
    pub code: u16,
    /// Whether the response stays open although the request's attributes are not long-running.
    pub stays_open: bool,
}

impl<T> Output<T> {
    /// Creates the output of a request whose attributes determine whether it is long-running.
    pub fn new(code: u16, value: T) -> Self {
        Self { value, code, stays_open: false }
    }
}

/// The result of [`Executor::execute`].
pub struct Executed<T> {
    /// The response, and what the transport holds while sending it.
    pub result: Result<(T, Held), Status>,
    /// The request's FlowSchema and priority level.
    pub class: Classification,
}

/// The resources that a request holds after its handler has returned.
pub enum Held {
    /// The state of a short request, which must be released by the deadline.
    Seats(ShortRequest, Instant),
    /// The state of a long-running request.
    Open(OpenRequest),
}

/// A guard for a short request. Dropping it completes the audit entry and frees the seats.
pub struct ShortRequest {
    _audit: Option<Box<audit::CompletionGuard>>,
    _seats: Option<Seats>,
}

/// A guard for a long-running request. Dropping it completes the audit entry and frees the watch budget.
pub struct OpenRequest {
    _audit: Option<Box<audit::CompletionGuard>>,
    _watch: Option<WatchSlot>,
}

/// Counts an open watch toward its tenant's budget and in a gauge.
struct WatchSlot {
    _permit: Option<Permit>,
    gauge: Gauge,
}

impl Drop for WatchSlot {
    fn drop(&mut self) {
        self.gauge.dec();
    }
}

/// The stages between authentication and the registry.
pub struct Executor {
    readiness: Arc<Readiness>,
    lifecycle: Arc<Lifecycle>,
    authenticator: Arc<Authenticator>,
    auditor: Arc<Auditor>,
    inflight: Arc<Inflight>,
    resource_metrics: ResourceMetrics,
    metrics: Arc<Metrics>,
    /// Queues for requests that process large objects.
    offload: offload::Queues,
}

impl Executor {
    /// Creates an executor for the registry, the authorizer and the flow control of `readiness`.
    pub fn new(
        readiness: Arc<Readiness>,
        lifecycle: Arc<Lifecycle>,
        authenticator: Arc<Authenticator>,
        auditor: Arc<Auditor>,
        inflight: Arc<Inflight>,
        resource_metrics: ResourceMetrics,
        metrics: Arc<Metrics>,
    ) -> Self {
        let offload = offload::Queues::default();
        Self { readiness, lifecycle, authenticator, auditor, inflight, resource_metrics, metrics, offload }
    }

    /// Executes a request. `handler` runs only if the request is authorized. The request is audited once,
    /// even if this future is dropped.
    pub async fn execute<'a, T, F: Future<Output = Result<Output<T>, Status>>>(
        &'a self,
        request: Request<'a>,
        handler: impl FnOnce(Route<'a>) -> F,
    ) -> Executed<T> {
        let Request { requester, impersonator, what, origin, .. } = request;
        let Readiness { registry, authorizer, flow_control, .. } = &*self.readiness;
        let (query, headers, is_nested, arrived) = match request.protocol {
            Protocol::Rest { query, headers, is_nested, arrived } => {
                (Some(query), Some(headers), is_nested, arrived)
            }
            Protocol::Grpc => (None, None, false, Instant::now()),
        };
        let sender = impersonator.map_or(requester, |(sender, _)| sender);
        self.auditor.wait_for_capacity(sender, what).await;
        let entry = self.auditor.begin(sender, impersonator.map(|(_, mode)| (requester, mode)), what, origin);
        let class = flow_control.classify(requester, what);
        let (is_public, is_long) = (request::is_open_to_all(what), what.is_long_running());
        let stages = async {
            if requester.is_anonymous() && !is_public && !request::is_issuer_discovery(what) {
                entry.record_decision(authorizer.deny_anonymous(requester, what))?;
            }
            let allotted = deadline::allotted(what, query)?;
            let (deadline, mut seats) = (arrived + allotted, None);
            if !is_nested {
                let wait_max = (allotted / limits::QUEUE_WAIT_DIVISOR).saturating_sub(arrived.elapsed());
                let entering = flow_control.enter(registry, &class, requester, what, wait_max);
                let entered = entering.instrument(traces::stage("priority and fairness")).await;
                seats = entered.inspect_err(|_| _ = self.metrics.rejected.inc())?;
            }
            let deadline = if query.is_some() { deadline::after_queue(what, deadline) } else { deadline };
            let authorization = async {
                if is_public {
                    entry.record_decision(Box::pin(authorizer.authorize_public(requester, what)).await)?;
                    return Ok((Route::Path { past: None, is_current: true, audit: entry.objects() }, None));
                }
                let decision =
                    authorizer.authorize(requester, what).instrument(traces::stage("authorization"));
                entry.record_decision(decision.await)?;
                self.route(request, entry.objects()).await
            };
            let (route, _past_permit) = self.until(deadline, authorization).await?;
            let watch =
                (what.verb == "watch").then(|| self.enter_watch(requester, what, query)).transpose()?;
            // A watch normally holds its seat until it is established. Release the seat early if an aggregated
            // API server serves the watch, because that server's latency is unpredictable.
            seats.take_if(|_| is_long && matches!(route, Route::Extension(_)));
            let is_current = !matches!(route, Route::Path { is_current: false, .. });
            // Starting a watch waits for the store while holding a seat, so it has a deadline too.
            let starts_watch = watch.is_some() && matches!(route, Route::Resource(_));
            let handling = pin!(handler(route));
            let limited = pin!(async {
                match is_long {
                    true if starts_watch => self.until(deadline, handling).await,
                    true => handling.await,
                    false => self.until(deadline, self.offload.run(&what.namespace, handling)).await,
                }
            });
            let (output, reads) = secret_reads::collect(limited).await;
            let code = output.as_ref().map_or_else(|status| status.code, |_| 200);
            for read in &reads {
                entry.record_secret_read(read, code).await;
            }
            if code == 404 && !is_current {
                let why = "this server cannot confirm that the API does not exist";
                return Err(Status::too_many_requests(why, limits::RETRY_AFTER_S));
            }
            Ok((output?, seats, deadline, watch))
        };
        let span = traces::request(requester, what, headers);
        let (result, code, took) = match stages.instrument(span.clone()).await {
            Ok((Output { value, code, stays_open }, _, _, watch)) if is_long || stays_open => {
                let (audit, took) = entry.response_started(code);
                let open = OpenRequest { _audit: audit.map(Box::new), _watch: watch };
                (Ok((value, Held::Open(open))), code, took)
            }
            Ok((Output { value, code, .. }, seats, deadline, _)) => {
                let (audit, took) = entry.complete_later(code);
                let short = ShortRequest { _audit: audit.map(Box::new), _seats: seats };
                (Ok((value, Held::Seats(short, deadline))), code, took)
            }
            Err(status) => {
                let (code, took) = (status.code, entry.complete(status.code, Some(&status)));
                (Err(status), code, took)
            }
        };
        span.record("code", code);
        self.metrics.request(registry, what, code, took);
        Executed { result, class }
    }

    /// Audits a request that was refused before it could be executed, for example by authentication.
    pub fn audit_refusal(&self, sender: &Identity, what: &Attributes, origin: &Origin, status: &Status) {
        self.auditor.begin(sender, None, what, origin).complete(status.code, Some(status));
    }

    /// Resolves when an open watch must end, because its credentials have lapsed or its node has left the
    /// cluster. As in Kubernetes, a change of roles or bindings does not end a watch: a tenant chooses both
    /// the number of its watches and the cost of authorizing them.
    pub fn until_revoked(
        &self,
        requester: &Identity,
        what: &Attributes,
        credentials: Option<&Arc<Credentials>>,
    ) -> impl Future<Output = Status> + Send + use<> {
        let departed = self.readiness.revocations.until_departed(requester);
        // Recheck the credentials in a separate task, because a response is polled only while the client
        // reads. Otherwise, a client could pause until its token has expired, then read all queued events
        // before the check completes.
        let lapsed = credentials.cloned().map(|credentials| {
            let lapsed = credentials.until_invalid(self.authenticator.clone(), what.clone());
            tasks::spawn("watch credentials", lapsed)
        });
        async move {
            tokio::select! {
                Some(()) = OptionFuture::from(departed) => {
                    Status::failure(Reason::Forbidden, "permission to watch was revoked")
                }
                Some(status) = OptionFuture::from(lapsed) => status.unwrap_or_else(|_| unauthorized()),
                else => std::future::pending().await,
            }
        }
    }

    /// Finds the destination of an authorized request. A historical read also gets a permit to hold.
    async fn route<'a>(
        &'a self,
        request: Request<'a>,
        audit: audit::Objects,
    ) -> Result<(Route<'a>, Option<Permit>), Status> {
        let (what, mut registry) = (request.what, Cow::Borrowed(&self.readiness.registry));
        if matches!(request.protocol, Protocol::Grpc) && what.is_pod_addresses() {
            let pods = registry.resource(&GroupVersionResource::new("", "v1", "pods")).await;
            let row = pods.ok_or_else(Status::no_such_resource)?;
            return Ok((Route::Resource(Authorized { executor: self, request, registry, row, audit }), None));
        }
        let (mut permit, mut is_current) = (None, true);
        if what.moment.is_none() {
            let find = || match what.is_resource() {
                true => aggregation::server_of(&registry, &what.group, &what.version),
                false => aggregation::extension_server(&registry, &what.path),
            };
            let mut server = find();
            if server.is_none() && served::depends_on_definitions(&registry, what) {
                is_current = Box::pin(served::catch_up(self, request)).await?;
                server = find();
            }
            if let Some(server) = server {
                return Ok((Route::Extension(server), None));
            }
        } else if !past::is_review(what) {
            permit = Some(Box::pin(self.inflight.enter_past(request.requester)).await?);
            registry = Cow::Owned(Box::pin(past::view(&self.readiness, request.requester, what)).await?);
        }
        if !what.is_resource() {
            let past = what.moment.map(|_| registry.into_owned());
            return Ok((Route::Path { past, is_current, audit }, permit));
        }
        let row = served::find(&registry, what).await?;
        Ok((Route::Resource(Authorized { executor: self, request, registry, row, audit }), permit))
    }

    /// Reads from the store. A REST read is retried while the store is unavailable. A gRPC read fails at
    /// once, because its client knows the other servers and moves to one of them.
    async fn read<T, F: Future<Output = Result<T, Status>>>(
        &self,
        request: Request<'_>,
        read: impl Fn() -> F,
    ) -> Result<T, Status> {
        match request.protocol {
            Protocol::Rest { .. } => {
                deadline::retry_read(&self.readiness.registry, &self.lifecycle, read).await
            }
            Protocol::Grpc => read().await,
        }
    }

    /// Fails `work` with a timeout status at the deadline.
    pub fn until<T>(
        &self,
        deadline: Instant,
        work: impl Future<Output = Result<T, Status>>,
    ) -> impl Future<Output = Result<T, Status>> {
        tokio::time::timeout_at(deadline, deadline::CURRENT.scope(deadline, work)).map(|outcome| {
            outcome.unwrap_or_else(|_| {
                self.metrics.timed_out.inc();
                Err(Status::timeout(TIMED_OUT))
            })
        })
    }

    fn enter_watch(
        &self,
        requester: &Identity,
        what: &Attributes,
        query: Option<&Query>,
    ) -> Result<WatchSlot, Status> {
        let selectors = what.label_selector.len() + what.field_selector.len() + what.namespace.len();
        let permit =
            self.inflight.enter_watch(requester, query.map_or(selectors, |all| all.encode().len()))?;
        self.metrics.watches.inc();
        Ok(WatchSlot { _permit: permit, gauge: self.metrics.watches.clone() })
    }
}
