//! The JWKS of an issuer.
//!
//! The public keys of an issuer, found as OpenID Connect Discovery says.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use http::{Request, header};
use http_body_util::{BodyExt, Limited};
use http_client::{Client, full, tls::Trust};
use jsonwebtoken::{Algorithm, DecodingKey, jwk::Jwk};
use serde_json::Value;
use tokio::{sync::Mutex, time::Instant};

use super::{Claims, config::Issuer};
use crate::limits;

/// How tokens may be signed. Symmetric signatures are not among them: whoever can check those can also make them.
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

/// A key with the id that tokens name it by.
struct Key {
    id: Option<String>,
    key: DecodingKey,
}

/// An issuer's keys.
pub struct Keys {
    issuer: String,
    discovery: String,
    http: Client,
    known: ArcSwapOption<Vec<Key>>,
    /// When they were last asked for. Held while somebody does, so that many requests ask once.
    asked: Mutex<Option<Instant>>,
}

impl Keys {
    /// Nothing is asked for yet.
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
            asked: Mutex::default(),
        })
    }

    /// Where the issuer is, and how it is reached.
    pub fn provider(&self) -> super::Provider {
        super::Provider {
            issuer: self.issuer.clone(),
            discovery: self.discovery.clone(),
            http: self.http.clone(),
        }
    }

    /// Checks the signature, and answers what the token says.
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
        // Keys are replaced now and then, and new ones are known by the first token that was signed with them.
        let keys = self.ask(known.as_ref()).await.map_err(|why| failed(&why))?;
        check(&keys, token, &header).ok_or_else(|| failed(&"failed to verify id token signature"))
    }

    /// Asks for the keys, unless somebody did since `known`, or a moment ago.
    async fn ask(&self, known: Option<&Arc<Vec<Key>>>) -> Result<Arc<Vec<Key>>, String> {
        let mut asked = self.asked.lock().await;
        let now = self.known.load_full();
        let is_new = match (&now, known) {
            (Some(now), Some(known)) => !Arc::ptr_eq(now, known),
            (now, _) => now.is_some(),
        };
        let is_recent = asked.is_some_and(|at| at.elapsed() < limits::ISSUER_KEYS_PAUSE);
        if is_new || is_recent {
            return now.ok_or_else(|| "the keys of the issuer are not known".into());
        }
        *asked = Some(Instant::now());
        let fetched = tokio::time::timeout(limits::ISSUER_TIMEOUT, self.fetch()).await;
        let keys = fetched.unwrap_or_else(|_| Err("no answer in time".into())).inspect_err(
            |why| tracing::warn!(issuer = self.issuer, %why, "the keys (JWKS) of a JWT issuer cannot be read"),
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
        let place = about["jwks_uri"].as_str().ok_or("provider did not return JWKS URL")?;
        let set = self.get(place).await?;
        let all = set["keys"].as_array().ok_or("it has no keys")?;
        // A set may also have keys for other purposes, of kinds that we do not know.
        Ok(all.iter().filter_map(read).collect())
    }

    async fn get(&self, url: &str) -> Result<Value, String> {
        let failed = |why: &dyn std::fmt::Display| format!("{url}: {why}");
        let request = Request::get(url).header(header::ACCEPT, "application/json").body(full(Bytes::new()));
        let answer = self.http.request(request.map_err(|why| failed(&why))?).await;
        let answer = answer.map_err(|why| match std::error::Error::source(&why) {
            Some(source) => failed(source),
            None => failed(&why),
        })?;
        if !answer.status().is_success() {
            return Err(failed(&answer.status()));
        }
        let body = Limited::new(answer.into_body(), limits::ISSUER_ANSWER_BYTES_MAX).collect().await;
        serde_json::from_slice(&body.map_err(|why| failed(&why))?.to_bytes()).map_err(|why| failed(&why))
    }
}

fn read(key: &Value) -> Option<Key> {
    if key["use"].as_str().is_some_and(|purpose| purpose != "sig") {
        return None;
    }
    let id = key["kid"].as_str().map(str::to_owned);
    let jwk: Jwk = serde_json::from_value(key.clone()).ok()?;
    Some(Key { id, key: DecodingKey::from_jwk(&jwk).ok()? })
}

fn check(keys: &[Key], token: &str, header: &jsonwebtoken::Header) -> Option<Claims> {
    let mut named = keys.iter().filter(|key| header.kid.is_none() || key.id == header.kid);
    named.find_map(|key| key_pair::jwt::verify(token, &key.key, header.alg).ok())
}
