//! Image pull policies, credentials and references.

use k8s_openapi::api::core::v1::Secret;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::{
    budget::Budget,
    cri::{Reference, canonical_registry, v1},
    limits,
};

/// An image name that cannot be parsed.
#[derive(Debug, thiserror::Error)]
#[error("Failed to apply default image tag {0:?}: couldn't parse image name {0:?}: invalid reference format")]
pub struct InvalidName(String);

/// Registry credentials from a pull secret or a credential provider.
#[derive(Clone, Default)]
pub struct Credentials {
    /// The credentials passed to the runtime, or `None` for an anonymous pull.
    pub auth: Option<v1::AuthConfig>,
    /// The pull Secret's UID and a hash of its credential entry. A later pod must match one of the two to
    /// reuse the pulled image. Empty for credentials that are available to all pods.
    pub proofs: Vec<String>,
}

/// An image pull policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// Pull before every start.
    Always,
    /// Pull only if the image is missing.
    IfNotPresent,
    /// Never pull.
    Never,
}

/// Returns the effective pull policy. Defaults to `Always` for an explicit or implicit `latest` tag.
pub fn policy(image: &str, pull_policy: Option<&str>) -> Policy {
    match pull_policy {
        Some("Always") => Policy::Always,
        Some("Never") => Policy::Never,
        Some("IfNotPresent") => Policy::IfNotPresent,
        _ if Reference::parse(image)
            .is_ok_and(|name| name.digest.is_none() && name.tag.as_deref() == Some("latest")) =>
        {
            Policy::Always
        }
        _ => Policy::IfNotPresent,
    }
}

/// Parses an image name, and also returns the original text with the default tag applied. An invalid name
/// fails with the same error message as in the kubelet.
pub fn with_tag(image: &str) -> Result<(Reference, String), InvalidName> {
    let reference = Reference::parse(image).map_err(|_| InvalidName(image.to_owned()))?;
    let lacks_tag = reference.digest.is_none()
        && reference.tag.as_deref() == Some("latest")
        && !image.ends_with(":latest");
    Ok((reference, if lacks_tag { format!("{image}:latest") } else { image.to_owned() }))
}

/// Returns the pull secret entries that match an image, most specific first.
pub fn credentials<'a>(image: &Reference, secrets: impl Iterator<Item = &'a Secret>) -> Vec<Credentials> {
    let mut found = Vec::new();
    let budget = Budget::new("the pull secrets", limits::PULL_SECRETS_BYTES_MAX);
    for secret in secrets {
        for (key, entry) in auths(secret, &budget) {
            let bare = key.trim_start_matches("https://").trim_start_matches("http://");
            let bare = bare.trim_end_matches('/').trim_end_matches("/v1").trim_end_matches("/v2");
            if matches(image, bare) {
                let auth = auth(&entry, &image.registry);
                let secrets = json!([auth.username, auth.password, auth.identity_token, auth.registry_token]);
                let hash = format!("sha256:{:x}", Sha256::digest(secrets.to_string()));
                let proofs =
                    secret.metadata.uid.iter().map(|uid| format!("uid:{uid}")).chain([hash]).collect();
                found.push((bare.len(), Credentials { auth: Some(auth), proofs }));
            }
        }
    }
    found.sort_by_key(|(length, _)| std::cmp::Reverse(*length));
    found.into_iter().map(|(_, credentials)| credentials).collect()
}

