//! JWT authentication for OpenID Connect providers and other external issuers.
//!
//! ```text
//!   file --config--> issuers      token --issuer's keys (keys)--> claims --mapping--> identity
//! ```
//!
//! The configuration file is upstream's `AuthenticationConfiguration`. This module handles a token if its
//! `iss` claim matches a configured issuer. Keys are fetched on first use, and again when a token is signed
//! with an unknown key.

mod config;
mod error;
mod keys;
mod mapping;

use std::{convert::Infallible, path::Path, sync::Arc, time::Instant};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::{Map, Value};

use self::{
    error::{Error, FetchError},
    keys::Keys,
    mapping::Mapping,
};
use super::{Identity, token::TokenError};
use crate::{
    HttpProxy, limits,
    webhook::{cache::Cache, lru::LruCache},
};

pub use config::ConfigError;

/// The claims of a token.
type Claims = Map<String, Value>;

/// The token verifier for one issuer.
struct Issuer {
    url: String,
    audiences: Vec<String>,
    keys: Keys,
    mapping: Mapping,
    /// The values of distributed claims, by the token that refers to them.
    distributed: Cache<Value, Error>,
    /// The keys of the other issuers that have signed distributed claims, by URL.
    other_keys: LruCache<String, Keys>,
}

/// An error reloading the configuration.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReloadError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Keys(#[from] FetchError),
}

/// The issuer settings that an OpenID Connect client needs.
#[derive(Clone)]
pub struct Provider {
    /// The issuer URL, as in the `iss` claim.
    pub issuer: String,
    /// The URL of the discovery document.
    pub discovery: String,
    /// An HTTPS-only client that trusts the issuer's CA.
    pub http: http_client::Client,
}

/// All configured JWT issuers, and the limits on anonymous requests from the same file.
#[derive(Clone, Default)]
pub struct Issuers {
    all: Vec<Arc<Issuer>>,
    anonymous_paths: Option<Arc<[String]>>,
}

impl Issuers {
    /// Loads a configuration file. `own` lists the service account issuers, which the file must not include.
    pub fn open(path: &Path, own: &[String], proxy: &HttpProxy) -> Result<Self, ConfigError> {
        Self::read(&std::fs::read_to_string(path).map_err(ConfigError::File)?, own, proxy)
    }

    /// Like [`Issuers::open`], but takes the contents of the file.
    pub fn read(text: &str, own: &[String], proxy: &HttpProxy) -> Result<Self, ConfigError> {
        let config::Validated { issuers, anonymous_paths } = config::read(text, own)?;
        let issuers = issuers.into_iter().map(|(issuer, mapping)| {
            Ok(Arc::new(Issuer {
                keys: Keys::new(&issuer, proxy)?,
                url: issuer.url,
                audiences: issuer.audiences,
                mapping,
                distributed: Cache::new(limits::REVIEW_CACHE_ENTRIES_MAX),
                other_keys: LruCache::new(limits::CLAIM_ISSUERS_MAX),
            }))
        });
        let all = issuers.collect::<Result<Vec<_>, ConfigError>>()?;
        Ok(Self { all, anonymous_paths: anonymous_paths.map(Arc::from) })
    }

    /// Fetches the keys of all issuers. A reload does so first, so that a wrong URL or CA locks out no user.
    pub(crate) async fn with_keys(self) -> Result<Self, ReloadError> {
        for issuer in &self.all {
            issuer.keys.load().await?;
        }
        Ok(self)
    }

    /// Whether the configuration closes `path` to anonymous requests.
    pub(crate) fn refuses_anonymous(&self, path: &str) -> bool {
        self.anonymous_paths.as_ref().is_some_and(|paths| !paths.iter().any(|open| open == path))
    }

    /// Returns the first issuer that accepts `audience`.
    pub fn provider(&self, audience: &str) -> Option<Provider> {
        let issuer = self.all.iter().find(|issuer| issuer.audiences.iter().any(|own| own == audience))?;
        Some(issuer.keys.provider())
    }

    /// Authenticates a token. Returns `None` if its issuer is not configured.
    pub async fn authenticate(&self, token: &str) -> Option<Result<Identity, TokenError>> {
        if self.all.is_empty() {
            return None;
        }
        let claimed = unverified_claims(token)?;
        let url = issuer_url(&claimed)?;
        let issuer = self.all.iter().find(|issuer| issuer.url == url)?;
        Some(
            issuer
                .authenticate(token, jiff::Timestamp::now())
                .await
                .map_err(|why| TokenError::Invalid(why.to_string())),
        )
    }
}

impl Issuer {
    async fn authenticate(self: &Arc<Self>, token: &str, now: jiff::Timestamp) -> Result<Identity, Error> {
        let mut claims = self.verify(&self.keys, token, now).await?;
        if let Some(name) = self.mapping.groups_claim().filter(|name| !claims.contains_key(*name))
            && let Some(source) = source_of(&claims, name)
            && source["endpoint"].as_str().is_some_and(|endpoint| !endpoint.is_empty())
        {
            let (issuer, claim, source) = (Arc::clone(self), name.to_owned(), source.clone());
            let fetch = async move {
                Ok((issuer.distributed_claim(&source, &claim, now).await?, limits::DISTRIBUTED_CLAIM_TTL))
            };
            let groups = Box::pin(self.distributed.get(token.as_bytes(), Instant::now(), fetch)).await?;
            claims.insert(name.to_owned(), groups);
        }
        Ok(self.mapping.identity(claims)?)
    }

