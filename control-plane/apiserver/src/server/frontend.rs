//! What a second listener needs to serve the API to browsers, which can show neither a client certificate nor a token of their own.
//!
//! A service gets the [`Credential`] of its caller among the extensions of a call, and keeps it. [`Frontend::serve`] later presents it
//! again with each request of the browser, and it is checked again each time: the listener decides nothing about who somebody is.
//!
//! Such requests reach the API and the services, but no proxy: a page from a pod would run with the rights of the listener's origin.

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

use super::{Handle, connection::Connection, handler_chain::is_grpc};
pub use super::{
    connection_limits::{ConnectionPermit, Connections},
    revocable::Revocable,
};
pub use crate::{
    authn::jwt::Provider,
    tables::{IncludeObject, Printer, printer},
};
use crate::{
    authn::{self, Identity, Peer, jwt, unauthorized},
    reply::{self, Body},
    request::Attributes,
};

/// The first segments of the paths that a browser reaches besides resources and `/kontiki/v1/`.
const DISCOVERY: [&str; 4] = ["api", "apis", "openapi", "version"];

/// What a user has authenticated with. Whoever has it can act as that user through a [`Frontend`], so keep it as secret as a token.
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
    /// A bearer token that nobody has checked yet.
    pub fn token(token: String) -> Self {
        Self(Form::Token(token))
    }

    /// When it ends, if it says so. It may be revoked earlier.
    pub fn expires(&self) -> Option<Timestamp> {
        let second = match &self.0 {
            Form::Certificates(chain) => {
                let der = STANDARD.decode(chain.first()?).ok()?;
                let (_, leaf) = x509_parser::parse_x509_certificate(&der).ok()?;
                leaf.validity().not_after.timestamp()
            }
            Form::Token(token) => jwt::unverified(token)?.get("exp")?.as_f64()? as i64,
        };
        Timestamp::from_second(second).ok()
    }
}

/// The API server as a listener for browsers sees it. Cheap to clone; it keeps the server alive.
#[derive(Clone)]
pub struct Frontend(Handle);

impl Frontend {
    /// For this server.
    pub fn new(server: Handle) -> Self {
        Self(server)
    }

    /// Performs handshakes with the server's present certificate, and asks for none: a browser would ask its user.
    pub fn acceptor(&self) -> TlsAcceptor {
        self.0.tls.current().anonymous_acceptor.clone()
    }

    /// Whether the server's certificate is valid for this DNS name or IP address.
    pub fn has_name(&self, host: &str) -> bool {
        self.0.tls.current().has_name(host)
    }

    /// The first trusted JWT issuer whose tokens may be meant for this audience.
    pub fn provider(&self, audience: &str) -> Option<Provider> {
        self.0.chain.authenticator.provider(audience)
    }

    /// Whose credential it is; 401 if it no longer counts, and 503 if the server cannot know.
    #[boxed]
    pub async fn authenticate(&self, credential: &Credential) -> Result<Caller, Status> {
        let (chain, mut headers) = (&self.0.chain, HeaderMap::new());
        let from = self.present(credential, &mut headers)?;
        chain.readiness.let_in(true, &Attributes::default()).await.map_err(Status::unavailable)?;
        let who = chain.authenticator.authenticate(&from.peer, from.certificate.as_ref(), &headers).await?;
        if who.is_anonymous() { Err(unauthorized()) } else { Ok(who.caller) }
    }

    /// Answers a request as if it had come to the server's own port with this credential, upgrades included.
    #[boxed]
    pub async fn serve(
        &self,
        credential: &Credential,
        remote: SocketAddr,
        mut request: Request<Incoming>,
    ) -> http::Response<Body> {
        if is_grpc(request.headers()) {
            return reply::status(&not_for_browsers());
        }
        let mut from = match self.present(credential, request.headers_mut()) {
            Ok(from) => from,
            Err(status) => return reply::status(&status),
        };
        (from.remote, from.is_browser) = (Some(remote), true);
        self.0.chain.handle(&from, request.map(tonic::body::Body::new)).await
    }

    /// The connection and the headers with which the credential was first shown.
    fn present(&self, credential: &Credential, headers: &mut HeaderMap) -> Result<Connection, Status> {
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
                let tls = self.0.tls.current();
                (from.peer, from.certificate) = tls.peer(&chain);
                if !tls.trusts(&chain) || !matches!(from.peer, Peer::Certificate(_)) {
                    return Err(unauthorized());
                }
            }
        }
        Ok(from)
    }
}

/// What a request was authenticated with. There is none if a proxy or the embedding program vouches for the user, and none for a
/// browser: a session must not beget sessions.
pub(super) fn credential(from: &Connection, headers: &HeaderMap) -> Option<Credential> {
    let encode =
        |chain: &Arc<[CertificateDer<'static>]>| chain.iter().map(|der| STANDARD.encode(der)).collect();
    match &from.peer {
        _ if from.is_browser => None,
        Peer::Certificate(_) => {
            from.chain.as_ref().map(|chain| Credential(Form::Certificates(encode(chain))))
        }
        Peer::Unknown => authn::bearer(headers).ok().flatten().map(Credential::token),
        Peer::Fixed(_) | Peer::FrontProxy(_) | Peer::Ambiguous => None,
    }
}

/// Refuses what a browser must not reach. It judges the value that is authorized and executed (invariant C2).
pub(super) fn confine(what: &Attributes) -> Result<(), Status> {
    let is_allowed = match what.is_resource() {
        true => !matches!(what.subresource.as_str(), "proxy" | "portforward") && what.resource != "proxy",
        false => {
            let first = what.path.split('/').nth(1).unwrap_or_default();
            what.path.starts_with("/kontiki/v1/") || DISCOVERY.contains(&first)
        }
    };
    if is_allowed { Ok(()) } else { Err(not_for_browsers()) }
}

fn not_for_browsers() -> Status {
    Status::failure(Reason::Forbidden, "this is served only on the port of the API server")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{query::Query, request::parse};

    #[test]
    fn a_browser_reaches_no_proxy_however_it_is_spelt() {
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
    fn a_token_ends_when_it_says() {
        let claims = base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(r#"{"exp":1000}"#);
        assert_eq!(Credential::token(format!("a.{claims}.c")).expires(), Timestamp::from_second(1000).ok());
        assert_eq!(Credential::token("static".into()).expires(), None);
    }
}
