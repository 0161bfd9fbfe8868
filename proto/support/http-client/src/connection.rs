//! HTTP on one connection that the caller has opened.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures::{
    FutureExt as _,
    future::{BoxFuture, Fuse},
};
use http::{HeaderMap, Request, StatusCode};
use http_body_util::Full;
use hyper::{
    body::Incoming,
    client::conn::{http1, http2},
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::{Body, BoxError, full, limits::RESPONSE_HEADERS_MAX, read};

/// An open connection, with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Sends requests on one connection.
pub type Sender = http1::SendRequest<Body>;

/// Drives a connection's I/O. It must be polled until all responses are read or the connection is upgraded.
pub type Connection = BoxFuture<'static, hyper::Result<()>>;

/// The buffered response returned by [`exchange`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Response {
    /// The status code.
    pub status: StatusCode,
    /// The headers.
    pub headers: HeaderMap,
    /// The body, or an error if it exceeded the limit or was truncated.
    pub body: Result<Bytes, BoxError>,
}

/// A response whose head has arrived. Its body is a future that reads the rest, up to a size limit.
pub type Head = http::Response<BoxFuture<'static, Result<Bytes, BoxError>>>;

/// Performs the HTTP/1.1 client handshake on a stream.
pub fn handshake(stream: Box<dyn Stream>) -> BoxFuture<'static, hyper::Result<(Sender, Connection)>> {
    handshake_with(&http1::Builder::new(), stream)
}

fn handshake_with(
    builder: &http1::Builder,
    stream: Box<dyn Stream>,
) -> BoxFuture<'static, hyper::Result<(Sender, Connection)>> {
    let begun = builder.handshake::<_, Body>(TokioIo::new(stream));
    begun.map(|begun| begun.map(|(sender, connection)| (sender, connection.with_upgrades().boxed()))).boxed()
}

/// Sends one request, reads the response, and closes the stream. No task is spawned, so dropping the future
/// also closes the stream.
///
/// Probes reach servers that were tested only with Go's client. Header names are therefore capitalized, and
/// irregular response headers are tolerated.
pub fn exchange(
    stream: Box<dyn Stream>,
    request: Request<Bytes>,
    body_bytes_max: usize,
) -> BoxFuture<'static, hyper::Result<Response>> {
    let head = begin_exchange(stream, request, body_bytes_max);
    Box::pin(async move {
        let (head, body) = head.await?.into_parts();
        Ok(Response { status: head.status, headers: head.headers, body: body.await })
    })
}

/// Like [`exchange`], but returns before the body is read.
pub fn begin_exchange(
    stream: Box<dyn Stream>,
    request: Request<Bytes>,
    body_bytes_max: usize,
) -> BoxFuture<'static, hyper::Result<Head>> {
    let mut builder = http1::Builder::new();
    builder
        .title_case_headers(true)
        .max_headers(RESPONSE_HEADERS_MAX)
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .ignore_invalid_headers_in_responses(true);
    let begun = handshake_with(&builder, Box::new(Tolerant { stream, has_written: false }));
    Box::pin(async move {
        let (sender, connection) = begun.await?;
        receive(send(sender, request.map(full)), connection, body_bytes_max).await
    })
}

/// Like [`begin_exchange`], for a stream that has negotiated HTTP/2. The request needs an absolute URI. A
/// task closes the stream once the response is dropped.
pub fn begin_http2_exchange(
    stream: Box<dyn Stream>,
    request: Request<Bytes>,
    body_bytes_max: usize,
) -> BoxFuture<'static, hyper::Result<Head>> {
    let begun = http2::handshake::<_, _, Full<Bytes>>(TokioExecutor::new(), TokioIo::new(stream));
    let sent = begun.map(move |begun| {
        begun.map(|(mut sender, connection)| {
            let response = sender.send_request(request.map(Full::new)).boxed();
            receive(response.inspect(move |_| drop(sender)).boxed(), connection.boxed(), body_bytes_max)
        })
    });
    let sent: BoxFuture<'static, hyper::Result<BoxFuture<'static, hyper::Result<Head>>>> = sent.boxed();
    Box::pin(async move { sent.await?.await })
}

fn send(
    mut sender: Sender,
    request: Request<Body>,
) -> BoxFuture<'static, hyper::Result<http::Response<Incoming>>> {
    Box::pin(async move { sender.send_request(request).await })
}

fn receive(
    response: BoxFuture<'static, hyper::Result<http::Response<Incoming>>>,
    connection: Connection,
    body_bytes_max: usize,
) -> BoxFuture<'static, hyper::Result<Head>> {
    let mut connection = connection.fuse();
    Box::pin(async move {
        let response = drive(&mut connection, response).await?;
        Ok(response.map(|body| {
            let body = read(body, body_bytes_max);
            async move { drive(&mut connection, body).await }.boxed()
        }))
    })
}

