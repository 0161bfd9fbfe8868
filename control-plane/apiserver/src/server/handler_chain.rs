//! The handler chain: the ordered stages that every request passes, whatever its target or transport
//! (invariants C1 and C2).
//!
//! ```text
//! panic recovery ─ audit ID ─ request info ─ readiness ─ authentication ─ impersonation ─┬─ REST: execute
//!                                                                                        └─ gRPC: execute each action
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
use tokio::{sync::watch, time::Instant};
use tonic::body::Body as RequestBody;

use super::{Error, connection::Connection, frontend};
use crate::{
    aggregation::{self, Aggregator},
    audit::{self, Auditor, Origin},
    authn::{
        Authenticator, Identity, Peer, StaticTokens, bearer, bearer_warning, jwt, revocation::Revocations,
        token, token_file, unauthorized,
    },
    authz::{
        Authorizer, chain,
        impersonate::{self, Impersonation, Impersonator},
    },
    connect::node::NodeClient,
    context::Context,
    credentials::Credentials,
    deadline,
    dialer::{self, Dialer},
    discovery,
    endpoint::{LongRunning, Services},
    execute::{self, Executed, Executor, Held, Output, Protocol, Route},
    flow_control::FlowControl,
    grpc,
    inflight::Inflight,
    lifecycle::{Lifecycle, STOPPED},
    limits,
    metrics::Metrics,
    options::{Options, PemError},
    presentation::format_response,
    query::Query,
    readiness::Readiness,
    reply::{self, Response},
    request::{self, Attributes},
    resource_metrics::ResourceMetrics,
    rest, webhook,
};

/// The request processing stages and the final handlers.
pub(crate) struct HandlerChain {
    pub(super) registry: Registry,
    pub(super) lifecycle: Arc<Lifecycle>,
    pub(super) readiness: Arc<Readiness>,
    pub(super) authenticator: Arc<Authenticator>,
    impersonator: Arc<Impersonator>,
    pub(super) auditor: Arc<Auditor>,
    executor: Arc<Executor>,
    pub(super) dialer: Arc<Dialer>,
    pub(super) aggregator: Arc<Aggregator>,
    pub(super) rest: rest::Handler,
    pub(crate) discovery: discovery::Handler,
    pub(super) services: Services,
    pub(crate) grpc: Arc<grpc::Handler>,
}

