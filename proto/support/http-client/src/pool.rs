//! An HTTP client with connection pooling.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::{FutureExt as _, TryFutureExt as _, future::BoxFuture};
use http::{Request, Uri};
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::{
    client::legacy::{
        self,
        connect::{Connected, Connection, HttpConnector},
    },
    rt::{TokioExecutor, TokioIo, TokioTimer},
};
use rustls::ClientConfig;
use tower::Service;

use crate::{Body, BoxError, Stream, limits};

/// Opens a connection for a URL. Regardless of the address dialed, the server's certificate must be valid for
/// the URL's host.
pub type Dial = Arc<dyn Fn(Uri) -> BoxFuture<'static, io::Result<Box<dyn Stream>>> + Send + Sync>;

/// An HTTP client. Clones share one connection pool.
#[derive(Clone)]
pub struct Client(legacy::Client<Connector, Body>);

/// The settings of a [`Client`].
#[must_use]
pub struct Builder {
    tls: Arc<ClientConfig>,
    dial: Dial,
    is_https_only: bool,
    connect_timeout: Option<Duration>,
}

impl Client {
    /// Returns a builder for a client that uses `tls` for `https` URLs.
    pub fn builder(tls: Arc<ClientConfig>) -> Builder {
        Builder { tls, dial: Arc::new(dial_host), is_https_only: false, connect_timeout: None }
    }

    /// Sends a request, whose URL must be absolute. The future resolves when the response headers arrive.
    pub fn request(&self, request: Request<Body>) -> legacy::ResponseFuture {
        self.0.request(request)
    }
}

impl Builder {
    /// Opens connections with `dial` instead of connecting to the URL's host.
    pub fn dial(self, dial: Dial) -> Self {
        Self { dial, ..self }
    }

    /// Rejects `http` URLs.
    pub fn https_only(self) -> Self {
        Self { is_https_only: true, ..self }
    }

    /// Sets the combined timeout for connecting and the TLS handshake.
    pub fn connect_timeout(self, timeout: Duration) -> Self {
        Self { connect_timeout: Some(timeout), ..self }
    }

    /// Builds the client, which connects lazily on the first request.
    pub fn build(self) -> Client {
        let mut https = HttpsConnector::from((Tcp(self.dial), self.tls));
        if self.is_https_only {
            https.enforce_https();
        }
        Client(
            legacy::Client::builder(TokioExecutor::new())
                .pool_timer(TokioTimer::new())
                .pool_idle_timeout(limits::IDLE_TIMEOUT)
                .pool_max_idle_per_host(limits::IDLE_CONNECTIONS_MAX)
                .build(Connector { https, timeout: self.connect_timeout }),
        )
    }
}

fn dial_host(uri: Uri) -> BoxFuture<'static, io::Result<Box<dyn Stream>>> {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.call(uri)
        .map_ok(|opened| Box::new(opened.into_inner()) as Box<dyn Stream>)
        .map_err(io::Error::other)
        .boxed()
}

#[derive(Clone)]
struct Tcp(Dial);

impl Service<Uri> for Tcp {
    type Response = PooledStream;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        (self.0)(uri).map_ok(|stream| PooledStream(TokioIo::new(stream))).boxed()
    }
}

/// Adapts a [`Stream`] to the traits that the pool requires.
struct PooledStream(TokioIo<Box<dyn Stream>>);

impl Connection for PooledStream {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl Read for PooledStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, into)
    }
}

impl Write for PooledStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(context, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

#[derive(Clone)]
struct Connector {
    https: HttpsConnector<Tcp>,
    timeout: Option<Duration>,
}

impl Service<Uri> for Connector {
    type Response = MaybeHttpsStream<PooledStream>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Service::<Uri>::poll_ready(&mut self.https, context)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let open = self.https.call(uri);
        let Some(timeout) = self.timeout else { return open };
        // Use the same message as Go's HTTP client, because users search for it.
        tokio::time::timeout(timeout, open)
            .map(|opened| opened.unwrap_or_else(|_| Err(BoxError::from("net/http: TLS handshake timeout"))))
            .boxed()
    }
}

#[cfg(test)]
mod tests {
    use std::error::Error as _;

    use bytes::Bytes;

    use super::*;
    use crate::{full, tls::Trust};

    fn never(_: Uri) -> BoxFuture<'static, io::Result<Box<dyn Stream>>> {
        futures::future::pending().boxed()
    }

    #[tokio::test(start_paused = true)]
    async fn plain_http_can_be_refused_and_connecting_limited() {
        let builder = Client::builder(Arc::new(Trust::none().anonymous())).dial(Arc::new(never));
        let client = builder.https_only().connect_timeout(Duration::from_secs(10)).build();
        for (url, is_dialled) in [("http://a/", false), ("https://a/", true)] {
            let request = Request::get(url).body(full(Bytes::new())).unwrap();
            let why = client.request(request).await.unwrap_err().source().unwrap().to_string();
            assert_eq!(why.contains("timeout"), is_dialled, "{why}");
        }
    }
}
