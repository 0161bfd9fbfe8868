//! Sends bodies of every framing through the proxy, in both directions and with both HTTP versions.
//!
//! A complete body must arrive unchanged, and an aborted body must never appear to be complete.

use std::io;

use bytes::Bytes;
use futures::{StreamExt, stream};
use http::{HeaderMap, Request, Response, header::CONTENT_LENGTH};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody, combinators::UnsyncBoxBody};
use hyper::{
    body::Incoming,
    client::conn::{http1, http2},
    service::service_fn,
};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::mpsc,
    time::timeout,
};

use super::*;

const CHUNK_BYTES: usize = 10_000;

/// The ways in which a body is sent.
#[derive(Clone, Copy, Debug, serde::Deserialize, serde::Serialize)]
struct Shape {
    bytes: usize,
    declares_length: bool,
    /// Whether the sender fails instead of sending the last chunk.
    is_aborted: bool,
}

impl Shape {
    const EMPTY: Self = Self { bytes: 0, declares_length: true, is_aborted: false };

    fn all() -> impl Iterator<Item = Self> {
        // The largest size exceeds the initial HTTP/2 flow control window.
        let endings = [(0, false), (1, false), (200_000, false), (20_000, true), (200_000, true)];
        endings.into_iter().flat_map(|(bytes, is_aborted)| {
            [true, false].map(|declares_length| Self { bytes, declares_length, is_aborted })
        })
    }

    fn content(self) -> Bytes {
        (0..=250).cycle().take(self.bytes).collect()
    }

    fn body(self, headers: &mut HeaderMap) -> UnsyncBoxBody<Bytes, io::Error> {
        if self.declares_length {
            headers.insert(CONTENT_LENGTH, self.bytes.into());
        }
        let mut frames: Vec<_> =
            self.content().chunks(CHUNK_BYTES).map(|chunk| Ok(Frame::data(chunk.to_vec().into()))).collect();
        if self.is_aborted {
            *frames.last_mut().unwrap() = Err(io::ErrorKind::ConnectionAborted.into());
        }
        // Yielding lets hyper send each chunk before it sees the error.
        let frames = stream::iter(frames).then(async |frame| {
            tokio::task::yield_now().await;
            frame
        });
        StreamBody::new(frames).boxed_unsync()
    }

    /// The body that a receiver may accept as complete.
    fn expected(self) -> Option<Bytes> {
        (!self.is_aborted).then(|| self.content())
    }
}

/// Starts a pod that responds with the shape in `x-shape`, and reports each upload that it saw as complete.
async fn pod(uploads: mpsc::Sender<Bytes>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let service = service_fn(move |request: Request<Incoming>| {
        let uploads = uploads.clone();
        async move {
            let (head, body) = request.into_parts();
            let (mut headers, mut shape) = (HeaderMap::new(), Shape::EMPTY);
            if let Some(requested) = head.headers.get("x-shape") {
                shape = serde_json::from_slice(requested.as_bytes()).unwrap();
                uploads.try_send(body.collect().await?.to_bytes()).unwrap();
            }
            let mut response = Response::new(shape.body(&mut headers));
            *response.headers_mut() = headers;
            Ok::<_, hyper::Error>(response)
        }
    });
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            stream.set_nodelay(true).unwrap();
            let service = service.clone();
            tokio::spawn(async move {
                auto::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service).await
            });
        }
    });
    port
}

/// Returns the response body if the client saw a complete, successful response.
async fn exchange(site: &Site, is_http2: bool, method: &str, up: Shape, down: Shape) -> Option<Bytes> {
    let stream = TcpStream::connect(site.at(PLAIN)).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let mut request = match (is_http2, up.declares_length) {
        (true, _) => Request::get("http://a.io/"),
        (false, true) => get("a.io/"),
        (false, false) => get("a.io/").header("transfer-encoding", "chunked"),
    };
    let body = up.body(request.headers_mut().unwrap());
    let request = request.method(method).header("x-shape", json!(down).to_string()).body(body).unwrap();
    let response = if is_http2 {
        let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
        let (mut sender, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        sender.send_request(request).await
    } else {
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        sender.send_request(request).await
    };
    let response = response.ok().filter(|response| response.status().is_success())?;
    Some(response.into_body().collect().await.ok()?.to_bytes())
}

#[tokio::test]
async fn a_body_arrives_unchanged_or_fails() {
    let uploads =
        Shape::all().flat_map(|up| ["GET", "POST", "DELETE"].map(|method| (method, up, Shape::EMPTY)));
    let cases: Vec<_> = uploads.chain(Shape::all().map(|down| ("GET", Shape::EMPTY, down))).collect();
    for (protocol, buffering) in [("HTTP", "on"), ("HTTP", "off"), ("GRPC", "off")] {
        let (site, (sender, mut received)) = (Site::start().await, mpsc::channel(cases.len()));
        site.service("web", &[pod(sender).await]).await;
        let annotations = [("backend-protocol", protocol), ("proxy-request-buffering", buffering)];
        site.ingress("web", "a.io/", "web", &annotations).await;
        site.until("a.io/", 200).await;
        for (is_http2, &(method, up, down)) in cases.iter().flat_map(|case| [(false, case), (true, case)]) {
            let case = format!("{method} with {annotations:?}, HTTP/2 client: {is_http2}, {up:?}, {down:?}");
            let response =
                timeout(WAIT_TIMEOUT, exchange(&site, is_http2, method, up, down)).await.expect(&case);
            assert!(response == up.expected().and(down.expected()), "wrong response: {case}");
            // An aborted upload may reach the pod only during a later case. The proxy may also retry a request
            // whose response was aborted.
            let seen: Vec<_> = std::iter::from_fn(|| received.try_recv().ok()).collect();
            assert_eq!(seen.is_empty(), up.is_aborted, "{case}");
            assert!(seen.iter().all(|body| *body == up.content()), "wrong upload: {case}");
        }
    }
}
