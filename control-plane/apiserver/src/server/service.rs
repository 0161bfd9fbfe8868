//! The handler chain as a tower service, for applications that run their own HTTP server.

use std::{
    convert::Infallible,
    net::SocketAddr,
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll},
};

use api::Status;
use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use http::{Request, Response};
use http_body::{Frame, SizeHint};
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::{body::Body, server::NamedService, transport::server::TcpConnectInfo};

use super::{HandlerChain, connection::Connection, handler_chain::is_grpc};
use crate::{
    authn::{Identity, Peer},
    grpc,
    lifecycle::STOPPED,
    reply::{self, BoxError},
};

/// The REST and gRPC API as a [`tower::Service`], created by [`Handle::service`](super::Handle::service).
///
/// Pass it to axum's `Router::fallback_service` or `Router::nest_service`, or to tonic's
/// `Server::add_service`. Requests are authenticated by bearer token, and then authorized, admitted and
/// audited as on the server's own port. The application is responsible for TLS and connection limits.
///
/// The audit log takes the client's address from a [`SocketAddr`] or a [`TcpConnectInfo`] in the request's
/// extensions.
///
/// When the server stops, open responses end and new requests fail with 503 or `UNAVAILABLE`.
#[derive(Clone)]
pub struct ApiService {
    chain: Weak<HandlerChain>,
}

impl ApiService {
    pub(super) fn new(chain: &Arc<HandlerChain>) -> Self {
        Self { chain: Arc::downgrade(chain) }
    }

    fn serve(&self, request: Request<Body>) -> BoxFuture<'static, Result<Response<Body>, Infallible>> {
        let is_grpc = is_grpc(&request);
        let Some(chain) = self.chain.upgrade().filter(|chain| !chain.lifecycle.closing.is_cancelled()) else {
            return std::future::ready(Ok(unavailable(is_grpc))).boxed();
        };
        let extensions = request.extensions();
        let mut from = Connection::local(Identity::anonymous());
        from.peer = Peer::Unknown;
        from.remote = extensions
            .get::<SocketAddr>()
            .copied()
            .or_else(|| extensions.get::<TcpConnectInfo>()?.remote_addr());
        let (closed, in_flight) = (chain.lifecycle.closed.clone(), chain.lifecycle.tasks.guard());
        Box::pin(async move {
            let response = closed.run_until_cancelled(Box::pin(chain.handle(&from, request))).await;
            Ok(match response {
                Some(response) => until_closed(response, closed.cancelled_owned(), in_flight),
                None => unavailable(is_grpc),
            })
        })
    }
}

impl<B> tower::Service<Request<B>> for ApiService
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        self.serve(request.map(Body::new))
    }
}

impl NamedService for ApiService {
    const NAME: &'static str = proto::objects::objects_server::SERVICE_NAME;
}

fn unavailable(is_grpc: bool) -> Response<Body> {
    let status = Status::unavailable(STOPPED);
    let response = if is_grpc { grpc::refusal(&status) } else { reply::status(&status) };
    response.map(Body::new)
}

fn until_closed(
    response: reply::Response,
    closed: WaitForCancellationFutureOwned,
    in_flight: tasks::Guard,
) -> Response<Body> {
    response.map(|body| Body::new(UntilClosed { body, closed: Box::pin(closed), _in_flight: in_flight }))
}

/// A response body that fails once the server has stopped. The embedding application owns the connection, so
/// the server cannot end the response by closing it.
struct UntilClosed {
    body: reply::Body,
    closed: Pin<Box<WaitForCancellationFutureOwned>>,
    /// Makes a graceful shutdown wait for this response and its audit event.
    _in_flight: tasks::Guard,
}

impl http_body::Body for UntilClosed {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.closed.as_mut().poll(context).is_ready() {
            return Poll::Ready(Some(Err(tonic::Status::unavailable(STOPPED).into())));
        }
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
