//! Support for a second listener that serves the API to browsers, which present neither a client certificate
//! nor a bearer token.
//!
//! An in-process service, such as the console's sign-in, takes the user's [`Credential`] from the request's
//! extensions and stores it. [`Frontend::serve`] then presents that credential with each browser request, and
//! the API server verifies it every time. The browser-facing listener makes no authentication decisions.
//!
//! Browser requests can reach the API and the services under `/kontiki/v1/`, but not `proxy` subresources. A
//! page served by a pod would otherwise run in this listener's web origin, with that origin's privileges.

use std::{net::SocketAddr, sync::Arc};

use api::{Reason, Status};
use async_recursion::async_recursion as boxed;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::{HeaderMap, HeaderValue, Request, header};
use hyper::body::Incoming;
use jiff::Timestamp;
use registry::Caller;
use rustls_pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use tokio_rustls::TlsAcceptor;

pub use super::throttle::Throttle;
use super::{Handle, connection::Connection, handler_chain::is_grpc};
pub use crate::revocable::Revocable;
pub use crate::{
    authn::jwt::Provider,
    inflight::tenant,
    rest::body::yaml_documents,
    tables::{IncludeObject, Printer, printer},
};
use crate::{
    authn::{self, Identity, Peer, jwt, unauthorized},
    reply::{self, Body},
    request::Attributes,
};

/// The first segments of the non-resource paths that browsers may access, besides `/kontiki/v1/`.
const DISCOVERY: [&str; 4] = ["api", "apis", "openapi", "version"];

/// The certificate or token that a user authenticated with. Its holder can act as that user through a
/// [`Frontend`], so treat it as a secret.
#[derive(Clone, Serialize, Deserialize)]
pub struct Credential(Form);

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Form {
    /// A client certificate and its intermediates, as DER in base64.
    Certificates(Vec<String>),
    Token(String),
}

impl Credential {
    /// Wraps an unverified bearer token.
    pub fn token(token: String) -> Self {
        Self(Form::Token(token))
    }

    /// Returns the expiry time, if the credential has one. It may be revoked earlier.
    pub fn expires(&self) -> Option<Timestamp> {
        let second = match &self.0 {
            Form::Certificates(chain) => {
                let der = STANDARD.decode(chain.first()?).ok()?;
                let (_, leaf) = x509_parser::parse_x509_certificate(&der).ok()?;
                leaf.validity().not_after.timestamp()
            }
            Form::Token(token) => jwt::unverified_claims(token)?.get("exp")?.as_f64()? as i64,
        };
        Timestamp::from_second(second).ok()
    }
}

/// A handle to the API server for a browser-facing listener. Cheap to clone; keeps the server alive.
#[derive(Clone)]
pub struct Frontend(Handle);

impl Frontend {
    /// Creates a frontend for `server`.
    pub fn new(server: Handle) -> Self {
        Self(server)
    }

    /// Returns a TLS acceptor with the current serving certificate. The acceptor does not request a client
    /// certificate, because browsers would prompt the user for one.
    pub fn acceptor(&self) -> TlsAcceptor {
        self.0.tls.current().anonymous_acceptor.clone()
    }

    /// Whether the server's certificate is valid for this DNS name or IP address.
    pub fn has_name(&self, host: &str) -> bool {
        self.0.tls.current().has_name(host)
    }

    /// Returns the first trusted JWT issuer that accepts `audience`.
    pub fn provider(&self, audience: &str) -> Option<Provider> {
        self.0.chain.authenticator.provider(audience)
    }

    /// Returns the credential's user. Fails with 401 if it is no longer valid, and with 503 if the server is
    /// not ready.
    #[boxed]
    pub async fn authenticate(&self, credential: &Credential) -> Result<Caller, Status> {
        let (chain, mut headers) = (&self.0.chain, HeaderMap::new());
        let from = self.reconstruct_request(credential, &mut headers)?;
        chain
            .readiness
            .admit_request(true, false, &Attributes::default())
            .await
            .map_err(Status::unavailable)?;
        let requester = chain
            .authenticator
            .authenticate(&from.peer, from.certificate.as_ref(), &headers, &Default::default())
            .await?;
        if requester.is_anonymous() { Err(unauthorized()) } else { Ok(requester.caller) }
    }

