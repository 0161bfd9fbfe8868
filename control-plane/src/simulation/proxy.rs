//! An HTTP/2 proxy in each client process. It fails over between servers like a load balancer and injects
//! request-level faults.

use std::{
    collections::BTreeSet,
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use client::Identity;
use futures::{StreamExt as _, future::BoxFuture};
use http::{HeaderValue, Request, Response, Uri};
use http_body_util::{BodyExt, BodyStream, Full, StreamBody};
use hyper::{
    body::{Frame, Incoming},
    server::conn::http2,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use tonic::{
    Code, Status,
    body::Body,
    transport::{Channel, Endpoint},
};

use super::{
    call::{self, Call},
    engine::{grpc, server},
    faults::Action,
    injector::Shared,
    limits::{FAILOVER, PIPE_BYTES, POLL},
    report::Topic,
};

/// The result of a proxied request. An error resets the client's stream.
type Reply = Result<Response<Body>, Status>;
/// The resources watched on one stream.
type Watched = Arc<Mutex<BTreeSet<String>>>;

struct Proxy {
    injector: Shared,
    /// The index of the controller process; `None` for the workload.
    controller: Option<usize>,
    identity: Option<Identity>,
    servers: Vec<Channel>,
    current: AtomicUsize,
}

/// Connects the current host to the cluster as `identity`, or as an administrator if `identity` is `None`.
pub(super) fn connect(
    injector: Shared,
    servers: usize,
    controller: Option<usize>,
    identity: Option<Identity>,
) -> Channel {
    let current = AtomicUsize::new(rand::random_range(0..servers));
    let proxy = Arc::new(Proxy {
        injector,
        controller,
        identity,
        servers: (0..servers).map(dial).collect(),
        current,
    });
    Endpoint::from_static("http://proxy").connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
        let ((near, far), proxy) = (tokio::io::duplex(PIPE_BYTES), proxy.clone());
        let service =
            hyper::service::service_fn(move |request: Request<Incoming>| -> BoxFuture<'static, Reply> {
                Box::pin(proxy.clone().forward(request.map(Body::new)))
            });
        tokio::spawn(http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(far), service));
        std::future::ready(Ok::<_, io::Error>(TokioIo::new(near)))
    }))
}

fn dial(index: usize) -> Channel {
    let url = format!("http://{}:{}", server::address(index), server::API_PORT);
    let endpoint = Endpoint::from_shared(url).expect("the address is valid");
    grpc::dial(
        endpoint.connect_timeout(FAILOVER).http2_keep_alive_interval(FAILOVER).keep_alive_timeout(FAILOVER),
    )
}

impl Proxy {
    async fn forward(self: Arc<Self>, request: Request<Body>) -> Reply {
        let (mut parts, body) = request.into_parts();
        if let Some(identity) = &self.identity {
            parts.headers.insert("impersonate-user", header(identity.name())?);
            for group in identity.groups() {
                parts.headers.append("impersonate-group", header(&group)?);
            }
        }
        let watched = Watched::default();
        let (call, body) = if call::grpc_method(&parts) == Some("Watch") {
            (Call::of(&parts, &[]), self.clone().inspect_watches(body, watched.clone()))
        } else {
            let bytes = BodyExt::collect(body).await?.to_bytes();
            (Call::of(&parts, &bytes), Body::new(Full::new(bytes)))
        };
        let (is_watch, is_grpc) = (call.verb == "watch", call::grpc_method(&parts).is_some());
        if is_watch && !is_grpc {
            self.add_watch(&watched, call.resource.clone());
        }

        let current = self.current.load(Ordering::Relaxed);
        let (channel, _in_flight) = match self.controller {
            Some(_) => (self.servers[current].clone(), Arc::new(())),
            None => self.healthy_server().await,
        };
        let is_traced = call.is_write() && !call.is_housekeeping();
        let fault = if is_traced {
            self.injector.lock().before_write(self.controller, call.operation())
        } else {
            None
        };
        let exchanged = exchange(channel, Request::from_parts(parts, body), is_watch || is_grpc).await;
        let (Ok((_, status)) | Err(status)) = &exchanged;
        if exchanged.is_err() || status.code() == Code::Unavailable {
            self.current.store((current + 1) % self.servers.len(), Ordering::Relaxed);
        }
        self.record(&call, status, is_traced);
        let (response, _) = exchanged?;

        match (self.controller, fault) {
            (Some(controller), Some(fault)) if fault.action == Action::Crash => {
                self.injector.lock().crash(controller, fault.for_ms);
                std::future::pending().await
            }
            (Some(_), Some(_)) => {
                self.injector.lock().fault(format!("the response to `{}` is lost", call.operation()), 0);
                Err(Status::unavailable("the response was lost"))
            }
            (Some(_), None) if is_watch => Ok(response.map(|body| self.clone().hold_events(body, watched))),
            _ => Ok(response),
        }
    }

