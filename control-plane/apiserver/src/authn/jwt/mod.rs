//! JWT authentication: people who sign in by OpenID Connect, or anything else with JWTs.
//!
//! ```text
//!   file --config--> issuers      token --issuer's keys (keys)--> claims --mapping--> identity
//! ```
//!
//! The file is upstream's `AuthenticationConfiguration`. A token is looked at when its `iss` is one of the issuers; their keys are fetched
//! when somebody first needs them, and again when a token names a key that is not known.

mod config;
mod keys;
mod mapping;

use std::{path::Path, sync::Arc};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::{Map, Value};

use self::{keys::Keys, mapping::Mapping};
use super::{Identity, token::Refusal};
use crate::HttpProxy;

pub use config::Fault;

/// What a token says.
type Claims = Map<String, Value>;

/// One issuer, ready to check tokens.
struct Issuer {
    url: String,
    audiences: Vec<String>,
    keys: Keys,
    mapping: Mapping,
}

/// An issuer as the clients of OpenID Connect need it.
#[derive(Clone)]
pub struct Provider {
    /// Its name, as its tokens have it.
    pub issuer: String,
    /// The URL of its discovery document.
    pub discovery: String,
    /// A client that trusts its CA, and speaks only HTTPS.
    pub http: http_client::Client,
}

/// All issuers of a file. Cheap to clone.
#[derive(Clone, Default)]
pub struct Issuers(Arc<[Issuer]>);

impl Issuers {
    /// Reads a file. `own` lists the issuers of service account tokens, which the file must not name.
    pub fn open(path: &Path, own: &[String], proxy: &HttpProxy) -> Result<Self, Fault> {
        Self::read(&std::fs::read_to_string(path).map_err(Fault::File)?, own, proxy)
    }

    /// As [`Issuers::open`], with the text of the file.
    pub fn read(text: &str, own: &[String], proxy: &HttpProxy) -> Result<Self, Fault> {
        let issuers = config::read(text, own)?.into_iter().map(|(issuer, mapping)| {
            let keys = Keys::new(&issuer, proxy).map_err(Fault::Authority)?;
            Ok(Issuer { url: issuer.url, audiences: issuer.audiences, keys, mapping })
        });
        issuers.collect::<Result<Vec<_>, _>>().map(|issuers| Self(issuers.into()))
    }

    /// The first whose tokens may be meant for this audience.
    pub fn provider(&self, audience: &str) -> Option<Provider> {
        let issuer = self.0.iter().find(|issuer| issuer.audiences.iter().any(|own| own == audience))?;
        Some(issuer.keys.provider())
    }

    /// Whose token it is; none when its issuer is not one of these.
    pub async fn authenticate(&self, token: &str) -> Option<Result<Identity, Refusal>> {
        if self.0.is_empty() {
            return None;
        }
        let claimed = unverified(token)?;
        let url = claimed.get("iss")?.as_str()?;
        let issuer = self.0.iter().find(|issuer| issuer.url == url)?;
        Some(issuer.authenticate(token, jiff::Timestamp::now()).await.map_err(Refusal::Invalid))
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

/// Seconds that the clocks of issuers may be ahead of ours, as upstream's library has it.
const CLOCK_SKEW_S: i64 = 5 * 60;

fn check_times(claims: &Claims, now: i64) -> Result<(), String> {
    // A time may have a fraction.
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

/// What a token says before anybody checked it: only good for finding out who has to.
pub fn unverified(token: &str) -> Option<Claims> {
    let payload = token.split('.').nth(1)?;
    match api::schema::parse_json(&URL_SAFE_NO_PAD.decode(payload).ok()?).ok()?.value {
        Value::Object(claims) => Some(claims),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
