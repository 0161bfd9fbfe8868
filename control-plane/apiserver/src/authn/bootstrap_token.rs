//! Bootstrap tokens, which authenticate a joining node before it has a certificate.
//!
//! A token has the form `ID.SECRET` and is validated against the Secret `bootstrap-token-ID` in
//! `kube-system`. The rules follow k8s.io/kubernetes plugin/pkg/auth/authenticator/token/bootstrap.

use api::{
    GroupVersionResource, Reason,
    bootstrap_token::{NAMESPACE, SECRET_PREFIX, SECRET_TYPE},
    meta,
    objects::Target,
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use jiff::Timestamp;
use registry::Registry;
use serde_json::Value;

use super::{Identity, digest, token::TokenError};

/// The group of every bootstrap token. Extra groups must start with this name and a colon.
const GROUP: &str = "system:bootstrappers";

/// Authenticates a bootstrap token by its ID and secret.
pub(super) async fn authenticate(
    registry: &Registry,
    id: &str,
    secret: &str,
) -> Result<Identity, TokenError> {
    let (secrets, name) = (GroupVersionResource::new("", "v1", "secrets"), format!("{SECRET_PREFIX}{id}"));
    let cached = registry.cached(&secrets).and_then(|all| Some(all.get(NAMESPACE, &name)?.json.bytes()));
    let check = |json: &[u8]| {
        let stored: Value = api::json::trusted::from_slice(json).ok()?;
        identity(&stored, id, secret, Timestamp::now())
    };
    if let Some(requester) = cached.and_then(|json| check(&json)) {
        return Ok(requester);
    }
    // The Secret may have just been written through another API server. An unknown ID and a wrong secret take
    // the same path, because the error must not reveal whether the ID exists.
    let requester = match registry.get(&Target::new(secrets, NAMESPACE, &name), "").await {
        Ok(json) => check(&json),
        Err(status) if status.is(Reason::NotFound) => None,
        Err(_) => return Err(TokenError::Unavailable),
    };
    requester.ok_or_else(|| TokenError::Invalid("no such bootstrap token, or it has expired".to_owned()))
}

/// Validates a token against its Secret at time `now` and returns the token's user.
fn identity(stored: &Value, id: &str, secret: &str, now: Timestamp) -> Option<Identity> {
    let field = |key: &str| {
        let bytes = stored["data"][key].as_str().and_then(|text| STANDARD.decode(text).ok());
        String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned()
    };
    let expiration = field("expiration");
    let is_valid = stored["type"] == SECRET_TYPE
        && !meta::is_terminating(stored)
        // Compare digests so that timing does not leak the secret.
        && digest(&field("token-secret")) == digest(secret)
        && field("token-id") == id
        && field("usage-bootstrap-authentication") == "true"
        && (expiration.is_empty() || api::bootstrap_token::expiration(&expiration).is_some_and(|end| now <= end));
    let extra = field("auth-extra-groups");
    let mut groups: Vec<&str> = if extra.is_empty() { Vec::new() } else { extra.split(',').collect() };
    if !is_valid || !groups.iter().all(|group| is_extra_group(group)) {
        return None;
    }
    groups.push(GROUP);
    groups.sort_unstable();
    groups.dedup();
    Some(Identity::new(&format!("system:bootstrap:{id}"), &groups))
}

/// Whether a bootstrap token may have `group` as an extra group. Write access to the token's Secret must not
/// grant arbitrary groups, such as `system:masters`.
fn is_extra_group(group: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let rest = group.strip_prefix(GROUP).and_then(|rest| rest.strip_prefix(':'));
    rest.is_some_and(|rest| {
        rest.len() <= 256
            && rest.ends_with(is_plain)
            && rest.chars().all(|c| is_plain(c) || c == ':' || c == '-')
    })
}

#[cfg(test)]
mod tests {
    use api::bootstrap_token::split;
    use serde_json::json;

    use super::*;

    const SECRET: &str = "0123456789abcdef";

    fn stored(changes: &[(&str, &str)]) -> Value {
        let mut stored = json!({"type": SECRET_TYPE, "metadata": {}, "data": {}});
        let usual =
            [("token-id", "abcdef"), ("token-secret", SECRET), ("usage-bootstrap-authentication", "true")];
        for (key, value) in usual.iter().chain(changes) {
            stored["data"][*key] = STANDARD.encode(value).into();
        }
        stored
    }

    fn requester(stored: &Value) -> Option<Identity> {
        identity(stored, "abcdef", SECRET, "2026-01-01T00:00:00Z".parse().unwrap())
    }

    #[test]
    fn a_token_is_a_user_in_the_groups_that_its_secret_names() {
        let more =
            [("auth-extra-groups", "system:bootstrappers:a-1"), ("expiration", "2026-01-01T00:00:01Z")];
        let caller = requester(&stored(&more)).unwrap().caller;
        assert_eq!(caller.user, "system:bootstrap:abcdef");
        assert_eq!(caller.groups, [GROUP, "system:bootstrappers:a-1", "system:authenticated"]);
    }

    #[test]
    fn a_token_that_does_not_match_its_secret_is_rejected() {
        assert!(requester(&stored(&[])).is_some());
        for change in [
            ("token-secret", "0123456789abcdee"),
            ("token-id", "abcdee"),
            ("usage-bootstrap-authentication", "false"),
            ("expiration", "2025-12-31T23:59:59Z"),
            ("expiration", "tomorrow"),
            ("expiration", "2030-01-01 00:00:00Z"),
            ("auth-extra-groups", "system:masters"),
            ("auth-extra-groups", "system:bootstrappers:a,system:bootstrappers:"),
        ] {
            assert_eq!(requester(&stored(&[change])), None, "{change:?}");
        }
        let (mut opaque, mut deleted) = (stored(&[]), stored(&[]));
        opaque["type"] = "Opaque".into();
        deleted["metadata"]["deletionTimestamp"] = "2025-12-31T00:00:00Z".into();
        assert_eq!((requester(&opaque), requester(&deleted)), (None, None));
    }

    #[test]
    fn other_tokens_are_not_parsed_as_bootstrap_tokens() {
        assert_eq!(split("abcdef.0123456789abcdef"), Some(("abcdef", SECRET)));
        for other in ["abcdef", "ABCDEF.0123456789abcdef", "abcdef.0123456789abcdef.x", "a.b.c"] {
            assert_eq!(split(other), None, "{other}");
        }
    }
}
