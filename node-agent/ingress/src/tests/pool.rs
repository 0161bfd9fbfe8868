//! Tests the reuse of backend connections, and the framing of the messages on them.

use std::convert::Infallible;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    time::timeout,
};

use super::*;

/// Starts a pod that responds without waiting for the request body, and names the connection in `x-peer`.
async fn eager_pod(streams_max: u32) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((stream, peer)) = listener.accept().await {
            let service = service_fn(move |request: http::Request<Incoming>| async move {
                let body = Bytes::from(vec![0; if request.uri().path() == "/large" { 16 << 20 } else { 1 }]);
                tokio::spawn(request.into_body().collect());
                let response = http::Response::builder().header("x-peer", peer.port());
                Ok::<_, Infallible>(response.body(Full::new(body)).unwrap())
            });
            tokio::spawn(async move {
                let mut builder = auto::Builder::new(TokioExecutor::new());
                builder.http2().max_concurrent_streams(streams_max);
                builder.serve_connection(TokioIo::new(stream), service).await
            });
        }
    });
    port
}

#[tokio::test]
async fn stalled_clients_do_not_block_others_and_idle_connections_are_reused() {
    for (protocol, streams_max) in [("HTTP", 1), ("GRPC", 1), ("GRPC", 100)] {
        let site = Site::start().await;
        site.service("web", &[eager_pod(streams_max).await]).await;
        site.ingress("web", "a.io/", "web", &[("backend-protocol", protocol)]).await;
        site.until("a.io/", 200).await;
        let upload = "POST / HTTP/1.1\r\nHost: a.io\r\nContent-Length: 9\r\n\r\nx";
        let download = "GET /large HTTP/1.1\r\nHost: a.io\r\n\r\n";
        let mut stalled = Vec::new();
        for request in [upload, download].repeat(4) {
            let mut stream = TcpStream::connect(site.at(PLAIN)).await.unwrap();
            stream.write_all(request.as_bytes()).await.unwrap();
            timeout(WAIT_TIMEOUT, stream.read_u8()).await.unwrap().unwrap();
            stalled.push(stream);
            let other = timeout(WAIT_TIMEOUT, site.fetch(get("a.io/"), "")).await.unwrap();
            assert_eq!(other.code, 200, "{protocol} after {request}");
        }
        let peer = async || site.fetch(get("a.io/").method("PUT"), "x").await.headers["x-peer"].clone();
        eventually("a reused connection", async || {
            let first = peer().await;
            (first == peer().await).then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn a_chunked_request_keeps_its_body_with_any_method() {
    let site = Site::with_ingress(&[("proxy-request-buffering", "off")]).await;
    site.until("a.io/", 200).await;
    for method in ["GET", "POST", "DELETE"] {
        let request = get("a.io/").method(method).header("transfer-encoding", "chunked");
        let pod = site.fetch(request, "query").await.pod;
        assert_eq!((&pod["length"], &pod["transfer-encoding"]), (&json!(5), &json!("chunked")), "{method}");
    }
}

#[tokio::test]
async fn a_small_chunked_request_reaches_the_pod_with_its_length() {
    const MAX: usize = crate::limits::BUFFERED_BODY_BYTES_MAX;
    let site = Site::with_ingress(&[]).await;
    site.until("a.io/", 200).await;
    for length in [5, MAX, MAX + 1, 3 * MAX] {
        let request = get("a.io/").method("POST").header("transfer-encoding", "chunked");
        let pod = site.fetch(request, &"x".repeat(length)).await.pod;
        assert_eq!(pod["length"], length);
        assert_eq!(pod["content-length"], json!((length <= MAX).then(|| length.to_string())));
    }
}

#[tokio::test]
async fn a_chunked_response_is_not_cut_at_its_content_length() {
    let site = Site::start().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    site.service("web", &[listener.local_addr().unwrap().port()]).await;
    site.ingress("web", "a.io/", "web", &[]).await;
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await?;
        stream.read_u8().await?;
        let head = "HTTP/1.1 200 OK\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n";
        stream.write_all(format!("{head}3\r\n123\r\n0\r\n\r\n").as_bytes()).await?;
        stream.read_to_end(&mut Vec::new()).await
    });
    assert_eq!(site.until("a.io/", 200).await.pod, 123);
}

/// Serves `a.io` from a pod that sends `response` on each connection, and then nothing more.
async fn site_with_response(response: String, annotations: &[(&str, &str)]) -> Site {
    let site = Site::start().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    site.service("web", &[listener.local_addr().unwrap().port()]).await;
    site.ingress("web", "a.io/", "web", annotations).await;
    tokio::spawn(async move {
        let mut open = Vec::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            stream.read_u8().await.unwrap();
            stream.write_all(response.as_bytes()).await.unwrap();
            open.push(stream);
        }
        drop(open);
    });
    site
}

/// Returns all that a client receives, once the status is 200.
async fn raw_response(site: &Site) -> String {
    let attempt = async || {
        let mut stream = TcpStream::connect(site.at(PLAIN)).await.ok()?;
        stream.write_all(b"GET / HTTP/1.1\r\nHost: a.io\r\nConnection: close\r\n\r\n").await.ok()?;
        let mut received = Vec::new();
        // An aborted response may end with a reset.
        let _ = timeout(WAIT_TIMEOUT, stream.read_to_end(&mut received)).await.expect("the response ends");
        String::from_utf8(received).ok().filter(|text| text.starts_with("HTTP/1.1 200"))
    };
    eventually("the pod's response", attempt).await
}

#[tokio::test]
async fn an_upload_that_the_pod_never_reads_releases_its_connections() {
    const LENGTH: usize = 32 << 20;
    let site =
        site_with_response(String::new(), &[("proxy-read-timeout", "1"), ("proxy-send-timeout", "1")]).await;
    site.until("a.io/", 504).await;
    let (mut from_proxy, mut to_proxy) = TcpStream::connect(site.at(PLAIN)).await.unwrap().into_split();
    let head = format!("POST / HTTP/1.1\r\nHost: a.io\r\nContent-Length: {LENGTH}\r\n\r\n");
    let request = [head.into_bytes(), vec![0; LENGTH]].concat();
    let upload = tokio::spawn(async move { to_proxy.write_all(&request).await });
    let mut status = [0; 12];
    timeout(WAIT_TIMEOUT, from_proxy.read_exact(&mut status)).await.unwrap().unwrap();
    assert_eq!(&status, b"HTTP/1.1 504");
    tokio::time::pause();
    tokio::time::sleep(crate::limits::DISCARD_TIMEOUT + Duration::from_secs(1)).await;
    tokio::time::resume();
    _ = timeout(WAIT_TIMEOUT, upload).await.expect("the proxy discards the upload or closes the connection");
}

#[tokio::test]
async fn an_upload_continues_while_the_pod_reads_it_after_responding() {
    let site = Site::start().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    site.service("web", &[listener.local_addr().unwrap().port()]).await;
    site.ingress("web", "a.io/", "web", &[]).await;
    let (on_upload, mut uploaded) = tokio::sync::mpsc::channel(1);
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut received = Vec::new();
            while let Ok(byte) = stream.read_u8().await {
                received.push(byte);
                if received.ends_with(b"\r\n\r\n") {
                    stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await.unwrap();
                } else if byte == b'!' {
                    on_upload.send(()).await.unwrap();
                }
            }
        }
    });
    raw_response(&site).await;
    let mut client = TcpStream::connect(site.at(PLAIN)).await.unwrap();
    client.write_all(b"POST / HTTP/1.1\r\nHost: a.io\r\nContent-Length: 3\r\n\r\n").await.unwrap();
    timeout(WAIT_TIMEOUT, client.read_u8()).await.unwrap().unwrap();
    for _ in 0..3 {
        client.write_all(b"!").await.unwrap();
        timeout(WAIT_TIMEOUT, uploaded.recv()).await.expect("the pod receives the upload").unwrap();
        tokio::time::pause();
        tokio::time::sleep(crate::limits::DISCARD_TIMEOUT * 2 / 3).await;
        tokio::time::resume();
    }
}

