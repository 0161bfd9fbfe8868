//! Proxies upgraded connections to the runtime's streaming server. Forwards the request and response headers,
//! then copies bytes in both directions, regardless of protocol (WebSocket or SPDY/3.1).

use http::{HeaderName, Request, Response, StatusCode, Uri, header};
use http_body_util::BodyExt;
use http_client::relay::Relay;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use tasks::TaskSet;
use tokio::net::TcpStream;
use tracing::debug;

use super::{
    in_process::StreamHandler,
    lookup::Fault,
    route::{Body, full},
};
use crate::limits;

/// Passes a request to a runtime in this process, which takes over the client's connection.
pub fn hand_over(
    mut request: Request<Incoming>,
    url: &str,
    handler: &StreamHandler,
) -> Result<Response<Body>, Fault> {
    *request.uri_mut() =
        url.parse().map_err(|e| Fault::new(StatusCode::BAD_GATEWAY, format!("stream {url}: {e}")))?;
    Ok(handler(request).map(|body| body.map_err(|never| match never {}).boxed_unsync()))
}

/// Proxies a client connection to the runtime's streaming URL.
pub async fn proxy(
    mut request: Request<Incoming>,
    url: &str,
    tasks: &TaskSet,
) -> Result<Response<Body>, Fault> {
    let gateway =
        |e: &dyn std::fmt::Display| Fault::new(StatusCode::BAD_GATEWAY, format!("stream {url}: {e}"));
    let uri: Uri = url.parse().map_err(|e| gateway(&e))?;
    let host = uri.host().ok_or_else(|| gateway(&"no host in the address"))?;
    let port = uri.port_u16().unwrap_or(80);
    let connect = TcpStream::connect((host.trim_matches(['[', ']']), port));
    let stream = tokio::time::timeout(limits::STREAM_CONNECT_TIMEOUT, connect).await;
    let stream = stream.map_err(|e| gateway(&e))?.map_err(|e| gateway(&e))?;
    stream.set_nodelay(true).map_err(|e| gateway(&e))?;
    let handshake = http_client::handshake(Box::new(stream)).await;
    let (mut sender, connection) = handshake.map_err(|e| gateway(&e))?;
    tasks.spawn_until_stopped("runtime connection", async move {
        if let Err(e) = connection.await {
            debug!(error = %e, "the streaming connection to the runtime failed");
        }
    });
    let onward = upstream_request(&request, &uri).map_err(|e| gateway(&e))?.map(http_client::full);
    let mut response = sender.send_request(onward).await.map_err(|e| gateway(&e))?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        let (parts, body) = response.into_parts();
        return Ok(Response::from_parts(parts, body.map_err(std::io::Error::other).boxed_unsync()));
    }
    let (near, far) = (hyper::upgrade::on(&mut request), hyper::upgrade::on(&mut response));
    tasks.spawn_until_stopped("stream relay", splice(near, far));
    let (parts, _) = response.into_parts();
    Ok(Response::from_parts(parts, full("")))
}

async fn splice(near: hyper::upgrade::OnUpgrade, far: hyper::upgrade::OnUpgrade) {
    let (near, far) = match tokio::try_join!(near, far) {
        Ok(both) => both,
        Err(e) => {
            debug!(error = %e, "an upgrade was not completed");
            return;
        }
    };
    Relay::new(limits::STREAM_BUFFER_BYTES).run(&mut TokioIo::new(near), &mut TokioIo::new(far)).await;
}

/// Builds the request to the runtime, copying all headers except `Host` and body framing.
fn upstream_request(request: &Request<Incoming>, uri: &Uri) -> Result<Request<bytes::Bytes>, http::Error> {
    let path = uri.path_and_query().map_or("/", |p| p.as_str());
    let mut builder = Request::builder().method(request.method()).uri(path);
    let dropped: [HeaderName; 3] = [header::HOST, header::CONTENT_LENGTH, header::TRANSFER_ENCODING];
    for (name, value) in request.headers().iter().filter(|(name, _)| !dropped.contains(name)) {
        builder = builder.header(name, value);
    }
    builder.header(header::HOST, uri.authority().map_or("runtime", |a| a.as_str())).body(bytes::Bytes::new())
}
