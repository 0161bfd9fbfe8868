//! What every request passes, whatever it asks for and wherever it came from: admission to the server, the
//! identity of its sender, authorization, a time limit, metrics and audit (invariants C1 and C2).

use std::{
    net::IpAddr,
    panic::AssertUnwindSafe,
    sync::{Arc, OnceLock, atomic::AtomicBool},
};

use api::Status;
use futures::FutureExt;
use http::{HeaderMap, Method, Request, StatusCode, header};
use hyper::body::Incoming;
use registry::Registry;
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    aggregation::{self, Aggregator},
    audit::{self, Auditor, Origin},
    authn::{Authenticator, Identity, unauthorized},
    authz::{Authorizer, impersonate},
    connect::node::NodeClient,
    discovery,
    flow_control::{Classification, FlowControl},
    grpc,
    inflight::Inflight,
    membership::Membership,
    metrics::Metrics,
    options::Options,
    presentation::present,
    query::Query,
    readiness,
    reply::{self, Response},
    request::{self, Attributes},
    resource_metrics, rest, served,
    server::Connection,
    watch_pacing::WatchPacing,
};

/// Everything a request may need, shared by all of them.
pub struct Gateway {
    /// The objects.
    pub registry: Registry,
    /// API servers that serve other groups.
    pub aggregator: Aggregator,
    /// Who asks.
    pub authenticator: Authenticator,
    /// May they.
    pub authorizer: Authorizer,
    /// Adds and removes servers, if whoever runs this one can.
    pub membership: OnceLock<Box<dyn Membership>>,
    /// Whether the server listens on the port that it shares with others, if there is one.
    pub shared_port: Option<AtomicBool>,
    /// The way to node agents.
    pub nodes: NodeClient,
    /// What nodes and pods use.
    pub usage: resource_metrics::Samples,
    /// Everything that runs beside the requests: connections, tunnels, watches of gRPC streams.
    pub tasks: TaskTracker,
    /// Where requests with large objects wait and run.
    pub offload: registry::offload::Queues,
    /// Counters.
    pub metrics: Metrics,
    /// Documents of the OpenAPI endpoints, made once per catalog.
    pub documents: discovery::openapi::Documents,
    /// How many sources of access rules are complete.
    pub rules_filled: watch::Sender<usize>,
    /// Shutdown began: watches end, connections take no new requests.
    pub closing: CancellationToken,
    /// The time to drain is over.
    pub closed: CancellationToken,
    /// Seats of requests.
    pub flow_control: FlowControl,
    /// Places of gRPC messages that are being read.
    pub inflight: Inflight,
    /// Where the watches of nodes wait that resume after a start.
    pub(crate) watch_pacing: WatchPacing,
    /// Events of watches that are the same for many.
    pub frames: rest::Frames,
    /// Who did what.
    pub auditor: Arc<Auditor>,
}

/// One request after authentication, as handlers see it.
pub struct Context {
    /// Everything shared.
    pub gateway: Arc<Gateway>,
    /// Who asks.
    pub who: Identity,
    /// What for.
    pub what: Attributes,
    /// The query, decoded.
    pub query: Query,
    /// The headers.
    pub headers: HeaderMap,
    /// The address of whoever asks, if it came by network.
    pub remote: Option<IpAddr>,
    /// Takes the objects that are to be recorded.
    pub audit: audit::Objects,
}

impl Gateway {
    /// Puts the parts together.
    pub fn new(
        registry: Registry,
        authenticator: Authenticator,
        authorizer: Authorizer,
        node_tls: Option<Arc<rustls::ClientConfig>>,
        options: &Options,
    ) -> Result<Self, audit::Error> {
        let tasks = TaskTracker::new();
        let metrics = Metrics::new();
        let (auditor, webhook) = Auditor::open(&options.audit, &metrics)?;
        if let Some(webhook) = webhook {
            // It ends with the last record, which is after the last task.
            tokio::spawn(webhook.run());
        }
        Ok(Self {
            aggregator: Aggregator::new(&registry),
            registry,
            authenticator,
            authorizer,
            membership: OnceLock::new(),
            shared_port: options.bind_shared.map(|_| AtomicBool::new(false)),
            nodes: NodeClient::new(node_tls, tasks.clone()),
            usage: resource_metrics::Samples::default(),
            tasks,
            flow_control: FlowControl::new(options.concurrency_limit, metrics.flow_control.clone()),
            metrics,
            documents: discovery::openapi::Documents::default(),
            rules_filled: watch::Sender::new(0),
            closing: CancellationToken::new(),
            closed: CancellationToken::new(),
            inflight: Inflight::default(),
            watch_pacing: WatchPacing::default(),
            offload: registry::offload::Queues::default(),
            frames: rest::Frames::default(),
            auditor: Arc::new(auditor),
        })
    }

    /// Answers one request. Never fails: every failure is an answer, a panic included.
    pub async fn handle(self: &Arc<Self>, from: &Connection, mut request: Request<Incoming>) -> Response {
        let is_head = request.method() == Method::HEAD;
        // In the request, it reaches the record and the servers behind this one.
        let id = audit::id_of(request.headers());
        request.headers_mut().insert(audit::AUDIT_ID, id.clone());
        let work = AssertUnwindSafe(self.answer(from, request)).catch_unwind();
        let mut response = work.await.unwrap_or_else(|_| {
            tracing::error!("a request handler panicked");
            self.metrics.panics.inc();
            reply::status(&Status::internal("the server had an unexpected failure"))
        });
        response.headers_mut().insert(audit::AUDIT_ID, id);
        if is_head { reply::only_head(response) } else { response }
    }

