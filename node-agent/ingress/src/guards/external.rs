//! External authentication.
//!
//! Asks another server whether a request may pass, as `auth-url` of ingress-nginx does. Without a clear yes it may not.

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

/// What the server decided.
pub enum Verdict {
    /// With the headers of its answer.
    Admitted(HeaderMap),
    /// With what the client is told.
    Refused(Box<Reply>),
}

/// A server, and the ways to it.
pub struct Authenticator<'a> {
    pub server: &'a ExternalAuthentication,
    pub pool: &'a Pool,
    pub destinations: &'a Destinations,
    pub resolver: &'a Resolver,
}

impl Authenticator<'_> {
    /// Asks about a request. The server gets `headers`, and some that describe the request.
    pub async fn ask(&self, about: Variables<'_>, headers: HeaderMap) -> Verdict {
        let said = tokio::time::timeout(limits::AUTHENTICATION_TIMEOUT, self.send(about, headers)).await;
        let said = match said.map_err(BoxError::from).and_then(|said| said) {
            Ok(said) if said.status.is_success() => return Verdict::Admitted(said.headers),
            Ok(said) => said,
            Err(why) => {
                let (server, host) = (&self.server.host, about.host);
                tracing::debug!(server, host, %why, "the server that authenticates did not answer");
                return Verdict::Refused(reply::status(StatusCode::INTERNAL_SERVER_ERROR).into());
            }
        };
        let sign_in = self.server.sign_in.as_ref().and_then(|url| about.expand(url, &[]));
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

    async fn send(&self, about: Variables<'_>, mut headers: HeaderMap) -> Result<response::Parts, BoxError> {
        let expanded = |template: &str| about.expand(template, &[]).ok_or("a URL is too long");
        let (host, uri) = (expanded(&self.server.host)?, about.uri.to_string());
        let url = format!("{}{uri}", expanded("$scheme://$http_host")?);
        headers.remove(header::CONTENT_LENGTH);
        headers.remove(header::EXPECT);
        for (name, value) in [
            ("host", host.as_str()),
            ("x-original-url", &url),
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
        let mut failure = BoxError::from("it has no address");
        for address in target.backend.tries().take(limits::TRIES_MAX) {
            match self.pool.send(address, dialer, request).await {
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