#[tokio::test]
async fn an_upgraded_connection_ends_if_the_pod_ignores_that_the_client_has_closed() {
    const UPGRADE: &str = "Connection: upgrade\r\nUpgrade: websocket\r\n\r\n";
    let site = site_with_response(format!("HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}"), &[]).await;
    site.until("a.io/", 502).await;
    let mut stream = TcpStream::connect(site.at(PLAIN)).await.unwrap();
    stream.write_all(format!("GET / HTTP/1.1\r\nHost: a.io\r\n{UPGRADE}").as_bytes()).await.unwrap();
    let mut status = [0; 12];
    timeout(WAIT_TIMEOUT, stream.read_exact(&mut status)).await.unwrap().unwrap();
    assert_eq!(&status, b"HTTP/1.1 101");
    stream.shutdown().await.unwrap();
    tokio::time::pause();
    tokio::time::sleep(crate::limits::HALF_CLOSED_TIMEOUT * 2).await;
    tokio::time::resume();
    _ = timeout(WAIT_TIMEOUT, stream.read_to_end(&mut Vec::new())).await.expect("the proxy closes its side");
}

#[tokio::test]
async fn a_response_may_have_hundreds_of_headers() {
    let cookies = "Set-Cookie: a=b\r\n".repeat(400);
    let site =
        site_with_response(format!("HTTP/1.1 200 OK\r\n{cookies}Content-Length: 0\r\n\r\n"), &[]).await;
    assert_eq!(raw_response(&site).await.matches("a=b").count(), 400);
}

