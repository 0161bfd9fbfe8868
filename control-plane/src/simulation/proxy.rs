//! An HTTP/2 proxy in each client process. It fails over between servers like a load balancer and injects
//! request-level faults.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use chaos::{
    Call,
    limits::POLL,
    proxy::{Reply, Upstream},
};
use client::Identity;
use futures::future::BoxFuture;
use http::{HeaderValue, Request, Uri};
use http_body_util::BodyExt as _;
use hyper::{body::Incoming, server::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tonic::{
    Code, Status,
    body::Body,
    transport::{Channel, Endpoint},
};

use super::{
    engine::{grpc, server},
    injector::Shared,
    limits::{FAILOVER, PIPE_BYTES},
};

struct Proxy {
    shared: Shared,
    /// The index of the controller process; `None` for the workload.
    controller: Option<usize>,
    identity: Option<Identity>,
    servers: Vec<Channel>,
    current: AtomicUsize,
}

/// Connects the current host to the cluster as `identity`, or as an administrator if `identity` is `None`.
pub(super) fn connect(
    shared: Shared,
    servers: usize,
    controller: Option<usize>,
    identity: Option<Identity>,
) -> Channel {
    let current = AtomicUsize::new(rand::random_range(0..servers));
    let proxy =
        Arc::new(Proxy { shared, controller, identity, servers: (0..servers).map(dial).collect(), current });
    Endpoint::from_static("http://proxy").connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
        let ((near, far), proxy) = (tokio::io::duplex(PIPE_BYTES), proxy.clone());
        let service =
            hyper::service::service_fn(move |request: Request<Incoming>| -> BoxFuture<'static, Reply> {
                Box::pin(proxy.clone().forward(request.map(Body::new)))
            });
        tasks::detach(
            "proxy connection",
            http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(far), service),
        );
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

/// One request's route to a server.
struct Route<'a> {
    proxy: &'a Proxy,
    server: usize,
    channel: Channel,
}

impl Proxy {
    async fn forward(self: Arc<Self>, mut request: Request<Body>) -> Reply {
        if let Some(identity) = &self.identity {
            request.headers_mut().insert("impersonate-user", header(identity.name())?);
            for group in identity.groups() {
                request.headers_mut().append("impersonate-group", header(&group)?);
            }
        }
        let server = self.current.load(Ordering::Relaxed);
        let (channel, in_flight) = match self.controller {
            Some(_) => (self.servers[server].clone(), Arc::new(())),
            None => self.healthy_server().await,
        };
        // A server fault waits for the body of a response too, unless that is a watch.
        let in_flight =
            request.uri().query().is_none_or(|query| !query.contains("watch=true")).then_some(in_flight);
        let route = Route { proxy: &self, server, channel };
        let response = chaos::proxy::forward(&self.shared.run, self.controller, &route, request).await?;
        Ok(response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                let _held = &in_flight;
                frame
            }))
        }))
    }

    /// Waits for a healthy server and connects to it, so that the workload does not need to retry. The run's
    /// deadline bounds the wait.
    async fn healthy_server(&self) -> (Channel, Arc<()>) {
        loop {
            let server = self.shared.clients.lock().workload_server;
            if let Some(server) = server {
                // Open a new connection, because a fault may have broken an earlier one.
                return (dial(server), self.shared.clients.lock().workload_requests.clone());
            }
            tokio::time::sleep(POLL).await;
        }
    }
}

impl Upstream for Route<'_> {
    fn send(&self, request: Request<Body>) -> BoxFuture<'_, Reply> {
        let response = tower::ServiceExt::oneshot(self.channel.clone(), request);
        Box::pin(async { response.await.map_err(|_| Status::unavailable("the connection failed")) })
    }

    fn completed(&self, call: &Call, status: &Status) {
        let Proxy { shared, identity, servers, current, .. } = self.proxy;
        if status.code() == Code::Unavailable {
            current.store((self.server + 1) % servers.len(), Ordering::Relaxed);
        }
        let Some(identity) = identity else { return };
        let (key, denied) = (format!("{} {call}", identity.name()), &mut shared.clients.lock().denied);
        // Recognize an RBAC denial by its message, because admission plugins also return 403.
        if status.code() == Code::PermissionDenied && status.message().contains("\" cannot ") {
            denied.insert(key, status.message().to_owned());
        } else {
            denied.remove(&key);
        }
    }
}

fn header(text: &str) -> Result<HeaderValue, Status> {
    HeaderValue::from_str(text).map_err(|why| Status::invalid_argument(why.to_string()))
}
