//! OpenID Connect sign-in using the authorization code flow with PKCE (RFC 7636).
//!
//! The browser stores the state and verifier and redirects the user to the provider. The server exchanges the
//! code, so the ID token never reaches the browser. The API server's JWT authenticator validates the token.

use std::path::PathBuf;

use api::{Reason, Status};
use apiserver::{
    endpoint::{Query, encode},
    frontend::{Credential, Provider},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use http::{Request, StatusCode, header};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::{
    sync::{Mutex, Semaphore},
    time::Instant,
};

use crate::limits;

/// OpenID Connect client configuration for the console.
#[derive(Clone, Debug)]
pub struct OidcOptions {
    /// The client ID. The provider is the API server's JWT issuer that lists this ID in its audiences.
    pub client_id: String,
    /// Path to the client secret, for providers that do not support public clients. Read on every sign-in.
    pub client_secret_file: Option<PathBuf>,
    /// Scopes besides `openid`; `profile` and `email` when empty.
    pub scopes: Vec<String>,
}

/// The server-side steps of the OpenID Connect flow: discovery and code exchange.
pub(crate) struct Oidc {
    pub(crate) options: OidcOptions,
    discovered: Mutex<Option<(Instant, Result<Discovery, Status>)>>,
    exchanges: Semaphore,
}

#[derive(Clone, Deserialize)]
struct Discovery {
    issuer: String,
    authorization_endpoint: String,
    token_endpoint: String,
}

impl Oidc {
    pub(crate) fn new(options: OidcOptions) -> Self {
        Self { options, discovered: Mutex::default(), exchanges: Semaphore::new(limits::EXCHANGES_MAX) }
    }

    /// Returns the parameters that the browser needs to redirect the user to the provider.
    pub(crate) async fn describe(&self, provider: &Provider) -> Result<Value, Status> {
        let OidcOptions { client_id, scopes, .. } = &self.options;
        let scopes = if scopes.is_empty() { "profile email".to_owned() } else { scopes.join(" ") };
        let endpoint = self.discover(provider).await?.authorization_endpoint;
        Ok(
            json!({"authorizationEndpoint": endpoint, "clientId": client_id, "scope": format!("openid {scopes}")}),
        )
    }

    /// Exchanges the authorization code that the provider sent to `origin` for an ID token.
    pub(crate) async fn exchange(
        &self,
        provider: &Provider,
        origin: &str,
        code: &str,
        verifier: &str,
    ) -> Result<Credential, Status> {
        let _turn =
            self.exchanges.try_acquire().map_err(|_| Status::too_many_requests("too many sign-ins", 1))?;
        let mut form = Query::default();
        form.push("grant_type", "authorization_code");
        form.push("code", code);
        form.push("code_verifier", verifier);
        form.push("client_id", self.options.client_id.as_str());
        form.push("redirect_uri", format!("{origin}/callback"));
        let mut request = Request::post(self.discover(provider).await?.token_endpoint)
            .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
        if let Some(path) = &self.options.client_secret_file {
            let secret = tokio::fs::read_to_string(path).await;
            let secret =
                secret.map_err(|why| Status::internal(format!("cannot read the client secret: {why}")))?;
            let both = format!("{}:{}", encode(&self.options.client_id), encode(secret.trim()));
            request = request.header(header::AUTHORIZATION, format!("Basic {}", STANDARD.encode(both)));
        }
        let (status, response) = fetch_json(provider, request, form.encode().into()).await?;
        match response["id_token"].as_str().filter(|_| status.is_success()) {
            Some(token) => Ok(Credential::token(token.to_owned())),
            None => {
                let why = response["error"].as_str().unwrap_or("it sent no ID token");
                Err(Status::failure(
                    Reason::Unauthorized,
                    format!("the OpenID provider refused the sign-in: {why}"),
                ))
            }
        }
    }

    async fn discover(&self, provider: &Provider) -> Result<Discovery, Status> {
        let mut discovered = self.discovered.lock().await;
        if let Some((_, cached)) =
            discovered.as_ref().filter(|(at, _)| at.elapsed() < limits::DISCOVERY_LIFETIME)
        {
            return cached.clone();
        }
        let response = fetch_json(provider, Request::get(provider.discovery.as_str()), Bytes::new()).await;
        let found = response.and_then(|(_, document)| read_discovery(document, &provider.issuer));
        *discovered = Some((Instant::now(), found.clone()));
        found
    }
}

fn read_discovery(document: Value, issuer: &str) -> Result<Discovery, Status> {
    let found: Discovery = api::json::from_value(document).map_err(unreachable)?;
    // Require an HTTPS authorization endpoint. The browser navigates to it, so a `javascript:` URL would run
    // in the console's origin.
    match found.issuer == issuer && found.authorization_endpoint.starts_with("https://") {
        true => Ok(found),
        false => Err(unreachable("its discovery document has a different issuer or a non-HTTPS endpoint")),
    }
}

fn fetch_json(
    provider: &Provider,
    request: http::request::Builder,
    body: Bytes,
) -> BoxFuture<'static, Result<(StatusCode, Value), Status>> {
    let request = request.header(header::ACCEPT, "application/json").body(http_client::full(body));
    let sent = request.map(|request| provider.http.request(request));
    let fetch = async move {
        let response = sent.map_err(unreachable)?.await.map_err(unreachable)?;
        let status = response.status();
        let body = http_client::read(response.into_body(), limits::PROVIDER_RESPONSE_BYTES_MAX).await;
        let body = body.map_err(unreachable)?;
        Ok::<_, Status>((status, api::json::from_slice::<Value>(&body).map_err(unreachable)?))
    };
    let with_timeout = tokio::time::timeout(limits::PROVIDER_TIMEOUT, fetch);
    with_timeout.map(|done| done.unwrap_or_else(|late| Err(unreachable(late)))).boxed()
}

fn unreachable(why: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("the OpenID provider cannot be used: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn discovery_requires_a_matching_issuer_and_https() {
        let read = |issuer: &str, endpoint: &str| {
            let document = json!({"issuer": issuer, "authorization_endpoint": endpoint, "token_endpoint": "https://a/t"});
            read_discovery(document, "https://a").is_ok()
        };
        assert!(read("https://a", "https://a/login"));
        assert!(!read("https://b", "https://a/login"));
        assert!(!read("https://a", "javascript:alert(1)"));
    }
}