    /// Fetches a claim that the token only refers to (OpenID Connect Core, section 5.6.2). Ignoring it could
    /// hide a group that a validation rule or an authorizer denies.
    async fn distributed_claim(
        &self,
        source: &Value,
        name: &str,
        now: jiff::Timestamp,
    ) -> Result<Value, Error> {
        let field = |name: &str| source[name].as_str().filter(|text| !text.is_empty());
        let endpoint = field("endpoint").unwrap_or_default();
        let token = self.keys.get(endpoint, field("access_token")).await.map_err(Error::Source)?;
        let token = std::str::from_utf8(&token).unwrap_or_default().trim();
        let claimed = unverified_claims(token).unwrap_or_default();
        let url = issuer_url(&claimed).ok_or(Error::SourceFormat)?.to_owned();
        // The signed token names the endpoint, so the endpoint may choose another issuer.
        let Ok(keys) = match url == self.url {
            true => Ok::<_, Infallible>(self.keys.clone()),
            false => self.other_keys.get(&url, || Ok(self.keys.of_other_issuer(&url))),
        };
        self.verify(&keys, token, now).await?.remove(name).ok_or_else(|| Error::NotInSource(name.to_owned()))
    }

    /// Checks a token's signature, standard claims, validity period and audience.
    async fn verify(&self, keys: &Keys, token: &str, now: jiff::Timestamp) -> Result<Claims, Error> {
        let claims = keys.verify(token).await?;
        check_types(&claims)?;
        check_times(&claims, now.as_second())?;
        let meant: Vec<&str> = match claims.get("aud") {
            Some(Value::String(one)) => vec![one],
            Some(Value::Array(all)) => all.iter().filter_map(Value::as_str).collect(),
            _ => Vec::new(),
        };
        if !self.audiences.iter().any(|ours| meant.contains(&ours.as_str())) {
            let found = meant.into_iter().map(str::to_owned).collect();
            return Err(Error::Audience { expected: self.audiences.clone(), found });
        }
        Ok(claims)
    }
}

/// Returns the source of a distributed claim.
fn source_of<'a>(claims: &'a Claims, name: &str) -> Option<&'a Value> {
    let source = claims.get("_claim_names")?[name].as_str().filter(|source| !source.is_empty())?;
    claims.get("_claim_sources")?.get(source)
}

/// Checks the types of the standard claims, and that each distributed claim has a source.
fn check_types(claims: &Claims) -> Result<(), Error> {
    let is_text = |value: &Value| value.is_string() || value.is_null();
    let is_source = |source: &Value| {
        source.is_null()
            || source.is_object() && is_text(&source["endpoint"]) && is_text(&source["access_token"])
    };
    for name in ["sub", "nonce", "at_hash", "aud", "iat", "nbf", "_claim_names", "_claim_sources"] {
        let Some(value) = claims.get(name).filter(|value| !value.is_null()) else { continue };
        let is_valid = match name {
            "aud" => value.as_array().map_or(value.is_string(), |all| all.iter().all(is_text)),
            "iat" | "nbf" => seconds(value).is_some(),
            "_claim_names" => value.is_object(),
            "_claim_sources" => value.as_object().is_some_and(|all| all.values().all(is_source)),
            _ => value.is_string(),
        };
        if !is_valid {
            return Err(Error::ClaimType(name));
        }
    }
    let mut distributed = claims.get("_claim_names").and_then(Value::as_object).into_iter().flatten();
    if distributed.all(|(name, _)| source_of(claims, name).is_some()) { Ok(()) } else { Err(Error::NoSource) }
}

/// Returns the `iss` claim. Google omits the scheme from some of its tokens.
fn issuer_url(claims: &Claims) -> Option<&str> {
    match claims.get("iss")?.as_str()? {
        "accounts.google.com" => Some("https://accounts.google.com"),
        url => Some(url),
    }
}

/// Allowed clock skew in seconds for the `nbf` claim, as in upstream's OIDC library.
const CLOCK_SKEW_S: i64 = 60;

fn check_times(claims: &Claims, now: i64) -> Result<(), Error> {
    let time = |name: &str| seconds(claims.get(name)?);
    if time("exp").is_none_or(|end| end <= now) {
        return Err(Error::Expired);
    }
    if time("nbf").is_some_and(|begin| now + CLOCK_SKEW_S < begin) { Err(Error::NotValidYet) } else { Ok(()) }
}

/// Reads a timestamp, which may have fractional seconds, and may be quoted.
fn seconds(claim: &Value) -> Option<i64> {
    let seconds = claim.as_f64().or_else(|| claim.as_str()?.parse().ok());
    seconds.filter(|seconds| seconds.is_finite()).map(|seconds| seconds as i64)
}

/// Decodes a JWT's claims without verifying its signature. Use the result only to choose which issuer
/// verifies the token.
pub fn unverified_claims(token: &str) -> Option<Claims> {
    let payload = token.split('.').nth(1)?;
    match api::schema::parse_json(&URL_SAFE_NO_PAD.decode(payload).ok()?).ok()?.value {
        Value::Object(claims) => Some(claims),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
