//! Passing an upgraded connection through: once both sides have agreed to switch protocols, bytes go both ways until
//! one side closes.

use api::{Reason, Status};
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Empty};
use hyper::{body::Incoming, upgrade::OnUpgrade};
use hyper_util::rt::TokioIo;
use tonic::body::Body as RequestBody;

use super::{forwarding, node};
use crate::{
    audit::Conversation,
    context::Context,
    limits,
    reply::{self, Body, BoxError, Reply},
};

/// A request without a body.
pub fn request(method: Method, uri: &str, host: &str) -> Result<Request<Body>, Status> {
    Request::builder()
        .method(method)
        .uri(uri)
        .header(header::HOST, host)
        .body(Empty::new().map_err(|never| match never {}).boxed_unsync())
        .map_err(|e| Status::bad_request(format!("the request cannot be passed on: {e}")))
}

/// Whether a client asks to switch protocols.
pub fn is_upgrade(headers: &HeaderMap) -> bool {
    let wants = |v: &HeaderValue| v.to_str().is_ok_and(|v| v.to_ascii_lowercase().contains("upgrade"));
    headers.contains_key(header::UPGRADE) && headers.get_all(header::CONNECTION).iter().any(wants)
}

/// Passes an upgrade request on to `uri` and, when it is accepted, joins the two connections.
pub async fn upgrade(
    context: &Context,
    mut request: Request<RequestBody>,
    mut sender: http_client::Sender,
    uri: &str,
    host: &str,
) -> Reply {
    let mut onward = self::request(request.method().clone(), uri, host)?;
    onward.headers_mut().extend(forwarding::of_request(context, &request));
    let client = ask(&mut request, &mut onward)?;
    joined(context, client, node::send(&mut sender, onward).await?).await
}

/// Puts into the request that goes on what asks for the upgrade. Gives the client's side of the connection, which comes with the answer.
pub fn ask(request: &mut Request<RequestBody>, onward: &mut Request<Body>) -> Result<OnUpgrade, Status> {
    let protocol = request.headers().get(header::UPGRADE).filter(|_| is_upgrade(request.headers()));
    let protocol = protocol.ok_or_else(|| Status::bad_request("Upgrade request required"))?;
    onward.headers_mut().insert(header::UPGRADE, protocol.clone());
    onward.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    Ok(hyper::upgrade::on(request))
}

/// Joins the client with whoever has accepted the upgrade.
pub async fn joined(context: &Context, client: OnUpgrade, mut answer: http::Response<Incoming>) -> Reply {
    if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
        return refused(answer).await;
    }
    let backend = hyper::upgrade::on(&mut answer);
    let mut response = reply::empty(101);
    *response.headers_mut() = answer.headers().clone();
    let conversation = Conversation::default();
    response.extensions_mut().insert(conversation.clone());
    let closed = context.lifecycle.closed.clone();
    context.lifecycle.tasks.spawn(async move {
        tokio::select! {
            () = closed.cancelled() => {}
            () = join(client, backend) => {}
        }
        drop(conversation);
    });
    Ok(response)
}

async fn join(client: OnUpgrade, backend: OnUpgrade) {
    let (client, backend) = match tokio::try_join!(client, backend) {
        Ok(both) => both,
        Err(error) => return tracing::debug!(%error, "an upgrade was not completed"),
    };
    let (mut client, mut backend) = (TokioIo::new(client), TokioIo::new(backend));
    let size = limits::TUNNEL_BUFFER_BYTES;
    if let Err(error) = tokio::io::copy_bidirectional_with_sizes(&mut client, &mut backend, size, size).await
    {
        tracing::debug!(%error, "a tunnel ended");
    }
}

/// An upgrade that the agent refused: its answer, never its connection. Redirects are not followed.
async fn refused(answer: http::Response<Incoming>) -> Reply {
    let code = answer.status().as_u16();
    if (300..400).contains(&code) {
        return Err(Status::failure(Reason::InternalError, "the node answered with a redirect"));
    }
    let body =
        http_body_util::Limited::new(answer.into_body(), limits::NODE_ANSWER_BYTES_MAX).collect().await;
    let bytes = body.map(|b| b.to_bytes()).map_err(|e: BoxError| Status::internal(e))?;
    let text = String::from_utf8_lossy(&bytes).trim().to_owned();
    match serde_json::from_slice::<Status>(&bytes) {
        Ok(status) => Err(status),
        Err(_) if code == 400 => Err(Status::bad_request(text)),
        Err(_) if code == 404 => Err(Status::failure(Reason::NotFound, text)),
        Err(_) => Err(Status::internal(format!("the node answered {code}: {text}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgrade_is_asked_for_in_two_headers() {
        let asked = |connection: &str, upgrade: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::CONNECTION, connection.parse().unwrap());
            if !upgrade.is_empty() {
                headers.insert(header::UPGRADE, upgrade.parse().unwrap());
            }
            is_upgrade(&headers)
        };
        assert!(asked("keep-alive, Upgrade", "websocket") && asked("upgrade", "SPDY/3.1"));
        assert!(!asked("keep-alive", "websocket") && !asked("Upgrade", ""));
    }
}
