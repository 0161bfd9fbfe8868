//! Webhook token authentication: the webhook is sent a TokenReview, and its answer is kept for a while, yes or no.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use bytes::Bytes;
use registry::Caller;
use serde::Deserialize;
use serde_json::json;

use super::{Identity, delegated::Options, token::Refusal};
use crate::{
    limits,
    webhook::{cache::Cache, kubeconfig::Endpoint},
};

/// The service.
pub(super) struct TokenWebhook {
    endpoint: Endpoint,
    api_version: String,
    ttl: Duration,
    answers: Cache<Answer>,
}

/// The `status` of a TokenReview. Go writes `null` for lists that are empty.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Answer {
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
    /// None if the options name no service.
    pub(super) fn open(options: &Options) -> Result<Option<Self>, String> {
        let Some(path) = &options.token_webhook_config_file else { return Ok(None) };
        let version = &options.token_webhook_version;
        if !matches!(version.as_str(), "v1" | "v1beta1") {
            return Err(format!(
                "the version of the token webhook is {version:?}, and must be v1 or v1beta1"
            ));
        }
        Ok(Some(Self {
            endpoint: Endpoint::read(path)
                .map_err(|why| format!("token webhook {}: {why}", path.display()))?,
            api_version: format!("authentication.k8s.io/{version}"),
            ttl: Duration::from_secs(options.token_webhook_cache_ttl_s).min(limits::REVIEW_TTL_MAX),
            answers: Cache::new(limits::REVIEWS_KEPT_MAX),
        }))
    }

    /// Whose token it is, and for which of the audiences `asked`; none means the API's `own`.
    pub(super) async fn review(
        &self,
        token: &str,
        asked: &[String],
        own: &[String],
    ) -> Result<(Identity, Vec<String>), Refusal> {
        let wanted = if asked.is_empty() { own } else { asked };
        let review = json!({"apiVersion": self.api_version, "kind": "TokenReview", "spec": {"token": token, "audiences": wanted}});
        let review = Bytes::from(review.to_string());
        let ask = async {
            let answer = self.endpoint.review(review.clone()).await;
            answer.map(|answer| (answer, self.ttl))
        };
        let answer =
            self.answers.get(&review, Instant::now(), limits::TOKEN_WEBHOOK_TIMEOUT, ask).await.map_err(
                |why| {
                    tracing::warn!(host = self.endpoint.host(), why, "the token webhook gave no answer");
                    Refusal::Invalid("the token webhook gave no answer".into())
                },
            )?;
        answer.identity(wanted, own)
    }
}

impl Answer {
    /// A service that names no audiences means those of the API.
    fn identity(self, wanted: &[String], own: &[String]) -> Result<(Identity, Vec<String>), Refusal> {
        let Some(user) = self.user.filter(|user| self.authenticated && !user.username.is_empty()) else {
            return Err(self
                .error
                .filter(|why| !why.is_empty())
                .map_or(Refusal::Malformed, Refusal::Invalid));
        };
        let said = self.audiences.filter(|said| !said.is_empty()).unwrap_or_else(|| own.to_vec());
        let both: Vec<String> = wanted.iter().filter(|audience| said.contains(audience)).cloned().collect();
        if both.is_empty() && !wanted.is_empty() {
            return Err(Refusal::Audience(said, wanted.to_vec()));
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
            return Err(Refusal::Invalid(format!("the name {name:?} is reserved for the cluster")));
        }
        Ok((Identity { caller }.authenticated(), both))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_needs_a_yes_a_user_and_one_of_the_audiences() {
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
            let taken = Answer::deserialize(&status).unwrap().identity(&[wanted.into()], &["api".into()]);
            assert_eq!(taken.is_ok(), is_taken, "{status} {wanted}");
        }
    }
}