    /// Serves a request, including upgrades, as if it had arrived at the API port with this credential.
    #[boxed]
    pub async fn serve(
        &self,
        credential: &Credential,
        remote: SocketAddr,
        mut request: Request<Incoming>,
    ) -> http::Response<Body> {
        if is_grpc(&request) {
            return reply::status(&browser_forbidden());
        }
        let mut from = match self.reconstruct_request(credential, request.headers_mut()) {
            Ok(from) => from,
            Err(status) => return reply::status(&status),
        };
        (from.remote, from.is_browser) = (Some(remote), true);
        self.0.chain.handle(&from, request.map(tonic::body::Body::new)).await
    }

    /// Reconstructs the connection state and headers that originally carried the credential.
    fn reconstruct_request(
        &self,
        credential: &Credential,
        headers: &mut HeaderMap,
    ) -> Result<Connection, Status> {
        let mut from = Connection::local(Identity::anonymous());
        headers.remove(header::AUTHORIZATION);
        match &credential.0 {
            Form::Token(token) => {
                let value = HeaderValue::try_from(format!("Bearer {token}")).map_err(|_| unauthorized())?;
                headers.insert(header::AUTHORIZATION, value);
                from.peer = Peer::Unknown;
            }
            Form::Certificates(chain) => {
                let decode = |text: &String| STANDARD.decode(text).map(CertificateDer::from);
                let chain: Vec<_> =
                    chain.iter().map(decode).collect::<Result<_, _>>().map_err(|_| unauthorized())?;
                (from.peer, from.certificate) = self.0.tls.current().peer(&chain);
                if !matches!(from.peer, Peer::Certificate(_)) {
                    return Err(unauthorized());
                }
            }
        }
        Ok(from)
    }
}

/// Extracts the credential of a request. Returns `None` if the identity was asserted by a proxy or by the
/// embedding application. Also returns `None` for browser requests, so that a browser session cannot create
/// more sessions.
pub(super) fn credential(from: &Connection, headers: &HeaderMap) -> Option<Credential> {
    let encode =
        |chain: &Arc<[CertificateDer<'static>]>| chain.iter().map(|der| STANDARD.encode(der)).collect();
    match &from.peer {
        _ if from.is_browser => None,
        Peer::Certificate(_) => {
            from.chain.as_ref().map(|chain| Credential(Form::Certificates(encode(chain))))
        }
        Peer::Unknown | Peer::Untrusted => authn::bearer(headers).ok().flatten().map(Credential::token),
        Peer::Fixed(_) | Peer::FrontProxy(_) | Peer::Ambiguous => None,
    }
}

/// Rejects requests that browsers must not make. Checks the same attributes that are authorized and executed
/// (invariant C2).
pub(super) fn confine(what: &Attributes) -> Result<(), Status> {
    let is_allowed = match what.is_resource() {
        true => !matches!(what.subresource.as_str(), "proxy" | "portforward") && what.resource != "proxy",
        false => {
            let first = what.path.split('/').nth(1).unwrap_or_default();
            what.path.starts_with("/kontiki/v1/") || DISCOVERY.contains(&first)
        }
    };
    if is_allowed { Ok(()) } else { Err(browser_forbidden()) }
}

fn browser_forbidden() -> Status {
    Status::failure(Reason::Forbidden, "this endpoint is only available on the API server port")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{query::Query, request::parse};

    #[test]
    fn browsers_cannot_reach_a_proxy_by_any_path_encoding() {
        for (path, is_allowed) in [
            ("/api/v1/namespaces/a/pods/proxy", true),
            ("/api/v1/namespaces/proxy/pods/b/exec", true),
            ("/kontiki/v1/table", true),
            ("/apis", true),
            ("/api/v1/namespaces/a/pods/b/proxy/", false),
            ("/api/v1/namespaces/a/services/b/%70roxy/x", false),
            ("/api/v1/nodes/n/proxy", false),
            ("/kontiki/encryption", false),
            (crate::dialer::PATH, false),
            ("/metrics", false),
        ] {
            let what = parse(&http::Method::GET, path, &Query::default()).unwrap();
            assert_eq!(confine(&what).is_ok(), is_allowed, "{path}");
        }
    }

    #[test]
    fn token_expiry_comes_from_the_exp_claim() {
        let claims = base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(r#"{"exp":1000}"#);
        assert_eq!(Credential::token(format!("a.{claims}.c")).expires(), Timestamp::from_second(1000).ok());
        assert_eq!(Credential::token("static".into()).expires(), None);
    }
}
