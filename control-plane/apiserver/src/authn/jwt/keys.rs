//! The JWKS of an issuer.
//!
//! The public keys are located through OpenID Connect Discovery.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use http::{Request, Uri, header};
use http_client::{Client, full, tls::Trust};
use jsonwebtoken::{Algorithm, DecodingKey, jwk::Jwk};
use serde_json::Value;
use tokio::{sync::Mutex, time::Instant};

use super::{
    Claims, ConfigError,
    config::Issuer,
    error::{Error, Fault, FetchError},
};
use crate::{limits, webhook::USER_AGENT};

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

/// The accepted algorithm that `jsonwebtoken` cannot name.
const ES512: &str = "ES512";

/// A verification key and its key ID (`kid`).
struct Key {
    id: Option<String>,
    public: PublicKey,
}

enum PublicKey {
    /// An uncompressed point on the curve of [`ES512`].
    P521(Vec<u8>),
    Other(DecodingKey),
}

/// The fields of a token's header that select the key.
#[derive(serde::Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
}

/// The cached public keys of an issuer. Clones share the cache.
#[derive(Clone)]
pub struct Keys {
    issuer: String,
    discovery: String,
    http: Client,
    known: Arc<ArcSwapOption<Vec<Key>>>,
    /// The last `jwks_uri`, for when the discovery document is unavailable.
    location: Arc<ArcSwapOption<String>>,
    /// The time of the last fetch. Locked during a fetch, so that concurrent requests share it.
    last_fetch: Arc<Mutex<Option<Instant>>>,
}

impl Keys {
    /// Creates an empty cache. Keys are fetched on first use.
    pub(crate) fn new(issuer: &Issuer, proxy: &crate::HttpProxy) -> Result<Self, ConfigError> {
        let trust = match issuer.certificate_authority.as_str() {
            "" => Trust::system(),
            pem => Trust::bundle(pem.as_bytes()).map_err(|why| ConfigError::Authority(why.to_string()))?,
        };
        Ok(Self {
            issuer: issuer.url.clone(),
            discovery: issuer.discovery_url.clone().unwrap_or_else(|| discovery_url(&issuer.url)),
            http: proxy.configure(Client::builder(Arc::new(trust.anonymous()))).https_only().build(),
            known: Arc::default(),
            location: Arc::default(),
            last_fetch: Arc::default(),
        })
    }

