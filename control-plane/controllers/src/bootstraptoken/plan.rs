//! Computes the signatures to add to or remove from `cluster-info`, and finds expired tokens.

use std::{collections::BTreeMap, sync::Arc};

use api::bootstrap_token::{SECRET_PREFIX, expiration, is_id};
use aws_lc_rs::hmac;
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use client::refs;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use serde_json::json;

/// The prefix of a signature's ConfigMap key. The token ID follows it.
const SIGNATURE_PREFIX: &str = "jws-kubeconfig-";

/// The signatures to update and the tokens to delete.
#[derive(Default)]
pub(super) struct Plan<'a> {
    /// The ConfigMap keys to change. `None` removes the key.
    pub(super) signatures: BTreeMap<String, Option<String>>,
    pub(super) expired: Vec<&'a Secret>,
    pub(super) next_expiration: Option<Timestamp>,
}

impl<'a> Plan<'a> {
    /// Builds the plan for `tokens`. `published` is the current data of the `cluster-info` ConfigMap.
    pub(super) fn new(
        tokens: &'a [Arc<Secret>],
        published: Option<&BTreeMap<String, String>>,
        now: Timestamp,
    ) -> Self {
        let mut plan = Self::default();
        let content = published.and_then(|data| data.get("kubeconfig"));
        let signed =
            content.and(published).into_iter().flatten().filter(|(key, _)| key.starts_with(SIGNATURE_PREFIX));
        plan.signatures.extend(signed.map(|(key, _)| (key.clone(), None)));
        for token in tokens.iter().map(Arc::as_ref) {
            // A token with an unparsable expiration counts as expired.
            let end = field(token, "expiration").map(|text| expiration(text).unwrap_or(Timestamp::MIN));
            if end.is_some_and(|end| end < now) {
                if !refs::is_terminating(token)
                    && !token
                        .metadata
                        .labels
                        .iter()
                        .any(|labels| labels.contains_key(api::bootstrap_token::RETAINED))
                {
                    plan.expired.push(token);
                }
                continue;
            }
            plan.next_expiration = plan.next_expiration.into_iter().chain(end).min();
            if let Some(((id, secret), content)) = signing_key(token).zip(content) {
                plan.signatures
                    .insert(format!("{SIGNATURE_PREFIX}{id}"), Some(signature(content, id, secret)));
            }
        }
        plan.signatures.retain(|key, wanted| published.and_then(|data| data.get(key)) != wanted.as_ref());
        plan
    }
}

fn field<'a>(token: &'a Secret, key: &str) -> Option<&'a str> {
    str::from_utf8(&token.data.as_ref()?.get(key)?.0).ok().filter(|text| !text.is_empty())
}

/// Returns the token's ID and secret if it is enabled for signing.
fn signing_key(token: &Secret) -> Option<(&str, &str)> {
    let id = refs::name(token).strip_prefix(SECRET_PREFIX)?;
    let signs =
        is_id(id) && field(token, "token-id")? == id && field(token, "usage-bootstrap-signing")? == "true";
    signs.then_some(id).zip(field(token, "token-secret"))
}

/// Computes a detached JSON Web Signature (RFC 7515, appendix F). Clients compare the encoded text, so the
/// header must have no spaces and keep this field order.
fn signature(content: &str, id: &str, secret: &str) -> String {
    let header = URL_SAFE_NO_PAD.encode(json!({"alg": "HS256", "kid": id}).to_string());
    let signed = format!("{header}.{}", URL_SAFE_NO_PAD.encode(content));
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), signed.as_bytes());
    format!("{header}..{}", URL_SAFE_NO_PAD.encode(tag))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;

    use super::*;

    const NOW: &str = "2026-01-01T00:00:00Z";
    const KEY: &str = "jws-kubeconfig-abcdef";
    /// The signature of the content `here`, computed with Python's hmac.
    const SIGNATURE: &str =
        "eyJhbGciOiJIUzI1NiIsImtpZCI6ImFiY2RlZiJ9..MJWjsSO6Z8upPYVe0Z2Yd_gDAfgKt5hMYhL7k0OHq4E";

    fn token(changes: &[(&str, &str)]) -> [Arc<Secret>; 1] {
        let usual = [
            ("token-id", "abcdef"),
            ("token-secret", "0123456789abcdef"),
            ("usage-bootstrap-signing", "true"),
        ];
        let data = usual
            .iter()
            .chain(changes)
            .map(|(key, value)| ((*key).to_owned(), ByteString(value.as_bytes().to_vec())));
        let mut secret = Secret { data: Some(data.collect()), ..Secret::default() };
        secret.metadata.name = Some("bootstrap-token-abcdef".to_owned());
        [Arc::new(secret)]
    }

    fn plan<'a>(tokens: &'a [Arc<Secret>], signature: &str) -> Plan<'a> {
        let data =
            [("kubeconfig", "here"), (KEY, signature)].map(|(key, value)| (key.to_owned(), value.to_owned()));
        Plan::new(tokens, Some(&data.into()), NOW.parse().unwrap())
    }

    #[test]
    fn a_signature_is_written_when_it_differs() {
        assert_eq!(json!(plan(&token(&[]), "older").signatures), json!({KEY: SIGNATURE}));
        assert!(plan(&token(&[]), SIGNATURE).signatures.is_empty());
    }

    #[test]
    fn signature_is_removed_when_the_token_cannot_sign() {
        assert_eq!(json!(plan(&[], SIGNATURE).signatures), json!({KEY: null}));
        for change in [
            ("usage-bootstrap-signing", "false"),
            ("token-id", "abcdee"),
            ("token-secret", ""),
            ("expiration", "2025-01-01T00:00:00Z"),
        ] {
            assert_eq!(
                json!(plan(&token(&[change]), SIGNATURE).signatures),
                json!({KEY: null}),
                "{change:?}"
            );
        }
    }

    #[test]
    fn an_expired_token_is_deleted() {
        for (end, is_expired) in [
            ("2025-12-31T23:59:59Z", true),
            ("soon", true),
            ("2030-01-01T00:00Z", true),
            ("2026-01-01T00:00:01Z", false),
            ("", false),
        ] {
            let tokens = token(&[("expiration", end)]);
            let plan = Plan::new(&tokens, None, NOW.parse().unwrap());
            assert_eq!(plan.expired.len(), usize::from(is_expired), "{end}");
            assert_eq!(plan.next_expiration, end.parse().ok().filter(|_| !is_expired), "{end}");
        }
    }

    #[test]
    fn a_retained_token_outlives_its_expiration() {
        let mut tokens = token(&[("expiration", "2025-01-01T00:00:00Z")]);
        Arc::make_mut(&mut tokens[0]).metadata.labels =
            Some([(api::bootstrap_token::RETAINED.to_owned(), String::new())].into());
        assert!(plan(&tokens, SIGNATURE).expired.is_empty());
    }

    #[test]
    fn signatures_survive_a_terminating_token_and_a_missing_kubeconfig() {
        let mut tokens = token(&[]);
        Arc::make_mut(&mut tokens[0]).metadata.deletion_timestamp = Some(client::clock::time());
        assert!(plan(&tokens, SIGNATURE).signatures.is_empty());
        let data = [(KEY.to_owned(), SIGNATURE.to_owned())].into();
        assert!(Plan::new(&[], Some(&data), NOW.parse().unwrap()).signatures.is_empty());
    }
}