    async fn answer(self: &Arc<Self>, from: &Connection, request: Request<Incoming>) -> Response {
        let headers = request.headers().clone();
        let origin = Origin::new(request.uri(), &headers, from.remote);
        let query = Query::parse(request.uri().query().unwrap_or_default());
        let (what, is_path) = match request::parse(request.method(), request.uri().path(), &query) {
            Ok(what) => (what, true),
            Err(_) => (Attributes::of_path(request.method(), request.uri().path()), false),
        };
        let refused = |sender: &Identity, status: &Status| {
            self.auditor.begin(sender, None, &what, &origin).answered(status.code, Some(status));
            reply::status(status)
        };
        if (is_grpc(&headers) || !request::is_open_to_all(&what))
            && let Err(why) = self.let_in(from, &what).await
        {
            return readiness::refusal(from, &request, &what, is_grpc(&headers), why);
        }
        let sender =
            match self.authenticator.authenticate(&from.peer, from.certificate.as_ref(), &headers).await {
                Ok(sender) => sender,
                Err(status) => return refused(&Identity::default(), &status),
            };
        from.belongs_to(&sender);
        let is_acting = !sender.is_anonymous() && impersonate::is_asked(&headers);
        let acting = match is_acting {
            false => None,
            true => match Box::pin(impersonate::apply(&self.authorizer, sender.clone(), &headers)).await {
                Ok(acting) => Some(acting),
                Err(status) => return refused(&sender, &status),
            },
        };
        let who = acting.as_ref().unwrap_or(&sender);
        if is_grpc(&headers) {
            if sender.is_anonymous() {
                let status = unauthorized();
                refused(&sender, &status);
                return grpc::refusal(&status);
            }
            let who = who.clone();
            let sender = acting.is_some().then_some(sender);
            return grpc::serve(self, who, grpc::Sent { sender, origin }, request).await;
        }
        if !is_path {
            return refused(&sender, &Status::no_such_resource());
        }
        self.auditor.make_room(&sender, &what).await;
        let entry = self.auditor.begin(&sender, acting.as_ref(), &what, &origin);
        let (gateway, mut who, audit) = (self.clone(), who.clone(), entry.objects());
        let remote = from.remote.map(|remote| remote.ip());
        if what.resource == "certificatesigningrequests" && who.node().is_some() {
            // It is stored with the request, and shows the approver that the node has this address.
            let source = remote.iter().map(|ip| ip.to_canonical().to_string()).collect();
            who.caller.extra.insert(api::identity::SOURCE_ADDRESS.to_owned(), source);
        }
        let context = Context { gateway, who, what: what.clone(), query, headers, remote, audit };
        let class = self.flow_control.classify(&context.who, &what);
        let answer = self.guarded(&context, &class, &entry, request).await;
        let (mut response, code, took) = match answer {
            Ok(response)
                if what.is_long_running() || response.status() == StatusCode::SWITCHING_PROTOCOLS =>
            {
                let code = response.status().as_u16();
                let (response, took) = entry.lasts(response);
                (response, code, took)
            }
            Ok(response) => {
                let code = response.status().as_u16();
                (response, code, entry.answered(code, None))
            }
            Err(status) => {
                let response = present(&context, rest::refusal(&context.headers, &status));
                let code = response.status().as_u16();
                (response, code, entry.answered(code, Some(&status)))
            }
        };
        self.metrics.request(&self.registry, &context.what, code, took);
        class.tell(response.headers_mut());
        response
    }

    async fn guarded(
        &self,
        context: &Context,
        class: &Classification,
        entry: &audit::Entry<'_>,
        request: Request<Incoming>,
    ) -> Result<Response, Status> {
        let what = &context.what;
        let is_open = request::is_open_to_all(what);
        if context.who.is_anonymous() && !is_open {
            return Err(unauthorized());
        }
        let long = what.is_long_running();
        let allotted = crate::deadline::allotted(context.query.get("timeout").filter(|_| !long))?;
        let seats = self.flow_control.enter(&self.registry, class, &context.who, what).await?;
        if is_open {
            return Ok(present(context, Box::pin(discovery::serve(context)).await?));
        }
        entry.authorized(self.authorizer.authorize(&context.who, what).await)?;
        let mut elsewhere = aggregation::elsewhere(&self.registry, &what.path);
        if elsewhere.is_none() && served::depends_on_definitions(&self.registry, what) {
            self.registry.definitions_current().await?;
            elsewhere = aggregation::elsewhere(&self.registry, &what.path);
        }
        // A watch has its seat until it begins. Nobody knows when another server lets it begin.
        let seats = seats.filter(|_| !(long && elsewhere.is_some()));
        let work = async {
            if let Some(backend) = elsewhere {
                // The server behind has seen what the client likes to read.
                return Box::pin(aggregation::serve(context, &backend, request)).await;
            }
            let answer = match what.is_resource() {
                true => Box::pin(rest::dispatch(context, request)).await?,
                false => Box::pin(discovery::serve(context)).await?,
            };
            Ok(if long { answer } else { present(context, answer) })
        };
        if long {
            return work.await;
        }
        let deadline = tokio::time::Instant::now() + allotted;
        match tokio::time::timeout_at(deadline, self.offload.run(&what.namespace, std::pin::pin!(work))).await
        {
            Ok(answer) => answer.map(|answer| reply::until(deadline, seats, answer)),
            Err(_) => Err(Status::timeout("request did not complete within the allotted timeout")),
        }
    }
}

fn is_grpc(headers: &HeaderMap) -> bool {
    headers.get(header::CONTENT_TYPE).is_some_and(|v| v.as_bytes().starts_with(b"application/grpc"))
}