impl HandlerChain {
    /// Loads the configured files and builds the chain.
    pub(crate) fn new(
        registry: Registry,
        node_tls: Option<Arc<rustls::ClientConfig>>,
        options: &Options,
    ) -> Result<Self, Error> {
        let (lifecycle, metrics) = (Arc::new(Lifecycle::default()), Arc::new(Metrics::new()));
        let revocations = Revocations::default();
        let authenticator = Arc::new(authenticator(&registry, &revocations, &metrics, options)?);
        let authorizer = authorizer(&registry, &revocations, options)?;
        registry.set_authorization(Arc::new(authorizer.for_expressions()));
        let dialer = Arc::new(Dialer::new(metrics.tunnels.clone()));
        let connector = webhook::Connector::new(&registry, dialer.clone());
        registry.set_webhooks(Arc::new(webhook::Caller::new(connector)));
        let (auditor, audit_webhook) = Auditor::open(&options.audit, &metrics)?;
        if let Some(audit_webhook) = audit_webhook {
            // Spawn the audit webhook sender outside the task set, because it must outlive all other
            // tasks to deliver their final audit events.
            tasks::detach("audit webhook", audit_webhook.run());
        }
        let auditor = Arc::new(auditor);
        let flow_control =
            Arc::new(FlowControl::new(options.concurrency_limit, metrics.flow_control.clone()));
        let readiness = Arc::new(Readiness {
            registry: registry.clone(),
            authorizer: authorizer.clone(),
            revocations,
            flow_control,
            rules_filled: watch::Sender::new(0),
            shared_port: options.bind_shared.map(|_| AtomicBool::new(false)),
            lacks_defaults: AtomicBool::new(false),
            closing: lifecycle.closing.clone(),
        });
        let aggregator = Arc::new(Aggregator::new(&registry, dialer.clone()));
        let nodes = Arc::new(NodeClient::new(
            node_tls,
            authenticator.revocations.clone(),
            dialer.clone(),
            lifecycle.tasks.clone(),
        ));
        let inflight = Arc::new(Inflight::default());
        let executor = Arc::new(Executor::new(
            readiness.clone(),
            lifecycle.clone(),
            authenticator.clone(),
            auditor.clone(),
            inflight.clone(),
            ResourceMetrics::new(registry.clone(), nodes.clone()),
            metrics.clone(),
        ));
        let rest = rest::Handler { nodes, inflight: inflight.clone(), frames: Arc::default() };
        let grpc = Arc::new(grpc::Handler {
            registry: registry.clone(),
            lifecycle: lifecycle.clone(),
            executor: executor.clone(),
            authenticator: authenticator.clone(),
            authorizer: authorizer.clone(),
            aggregator: aggregator.clone(),
            inflight,
            watch_pacing: Default::default(),
        });
        let impersonator = Arc::new(Impersonator::new(authorizer, metrics.impersonation.clone()));
        let discovery = discovery::Handler {
            aggregator: aggregator.clone(),
            authenticator: authenticator.clone(),
            readiness: readiness.clone(),
            metrics,
            documents: Default::default(),
            pages: discovery::zpages::Pages::new(options),
            membership: Default::default(),
            reports: Default::default(),
        };
        Ok(Self {
            registry,
            lifecycle,
            readiness,
            authenticator,
            impersonator,
            auditor,
            executor,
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
        let (is_head, version) = (request.method() == Method::HEAD, request.version());
        if !is_grpc(&request) {
            request::fill_host(&mut request);
        }
        // Set the audit ID on the request, so that the audit entry and proxied backends see it.
        let id = audit::id_of(request.headers());
        request.headers_mut().insert(audit::AUDIT_ID, id.clone());
        if let Some(node) = &from.node {
            request.extensions_mut().insert(node.clone());
        }
        let work = AssertUnwindSafe(self.with_authentication(from, request)).catch_unwind();
        let mut response = work.await.unwrap_or_else(|_| {
            tracing::error!("a request handler panicked");
            self.discovery.metrics.panics.inc();
            reply::status(&Status::internal("the server failed unexpectedly"))
        });
        // A full server still serves reads and pings, so a client would otherwise never leave it.
        if response.status().is_server_error()
            && from.remote.is_some()
            && self.readiness.registry.is_store_full()
        {
            close_after(&mut response, from, version);
        }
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
        let is_grpc = is_grpc(&request);
        let refused = |sender: &Identity, status: &Status| {
            self.executor.audit_refusal(sender, &what, &origin, status);
            if is_grpc { grpc::refusal(status) } else { rest::refusal(&headers, status) }
        };
        if self.lifecycle.closed.is_cancelled() {
            return not_ready(from, &request, &what, is_grpc, STOPPED);
        }
        if (is_grpc || !request::is_open_to_all(&what))
            && let Err(why) = self.readiness.admit_request(from.remote.is_some(), is_grpc, &what).await
        {
            return not_ready(from, &request, &what, is_grpc, why);
        }
        let is_untrusted = matches!(from.peer, Peer::Untrusted) && matches!(bearer(&headers), Ok(None));
        if is_untrusted || from.not_after.is_some_and(|not_after| not_after < jiff::Timestamp::now()) {
            // A renewed certificate, or a CA that this server loads later, counts only on a new connection.
            from.close_gracefully();
            if is_untrusted && is_grpc {
                // During a CA rotation, another server may trust the certificate already.
                return not_ready(from, &request, &what, true, "the client certificate is not trusted");
            }
            return refused(&Identity::default(), &unauthorized());
        }
        let (certificate, annotations) = (from.certificate.as_ref(), &origin.annotations);
        // An invalid timeout is reported only to an authenticated client.
        let arrived = Instant::now();
        let deadline = arrived + deadline::allotted(&what, Some(&query)).unwrap_or(limits::REQUEST_TIMEOUT);
        let authentication = self.authenticator.authenticate(&from.peer, certificate, &headers, annotations);
        let sender = match self.executor.until(deadline, authentication).await {
            Ok(sender) => sender,
            Err(status) => return refused(&Identity::default(), &status),
        };
        if sender.is_anonymous() && is_grpc {
            // The gRPC API has no anonymous calls.
            return refused(&sender, &unauthorized());
        }
        if sender.is_anonymous() && self.authenticator.refuses_anonymous(&what.path) {
            return refused(&Identity::default(), &unauthorized());
        }
        from.belongs_to(&sender);
        self.authenticator.remove_proxy_headers(request.headers_mut());
        if let Some(not_after) = from.not_after {
            self.discovery.metrics.client_certificate(not_after);
        }
        let action = (!is_grpc).then_some(&what);
        let impersonating = self.impersonate(&sender, &headers, action, &origin);
        let impersonation = match self.executor.until(deadline, impersonating).await {
            Ok(impersonation) => impersonation,
            Err(status) => return refused(&sender, &status),
        };
        let is_watch = if is_grpc { grpc::is_watch(&request) } else { what.verb == "watch" };
        let credentials = if is_watch {
            Credentials::of(&from.peer, &headers, &sender, impersonation.clone())
        } else {
            None
        };
        let requester = impersonation.as_ref().map_or(sender, |acting| acting.user.clone());
        let sender = impersonation.as_ref().map_or(&requester, |acting| &acting.sender);
        if is_grpc {
            let sent = grpc::CallOrigin { impersonation, origin, credentials };
            return grpc::serve(&self.grpc, requester, sent, request).await;
        }
        if !is_path {
            return refused(sender, &execute::bad_path(&what.path).unwrap_or_else(Status::no_such_resource));
        }
        if from.is_browser
            && let Err(status) = frontend::confine(&what)
        {
            return refused(sender, &status);
        }
        if impersonation.is_none()
            && self.services.has(&what.path)
            && let Some(credential) = frontend::credential(from, &headers)
        {
            request.extensions_mut().insert(credential);
        }
        let remote = from.remote.map(|remote| remote.ip().to_canonical());
        let (registry, lifecycle) = (self.registry.clone(), self.lifecycle.clone());
        let mut warnings = origin.annotations.warnings();
        warnings.extend(sender.is_anonymous().then(|| bearer_warning(&headers)).flatten());
        let warnings = Arc::new(warnings.into());
        let context = &Context { registry, lifecycle, requester, what, query, headers, remote, warnings };
        let parsed = execute::Request {
            requester: &context.requester,
            impersonator: impersonation.as_ref().map(|acting| (&acting.sender, acting.mode)),
            what: &context.what,
            origin: &origin,
            credentials: credentials.as_ref(),
            protocol: Protocol::Rest {
                query: &context.query,
                headers: &context.headers,
                is_nested: from.is_nested,
                arrived,
            },
        };
        let Executed { result, class } =
            self.executor.execute(parsed, |route| self.serve_rest(route, context, request)).await;
        let mut response = match result {
            Ok((response, Held::Seats(seats, deadline))) => reply::until(deadline, seats, response),
            Ok((response, Held::Open(open))) => reply::holding(response, open),
            Err(status) => format_response(context, rest::refusal(&context.headers, &status)),
        };
        reply::warn(&mut response, &context.warnings.lock());
        class.add_headers(response.headers_mut());
        response
    }

    /// Authorizes the impersonation that the headers request, if any.
    async fn impersonate(
        &self,
        sender: &Identity,
        headers: &HeaderMap,
        action: Option<&Attributes>,
        origin: &Origin,
    ) -> Result<Option<Arc<Impersonation>>, Status> {
        let Some(wanted) = impersonate::parse_headers(headers)? else { return Ok(None) };
        let started = Instant::now();
        let outcome = Box::pin(self.impersonator.begin(sender, wanted, action)).await;
        origin.impersonation_latency.get_or_init(|| started.elapsed());
        Ok(Some(Arc::new(outcome?)))
    }

    /// Calls the handler of an authorized REST request.
    async fn serve_rest(
        &self,
        route: Route<'_>,
        context: &Context,
        request: Request<RequestBody>,
    ) -> Result<Output<Response>, Status> {
        let what = &context.what;
        // An extension server has already applied the client's preferences for indentation and compression.
        let is_final = what.is_long_running() || matches!(route, Route::Extension(_));
        let response = match &route {
            Route::Resource(authorized) => {
                Box::pin(rest::dispatch(&self.rest, authorized, context, request)).await?
            }
            Route::Extension(to) => {
                Box::pin(aggregation::serve(&self.aggregator, context, to, request)).await?
            }
            Route::Path { past: Some(registry), .. } => {
                let then = Box::new(Context { registry: registry.clone(), ..context.clone() });
                Box::pin(discovery::serve(&self.discovery, &then)).await?
            }
            Route::Path { .. } if what.path == dialer::PATH => {
                self.dialer.tunnels.accept(context, request)?
            }
            // A public path is not authorized, so it must never reach a service.
            Route::Path { .. } if self.services.has(&what.path) && !request::is_open_to_all(what) => {
                Box::pin(self.services.serve(&self.rest.inflight, context, request)).await?
            }
            Route::Path { audit, .. } => {
                let response = Box::pin(discovery::serve(&self.discovery, context)).await?;
                match audit.records_response() && matches!(what.path.split('/').nth(1), Some("api" | "apis"))
                {
                    true => Box::pin(audit.record_body(response)).await?,
                    false => response,
                }
            }
        };
        let code = response.status();
        let stays_open =
            code == StatusCode::SWITCHING_PROTOCOLS || response.extensions().get::<LongRunning>().is_some();
        let value = if is_final || stays_open { response } else { format_response(context, response) };
        Ok(Output { value, code: code.as_u16(), stays_open })
    }
}

/// Whether the request is for this server's gRPC services. An API path may be proxied to another gRPC server.
pub(super) fn is_grpc<B>(request: &Request<B>) -> bool {
    request.headers().get(header::CONTENT_TYPE).is_some_and(|v| v.as_bytes().starts_with(b"application/grpc"))
        && !matches!(request.uri().path().split('/').nth(1), Some("api" | "apis"))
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
    close_after(&mut response, from, request.version());
    response
}

/// Closes the connection after this response. Behind a Service, load balancer or shared port, a client must
/// reconnect to reach another server.
fn close_after(response: &mut Response, from: &Connection, version: Version) {
    if version == Version::HTTP_2 {
        from.close_gracefully();
    } else {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
}

fn authenticator(
    registry: &Registry,
    revocations: &Revocations,
    metrics: &Metrics,
    options: &Options,
) -> Result<Authenticator, Error> {
    let (tokens, issuer, usage) = (static_tokens(options)?, issuer(options)?, metrics.tokens.clone());
    let authenticator = Authenticator::new(registry.clone(), tokens, issuer, revocations.clone(), usage);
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
    let issuer = token::Issuer::new(&options.service_account_issuer, &options.audiences(), &keys?)?;
    Ok(Some(issuer.accepting(&options.accepted_service_account_issuers)))
}
