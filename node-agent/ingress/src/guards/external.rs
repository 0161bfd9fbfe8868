//! Asks another server whether a request may pass, as `auth-url` of ingress-nginx does. Without a clear yes it may not.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use http::{HeaderMap, HeaderValue, Request, StatusCode, header, request::Parts, response};
use http_body_util::{BodyExt, Limited};
use routes::{
    access::{ExternalAuthentication, expand},
    backends::{Backend, Target},
    tls::{BackendTls, Trust},
};
use rustls_pki_types::ServerName;

use crate::{
    limits,
    reply::{self, Reply},
    request_body::RequestBody,
    upstream::{Dialer, Pool},
};

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// What the server decided.
pub enum Verdict {
    /// With the headers of its answer.
    Admitted(HeaderMap),
    /// With what the client is told.
    Refused(Box<Reply>),
}

/// Asks about a request for `host`.
pub async fn ask_server(
    pool: &Pool,
    server: &ExternalAuthentication,
    scheme: &str,
    host: &str,
    head: &Parts,
) -> Verdict {
    let authority = head.headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or(host);
    let uri = head.uri.to_string();
    let values = [scheme, host, authority, authority, &uri, &escaped(&uri)];
    let said = tokio::time::timeout(limits::AUTHENTICATION_TIMEOUT, ask(pool, server, values, head)).await;
    let said = match said.map_err(Failure::from).and_then(|said| said) {
        Ok(said) if said.status.is_success() => return Verdict::Admitted(said.headers),
        Ok(said) => said,
        Err(why) => {
            tracing::debug!(server = server.host, host, %why, "the server that authenticates did not answer");
            return Verdict::Refused(reply::status(StatusCode::INTERNAL_SERVER_ERROR).into());
        }
    };
    let sign_in = server.sign_in.as_ref().and_then(|url| expand(url, values));
    let mut reply = match (said.status, sign_in) {
        (StatusCode::UNAUTHORIZED, Some(url)) => reply::redirect(302, &url),
        (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _) => reply::status(said.status),
        _ => return Verdict::Refused(reply::status(StatusCode::INTERNAL_SERVER_ERROR).into()),
    };
    for name in [header::WWW_AUTHENTICATE, header::SET_COOKIE] {
        said.headers
            .get_all(&name)
            .iter()
            .for_each(|value| _ = reply.headers_mut().append(&name, value.clone()));
    }
    Verdict::Refused(reply.into())
}

async fn ask(
    pool: &Pool,
    server: &ExternalAuthentication,
    values: [&str; 6],
    head: &Parts,
) -> Result<response::Parts, Failure> {
    let [scheme, _, authority, _, uri, _] = values;
    let expanded = |template: &str| expand(template, values).ok_or("the URL has an unknown variable");
    let host = expanded(&server.host)?;
    let mut request =
        Request::builder().method(&server.method).uri(expanded(&server.path)?).body(RequestBody::empty())?;
    let headers = request.headers_mut();
    *headers = head.headers.clone();
    headers.remove(header::CONTENT_LENGTH);
    headers.remove(header::EXPECT);
    let url = format!("{scheme}://{authority}{uri}");
    for (name, value) in [
        ("host", host.as_str()),
        ("x-original-url", &url),
        ("x-original-method", head.method.as_str()),
        ("x-auth-request-redirect", uri),
    ] {
        headers.insert(name, HeaderValue::from_bytes(value.as_bytes())?);
    }
    let target = target(server, host.trim_matches(['[', ']'])).await?;
    let dialer = Dialer { target: &target, certificate: None, timeout: routes::limits::CONNECT_TIMEOUT };
    let mut failure = Failure::from("it has no address that may be used");
    for address in target.backend.tries().take(limits::TRIES_MAX) {
        match pool.send(address, dialer, request).await {
            Ok(answer) => {
                let (said, body) = answer.into_parts();
                _ = Limited::new(body, limits::AUTHENTICATION_BODY_BYTES_MAX).collect().await;
                return Ok(said);
            }
            Err((why, Some(back))) => (failure, request) = (why.into(), *back),
            Err((why, None)) => return Err(why.into()),
        }
    }
    Err(failure)
}

async fn target(server: &ExternalAuthentication, host: &str) -> Result<Target, Failure> {
    let mut target = match &server.service {
        Some(service) => service.clone(),
        None => {
            let found = tokio::net::lookup_host((host, server.port)).await?;
            Arc::new(Backend::new(found.filter(is_elsewhere).collect())).into()
        }
    };
    if server.is_secure {
        target.tls =
            Some(Arc::new(BackendTls::new(Some(ServerName::try_from(host.to_owned())?), Trust::System)));
    }
    Ok(target)
}

/// Who writes an Ingress must not reach what only the node can: its loopback, and the metadata service of a cloud.
fn is_elsewhere(address: &SocketAddr) -> bool {
    let address = address.ip().to_canonical();
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !address.is_loopback() && !address.is_unspecified() && !is_link_local
}

/// For the query of a URL.
fn escaped(text: &str) -> String {
    let escape = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    text.bytes().map(escape).collect()
}
