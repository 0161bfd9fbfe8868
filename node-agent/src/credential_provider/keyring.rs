//! Reads Docker's credential formats, and selects the entries that apply to an image. Pull Secrets, the node's
//! `config.json` and the responses of providers all follow the same rules.

use base64::{
    Engine,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use serde_json::Value;

use super::pattern;
use crate::cri::{canonical_registry, v1::AuthConfig};

const BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true),
);

/// The layout of a credentials document.
#[derive(Clone, Copy, Debug)]
pub enum Format {
    /// `config.json`, whose entries are in `auths`.
    ConfigJson,
    /// `.dockercfg`, whose entries are at the top level.
    Dockercfg,
}

/// Returns a document's credentials with their keys, or `None` if it is not JSON.
pub fn parse(bytes: &[u8], format: Format) -> Option<Vec<(String, AuthConfig)>> {
    let document: Value = api::json::from_slice(bytes).ok()?;
    let entries = match format {
        Format::ConfigJson => field(&document, "auths"),
        Format::Dockercfg => Some(&document),
    };
    let entries = entries.and_then(Value::as_object).into_iter().flatten();
    Some(entries.map(|(key, entry)| (key.clone(), auth(entry))).collect())
}

/// Returns the entries whose key matches `repository`, most specific first. Entries with equal keys keep
/// their order.
pub fn select<T>(repository: &str, entries: impl IntoIterator<Item = (String, T)>) -> Vec<T> {
    // The slash lets a key with a trailing slash match the repository itself.
    let repository = format!("{repository}/");
    let entries = entries.into_iter().map(|(key, entry)| (normalized(&key), entry));
    let mut found: Vec<_> = entries.filter(|(key, _)| pattern::matches(key, &repository)).collect();
    // In descending order, a path precedes its prefixes, and a host name precedes a wildcard.
    found.sort_by(|(one, _), (other, _)| other.cmp(one));
    found.into_iter().map(|(_, entry)| entry).collect()
}

/// Removes a key's scheme and registry API version, as in `https://index.docker.io/v1/`.
fn normalized(key: &str) -> String {
    let key = key.trim_start_matches("https://").trim_start_matches("http://");
    let (host, path) = key.split_once('/').unwrap_or((key, ""));
    let (first, rest) = path.split_once('/').unwrap_or((path, ""));
    let path = if matches!(first, "v1" | "v2") { rest } else { path };
    format!("{}/{path}", canonical_registry(host))
}

/// Looks up a field as Go's JSON decoder does, which ignores case.
fn field<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    let fields = object.as_object()?;
    let similar = || fields.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value);
    fields.get(name).or_else(similar)
}

/// Leaves `server_address` empty, because containerd discards credentials unless that field is a URL of the
/// host that it contacts.
fn auth(entry: &Value) -> AuthConfig {
    let text = |name: &str| field(entry, name).and_then(Value::as_str).unwrap_or("").to_owned();
    // The `base64` command wraps its output.
    let decoded = BASE64.decode(text("auth").replace(['\r', '\n'], "")).unwrap_or_default();
    let (username, password) = match String::from_utf8_lossy(&decoded).split_once(':') {
        Some((username, password)) => (username.to_owned(), password.to_owned()),
        None => (text("username"), text("password")),
    };
    AuthConfig {
        username,
        password,
        identity_token: text("identitytoken"),
        registry_token: text("registrytoken"),
        ..AuthConfig::default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn entries_are_decoded_as_by_the_kubelet() {
        let expected =
            AuthConfig { username: "b".into(), password: "secret".into(), ..AuthConfig::default() };
        for entry in [
            json!({"auth": "YjpzZWNyZXQ="}),
            json!({"auth": "YjpzZWNyZXQ"}),
            json!({"auth": "Yjpz\r\nZWNyZXQ=\n"}),
            json!({"auth": "YjpzZWNyZXQ=", "username": "stale", "password": "stale"}),
            json!({"Username": "b", "Password": "secret"}),
        ] {
            for (document, format) in [
                (json!({"Auths": {"r.io": entry}}), Format::ConfigJson),
                (json!({"r.io": entry}), Format::Dockercfg),
            ] {
                let parsed = parse(document.to_string().as_bytes(), format).unwrap();
                assert_eq!(parsed, [("r.io".to_owned(), expected.clone())], "{document}");
            }
        }
    }

    #[test]
    fn entries_are_selected_as_by_the_kubelet() {
        for (key, repository, expected) in [
            ("*.dkr.ecr.*.amazonaws.com", "12.dkr.ecr.eu-west-1.amazonaws.com/app", true),
            ("*-docker.pkg.dev", "us-docker.pkg.dev/project/app", true),
            ("https://r.io/v2/team", "r.io/team/app", true),
            ("r.io/team-", "r.io/team-a/app", true),
            ("r.io/team/", "r.io/teammate/app", false),
            ("r.io/team/", "r.io/team", true),
            ("https://index.docker.io/v1/", "docker.io/library/nginx", true),
            ("r.io", "r.io.example/app", false),
            ("", "r.io/app", false),
        ] {
            assert_eq!(select(repository, [(key.to_owned(), ())]).len(), usize::from(expected), "{key}");
        }
    }

    #[test]
    fn a_host_name_precedes_a_longer_wildcard() {
        let entries = [("*.r.io/team", 3), ("a.r.io", 1), ("https://a.r.io/", 2), ("a.r.io/team", 0)];
        assert_eq!(
            select("a.r.io/team/app", entries.map(|(key, rank)| (key.to_owned(), rank))),
            [0, 1, 2, 3]
        );
    }
}
