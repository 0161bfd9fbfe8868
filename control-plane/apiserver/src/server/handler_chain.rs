//! The handler chain: the ordered stages that every request passes, whatever its target or transport
//! (invariants C1 and C2).
//!
//! ```text
//! panic recovery ─ audit ID ─ request info ─ readiness ─ authentication ─ impersonation ─┬─ filters ─┬─ aggregator
//!                                                                                        │           ├─ rest
//!                                                                                        │           └─ discovery
//!                                                                                        └─ grpc: filters for each action
//! ```
//!
//! Only this module depends on all request processing stages. Each stage receives its own dependencies and
//! has no reference to the handler chain.

use std::{
    panic::AssertUnwindSafe,
    sync::{Arc, atomic::AtomicBool},
};

use api::Status;
use futures::FutureExt;
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, Version, header};
use registry::Registry;
use tokio::sync::watch;
use tonic::body::Body as RequestBody;
use tracing::Instrument as _;

use super::{Error, connection::Connection, frontend};
use crate::{
    aggregation::{self, Aggregator},
    audit::{self, Auditor, Origin},
    authn::{
        Authenticator, Identity, StaticTokens, jwt, revocation::Revocations, token, token_file, unauthorized,
    },
    authz::{Authorizer, chain, impersonate},
    connect::node::NodeClient,
    context::Context,
    credentials::Credentials,
    dialer::{self, Dialer},
    discovery,
    endpoint::{LongRunning, Services},
    filters::{self, Filters},
    flow_control::{Classification, FlowControl},
    grpc,
    inflight::Inflight,
    lifecycle::{Lifecycle, STOPPED},
    metrics::Metrics,
    options::{Options, PemError},
    past,
    presentation::format_response,
    query::Query,
    readiness::Readiness,
    reply::{self, Response},
    request::{self, Attributes},
    resource_metrics::ResourceMetrics,
    rest, served, traces, webhook,
};

/// The request processing stages and the final handlers.
pub(crate) struct HandlerChain {
    pub(super) registry: Registry,
    pub(super) lifecycle: Arc<Lifecycle>,
    pub(super) readiness: Arc<Readiness>,
    pub(super) authenticator: Arc<Authenticator>,
    authorizer: Authorizer,
    pub(super) auditor: Arc<Auditor>,
    filters: Arc<Filters>,
    dialer: Arc<Dialer>,
    pub(super) aggregator: Arc<Aggregator>,
    pub(super) rest: rest::Handler,
    pub(crate) discovery: discovery::Handler,
    pub(super) services: Services,
    pub(crate) grpc: Arc<grpc::Handler>,
}

/// Marks a request that is made while serving another request. It takes no priority and fairness seat,
/// because the outer request holds one.
#[derive(Clone, Copy)]
struct Nested;

impl HandlerChain {
    /// Loads the configured files and builds the chain.
    pub(crate) fn new(
        registry: Registry,
        node_tls: Option<Arc<rustls::ClientConfig>>,
        options: &Options,
    ) -> Result<Self, Error> {
        let revocations = Revocations::default();
        let authenticator = Arc::new(authenticator(&registry, &revocations, options)?);
        let authorizer = authorizer(&registry, &revocations, options)?;
        registry.set_authorization(Arc::new(authorizer.for_expressions()));
        let (lifecycle, metrics) = (Arc::new(Lifecycle::default()), Arc::new(Metrics::new()));
        let dialer = Arc::new(Dialer::new(metrics.tunnels.clone()));
        let services = Arc::new(webhook::Endpoints::new(registry.downgrade()));
        registry.set_webhooks(Arc::new(webhook::Caller::new(services, dialer.clone())));
        let (auditor, audit_webhook) = Auditor::open(&options.audit, &metrics)?;
        if let Some(audit_webhook) = audit_webhook {
            // Spawn the audit webhook sender outside the task tracker, because it must outlive all other
            // tasks to deliver their final audit events.
            tokio::spawn(audit_webhook.run());
        }
        let auditor = Arc::new(auditor);
        let flow_control =
            Arc::new(FlowControl::new(options.concurrency_limit, metrics.flow_control.clone()));
        let filters = Arc::new(Filters::new(
            registry.clone(),
            auditor.clone(),
            flow_control.clone(),
            authorizer.clone(),
            metrics.clone(),
        ));
        let readiness = Arc::new(Readiness {
            registry: registry.clone(),
            authorizer: authorizer.clone(),
            revocations,
            flow_control,
            rules_filled: watch::Sender::new(0),
            shared_port: options.bind_shared.map(|_| AtomicBool::new(false)),
            closing: lifecycle.closing.clone(),
        });
        let aggregator = Arc::new(Aggregator::new(&registry, dialer.clone()));
        let nodes = Arc::new(NodeClient::new(node_tls, dialer.clone(), lifecycle.tasks.clone()));
        let rest = rest::Handler {
            authenticator: authenticator.clone(),
            authorizer: authorizer.clone(),
            resource_metrics: Arc::new(ResourceMetrics::new(registry.clone(), nodes.clone())),
            nodes,
            inflight: Arc::new(Inflight::default()),
            watches: metrics.watches.clone(),
            frames: Arc::default(),
        };
        let grpc = Arc::new(grpc::Handler {
            registry: registry.clone(),
            lifecycle: lifecycle.clone(),
            filters: filters.clone(),
            authenticator: authenticator.clone(),
            authorizer: authorizer.clone(),
            aggregator: aggregator.clone(),
            resource_metrics: rest.resource_metrics.clone(),
            inflight: rest.inflight.clone(),
            watches: metrics.watches.clone(),
            watch_pacing: Default::default(),
        });
        let discovery = discovery::Handler {
            aggregator: aggregator.clone(),
            authenticator: authenticator.clone(),
            readiness: readiness.clone(),
            metrics,
            documents: Default::default(),
            membership: Default::default(),
            endpoints: Default::default(),
            reports: Default::default(),
        };
        Ok(Self {
            registry,
            lifecycle,
            readiness,
            authenticator,
            authorizer,
            auditor,
            filters,
            dialer,
            aggregator,
            rest,
            discovery,
            services: Services::default(),
            grpc,
        })
    }