fn matches(image: &Reference, key: &str) -> bool {
    let (host, path) = key.split_once('/').unwrap_or((key, ""));
    let is_host = match host.strip_prefix("*.") {
        Some(suffix) => image.registry.split_once('.').is_some_and(|(_, rest)| rest == suffix),
        None => canonical_registry(host) == image.registry,
    };
    let rest = image.repository.strip_prefix(path);
    is_host && (path.is_empty() || rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/')))
}

/// Returns the entries of a pull secret, or none if it exceeds `budget`.
fn auths(secret: &Secret, budget: &Budget) -> Vec<(String, Value)> {
    let data = |key: &str| secret.data.as_ref()?.get(key).map(|bytes| bytes.0.as_slice());
    let parsed = |bytes: &[u8]| {
        budget.spend(bytes.len()).ok()?;
        api::json::from_slice::<Value>(bytes).ok()
    };
    let entries = match data(".dockerconfigjson") {
        Some(bytes) => parsed(bytes).and_then(|v| v.get("auths").cloned()),
        None => data(".dockercfg").and_then(parsed),
    };
    match entries {
        Some(Value::Object(map)) => map.into_iter().collect(),
        _ => Vec::new(),
    }
}

fn auth(entry: &Value, registry: &str) -> v1::AuthConfig {
    let text = |key: &str| entry.get(key).and_then(Value::as_str).unwrap_or("").to_owned();
    let mut auth = v1::AuthConfig {
        username: text("username"),
        password: text("password"),
        identity_token: text("identitytoken"),
        registry_token: text("registrytoken"),
        server_address: registry.to_owned(),
        auth: String::new(),
    };
    let decoded = base64::Engine::decode(&base64::engine::general_purpose::STANDARD, text("auth")).ok();
    let pair = decoded.and_then(|bytes| String::from_utf8(bytes).ok());
    if let Some((user, password)) = pair.as_deref().and_then(|p| p.split_once(':'))
        && auth.username.is_empty()
    {
        auth.username = user.to_owned();
        auth.password = password.to_owned();
    }
    auth
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Secret;
    use serde_json::json;

    use super::{Policy, Reference, credentials, policy, with_tag};

    #[test]
    fn references_get_their_default_tag() {
        assert_eq!(with_tag("nginx").unwrap().1, "nginx:latest");
        assert_eq!(with_tag("host:5000/a/b:1.2").unwrap().1, "host:5000/a/b:1.2");
        assert_eq!(with_tag("host:5000/a/b").unwrap().1, "host:5000/a/b:latest");
        for bad in ["", "A B", "a//b", "nginx:", "a@sha256:xyz", "Nginx", "a:b:c"] {
            assert!(with_tag(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn latest_is_always_pulled() {
        assert_eq!(policy("nginx", None), Policy::Always);
        assert_eq!(policy("nginx:1.27", None), Policy::IfNotPresent);
        assert_eq!(policy("nginx", Some("Never")), Policy::Never);
    }

    #[test]
    fn the_most_specific_credentials_win() {
        let config = json!({"auths": {
            "registry.example": {"username": "a", "password": "x"},
            "registry.example/team": {"auth": "YjpzZWNyZXQ="},
            "https://index.docker.io/v1/": {"username": "c", "password": "y"},
        }});
        let encoded = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, config.to_string());
        let secret: Secret =
            serde_json::from_value(json!({"metadata": {}, "data": {".dockerconfigjson": encoded}})).unwrap();
        let users = |image: &str| {
            let all = credentials(&Reference::parse(image).unwrap(), [&secret].into_iter());
            all.into_iter().map(|it| it.auth.unwrap().username).collect::<String>()
        };
        assert_eq!(users("registry.example/other/x"), "a");
        assert_eq!(users("registry.example/team/x:1"), "ba");
        assert_eq!(users("registry.example/teammate/x"), "a");
        assert_eq!(["nginx", "docker.io/nginx", "index.docker.io/library/nginx"].map(users), ["c"; 3]);
        assert_eq!(users("other.example/x"), "");
        let image = Reference::parse("nginx").unwrap();
        assert_eq!(credentials(&image, [&secret; 40].into_iter()).len(), 40, "every match is tried");
    }

    #[test]
    fn only_a_bounded_amount_of_pull_secrets_is_parsed() {
        let password = "x".repeat(crate::limits::PULL_SECRETS_BYTES_MAX * 2 / 5);
        let config = json!({"auths": {"registry.example": {"username": "a", "password": password}}});
        let encoded = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, config.to_string());
        let secret: Secret =
            serde_json::from_value(json!({"metadata": {}, "data": {".dockerconfigjson": encoded}})).unwrap();
        let image = Reference::parse("registry.example/x").unwrap();
        assert_eq!(credentials(&image, [&secret; 10].into_iter()).len(), 2);
    }

    #[test]
    fn a_document_nested_in_a_pull_secret_is_not_parsed() {
        let inner = json!({"auths": {"registry.example": {"username": "a", "password": "x"}}});
        let config = json!({"$serde_json::private::RawValue": inner.to_string()});
        let encoded = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, config.to_string());
        let secret: Secret =
            serde_json::from_value(json!({"metadata": {}, "data": {".dockerconfigjson": encoded}})).unwrap();
        assert!(
            credentials(&Reference::parse("registry.example/x").unwrap(), [&secret].into_iter()).is_empty()
        );
    }
}
