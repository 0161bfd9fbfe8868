//! Request routing, with a fast path that bypasses axum for the hottest services: KV, Watch and Lease.
//!
//! axum's router clones several boxed services per call, and each layer and service boxes the request and
//! response bodies again. That accounts for 5% of the cost of a put. The fast path matches on the request
//! path and calls the service directly.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};
use http_body::{Frame, SizeHint};
use proto::etcd::etcdserverpb::kv_server::{self, KvServer};
use proto::etcd::etcdserverpb::lease_server::{self, LeaseServer};
use proto::etcd::etcdserverpb::watch_server;
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tower::Service;

use super::Api;
use super::instrumentation::{CountedBody, Instrumented};
use super::watch::Watches;

/// Routes requests to services.
#[derive(Clone)]
pub struct Router {
    routes: Routes,
    fast_path: Option<FastPath>,
}

/// The hottest services, instrumented like their regular routes.
#[derive(Clone)]
pub(super) struct FastPath {
    pub kv: Instrumented<KvServer<Api>>,
    pub watch: Instrumented<Watches>,
    pub lease: Instrumented<LeaseServer<Api>>,
}

impl Router {
    /// Serves these routes.
    pub fn new(routes: Routes) -> Self {
        Self { routes: routes.prepare(), fast_path: None }
    }

    /// Dispatches requests for the services in `fast_path` directly.
    pub(super) fn with_fast_path(self, fast_path: FastPath) -> Self {
        Self { fast_path: Some(fast_path), ..self }
    }

    /// Dispatches a request. Skips `poll_ready`, because the services are always ready and apply backpressure
    /// later.
    pub fn call<B>(&self, request: Request<B>) -> ResponseFuture
    where
        B: http_body::Body<Data = Bytes> + Unpin + Send + 'static,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>> + Send,
    {
        match (&self.fast_path, service(request.uri().path())) {
            (Some(fast), kv_server::SERVICE_NAME) => ResponseFuture::Fast(fast.kv.clone().call(request)),
            (Some(fast), watch_server::SERVICE_NAME) => {
                ResponseFuture::Fast(fast.watch.clone().call(request))
            }
            (Some(fast), lease_server::SERVICE_NAME) => {
                ResponseFuture::Fast(fast.lease.clone().call(request))
            }
            _ => ResponseFuture::Routed(Box::pin(self.routes.clone().call(request))),
        }
    }
}

/// The future returned by the router.
pub enum ResponseFuture {
    Fast(BoxFuture<'static, Result<Response<CountedBody<Body>>, Infallible>>),
    Routed(BoxFuture<'static, Result<Response<Body>, Infallible>>),
}

impl Future for ResponseFuture {
    type Output = Result<Response<ResponseBody>, Infallible>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        match self.get_mut() {
            Self::Fast(response) => {
                response.as_mut().poll(context).map_ok(|response| response.map(ResponseBody::Counted))
            }
            Self::Routed(response) => {
                response.as_mut().poll(context).map_ok(|response| response.map(ResponseBody::Other))
            }
        }
    }
}

/// The body of a response.
pub enum ResponseBody {
    Counted(CountedBody<Body>),
    Other(Body),
}

impl From<Body> for ResponseBody {
    fn from(body: Body) -> Self {
        Self::Other(body)
    }
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match self.get_mut() {
            Self::Counted(body) => Pin::new(body).poll_frame(context),
            Self::Other(body) => Pin::new(body).poll_frame(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Counted(body) => body.is_end_stream(),
            Self::Other(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Counted(body) => body.size_hint(),
            Self::Other(body) => body.size_hint(),
        }
    }
}

/// Extracts the service name from a gRPC path. Returns an empty string for any other path.
fn service(path: &str) -> &str {
    let method = path.strip_prefix('/').and_then(|path| path.split_once('/'));
    method.map_or("", |(service, _)| service)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_names_a_service() {
        for path in ["/etcdserverpb.KV/Put", "/etcdserverpb.KV/Unheard"] {
            assert_eq!(service(path), kv_server::SERVICE_NAME);
        }
        for other in
            ["/etcdserverpb.KV", "/etcdserverpb.KVS/Put", "etcdserverpb.KV/Put", "/v3/kv/put", "/", ""]
        {
            assert_ne!(service(other), kv_server::SERVICE_NAME, "{other}");
        }
    }
}
