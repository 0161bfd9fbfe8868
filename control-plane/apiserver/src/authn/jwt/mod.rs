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
mod keys;
mod mapping;

use std::{path::Path, sync::Arc};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::{Map, Value};

use self::{keys::Keys, mapping::Mapping};
use super::{Identity, token::TokenError};
use crate::HttpProxy;

pub use config::ConfigError;

/// The claims of a token.
type Claims = Map<String, Value>;

/// The token verifier for one issuer.
struct Issuer {
    url: String,
    audiences: Vec<String>,
    keys: Keys,
    mapping: Mapping,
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

/// All configured JWT issuers, and the limits on anonymous requests from the same file. Cheap to clone.
#[derive(Clone, Default)]
pub struct Issuers {
    all: Arc<[Issuer]>,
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
            let keys = Keys::new(&issuer, proxy).map_err(ConfigError::Authority)?;
            Ok(Issuer { url: issuer.url, audiences: issuer.audiences, keys, mapping })
        });
        let all = issuers.collect::<Result<Vec<_>, ConfigError>>()?;
        Ok(Self { all: all.into(), anonymous_paths: anonymous_paths.map(Arc::from) })
    }

    /// Fetches the keys of all issuers. A reload does so first, so that a wrong URL or CA locks out no user.
    pub(crate) async fn with_keys(self) -> Result<Self, String> {
        for issuer in self.all.iter() {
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
        Some(issuer.authenticate(token, jiff::Timestamp::now()).await.map_err(TokenError::Invalid))
    }
}

impl Issuer {
    async fn authenticate(&self, token: &str, now: jiff::Timestamp) -> Result<Identity, String> {
        let mut claims = self.verify(&self.keys, token, now).await?;
        if let Some(name) = self.mapping.groups_claim().filter(|name| !claims.contains_key(*name))
            && let Some(groups) = Box::pin(self.distributed_claim(&claims, name, now)).await?
        {
            claims.insert(name.to_owned(), groups);
        }
        self.mapping.identity(claims)
    }

    /// Fetches a claim that the token only refers to (OpenID Connect Core, section 5.6.2). Ignoring it could
    /// hide a group that a validation rule or an authorizer denies.
    async fn distributed_claim(
        &self,
        claims: &Claims,
        name: &str,
        now: jiff::Timestamp,
    ) -> Result<Option<Value>, String> {
        let Some(source) = claims.get("_claim_names").and_then(|names| names[name].as_str()) else {
            return Ok(None);
        };
        let source = claims.get("_claim_sources").and_then(|sources| sources.get(source));
        let source = source.ok_or("oidc: a distributed claim has no source")?;
        let field = |name: &str| source[name].as_str().filter(|text| !text.is_empty());
        let Some(endpoint) = field("endpoint") else { return Ok(None) };
        let token = self.keys.get(endpoint, field("access_token")).await?;
        let token = std::str::from_utf8(&token).unwrap_or_default().trim();
        let claimed = unverified_claims(token).unwrap_or_default();
        let url = issuer_url(&claimed).ok_or("oidc: a distributed claim is not a JWT with an issuer")?;
        // The signed token names the endpoint, so the endpoint may choose another issuer.
        let other = (url != self.url).then(|| self.keys.of_other_issuer(url));
        let mut found = self.verify(other.as_ref().unwrap_or(&self.keys), token, now).await?;
        found.remove(name).map(Some).ok_or_else(|| format!("oidc: the distributed claim {name} is missing"))
    }

    /// Checks a token's signature, validity period and audience.
    async fn verify(&self, keys: &Keys, token: &str, now: jiff::Timestamp) -> Result<Claims, String> {
        let claims = keys.verify(token).await?;
        check_times(&claims, now.as_second())?;
        let meant: Vec<&str> = match claims.get("aud") {
            Some(Value::String(one)) => vec![one],
            Some(Value::Array(all)) => all.iter().filter_map(Value::as_str).collect(),
            _ => Vec::new(),
        };
        if !self.audiences.iter().any(|ours| meant.contains(&ours.as_str())) {
            return Err(format!("oidc: expected audience in {:?} got {meant:?}", self.audiences));
        }
        Ok(claims)
    }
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

fn check_times(claims: &Claims, now: i64) -> Result<(), String> {
    // Timestamps may have fractional seconds, and may be quoted.
    let time = |name: &str| {
        let claim = claims.get(name)?;
        claim.as_f64().or_else(|| claim.as_str()?.parse().ok()).map(|seconds| seconds as i64)
    };
    match time("exp") {
        Some(end) if now < end => {}
        _ => return Err("oidc: verify token: oidc: token is expired".into()),
    }
    match time("nbf") {
        Some(begin) if now + CLOCK_SKEW_S < begin => {
            Err("oidc: verify token: oidc: token is not valid yet".into())
        }
        _ => Ok(()),
    }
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