    /// Handles one request. Errors and panics are converted to responses.
    pub(super) async fn handle(&self, from: &Connection, mut request: Request<RequestBody>) -> Response {
        let is_head = request.method() == Method::HEAD;
        // Set the audit ID on the request, so that the audit entry and proxied backends see it.
        let id = audit::id_of(request.headers());
        request.headers_mut().insert(audit::AUDIT_ID, id.clone());
        if let Some(node) = &from.node {
            request.extensions_mut().insert(node.clone());
        }
        if from.is_nested {
            request.extensions_mut().insert(Nested);
        }
        let work = AssertUnwindSafe(self.with_authentication(from, request)).catch_unwind();
        let mut response = work.await.unwrap_or_else(|_| {
            tracing::error!("a request handler panicked");
            self.discovery.metrics.panics.inc();
            reply::status(&Status::internal("the server failed unexpectedly"))
        });
        response.headers_mut().insert(audit::AUDIT_ID, id);
        if is_head { reply::only_head(response) } else { response }
    }

    /// Parses the request attributes, waits for readiness, and authenticates the user.
    async fn with_authentication(&self, from: &Connection, mut request: Request<RequestBody>) -> Response {
        let headers = request.headers().clone();
        let origin = Origin::new(request.uri(), &headers, from.remote);
        let query = Query::parse(request.uri().query().unwrap_or_default());
        let (what, is_path) = match request::parse(request.method(), request.uri().path(), &query) {
            Ok(what) => (what, true),
            Err(_) => (Attributes::of_path(request.method(), request.uri().path()), false),
        };
        let is_grpc = is_grpc(&headers);
        let refused = |sender: &Identity, status: &Status| {
            self.filters.audit_refusal(sender, &what, &origin, status);
            if is_grpc { grpc::refusal(status) } else { reply::status(status) }
        };
        if self.lifecycle.closed.is_cancelled() {
            return not_ready(from, &request, &what, is_grpc, STOPPED);
        }
        if (is_grpc || !request::is_open_to_all(&what))
            && let Err(why) = self.readiness.admit_request(from.remote.is_some(), is_grpc, &what).await
        {
            return not_ready(from, &request, &what, is_grpc, why);
        }
        let sender =
            match self.authenticator.authenticate(&from.peer, from.certificate.as_ref(), &headers).await {
                Ok(sender) => sender,
                Err(status) => return refused(&Identity::default(), &status),
            };
        from.belongs_to(&sender);
        if let Some(not_after) = from.not_after {
            self.discovery.metrics.client_certificate(not_after);
        }
        let is_acting = !sender.is_anonymous() && impersonate::is_requested(&headers);
        let acting = match is_acting {
            false => None,
            true => match Box::pin(impersonate::apply(&self.authorizer, sender.clone(), &headers)).await {
                Ok(acting) => Some(acting),
                Err(status) => return refused(&sender, &status),
            },
        };
        let requester = acting.as_ref().unwrap_or(&sender);
        let is_watch = if is_grpc { grpc::is_watch(&request) } else { what.verb == "watch" };
        let credentials = if is_watch { Credentials::of(&from.peer, &headers, &sender) } else { None };
        if is_grpc {
            if requester.is_anonymous() {
                return refused(&sender, &unauthorized());
            }
            let requester = requester.clone();
            let sender = acting.is_some().then_some(sender);
            return grpc::serve(
                &self.grpc,
                requester,
                grpc::CallOrigin { sender, origin, credentials },
                request,
            )
            .await;
        }
        if !is_path {
            return refused(&sender, &past::bad_path(&what.path).unwrap_or_else(Status::no_such_resource));
        }
        if from.is_browser
            && let Err(status) = frontend::confine(&what)
        {
            return refused(&sender, &status);
        }
        if acting.is_none()
            && self.services.has(&what.path)
            && let Some(credential) = frontend::credential(from, &headers)
        {
            request.extensions_mut().insert(credential);
        }
        if let Some(credentials) = credentials {
            request.extensions_mut().insert(credentials);
        }
        let remote = from.remote.map(|remote| remote.ip());
        let requester =
            requester.with_source_address(&what.resource, remote).unwrap_or_else(|| requester.clone());
        let (registry, lifecycle) = (self.registry.clone(), self.lifecycle.clone());
        let audit = audit::Objects::default();
        let mut context = Context { registry, lifecycle, requester, what, query, headers, remote, audit };
        let what = &context.what;
        let entry = self.filters.with_audit(&sender, acting.as_ref(), what, &origin).await;
        context.audit = entry.objects();
        let class = self.filters.classify(&context.requester, what);
        let span = traces::request(&context.requester, what, Some(&context.headers));
        let result = self.with_filters(&context, &class, &entry, request).instrument(span.clone()).await;
        let (mut response, code, took) = match result {
            Ok(response)
                if what.is_long_running()
                    || is_streaming(&response)
                    || response.status() == StatusCode::SWITCHING_PROTOCOLS =>
            {
                let code = response.status().as_u16();
                let (response, took) = entry.track_response(response);
                (response, code, took)
            }
            Ok(response) => {
                let code = response.status().as_u16();
                (response, code, entry.complete(code, None))
            }
            Err(status) => {
                let response = format_response(&context, rest::refusal(&context.headers, &status));
                let code = response.status().as_u16();
                (response, code, entry.complete(code, Some(&status)))
            }
        };
        span.record("code", code);
        self.filters.count(what, code, took);
        class.add_headers(response.headers_mut());
        response
    }