#[tokio::test]
async fn the_read_timeout_aborts_a_response_that_stalls() {
    let response = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\n123\r\n".to_owned();
    let site = site_with_response(response, &[("proxy-read-timeout", "1")]).await;
    let received = raw_response(&site).await;
    assert!(received.ends_with("\r\n123\r\n"), "{received}");
}

/// Serves `a.io` from a pod that answers one request on each connection with 401, without reading its body.
/// The pod closes the connection after `delay`, unannounced.
async fn site_with_closing_pod(delay: Duration) -> Site {
    let site = Site::start().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    site.service("web", &[listener.local_addr().unwrap().port()]).await;
    site.ingress("web", "a.io/", "web", &[]).await;
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            stream.read_u8().await.unwrap();
            stream.write_all(b"HTTP/1.1 401 Unauthorized\r\nContent-Length: 0\r\n\r\n").await.unwrap();
            tokio::spawn(async move {
                if !delay.is_zero() {
                    tokio::time::sleep(delay).await;
                }
                drop(stream);
            });
        }
    });
    site.until("a.io/", 401).await;
    site
}

#[tokio::test]
async fn posts_reach_a_pod_that_closes_connections_unannounced() {
    let site = site_with_closing_pod(Duration::from_millis(10)).await;
    for _ in 0..20 {
        assert_eq!(site.fetch(get("a.io/").method("POST"), "x").await.code, 401);
    }
}

#[tokio::test]
async fn a_rejected_upload_gets_its_response_and_keeps_its_connection() {
    let site = site_with_closing_pod(Duration::ZERO).await;
    for (host, code) in [("a.io", "401"), ("unknown.io", "404")] {
        for length in [300, 8 << 20] {
            let mut stream = TcpStream::connect(site.at(PLAIN)).await.unwrap();
            let head = format!("POST / HTTP/1.1\r\nHost: {host}\r\nContent-Length: {length}\r\n\r\n");
            stream.write_all(head.as_bytes()).await.unwrap();
            if length == 300 {
                timeout(WAIT_TIMEOUT, stream.peek(&mut [0])).await.unwrap().unwrap();
            }
            stream.write_all(&vec![b'x'; length]).await.unwrap();
            stream.write_all(b"GET / HTTP/1.1\r\nHost: b.io\r\nConnection: close\r\n\r\n").await.unwrap();
            let mut responses = String::new();
            timeout(WAIT_TIMEOUT, stream.read_to_string(&mut responses)).await.unwrap().unwrap();
            let codes: Vec<_> = responses.split("HTTP/1.1 ").skip(1).map(|rest| &rest[..3]).collect();
            assert_eq!(codes, [code, "404"], "{length} bytes");
        }
    }
}
