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

/// All configured JWT issuers. Cheap to clone.
#[derive(Clone, Default)]
pub struct Issuers(Arc<[Issuer]>);

impl Issuers {
    /// Loads a configuration file. `own` lists the service account issuers, which the file must not include.
    pub fn open(path: &Path, own: &[String], proxy: &HttpProxy) -> Result<Self, ConfigError> {
        Self::read(&std::fs::read_to_string(path).map_err(ConfigError::File)?, own, proxy)
    }

    /// Like [`Issuers::open`], but takes the contents of the file.
    pub fn read(text: &str, own: &[String], proxy: &HttpProxy) -> Result<Self, ConfigError> {
        let issuers = config::read(text, own)?.into_iter().map(|(issuer, mapping)| {
            let keys = Keys::new(&issuer, proxy).map_err(ConfigError::Authority)?;
            Ok(Issuer { url: issuer.url, audiences: issuer.audiences, keys, mapping })
        });
        issuers.collect::<Result<Vec<_>, _>>().map(|issuers| Self(issuers.into()))
    }

    /// Returns the first issuer that accepts `audience`.
    pub fn provider(&self, audience: &str) -> Option<Provider> {
        let issuer = self.0.iter().find(|issuer| issuer.audiences.iter().any(|own| own == audience))?;
        Some(issuer.keys.provider())
    }

    /// Authenticates a token. Returns `None` if its issuer is not configured.
    pub async fn authenticate(&self, token: &str) -> Option<Result<Identity, TokenError>> {
        if self.0.is_empty() {
            return None;
        }
        let claimed = unverified_claims(token)?;
        let url = claimed.get("iss")?.as_str()?;
        let issuer = self.0.iter().find(|issuer| issuer.url == url)?;
        Some(issuer.authenticate(token, jiff::Timestamp::now()).await.map_err(TokenError::Invalid))
    }
}

impl Issuer {
    async fn authenticate(&self, token: &str, now: jiff::Timestamp) -> Result<Identity, String> {
        let claims = self.keys.verify(token).await?;
        check_times(&claims, now.as_second())?;
        let meant: Vec<&str> = match claims.get("aud") {
            Some(Value::String(one)) => vec![one],
            Some(Value::Array(all)) => all.iter().filter_map(Value::as_str).collect(),
            _ => Vec::new(),
        };
        if !self.audiences.iter().any(|ours| meant.contains(&ours.as_str())) {
            return Err(format!("oidc: expected audience in {:?} got {meant:?}", self.audiences));
        }
        self.mapping.identity(claims)
    }
}

/// Allowed clock skew in seconds for the `nbf` claim, as in upstream's OIDC library.
const CLOCK_SKEW_S: i64 = 5 * 60;

fn check_times(claims: &Claims, now: i64) -> Result<(), String> {
    // Timestamps may have fractional seconds.
    let time = |name: &str| claims.get(name).and_then(Value::as_f64).map(|seconds| seconds as i64);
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
