//! Requests pod-bound service account tokens through TokenRequest and renews them before they expire.

use std::{collections::BTreeMap, time::Duration};

use api::objects::Target;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use super::payload::TokenSpec;
use crate::{limits, spec, sys::clock::after};

/// An error obtaining a service account token for a pod.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("a pod may have at most {} different tokens", limits::POD_TOKENS_MAX)]
    TooMany,
    #[error("failed to fetch token")]
    Fetch(#[source] Box<Error>),
    #[error("the response has no {0}")]
    Missing(&'static str),
    #[error(transparent)]
    Api(#[from] Box<api::Status>),
    #[error(transparent)]
    Decode(#[from] serde_json::Error),
}

/// One pod's tokens. Held in memory and requested again after an agent restart.
#[derive(Clone, Debug, Default)]
pub struct Tokens {
    cached: BTreeMap<TokenSpec, CachedToken>,
}

#[derive(Clone, Debug)]
struct CachedToken {
    text: String,
    expires: Timestamp,
    renew_at: Timestamp,
}

impl Tokens {
    /// Requests the tokens that are missing or due for renewal. A failed renewal keeps the current token,
    /// and is an error only once that token has expired.
    pub async fn refresh(
        &mut self,
        client: &client::Client,
        pod: &Pod,
        token_specs: &[TokenSpec],
        now: Timestamp,
    ) -> Result<(), Error> {
        for token_spec in token_specs {
            if self.cached.get(token_spec).is_some_and(|cached| cached.renew_at > now) {
                continue;
            }
            if self.cached.len() >= limits::POD_TOKENS_MAX && !self.cached.contains_key(token_spec) {
                return Err(Error::TooMany);
            }
            match request(client, pod, token_spec).await {
                Ok((text, expires)) => {
                    self.cached.insert(
                        token_spec.clone(),
                        CachedToken { text, expires, renew_at: renew_at(now, expires) },
                    );
                }
                Err(why) => match self.cached.get_mut(token_spec).filter(|cached| cached.expires > now) {
                    Some(cached) => cached.renew_at = after(now, limits::TOKEN_REFRESH_MIN),
                    None => return Err(Error::Fetch(Box::new(why))),
                },
            }
        }
        Ok(())
    }

    /// Returns the tokens, keyed by their request parameters.
    pub fn texts(&self) -> BTreeMap<TokenSpec, String> {
        self.cached.iter().map(|(token_spec, cached)| (token_spec.clone(), cached.text.clone())).collect()
    }

    /// Returns a token and its expiration time.
    pub fn get(&self, token_spec: &TokenSpec) -> Option<(&str, Timestamp)> {
        self.cached.get(token_spec).map(|cached| (cached.text.as_str(), cached.expires))
    }

    /// Returns the earliest renewal time.
    pub fn due(&self) -> Option<Timestamp> {
        self.cached.values().map(|cached| cached.renew_at).min()
    }
}

/// Returns the renewal time: after 80% of the token's lifetime, or after one day at most.
fn renew_at(now: Timestamp, expires: Timestamp) -> Timestamp {
    let life = Duration::try_from(expires.duration_since(now)).unwrap_or_default();
    let share = life * u32::try_from(limits::TOKEN_REFRESH_PERCENT).unwrap_or(80) / 100;
    after(now, share.clamp(limits::TOKEN_REFRESH_MIN, limits::TOKEN_AGE_MAX))
}

/// Requests a token and returns it with its expiration time.
async fn request(
    client: &client::Client,
    pod: &Pod,
    token_spec: &TokenSpec,
) -> Result<(String, Timestamp), Error> {
    let account =
        spec::of(pod).service_account_name.as_deref().filter(|n| !n.is_empty()).unwrap_or("default");
    let resource = api::GroupVersionResource::new("", "v1", "serviceaccounts");
    let target = Target::new(resource, spec::namespace(pod), account).subresource("token");
    let audiences: Vec<&str> =
        if token_spec.audience.is_empty() { Vec::new() } else { vec![&token_spec.audience] };
    let body = json!({
        "apiVersion": "authentication.k8s.io/v1",
        "kind": "TokenRequest",
        "spec": {
            "audiences": audiences,
            "expirationSeconds": token_spec.expiration_s,
            "boundObjectRef": {
                "apiVersion": "v1", "kind": "Pod", "name": spec::name(pod), "uid": spec::uid(pod),
            },
        },
    });
    let sent = client.objects().create(&target, body.to_string().into(), client.write_options()).await;
    let response: Value = api::json::from_slice(&sent.map_err(Box::new)?)?;
    let token = response.pointer("/status/token").and_then(Value::as_str).ok_or(Error::Missing("token"))?;
    let expires = response.pointer("/status/expirationTimestamp").and_then(Value::as_str).unwrap_or("");
    let expires = expires.parse().map_err(|_| Error::Missing("expiration"))?;
    Ok((token.to_owned(), expires))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_renewed_before_they_expire_and_at_least_daily() {
        let now = Timestamp::UNIX_EPOCH;
        let hours = |h: u64| after(now, Duration::from_secs(h * 3600));
        assert_eq!(renew_at(now, hours(10)), hours(8));
        assert_eq!(renew_at(now, hours(1_000)), hours(24));
        assert!(renew_at(now, now) > now);
    }

    #[tokio::test]
    async fn a_failed_renewal_is_an_error_once_the_token_has_expired() {
        let client = client::Client::new(std::sync::Arc::new(client::fake::Objects::new()));
        let at = |seconds| Timestamp::from_second(seconds).unwrap();
        let pod = json!({"metadata": {"name": "p", "namespace": "ns"}, "spec": {"containers": []}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let wanted = [TokenSpec { audience: String::new(), expiration_s: 600 }];
        let cached = CachedToken { text: "old".into(), expires: at(600), renew_at: at(480) };
        let mut tokens = Tokens { cached: [(wanted[0].clone(), cached)].into() };
        for (now, is_ok) in [(500, true), (700, false)] {
            assert_eq!(tokens.refresh(&client, &pod, &wanted, at(now)).await.is_ok(), is_ok, "{now}");
            assert_eq!(tokens.texts()[&wanted[0]], "old");
        }
    }
}
