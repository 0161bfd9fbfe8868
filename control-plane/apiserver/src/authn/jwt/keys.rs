//! The JWKS of an issuer.
//!
//! The public keys are located through OpenID Connect Discovery.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use http::{Request, header};
use http_client::{Client, full, tls::Trust};
use jsonwebtoken::{Algorithm, DecodingKey, jwk::Jwk};
use serde_json::Value;
use tokio::{sync::Mutex, time::Instant};

use super::{Claims, config::Issuer};
use crate::limits;

/// The accepted signing algorithms. Symmetric ones are excluded, because any verifier could also forge
/// tokens.
const ALGORITHMS: [Algorithm; 8] = [
    Algorithm::RS256,
    Algorithm::RS384,
    Algorithm::RS512,
    Algorithm::ES256,
    Algorithm::ES384,
    Algorithm::PS256,
    Algorithm::PS384,
    Algorithm::PS512,
];

/// A verification key and its key ID (`kid`).
struct Key {
    id: Option<String>,
    key: DecodingKey,
}

/// The cached public keys of an issuer.
pub struct Keys {
    issuer: String,
    discovery: String,
    http: Client,
    known: ArcSwapOption<Vec<Key>>,
    /// The time of the last fetch. Locked during a fetch, so that concurrent requests share it.
    last_fetch: Mutex<Option<Instant>>,
}

impl Keys {
    /// Creates an empty cache. Keys are fetched on first use.
    pub(crate) fn new(issuer: &Issuer, proxy: &crate::HttpProxy) -> Result<Self, String> {
        let trust = match issuer.certificate_authority.as_str() {
            "" => Trust::system(),
            pem => Trust::bundle(pem.as_bytes()).map_err(|why| why.to_string())?,
        };
        let found = format!("{}/.well-known/openid-configuration", issuer.url.trim_end_matches('/'));
        Ok(Self {
            issuer: issuer.url.clone(),
            discovery: issuer.discovery_url.clone().unwrap_or(found),
            http: proxy.configure(Client::builder(Arc::new(trust.anonymous()))).https_only().build(),
            known: ArcSwapOption::empty(),
            last_fetch: Mutex::default(),
        })
    }

    /// Returns the issuer's URLs and HTTP client.
    pub fn provider(&self) -> super::Provider {
        super::Provider {
            issuer: self.issuer.clone(),
            discovery: self.discovery.clone(),
            http: self.http.clone(),
        }
    }

    /// Verifies the signature and returns the token's claims.
    pub(crate) async fn verify(&self, token: &str) -> Result<Claims, String> {
        let failed = |why: &dyn std::fmt::Display| format!("oidc: verify token: {why}");
        let header = jsonwebtoken::decode_header(token).map_err(|why| failed(&why))?;
        if !ALGORITHMS.contains(&header.alg) {
            return Err(failed(&format!(
                "oidc: id token signed with unsupported algorithm {:?}",
                header.alg
            )));
        }
        let known = self.known.load_full();
        if let Some(claims) = known.as_deref().and_then(|keys| check(keys, token, &header)) {
            return Ok(claims);
        }
        // The issuer may have rotated its keys, so refresh them and retry.
        let keys = self.refresh(known.as_ref()).await.map_err(|why| failed(&why))?;
        check(&keys, token, &header).ok_or_else(|| failed(&"failed to verify id token signature"))
    }

    /// Fetches the keys, unless they have changed since `known` or the last fetch was too recent.
    async fn refresh(&self, known: Option<&Arc<Vec<Key>>>) -> Result<Arc<Vec<Key>>, String> {
        let mut last_fetch = self.last_fetch.lock().await;
        let now = self.known.load_full();
        let is_new = match (&now, known) {
            (Some(now), Some(known)) => !Arc::ptr_eq(now, known),
            (now, _) => now.is_some(),
        };
        let is_recent = last_fetch.is_some_and(|at| at.elapsed() < limits::ISSUER_KEYS_PAUSE);
        if is_new || is_recent {
            return now.ok_or_else(|| "the issuer's keys are not available".into());
        }
        *last_fetch = Some(Instant::now());
        let fetched = tokio::time::timeout(limits::ISSUER_TIMEOUT, self.fetch()).await;
        let keys = fetched.unwrap_or_else(|_| Err("request timed out".into())).inspect_err(
            |why| tracing::warn!(issuer = self.issuer, %why, "failed to fetch the JWKS of a JWT issuer"),
        );
        let keys = Arc::new(keys.map_err(|why| format!("fetching keys {why}"))?);
        self.known.store(Some(Arc::clone(&keys)));
        Ok(keys)
    }

    async fn fetch(&self) -> Result<Vec<Key>, String> {
        let about = self.get(&self.discovery).await?;
        if about["issuer"] != self.issuer.as_str() {
            return Err(format!(
                "oidc: issuer did not match the issuer returned by provider, expected {:?} got {}",
                self.issuer, about["issuer"]
            ));
        }
        let permit = about["jwks_uri"].as_str().ok_or("provider did not return JWKS URL")?;
        let set = self.get(permit).await?;
        let all = set["keys"].as_array().ok_or("the JWKS has no keys")?;
        // Skip keys with other uses or unsupported types.
        Ok(all.iter().filter_map(read).collect())
    }

    async fn get(&self, url: &str) -> Result<Value, String> {
        let failed = |why: &dyn std::fmt::Display| format!("{url}: {why}");
        let request = Request::get(url).header(header::ACCEPT, "application/json").body(full(Bytes::new()));
        let response = self.http.request(request.map_err(|why| failed(&why))?).await;
        let response = response.map_err(|why| match std::error::Error::source(&why) {
            Some(source) => failed(source),
            None => failed(&why),
        })?;
        if !response.status().is_success() {
            return Err(failed(&response.status()));
        }
        let body = http_client::read(response.into_body(), limits::ISSUER_RESPONSE_BYTES_MAX).await;
        api::json::from_slice(&body.map_err(|why| failed(&why))?).map_err(|why| failed(&why))
    }
}

fn read(key: &Value) -> Option<Key> {
    if key["use"].as_str().is_some_and(|purpose| purpose != "sig") {
        return None;
    }
    let id = key["kid"].as_str().map(str::to_owned);
    let jwk: Jwk = api::json::from_value(key.clone()).ok()?;
    Some(Key { id, key: DecodingKey::from_jwk(&jwk).ok()? })
}

fn check(keys: &[Key], token: &str, header: &jsonwebtoken::Header) -> Option<Claims> {
    let mut named = keys.iter().filter(|key| header.kid.is_none() || key.id == header.kid);
    named.find_map(|key| key_pair::jwt::verify(token, &key.key, header.alg).ok())
}
