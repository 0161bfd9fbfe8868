//! Proxying of upgraded connections. After both sides switch protocols, bytes are copied in both directions
//! until both sides close.

use api::{Reason, Status};
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, header};
use http_body_util::BodyExt as _;
use http_client::relay::Relay;
use hyper::{body::Incoming, upgrade::OnUpgrade};
use hyper_util::rt::TokioIo;
use tonic::body::Body as RequestBody;

use super::{forwarding, node};
use crate::{
    context::Context,
    limits,
    reply::{self, Body, Reply},
};

/// Builds a request with an empty body.
pub fn request(method: Method, uri: &str, host: &str) -> Result<Request<Body>, Status> {
    Request::builder()
        .method(method)
        .uri(uri)
        .header(header::HOST, host)
        .body(Body::default())
        .map_err(|e| Status::bad_request(format!("cannot forward the request: {e}")))
}

/// Whether the headers request a protocol upgrade.
pub fn is_upgrade(headers: &HeaderMap) -> bool {
    let wants = |v: &HeaderValue| v.to_str().is_ok_and(|v| v.to_ascii_lowercase().contains("upgrade"));
    headers.contains_key(header::UPGRADE) && headers.get_all(header::CONNECTION).iter().any(wants)
}

/// Forwards an upgrade request to `uri` and, if it is accepted, joins the two connections.
pub async fn upgrade(
    context: &Context,
    mut request: Request<RequestBody>,
    mut sender: http_client::Sender,
    uri: &str,
    host: &str,
) -> Reply {
    let mut outgoing = self::request(request.method().clone(), uri, host)?;
    outgoing.headers_mut().extend(forwarding::request_headers(context, &request));
    let client = forward_upgrade(&mut request, &mut outgoing)?;
    join_if_upgraded(context, client, node::send(&mut sender, outgoing).await?).await
}

/// Copies the upgrade headers to the outgoing request. Returns a future that yields the client's connection
/// after the response is sent.
pub fn forward_upgrade(
    request: &mut Request<RequestBody>,
    outgoing: &mut Request<Body>,
) -> Result<OnUpgrade, Status> {
    let protocol = request.headers().get(header::UPGRADE).filter(|_| is_upgrade(request.headers()));
    let protocol = protocol.ok_or_else(|| Status::bad_request("Upgrade request required"))?;
    outgoing.headers_mut().insert(header::UPGRADE, protocol.clone());
    outgoing.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    Ok(hyper::upgrade::on(request))
}

/// Joins the client and backend connections if the backend accepted the upgrade. Otherwise returns the
/// backend's error.
pub async fn join_if_upgraded(
    context: &Context,
    client: OnUpgrade,
    mut backend_response: http::Response<Incoming>,
) -> Reply {
    if backend_response.status() != StatusCode::SWITCHING_PROTOCOLS {
        let is_for_agent = matches!(context.what.subresource.as_str(), "attach" | "exec" | "portforward");
        if is_for_agent || backend_response.status().as_u16() < 400 {
            return upgrade_error(backend_response).await;
        }
        // An application's client may need the refusal's headers, such as `WWW-Authenticate`.
        let (mut parts, body) = backend_response.into_parts();
        parts.headers = forwarding::response_headers(&parts.headers);
        return Ok(reply::Response::from_parts(parts, body.map_err(reply::BoxError::from).boxed_unsync()));
    }
    let backend = hyper::upgrade::on(&mut backend_response);
    let mut response = reply::empty(101);
    *response.headers_mut() = backend_response.headers().clone();
    let upgrade_guard = reply::UpgradeGuard::default();
    response.extensions_mut().insert(upgrade_guard.clone());
    context.lifecycle.tasks.spawn_until_stopped("upgraded connection", async move {
        join(client, backend).await;
        drop(upgrade_guard);
    });
    Ok(response)
}

async fn join(client: OnUpgrade, backend: OnUpgrade) {
    let (client, backend) = match tokio::try_join!(client, backend) {
        Ok(both) => both,
        Err(error) => return tracing::debug!(%error, "an upgrade was not completed"),
    };
    Relay::new(limits::TUNNEL_BUFFER_BYTES).run(&mut TokioIo::new(client), &mut TokioIo::new(backend)).await;
}

/// Converts a rejected upgrade to an error. The backend connection is never exposed to the client, and
/// redirects are not followed.
async fn upgrade_error(response: http::Response<Incoming>) -> Reply {
    let code = response.status().as_u16();
    if (300..400).contains(&code) {
        return Err(Status::failure(Reason::InternalError, "the node returned a redirect"));
    }
    let body = http_client::read(response.into_body(), limits::NODE_RESPONSE_BYTES_MAX).await;
    let bytes = body.map_err(Status::internal)?;
    let text = String::from_utf8_lossy(&bytes).trim().to_owned();
    match error_status(&text) {
        Some(status) => Err(status),
        None if code == 400 => Err(Status::bad_request(text)),
        None if code == 404 => Err(Status::failure(Reason::NotFound, text)),
        None => Err(Status::internal(format!("the node returned {code}: {text}"))),
    }
}

/// Parses the body of a failed request to a node or pod. Its code becomes that of this server's response, so
/// it must not announce a success, a redirect or an upgrade.
pub(super) fn error_status(body: &str) -> Option<Status> {
    api::json::from_str::<Status>(body).ok().filter(|status| (400..600).contains(&status.code))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backend_chooses_only_among_error_codes() {
        for (code, is_relayed) in [(101, false), (200, false), (302, false), (404, true), (503, true)] {
            let body = serde_json::json!({"kind": "Status", "apiVersion": "v1", "code": code}).to_string();
            assert_eq!(error_status(&body).is_some(), is_relayed, "{code}");
        }
    }

    #[test]
    fn an_upgrade_requires_both_headers() {
        let requested = |connection: &str, upgrade: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::CONNECTION, connection.parse().unwrap());
            if !upgrade.is_empty() {
                headers.insert(header::UPGRADE, upgrade.parse().unwrap());
            }
            is_upgrade(&headers)
        };
        assert!(requested("keep-alive, Upgrade", "websocket") && requested("upgrade", "SPDY/3.1"));
        assert!(!requested("keep-alive", "websocket") && !requested("Upgrade", ""));
    }
}
