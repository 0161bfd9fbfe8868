//! Webhook token authentication. Sends a TokenReview to the webhook and caches both positive and negative
//! results.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use registry::Caller;
use serde::Deserialize;
use serde_json::json;

use super::{Identity, delegated::Options, token::TokenError};
use crate::{
    limits,
    webhook::{cache::Cache, kubeconfig::Endpoint},
};

/// A token webhook client with a result cache.
pub(super) struct TokenWebhook {
    endpoint: Arc<Endpoint>,
    api_version: String,
    ttl: Duration,
    responses: Cache<ReviewStatus, String>,
}

/// The `status` of a TokenReview. Go may encode empty lists as `null`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct ReviewStatus {
    authenticated: bool,
    user: Option<User>,
    audiences: Option<Vec<String>>,
    error: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct User {
    username: String,
    uid: Option<String>,
    groups: Option<Vec<String>>,
    extra: Option<BTreeMap<String, Vec<String>>>,
}

impl TokenWebhook {
    /// Creates the client, or returns `None` if no webhook is configured.
    pub(super) fn open(options: &Options) -> Result<Option<Self>, String> {
        let Some(path) = &options.token_webhook_config_file else { return Ok(None) };
        let version = &options.token_webhook_version;
        if !matches!(version.as_str(), "v1" | "v1beta1") {
            return Err(format!("the token webhook version must be v1 or v1beta1, got {version:?}"));
        }
        Ok(Some(Self {
            endpoint: Endpoint::read(path)
                .map(Arc::new)
                .map_err(|why| format!("token webhook {}: {why}", path.display()))?,
            api_version: format!("authentication.k8s.io/{version}"),
            ttl: Duration::from_secs(options.token_webhook_cache_ttl_s).min(limits::REVIEW_TTL_MAX),
            responses: Cache::new(limits::REVIEW_CACHE_ENTRIES_MAX),
        }))
    }

    /// Returns the token's user and the requested audiences it is valid for. If none are requested, uses
    /// `own`, the API server's audiences.
    pub(super) async fn review(
        &self,
        token: &str,
        requested: &[String],
        own: &[String],
    ) -> Result<(Identity, Vec<String>), TokenError> {
        let wanted = if requested.is_empty() { own } else { requested };
        let review = json!({"apiVersion": self.api_version, "kind": "TokenReview", "spec": {"token": token, "audiences": wanted}});
        let review = Bytes::from(review.to_string());
        let (endpoint, body, ttl) = (Arc::clone(&self.endpoint), review.clone(), self.ttl);
        let fetch = async move {
            let response = endpoint.review(body).await;
            response.map(|response: ReviewStatus| {
                // An error may be temporary, such as an outage of the webhook's directory.
                let has_failed =
                    !response.authenticated && response.error.as_ref().is_some_and(|why| !why.is_empty());
                (response, if has_failed { Duration::ZERO } else { ttl })
            })
        };
        let response = self.responses.get(&review, Instant::now(), fetch).await.map_err(|why| {
            tracing::warn!(host = self.endpoint.host(), why, "the token webhook request failed");
            TokenError::Invalid("the token webhook request failed".into())
        })?;
        response.identity(wanted, own)
    }
}

impl ReviewStatus {
    /// Converts a TokenReview's status to an identity. If the status lists no audiences, the token is valid
    /// for the API server's audiences.
    fn identity(self, wanted: &[String], own: &[String]) -> Result<(Identity, Vec<String>), TokenError> {
        let Some(user) = self.user.filter(|user| self.authenticated && !user.username.is_empty()) else {
            return Err(self
                .error
                .filter(|why| !why.is_empty())
                .map_or(TokenError::Malformed, TokenError::Invalid));
        };
        let reported = self.audiences.filter(|reported| !reported.is_empty()).unwrap_or_else(|| own.to_vec());
        let both: Vec<String> =
            wanted.iter().filter(|audience| reported.contains(audience)).cloned().collect();
        if both.is_empty() && !wanted.is_empty() {
            return Err(TokenError::Audience(reported, wanted.to_vec()));
        }
        let caller = Caller {
            user: user.username,
            uid: user.uid.unwrap_or_default(),
            groups: user.groups.unwrap_or_default(),
            extra: user.extra.unwrap_or_default(),
            ..Caller::default()
        };
        if let Some(name) =
            caller.groups.iter().chain([&caller.user]).find(|name| api::identity::is_internal(name))
        {
            return Err(TokenError::Invalid(format!("the name {name:?} is reserved for the cluster")));
        }
        Ok((Identity { caller }.authenticated(), both))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_review_must_be_authenticated_with_a_user_and_matching_audience() {
        let ann = json!({"username": "ann", "groups": null});
        for (status, wanted, is_taken) in [
            (json!({"authenticated": true, "user": ann}), "api", true),
            (json!({"authenticated": true, "user": ann}), "vault", false),
            (json!({"authenticated": true, "user": ann, "audiences": ["vault"]}), "vault", true),
            (json!({"authenticated": true, "user": ann, "audiences": ["vault"]}), "api", false),
            (json!({"authenticated": true, "user": {}}), "api", false),
            (json!({"authenticated": true, "user": {"username": "system:kontiki:plugin:a"}}), "api", false),
            (json!({"user": ann}), "api", false),
        ] {
            let taken =
                ReviewStatus::deserialize(&status).unwrap().identity(&[wanted.into()], &["api".into()]);
            assert_eq!(taken.is_ok(), is_taken, "{status} {wanted}");
        }
    }
}