    /// Runs the filters and then the handler for the path.
    async fn with_filters(
        &self,
        context: &Context,
        class: &Classification,
        entry: &audit::Entry<'_>,
        request: Request<RequestBody>,
    ) -> Result<Response, Status> {
        let what = &context.what;
        let is_open = request::is_open_to_all(what);
        if context.requester.is_anonymous() && !is_open {
            return Err(unauthorized());
        }
        let long = what.is_long_running();
        let allotted = crate::deadline::request_timeout(context.query.get("timeout").filter(|_| !long))?;
        let is_nested = request.extensions().get::<Nested>().is_some();
        let seats = match is_nested {
            true => None,
            false => self.filters.with_priority_and_fairness(class, &context.requester, what).await?,
        };
        if is_open {
            return Ok(format_response(context, Box::pin(discovery::serve(&self.discovery, context)).await?));
        }
        self.filters.with_authorization(entry).await?;
        let is_present = what.moment.is_none();
        let mut extension_server =
            aggregation::extension_server(&self.registry, &what.path).filter(|_| is_present);
        let (deadline, mut is_current) = (tokio::time::Instant::now() + allotted, true);
        if is_present && extension_server.is_none() && served::depends_on_definitions(&self.registry, what) {
            is_current = self
                .filters
                .with_timeout(deadline, &what.namespace, Box::pin(served::catch_up(context)))
                .await?;
            extension_server = aggregation::extension_server(&self.registry, &what.path);
        }
        // A watch normally holds its priority and fairness seat until it is established. Release the seat
        // early if an aggregated API server serves the watch, because that server's latency is unpredictable.
        let seats = seats.filter(|_| !(long && extension_server.is_some()));
        filters::assert_authorized(entry, &context.requester, what);
        if what.path == dialer::PATH {
            return self.dialer.tunnels.accept(context, request);
        }
        let work = async {
            if let Some(backend) = extension_server {
                // Skip pretty-printing and compression, because the extension server has already applied the
                // client's preferences.
                return Box::pin(aggregation::serve(&self.aggregator, context, &backend, request)).await;
            }
            let response = match what.is_resource() {
                _ if !is_present => {
                    let authorizer = &self.readiness.authorizer;
                    Box::pin(past::serve(&self.rest, &self.discovery, authorizer, context, request)).await?
                }
                true => Box::pin(rest::dispatch(&self.rest, context, request)).await?,
                false if self.services.has(&what.path) => {
                    Box::pin(self.with_secret_reads(context, entry, request)).await?
                }
                false => match Box::pin(discovery::serve(&self.discovery, context)).await {
                    Err(status) if status.code == 404 && !is_current => {
                        let why = "this server cannot confirm that the API does not exist";
                        return Err(Status::too_many_requests(why, crate::limits::RETRY_AFTER_S));
                    }
                    response => response?,
                },
            };
            Ok(if long || is_streaming(&response) { response } else { format_response(context, response) })
        };
        if long {
            return work.await;
        }
        let response = self.filters.with_timeout(deadline, &what.namespace, std::pin::pin!(work)).await?;
        Ok(if is_streaming(&response) { response } else { reply::until(deadline, seats, response) })
    }