    /// Waits for a healthy server and connects to it, so that the workload does not need to retry. The run's
    /// deadline bounds the wait.
    async fn healthy_server(&self) -> (Channel, Arc<()>) {
        loop {
            let server = self.injector.lock().workload_server;
            if let Some(server) = server {
                // Open a new connection, because a fault may have broken an earlier one.
                return (dial(server), self.injector.lock().workload_requests.clone());
            }
            tokio::time::sleep(POLL).await;
        }
    }

    fn record(&self, call: &Call, status: &Status, is_traced: bool) {
        let mut injector = self.injector.lock();
        if let Some(identity) = &self.identity {
            let key = format!("{} {} {}", identity.name(), call.operation(), call.name);
            // Recognize an RBAC denial by its message, because admission plugins also return 403.
            if status.code() == Code::PermissionDenied && status.message().contains("\" cannot ") {
                injector.denied.insert(key, status.message().to_owned());
            } else {
                injector.denied.remove(&key);
            }
        }
        if is_traced {
            let request = format!("{}: {} {}", injector.name(self.controller), call.operation(), call.name);
            let outcome = if status.code() == Code::Ok { "ok" } else { status.message() };
            injector.note(Topic::Progress, format!("{} -> {outcome}", request.trim_end()));
        }
    }

    fn add_watch(&self, watched: &Watched, resource: String) {
        if self.controller.is_some() && resource != "leases" {
            self.injector.lock().profile.watched.insert(resource.clone());
            watched.lock().insert(resource);
        }
    }

    fn inspect_watches(self: Arc<Self>, body: Body, watched: Watched) -> Body {
        Body::new(body.map_frame(move |frame: Frame<Bytes>| {
            if let Some(resource) = frame.data_ref().and_then(|data| call::watched_resource(data)) {
                self.add_watch(&watched, resource);
            }
            frame
        }))
    }

    fn hold_events(self: Arc<Self>, body: Body, watched: Watched) -> Body {
        let is_held = move || watched.lock().iter().any(|resource| self.injector.lock().is_held(resource));
        Body::new(StreamBody::new(BodyStream::new(body).then(move |frame| {
            let is_held = is_held.clone();
            async move {
                while is_held() {
                    tokio::time::sleep(POLL).await;
                }
                frame
            }
        })))
    }
}

/// Returns the response, and its outcome as a gRPC status.
async fn exchange(
    channel: Channel,
    request: Request<Body>,
    is_stream: bool,
) -> Result<(Response<Body>, Status), Status> {
    let response = tower::ServiceExt::oneshot(channel, request).await;
    let response = response.map_err(|_| Status::unavailable("the connection failed"))?;
    let code = match response.status().as_u16() {
        ..400 => Code::Ok,
        403 => Code::PermissionDenied,
        503 => Code::Unavailable,
        _ => Code::Unknown,
    };
    if is_stream && code == Code::Ok {
        let status = Status::from_header_map(response.headers()).unwrap_or_else(|| Status::ok(""));
        return Ok((response, status));
    }
    let (parts, body) = response.into_parts();
    let bytes = BodyExt::collect(body).await?.to_bytes();
    let message = api::json::from_slice::<api::Status>(&bytes).map(|status| status.message);
    Ok((
        Response::from_parts(parts, Body::new(Full::new(bytes))),
        Status::new(code, message.unwrap_or_default()),
    ))
}

fn header(text: &str) -> Result<HeaderValue, Status> {
    HeaderValue::from_str(text).map_err(|why| Status::invalid_argument(why.to_string()))
}
