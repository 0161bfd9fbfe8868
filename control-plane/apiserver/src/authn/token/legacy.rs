//! Legacy service account tokens.
//!
//! Legacy tokens are stored in Secrets of type `kubernetes.io/service-account-token`. They do not expire:
//! each is valid while its Secret contains it and its service account exists.
//!
//! The claims and rules are those of k8s.io/kubernetes pkg/serviceaccount/legacy.go.

use api::{GroupVersionResource, identity, meta, objects::Target};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use jiff::Timestamp;
use registry::{Caller, PatchBody, Registry, WriteOptions};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Claims, Kubernetes, Reference};
use crate::{authn::digest, limits};

/// The issuer of legacy tokens, identical in every cluster.
pub(super) const ISSUER: &str = "kubernetes/serviceaccount";
/// The Secret label that records the date on which the token was last used.
const LAST_USED: &str = "kubernetes.io/legacy-token-last-used";
/// The Secret label that marks a token as invalidated.
const INVALID_SINCE: &str = "kubernetes.io/legacy-token-invalid-since";
const DAY_S: i64 = 86_400;

/// The serialized claims of a legacy token.
#[derive(Debug, Serialize, Deserialize)]
pub struct LegacyClaims {
    iss: String,
    sub: String,
    #[serde(rename = "kubernetes.io/serviceaccount/namespace")]
    namespace: String,
    #[serde(rename = "kubernetes.io/serviceaccount/secret.name")]
    secret: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.name")]
    account: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.uid")]
    account_uid: String,
}

impl LegacyClaims {
    pub fn new(about: &Kubernetes, secret: &str) -> Self {
        Self {
            iss: ISSUER.to_owned(),
            sub: identity::service_account_user(&about.namespace, &about.serviceaccount.name),
            namespace: about.namespace.clone(),
            secret: secret.to_owned(),
            account: about.serviceaccount.name.clone(),
            account_uid: about.serviceaccount.uid.clone(),
        }
    }

    /// Converts legacy claims to bound token claims for the API server's audiences. The resulting claims
    /// expire at the end of the day, so that each server revalidates the token and records its use once a
    /// day.
    pub(super) fn bound(self, audiences: &[String], now: Timestamp) -> Claims {
        let day = now.as_second() - now.as_second().rem_euclid(DAY_S);
        let kubernetes = Kubernetes {
            namespace: self.namespace,
            serviceaccount: Reference { name: self.account, uid: self.account_uid },
            secret: Some(Reference { name: self.secret, uid: String::new() }),
            ..Kubernetes::default()
        };
        let (iss, sub, aud) = (self.iss, self.sub, audiences.to_vec());
        Claims { iss, sub, aud, exp: day + DAY_S, iat: day, nbf: day, jti: String::new(), kubernetes }
    }
}

/// Whether the claims belong to a legacy token.
pub fn is_legacy(claims: &Claims) -> bool {
    claims.iss == ISSUER
}

/// Whether the Secret contains this token and has not been invalidated.
pub(super) fn contains_token(secret: &Value, token: &str) -> bool {
    has_token(secret, token) && meta::label(secret, INVALID_SINCE).is_none_or(str::is_empty)
}

fn has_token(secret: &Value, token: &str) -> bool {
    // Compare digests so that timing does not leak the stored token.
    digest(secret["data"]["token"].as_str().unwrap_or_default()) == digest(&STANDARD.encode(token))
}

/// Whether this is a legacy token that only a label on its Secret makes invalid.
pub fn is_invalidated(registry: &Registry, claims: &Claims, token: &str) -> bool {
    let about = &claims.kubernetes;
    let Some(secret) = about.secret.as_ref().filter(|_| is_legacy(claims)) else { return false };
    let stored = super::bound::find(registry, "secrets", &about.namespace, &secret.name);
    let stored = stored.and_then(|stored| stored.tree().ok()).unwrap_or_default();
    has_token(&stored, token) && !contains_token(&stored, token)
}

/// Labels the Secret with today's date, so that administrators can find unused tokens.
pub async fn record_use(registry: &Registry, claims: &Claims) {
    let (about, today) = (&claims.kubernetes, Timestamp::now().strftime("%Y-%m-%d").to_string());
    let Some(secret) = &about.secret else { return };
    let target = Target::new(GroupVersionResource::new("", "v1", "secrets"), &about.namespace, &secret.name);
    let stored = super::bound::find(registry, "secrets", &about.namespace, &secret.name);
    if stored.is_none_or(|stored| stored.labels.iter().any(|(key, day)| key == LAST_USED && *day >= today)) {
        return;
    }
    let server = Caller::server();
    let options = WriteOptions { field_manager: "kontiki".into(), ..WriteOptions::default() };
    let patch = PatchBody::Merge(json!({"metadata": {"labels": {LAST_USED: today}}}));
    let written = registry.patch(&server, &target, patch, &options);
    if !matches!(tokio::time::timeout(limits::TOKEN_USE_RECORD_TIMEOUT, written).await, Ok(Ok(_))) {
        tracing::debug!(
            namespace = about.namespace,
            secret = secret.name,
            "failed to record the use of a legacy token"
        );
    }
}
