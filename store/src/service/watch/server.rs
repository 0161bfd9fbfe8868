//! A hand-written gRPC server for the Watch service. tonic's generated server would re-encode each event for
//! every watch.

use std::convert::Infallible;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use http::{Request, Response};
use proto::codec::Codec;
use proto::etcd::etcdserverpb::{WatchRequest, watch_server};
use tonic::Status;
use tonic::body::Body;
use tonic::server::{Grpc, NamedService};
use tower::{Service, service_fn};

use super::super::Api;
use super::responses::EncodedResponse;

const PATH: &str = "/etcdserverpb.Watch/Watch";

/// The Watch gRPC server.
#[derive(Clone)]
pub struct Watches {
    api: Api,
    request_bytes_max: usize,
}

impl Watches {
    /// Creates a server with the given request size limit.
    pub fn new(api: &Api, request_bytes_max: usize) -> Self {
        Self { api: api.clone(), request_bytes_max }
    }
}

impl NamedService for Watches {
    const NAME: &'static str = watch_server::SERVICE_NAME;
}

impl<B> Service<Request<B>> for Watches
where
    B: http_body::Body + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>> + Send,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let Self { api, request_bytes_max } = self.clone();
        Box::pin(async move {
            if request.uri().path() != PATH {
                return Ok(Status::unimplemented("").into_http());
            }
            let mut grpc = Grpc::new(Codec::<EncodedResponse, WatchRequest>::default())
                .max_decoding_message_size(request_bytes_max);
            Ok(grpc.streaming(service_fn(|request| api.clone().watch(request)), request).await)
        })
    }
}
