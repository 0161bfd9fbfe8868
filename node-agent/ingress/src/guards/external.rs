//! External authentication.
//!
//! Sends a subrequest to an authentication server, like `auth-url` in ingress-nginx. Fails closed.

use std::sync::Arc;

use http::{HeaderMap, HeaderValue, Request, StatusCode, header, response};
use http_body_util::{BodyExt, Limited};
use http_client::BoxError;
use routes::{
    access::ExternalAuthentication,
    backends::{Origin, Target},
    tls::{BackendTls, Trust},
    variables::Variables,
};
use rustls_pki_types::ServerName;

use crate::{
    limits,
    reply::{self, Reply},
    request_body::RequestBody,
    upstream::{Destinations, Dialer, Pool, Resolver},
};

/// The authentication server's decision.
pub enum Verdict {
    /// The request is allowed. Holds the server's response headers.
    Admitted(HeaderMap),
    /// The request is denied. Holds the response for the client.
    Refused(Box<Reply>),
}

/// A client for an external authentication server.
pub struct Authenticator<'a> {
    pub server: &'a ExternalAuthentication,
    pub pool: &'a Pool,
    pub destinations: &'a Destinations,
    pub resolver: &'a Resolver,
}

impl Authenticator<'_> {
    /// Authenticates a request. The server receives `headers` plus headers that describe the original
    /// request.
    pub async fn send_request(&self, about: Variables<'_>, headers: HeaderMap) -> Verdict {
        let auth_response =
            tokio::time::timeout(limits::AUTHENTICATION_TIMEOUT, self.send(about, headers)).await;
        let auth_response =
            match auth_response.map_err(BoxError::from).and_then(|auth_response| auth_response) {
                Ok(auth_response) if auth_response.status.is_success() => {
                    return Verdict::Admitted(auth_response.headers);
                }
                Ok(auth_response) => auth_response,
                Err(why) => {
                    let (server, host) = (&self.server.host, about.host);
                    tracing::debug!(server, host, %why, "request to the authentication server failed");
                    return Verdict::Refused(reply::status(StatusCode::INTERNAL_SERVER_ERROR).into());
                }
            };
        let sign_in = self.server.sign_in.as_ref().and_then(|url| about.expand(url, &[]));
        let mut reply = match (auth_response.status, sign_in) {
            (StatusCode::UNAUTHORIZED, Some(url)) => reply::redirect(302, &url),
            (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _) => reply::status(auth_response.status),
            _ => return Verdict::Refused(reply::status(StatusCode::INTERNAL_SERVER_ERROR).into()),
        };
        for name in [header::WWW_AUTHENTICATE, header::SET_COOKIE] {
            auth_response
                .headers
                .get_all(&name)
                .iter()
                .for_each(|value| _ = reply.headers_mut().append(&name, value.clone()));
        }
        Verdict::Refused(reply.into())
    }

    async fn send(&self, about: Variables<'_>, mut headers: HeaderMap) -> Result<response::Parts, BoxError> {
        let expanded = |template: &str| about.expand(template, &[]).ok_or("a URL is too long");
        let (host, uri) = (expanded(&self.server.host)?, about.uri.to_string());
        let url = format!("{}{uri}", expanded("$scheme://$http_host")?);
        headers.remove(header::CONTENT_LENGTH);
        headers.remove(header::EXPECT);
        for (name, value) in [
            ("host", host.as_str()),
            ("x-original-url", &url),
            ("x-original-uri", &uri),
            ("x-sent-from", "nginx-ingress-controller"),
            ("x-original-method", about.method.as_str()),
            ("x-auth-request-redirect", &uri),
        ] {
            headers.insert(name, HeaderValue::from_bytes(value.as_bytes())?);
        }
        let request = Request::builder().method(&self.server.method).uri(expanded(&self.server.path)?);
        let mut request = request.body(RequestBody::empty())?;
        *request.headers_mut() = headers;
        let target = self.target(&about.owner.key.0, host.trim_matches(['[', ']'])).await?;
        let timeout = routes::limits::CONNECT_TIMEOUT;
        let dialer = Dialer { destinations: self.destinations, target: &target, certificate: None, timeout };
        let mut failure = BoxError::from("the server has no address");
        for address in target.backend.tries().take(limits::TRIES_MAX) {
            match self.pool.send(address, dialer, Box::new(request), false).await {
                Ok(response) => {
                    let (auth_response, body) = response.into_parts();
                    _ = Limited::new(body, limits::AUTHENTICATION_BODY_BYTES_MAX).collect().await;
                    return Ok(auth_response);
                }
                Err((why, Some(back))) => (failure, request) = (why.into(), *back),
                Err((why, None)) => return Err(why.into()),
            }
        }
        Err(failure)
    }

    async fn target(&self, namespace: &str, host: &str) -> Result<Target, BoxError> {
        let mut target = match &self.server.service {
            Some(service) => service.clone(),
            None => self
                .resolver
                .backend(namespace, host, self.server.port, Origin::AuthenticationUrl)
                .await
                .into(),
        };
        if self.server.is_secure {
            let name = ServerName::try_from(host.to_owned())?;
            target.tls = Some(Arc::new(BackendTls::new(Some(name), Trust::System)));
        }
        Ok(target)
    }
}