    /// Creates an empty cache for another issuer, which is reached with the same CAs and proxy.
    pub(super) fn of_other_issuer(&self, url: &str) -> Self {
        Self {
            issuer: url.to_owned(),
            discovery: discovery_url(url),
            http: self.http.clone(),
            known: Arc::default(),
            location: Arc::default(),
            last_fetch: Arc::default(),
        }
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
    pub(crate) async fn verify(&self, token: &str) -> Result<Claims, Error> {
        let header = URL_SAFE_NO_PAD.decode(token.split('.').next().unwrap_or_default());
        let header = header.map_err(|why| Error::Header(Arc::new(why)))?;
        let header: Header = api::json::from_slice(&header).map_err(|why| Error::Header(Arc::new(why)))?;
        if header.alg != ES512 && !header.alg.parse::<Algorithm>().is_ok_and(|alg| ALGORITHMS.contains(&alg))
        {
            return Err(Error::Algorithm(header.alg));
        }
        let known = self.known.load_full();
        if let Some(claims) = known.as_deref().and_then(|keys| check(keys, token, &header)) {
            return Ok(claims);
        }
        // The issuer may have rotated its keys, so refresh them and retry.
        let keys = self.refresh(known.as_ref()).await?;
        check(&keys, token, &header).ok_or(Error::Signature)
    }

    /// Fetches and caches the keys.
    pub(super) async fn load(&self) -> Result<(), FetchError> {
        let location = self.locate().await.or_else(|why| self.location.load_full().ok_or(why))?;
        self.location.store(Some(Arc::clone(&location)));
        let set = self.get_json(&location).await?;
        let all = set["keys"].as_array().ok_or_else(|| Fault::NoKeys.at(&location))?;
        // Skip keys with other uses or unsupported types.
        self.known.store(Some(Arc::new(all.iter().filter_map(read).collect())));
        Ok(())
    }

    /// Fetches the keys, unless they have changed since `known` or the last fetch was too recent.
    async fn refresh(&self, known: Option<&Arc<Vec<Key>>>) -> Result<Arc<Vec<Key>>, Error> {
        let mut last_fetch = Arc::clone(&self.last_fetch).lock_owned().await;
        let now = self.known.load_full();
        let is_new = match (&now, known) {
            (Some(now), Some(known)) => !Arc::ptr_eq(now, known),
            (now, _) => now.is_some(),
        };
        let is_recent = last_fetch.is_some_and(|at| at.elapsed() < limits::ISSUER_KEYS_PAUSE);
        if !is_new && !is_recent {
            *last_fetch = Some(Instant::now());
            // The fetch outlives a canceled request, which could otherwise use up every attempt.
            let keys = self.clone();
            let loading = tasks::run_to_completion("issuer keys", async move {
                let outcome = keys.load().await;
                if let Err(why) = &outcome {
                    tracing::warn!(issuer = keys.issuer, %why, "failed to fetch the JWKS of a JWT issuer");
                }
                drop(last_fetch);
                outcome
            });
            loading.await.map_err(|_| Error::NoKeys)?.map_err(Error::Keys)?;
        }
        self.known.load_full().ok_or(Error::NoKeys)
    }

    /// Reads the URL of the keys from the discovery document.
    async fn locate(&self) -> Result<Arc<String>, FetchError> {
        let about = self.get_json(&self.discovery).await?;
        if about["issuer"] != self.issuer.as_str() {
            let (expected, found) = (self.issuer.clone(), about["issuer"].to_string());
            return Err(Fault::Issuer { expected, found }.at(&self.discovery));
        }
        let location = about["jwks_uri"].as_str().ok_or_else(|| Fault::NoKeysUrl.at(&self.discovery))?;
        Ok(Arc::new(location.to_owned()))
    }

    async fn get_json(&self, url: &str) -> Result<Value, FetchError> {
        api::json::from_slice(&self.get(url, None).await?).map_err(|why| Fault::Json(Arc::new(why)).at(url))
    }

    /// Fetches a URL, following redirects. The bearer token is sent only to the URL's own host.
    pub(super) async fn get(&self, url: &str, token: Option<&str>) -> Result<Bytes, FetchError> {
        let fetched = tokio::time::timeout(limits::ISSUER_TIMEOUT, self.follow_redirects(url, token)).await;
        fetched.unwrap_or(Err(Fault::Timeout)).map_err(|fault| fault.at(url))
    }

    async fn follow_redirects(&self, url: &str, token: Option<&str>) -> Result<Bytes, Fault> {
        let first = url.parse::<Uri>().map_err(Fault::request)?;
        let mut uri = first.clone();
        for _ in 0..limits::ISSUER_REQUESTS_MAX {
            let mut request = Request::get(&uri)
                .header(header::ACCEPT, "application/json, */*")
                .header(header::USER_AGENT, USER_AGENT);
            if let Some(token) = token.filter(|_| uri.authority() == first.authority()) {
                request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
            }
            let request = request.body(full(Bytes::new())).map_err(Fault::request)?;
            let response = self.http.request(request).await.map_err(Fault::request)?;
            let code = response.status();
            if code.is_success() {
                let body = http_client::read(response.into_body(), limits::ISSUER_RESPONSE_BYTES_MAX).await;
                return body.map_err(|why| Fault::Request(why.into()));
            }
            let location = response.headers().get(header::LOCATION).filter(|_| code.is_redirection());
            let next = location.and_then(|location| resolve(&uri, location.to_str().ok()?));
            uri = next.ok_or(Fault::Status(code))?;
        }
        Err(Fault::Redirects)
    }
}

fn discovery_url(issuer: &str) -> String {
    format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'))
}

/// Resolves the `Location` of a redirect from the HTTPS URL `base`.
fn resolve(base: &Uri, location: &str) -> Option<Uri> {
    let url = match location {
        _ if location.starts_with("https://") || location.starts_with("http://") => location.to_owned(),
        _ if location.starts_with("//") => format!("https:{location}"),
        _ if location.starts_with('/') => format!("https://{}{location}", base.authority()?),
        _ => format!("https://{}{}/{location}", base.authority()?, base.path().rsplit_once('/')?.0),
    };
    url.parse().ok()
}

fn read(key: &Value) -> Option<Key> {
    if key["use"].as_str().is_some_and(|purpose| purpose != "sig") {
        return None;
    }
    let id = key["kid"].as_str().map(str::to_owned);
    if key["crv"] == "P-521" {
        let coordinate = |name: &str| URL_SAFE_NO_PAD.decode(key[name].as_str()?).ok();
        return Some(Key {
            id,
            public: PublicKey::P521([vec![4], coordinate("x")?, coordinate("y")?].concat()),
        });
    }
    let jwk: Jwk = api::json::from_value(key.clone()).ok()?;
    Some(Key { id, public: PublicKey::Other(DecodingKey::from_jwk(&jwk).ok()?) })
}

fn check(keys: &[Key], token: &str, header: &Header) -> Option<Claims> {
    let is_unnamed = header.kid.as_deref().is_none_or(str::is_empty);
    let mut named = keys.iter().filter(|key| is_unnamed || key.id == header.kid);
    named.find_map(|key| match &key.public {
        PublicKey::P521(point)
            if header.alg == ES512 && key_pair::jwt::is_signed_with_es512(token, point) =>
        {
            super::unverified_claims(token)
        }
        PublicKey::P521(_) => None,
        PublicKey::Other(key) => key_pair::jwt::verify(token, key, header.alg.parse().ok()?).ok(),
    })
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::{
        rand::SystemRandom,
        signature::{ECDSA_P521_SHA512_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _},
    };
    use serde_json::json;

    use super::*;

    #[test]
    fn an_es512_signature_is_verified() {
        let encode = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
        let pair = EcdsaKeyPair::generate(&ECDSA_P521_SHA512_FIXED_SIGNING).unwrap();
        let (x, y) = pair.public_key().as_ref()[1..].split_at(66);
        let keys = [read(&json!({"kty": "EC", "crv": "P-521", "x": encode(x), "y": encode(y)})).unwrap()];
        let message = format!("{}.{}", encode(br#"{"alg":"ES512"}"#), encode(br#"{"sub":"ann"}"#));
        let signed = encode(pair.sign(&SystemRandom::new(), message.as_bytes()).unwrap().as_ref());
        let header = Header { alg: ES512.into(), kid: Some(String::new()) };
        assert_eq!(check(&keys, &format!("{message}.{signed}"), &header).unwrap()["sub"], "ann");
        assert!(check(&keys, &format!("A{message}.{signed}"), &header).is_none());
    }
}
