//! Image pull policies, credentials and references.

use k8s_openapi::api::core::v1::Secret;
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::{
    budget::Budget,
    credential_provider::keyring::{self, Format},
    cri::{Reference, v1},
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
    let budget = Budget::new("the pull secrets", limits::PULL_SECRETS_BYTES_MAX);
    let all = secrets.flat_map(|secret| {
        let found = entries(secret, &budget).unwrap_or_default();
        found.into_iter().map(move |(key, auth)| (key, (secret, auth)))
    });
    let identified = |(secret, auth): (&Secret, v1::AuthConfig)| {
        let secrets = json!([auth.username, auth.password, auth.identity_token, auth.registry_token]);
        let hash = format!("sha256:{:x}", Sha256::digest(secrets.to_string()));
        let proofs = secret.metadata.uid.iter().map(|uid| format!("uid:{uid}")).chain([hash]).collect();
        Credentials { auth: Some(auth), proofs }
    };
    keyring::select(&image.name(), all).into_iter().map(identified).collect()
}

/// Returns the entries of a pull secret, or `None` if it is malformed or exceeds `budget`.
fn entries(secret: &Secret, budget: &Budget) -> Option<Vec<(String, v1::AuthConfig)>> {
    let (bytes, format) = [(".dockerconfigjson", Format::ConfigJson), (".dockercfg", Format::Dockercfg)]
        .into_iter()
        .find_map(|(key, format)| Some((&secret.data.as_ref()?.get(key)?.0, format)))?;
    budget.spend(bytes.len()).ok()?;
    keyring::parse(bytes, format)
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
        assert_eq!(users("registry.example/teammate/x"), "ba", "a key is a plain prefix");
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