    /// Calls an in-process `/kontiki/v1/` service, and audits its reads of secret data before the response is
    /// sent.
    async fn with_secret_reads(
        &self,
        context: &Context,
        entry: &audit::Entry<'_>,
        request: Request<RequestBody>,
    ) -> Result<Response, Status> {
        let service = Box::pin(self.services.serve(&self.rest.inflight, context, request));
        let (response, reads) = audit::secret_reads::collect(service).await;
        let code = response.as_ref().map_or_else(|status| status.code, |_| 200);
        for what in &reads {
            entry.record_secret_read(what, code).await;
        }
        response
    }
}

fn is_streaming(response: &Response) -> bool {
    response.extensions().get::<LongRunning>().is_some()
}

pub(super) fn is_grpc(headers: &HeaderMap) -> bool {
    headers.get(header::CONTENT_TYPE).is_some_and(|v| v.as_bytes().starts_with(b"application/grpc"))
}

/// Builds the response for a request rejected because the server is not ready.
fn not_ready<B>(
    from: &Connection,
    request: &Request<B>,
    what: &Attributes,
    is_grpc: bool,
    why: &str,
) -> Response {
    let retry = Status::too_many_requests(why, 1);
    let mut unavailable = Status::unavailable(why);
    unavailable.details.clone_from(&retry.details);
    if is_grpc {
        let mut response = grpc::refusal(&unavailable);
        // This header tells Kontiki's client that the request was not executed, so even a write is safe to
        // retry on another server.
        response.headers_mut().insert("kontiki-not-ready", HeaderValue::from_static("true"));
        return response;
    }
    // Reject a watch with 429, after which client-go resumes it. After a 503, all clients would relist at
    // once.
    let mut response = reply::status(if what.verb == "watch" { &retry } else { &unavailable });
    // Close the connection: behind a Service, load balancer or shared port, a client must reconnect to reach
    // another server.
    if request.version() == Version::HTTP_2 {
        from.close_gracefully();
    } else {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

fn authenticator(
    registry: &Registry,
    revocations: &Revocations,
    options: &Options,
) -> Result<Authenticator, Error> {
    let authenticator =
        Authenticator::new(registry.clone(), static_tokens(options)?, issuer(options)?, revocations.clone());
    let authenticator = authenticator.with(&options.delegated_authentication).map_err(Error::Options)?;
    if let Some(path) = &options.authentication_config {
        let read = jwt::Issuers::open(path, &options.service_account_issuers(), &options.http_proxy);
        authenticator.trust(read.map_err(|source| Error::Authentication { path: path.clone(), source })?);
    }
    Ok(authenticator)
}

fn authorizer(
    registry: &Registry,
    revocations: &Revocations,
    options: &Options,
) -> Result<Authorizer, Error> {
    let authorizer = Authorizer::new(registry.clone(), revocations.clone());
    if let Some(path) = &options.authorization_config {
        let text = std::fs::read_to_string(path).map_err(|why| why.to_string());
        let read = text.and_then(|text| chain::read(&text));
        authorizer.set_chain(read.map_err(|why| Error::Authorization { path: path.clone(), why })?);
    }
    Ok(authorizer)
}

fn static_tokens(options: &Options) -> Result<StaticTokens, Error> {
    let in_file = options.token_auth_file.as_deref().map(token_file::read).transpose()?;
    let given = options.tokens.iter().map(|token| token.identity());
    Ok(StaticTokens::new(given.chain(in_file.unwrap_or_default())))
}

fn issuer(options: &Options) -> Result<Option<token::Issuer>, Error> {
    if options.service_account_keys.is_empty() {
        return Ok(None);
    }
    let keys: Result<Vec<String>, PemError> =
        options.service_account_keys.iter().map(|pem| pem.read()).collect();
    let issuer = token::Issuer::new(&options.service_account_issuer, &options.api_audiences, &keys?)?;
    Ok(Some(issuer.accepting(&options.accepted_service_account_issuers)))
}