/// Polls the connection until `step` completes. Connection errors are also reported through `step`.
async fn drive<T>(connection: &mut Fuse<Connection>, mut step: BoxFuture<'static, T>) -> T {
    tokio::select! {
        biased;
        result = &mut step => return result,
        _ = connection => {}
    }
    step.await
}

/// The stream of a single exchange, with a server that may respond before it has the request, as `nc -l`
/// does, or close without TLS's `close_notify`, as Python's `http.server` does.
struct Tolerant {
    stream: Box<dyn Stream>,
    has_written: bool,
}

impl AsyncRead for Tolerant {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // The first write wakes the task.
        if !self.has_written {
            return Poll::Pending;
        }
        Poll::Ready(match ready!(Pin::new(&mut self.stream).poll_read(cx, buf)) {
            // hyper still detects a truncated body if it has a length or is chunked.
            Err(why) if why.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
            other => other,
        })
    }
}

impl AsyncWrite for Tolerant {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if !std::mem::replace(&mut self.has_written, true) {
            cx.waker().wake_by_ref();
        }
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    /// Posts to a server that sends `reply` and closes the connection.
    async fn answered(reply: &str) -> hyper::Result<Response> {
        let (near, mut far) = tokio::io::duplex(1 << 16);
        let server = async move {
            let mut seen = Vec::new();
            while !seen.ends_with(b"Content-Length: 4\r\n\r\nping") {
                seen.push(far.read_u8().await.unwrap());
            }
            far.write_all(reply.as_bytes()).await.unwrap();
        };
        let request = Request::post("/").body(Bytes::from_static(b"ping")).unwrap();
        tokio::join!(exchange(Box::new(near), request, 4), server).0
    }

    #[tokio::test(start_paused = true)]
    async fn an_oversized_or_truncated_body_preserves_the_status() {
        let whole = answered("HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\npong").await.unwrap();
        assert_eq!(whole.body.unwrap(), "pong");
        for reply in [
            "HTTP/1.1 201 Created\r\ncontent-length: 5\r\n\r\npongs",
            "HTTP/1.1 201 Created\r\ncontent-length: 4\r\n\r\npo",
        ] {
            let response = answered(reply).await.unwrap();
            assert_eq!((response.status.as_u16(), response.body.is_err()), (201, true), "{reply}");
        }
        assert!(answered("").await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn irregular_response_headers_are_tolerated() {
        let many = "a: b\r\n".repeat(500);
        for headers in [many.as_str(), "a : b\r\n", "a b: c\r\n", "a: b\r\n c\r\n"] {
            let reply = format!("HTTP/1.1 200 OK\r\n{headers}content-length: 4\r\n\r\npong");
            assert_eq!(answered(&reply).await.unwrap().body.unwrap(), "pong", "{headers}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_may_respond_early_and_close_without_notice() {
        /// The end of a TLS stream without `close_notify`.
        struct Abrupt;

        impl AsyncRead for Abrupt {
            fn poll_read(
                self: Pin<&mut Self>,
                _: &mut Context<'_>,
                _: &mut ReadBuf<'_>,
            ) -> Poll<io::Result<()>> {
                Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()))
            }
        }

        for (reply, expected) in [
            ("HTTP/1.0 200 OK\r\n\r\npong", Some("pong")),
            ("HTTP/1.0 200 OK\r\n\r\n", Some("")),
            ("HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\npo", None),
            ("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\npo\r\n", None),
        ] {
            let stream = tokio::io::join(reply.as_bytes().chain(Abrupt), tokio::io::sink());
            let response = exchange(Box::new(stream), Request::new(Bytes::new()), 4).await.unwrap();
            assert_eq!(response.body.ok(), expected.map(Bytes::from), "{reply}");
        }
    }

    #[tokio::test]
    async fn an_http2_exchange_closes_its_stream() {
        let (near, far) = tokio::io::duplex(1 << 16);
        let service = hyper::service::service_fn(|_: Request<Incoming>| {
            let body = Full::new(Bytes::from_static(b"pong"));
            std::future::ready(Ok::<_, std::convert::Infallible>(http::Response::new(body)))
        });
        let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        let client = async {
            let request = Request::get("https://pod/").body(Bytes::new()).unwrap();
            begin_http2_exchange(Box::new(near), request, 10).await.unwrap().into_body().await.unwrap()
        };
        let (body, _) = tokio::join!(client, builder.serve_connection(TokioIo::new(far), service));
        assert_eq!(body, "pong");
    }
}
