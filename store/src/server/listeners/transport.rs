//! Serves HTTP/1 and HTTP/2 on one connection, with hyper.
//!
//! tonic's server has several layers that copy or box on every call, which makes a put about an eighth
//! slower. This module replaces those layers and provides only what the services need: the client's timeout,
//! address and certificate.

use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use http::{Request, Response};
use http_client::server::grpc_timeout;
use hyper::body::Incoming;
use hyper::service::Service;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Sleep;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::transport::server::{TcpConnectInfo, TlsConnectInfo};

use crate::limits::{HTTP1_IDLE_TIMEOUT, HTTP2_HEADER_BYTES_MAX, HTTP2_WINDOW_BYTES};
use crate::options::Options;
use crate::service::Router;
use crate::service::fast_path::{ResponseBody, ResponseFuture};

/// The remote address and peer certificates of a TLS connection.
pub type PeerInfo = TlsConnectInfo<TcpConnectInfo>;

/// A configured hyper connection builder.
#[derive(Clone)]
pub struct Transport {
    builder: Builder<TokioExecutor>,
}

impl Transport {
    /// Configures hyper from the options, with `streams_max` concurrent streams, or no limit for 0.
    pub fn new(options: &Options, streams_max: u32) -> Self {
        let streams_max = (streams_max > 0).then_some(streams_max);
        let mut builder = http_client::server::builder(TokioExecutor::new(), streams_max);
        builder
            .http2()
            .initial_stream_window_size(HTTP2_WINDOW_BYTES)
            .initial_connection_window_size(HTTP2_WINDOW_BYTES)
            .max_header_list_size(HTTP2_HEADER_BYTES_MAX)
            .keep_alive_interval(options.keepalive_interval())
            .keep_alive_timeout(options.keepalive_timeout())
            // gRPC does not need the `Date` header, and formatting it costs time on every response.
            .auto_date_header(false);
        // HTTP/1 is for health, version, metrics and the JSON gateway.
        builder.http1().timer(TokioTimer::new()).header_read_timeout(HTTP1_IDLE_TIMEOUT);
        Self { builder }
    }

    /// Serves a connection until it ends. After `draining`, sends GOAWAY and finishes the open calls.
    pub async fn serve<S>(
        self,
        stream: S,
        peer: Option<PeerInfo>,
        router: Router,
        draining: CancellationToken,
    ) where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let mut connection =
            pin!(self.builder.serve_connection(TokioIo::new(stream), Calls { router, peer }));
        let served = match draining.run_until_cancelled(connection.as_mut()).await {
            Some(served) => served,
            None => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        if let Err(error) = served {
            tracing::debug!(error, "connection error");
        }
    }
}

/// The hyper service for one connection.
struct Calls {
    router: Router,
    peer: Option<PeerInfo>,
}

impl Service<Request<Incoming>> for Calls {
    type Response = Response<ResponseBody>;
    type Error = Infallible;
    type Future = WithTimeout;

    fn call(&self, mut request: Request<Incoming>) -> WithTimeout {
        if let Some(peer) = &self.peer {
            request.extensions_mut().insert(peer.clone());
        }
        let timeout = grpc_timeout(request.headers()).map(|timeout| Box::pin(tokio::time::sleep(timeout)));
        WithTimeout { response: self.router.call(request), timeout }
    }
}

/// A response future that fails when the client's deadline expires.
struct WithTimeout {
    response: ResponseFuture,
    timeout: Option<Pin<Box<Sleep>>>,
}

impl Future for WithTimeout {
    type Output = Result<Response<ResponseBody>, Infallible>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let ready @ Poll::Ready(_) = Pin::new(&mut self.response).poll(context) {
            return ready;
        }
        let Some(timeout) = &mut self.timeout else { return Poll::Pending };
        ready!(timeout.as_mut().poll(context));
        let late = Status::deadline_exceeded("the client's deadline was exceeded");
        Poll::Ready(Ok(late.into_http::<Body>().map(ResponseBody::from)))
    }
}
