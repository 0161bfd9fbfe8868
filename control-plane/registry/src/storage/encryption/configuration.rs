//! The encryption configuration.
//!
//! Parses upstream's `apiserver.config.k8s.io/v1` `EncryptionConfiguration`, with upstream's validation rules
//! and messages.
//!
//! Upstream files work unchanged. The `aesgcm`, `aescbc` and `secretbox` providers only supply keys: all of
//! them encrypt with AES-256-GCM, in the format described in [`envelope`](super::envelope).

use std::{collections::BTreeMap, fmt, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::{Deserialize, Serialize};

pub(super) const API_VERSION: &str = "apiserver.config.k8s.io/v1";
pub(super) const KIND: &str = "EncryptionConfiguration";
/// The default KMS call timeout, as upstream.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Configuration {
    api_version: String,
    kind: String,
    pub(super) resources: Vec<Rule>,
}

/// A set of resources and their providers. The first provider encrypts new writes.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Rule {
    #[serde(default)]
    pub(super) resources: Vec<String>,
    #[serde(default)]
    pub(super) providers: Vec<Provider>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Provider {
    #[serde(skip_serializing_if = "Option::is_none")]
    aesgcm: Option<Keys>,
    #[serde(skip_serializing_if = "Option::is_none")]
    aescbc: Option<Keys>,
    #[serde(skip_serializing_if = "Option::is_none")]
    secretbox: Option<Keys>,
    #[serde(skip_serializing_if = "Option::is_none")]
    identity: Option<BTreeMap<String, String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    kms: Option<Kms>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Keys {
    #[serde(default)]
    keys: Vec<Key>,
}

impl Keys {
    fn source<'a>(keys: &'a Option<Self>, provider: &'static str) -> Option<Source<'a>> {
        keys.as_ref().map(|keys| Source::Keys(provider, &keys.keys))
    }
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Key {
    #[serde(default)]
    pub(super) name: String,
    #[serde(default)]
    pub(super) secret: String,
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Key").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Key {
    /// Returns the decoded key, which was validated when the file was parsed.
    pub(super) fn secret(&self) -> Vec<u8> {
        STANDARD.decode(&self.secret).unwrap_or_default()
    }
}

/// The configuration of a KMS provider.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Kms {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    api_version: String,
    #[serde(default)]
    pub(super) name: String,
    #[serde(default)]
    pub(super) endpoint: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    timeout: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cachesize: Option<i64>,
}

impl Kms {
    /// Returns the timeout for calls to the KMS plugin.
    pub(super) fn timeout(&self) -> Result<Duration, String> {
        let Some(text) = &self.timeout else { return Ok(SERVICE_TIMEOUT) };
        let parsed = go_duration::parse(text).ok();
        parsed.filter(|d| !d.is_zero()).ok_or_else(|| "timeout should be a positive value".to_owned())
    }
}

/// The source of a provider's keys.
pub(super) enum Source<'a> {
    /// Keys in the configuration file, with the provider's name.
    Keys(&'static str, &'a [Key]),
    /// A KMS plugin.
    Service(&'a Kms),
    /// The `identity` provider, which does not encrypt.
    Plain,
}

impl Provider {
    pub(super) fn keys(&mut self) -> Option<&mut Vec<Key>> {
        let keys = self.aesgcm.as_mut().or(self.aescbc.as_mut()).or(self.secretbox.as_mut());
        keys.map(|keys| &mut keys.keys)
    }

    /// Returns the key source. Fails with upstream's message unless exactly one provider is set.
    pub(super) fn source(&self) -> Result<Source<'_>, &'static str> {
        let mut found = [
            Keys::source(&self.aesgcm, "aesgcm"),
            Keys::source(&self.aescbc, "aescbc"),
            Keys::source(&self.secretbox, "secretbox"),
            self.identity.as_ref().map(|_| Source::Plain),
            self.kms.as_ref().map(Source::Service),
        ]
        .into_iter()
        .flatten();
        match (found.next(), found.next()) {
            (Some(only), None) => Ok(only),
            (None, _) => Err(
                "provider does not contain any of the expected providers: KMS, AESGCM, AESCBC, Secretbox, Identity",
            ),
            (Some(_), Some(_)) => Err(
                "more than one provider specified in a single element, should split into different list elements",
            ),
        }
    }
}

impl Configuration {
    /// Parses and validates a configuration file. Error messages never contain secrets.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        // Discard the parser's message, which would quote the line and any secret on it.
        let read: Result<Self, _> = api::yaml::from_str(text);
        let read = read.map_err(|why| match why.location() {
            Some(at) => format!("line {}: not a valid {KIND}", at.line()),
            None => format!("not a valid {KIND}"),
        })?;
        if read.api_version != API_VERSION || read.kind != KIND {
            return Err(format!("it must be a {KIND} of {API_VERSION}"));
        }
        read.check()?;
        Ok(read)
    }

    fn check(&self) -> Result<(), String> {
        if self.resources.is_empty() {
            return Err("resources: Required value: at least one resources is required".to_owned());
        }
        let mut services = Vec::new();
        for (i, rule) in self.resources.iter().enumerate() {
            check_resources(&rule.resources).map_err(|why| format!("resources[{i}].resources: {why}"))?;
            if rule.providers.is_empty() {
                return Err(format!(
                    "resources[{i}].providers: Required value: at least one provider is required"
                ));
            }
            for (j, provider) in rule.providers.iter().enumerate() {
                let at = |why: &str| format!("resources[{i}].providers[{j}]: {why}");
                match provider.source().map_err(at)? {
                    Source::Keys(name, keys) => check_keys(name, keys).map_err(|why| at(&why))?,
                    Source::Service(kms) => {
                        check_service(kms, &services).map_err(|why| at(&why))?;
                        services.push(kms);
                    }
                    Source::Plain => {}
                }
            }
        }
        Ok(())
    }
}

fn check_resources(names: &[String]) -> Result<(), String> {
    if names.is_empty() {
        return Err("Required value: at least one resource is required".to_owned());
    }
    let patterns: Vec<Pattern> = names.iter().map(|name| Pattern::parse(name)).collect();
    for (name, pattern) in names.iter().zip(&patterns) {
        let why = match (pattern.resource.as_str(), pattern.group.as_str()) {
            _ if name.chars().any(char::is_uppercase) => "resource name should not contain capital letters",
            _ if name == "*" => {
                "use '*.' to encrypt all the resources from core API group or *.* to encrypt all resources"
            }
            ("apiserveripinfo" | "serviceipallocations" | "servicenodeportallocations", _) => {
                "resources which do not have REST API/s cannot be encrypted"
            }
            (_, "events.k8s.io") => {
                "'*.events.k8s.io' objects are stored using the 'events' API group in etcd. Use 'events' instead in the config file"
            }
            (_, "extensions") => "'extensions' group has been removed and cannot be used for encryption",
            (resource, "*") if resource != "*" => {
                "encrypting the same resource across groups is not supported"
            }
            _ => continue,
        };
        return Err(format!("Invalid value: {name:?}: {why}"));
    }
    for (i, a) in patterns.iter().enumerate() {
        for b in &patterns[..i] {
            if a == b {
                return Err("the same resource cannot be specified multiple times".to_owned());
            }
            if a.covers(b) || b.covers(a) {
                return Err("using overlapping resources such as 'secrets' and '*.' in the same resource list is not allowed as they will be masked".to_owned());
            }
        }
    }
    Ok(())
}

fn check_keys(provider: &str, keys: &[Key]) -> Result<(), String> {
    let sizes: &[usize] = if provider == "secretbox" { &[32] } else { &[16, 24, 32] };
    if keys.is_empty() {
        return Err(format!("{provider}.keys: Required value: at least one keys is required"));
    }
    for (i, key) in keys.iter().enumerate() {
        let at = |why: String| format!("{provider}.keys[{i}]: {why}");
        if key.name.is_empty() {
            return Err(at("name is a mandatory field for a key".to_owned()));
        }
        if key.secret.is_empty() {
            return Err(at("secret is a mandatory field for a key".to_owned()));
        }
        let secret = STANDARD.decode(&key.secret);
        let secret = secret.map_err(|_| at("secrets must be base64 encoded".to_owned()))?;
        if !sizes.contains(&secret.len()) {
            let length = secret.len();
            return Err(at(format!(
                "secret is not of the expected length, got {length}, expected one of {sizes:?}"
            )));
        }
    }
    Ok(())
}

fn check_service(kms: &Kms, others: &[&Kms]) -> Result<(), String> {
    if kms.name.is_empty() || kms.name.contains(':') {
        return Err(format!("invalid KMS provider name {}, must not contain ':'", kms.name));
    }
    if others.iter().any(|other| other.name == kms.name && *other != kms) {
        return Err(format!("duplicate KMS provider name {}, names must be unique", kms.name));
    }
    if kms.api_version != "v2" {
        return Err("kms: only version 2 of the protocol is supported: set apiVersion: v2".to_owned());
    }
    if kms.cachesize.is_some() {
        return Err("cachesize is not supported in v2".to_owned());
    }
    if kms.endpoint.is_empty() {
        return Err("endpoint is a mandatory field for a kms".to_owned());
    }
    if !kms.endpoint.starts_with("unix://") {
        let scheme = kms.endpoint.split_once(':').map_or("", |(scheme, _)| scheme);
        return Err(format!("unsupported scheme {scheme:?} for KMS provider, only unix is supported"));
    }
    kms.timeout().map(|_| ())
}

/// A resource pattern: `secrets`, `deployments.apps`, `*.apps`, `*.` for the core group, or `*.*`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pattern {
    resource: String,
    group: String,
}

impl Pattern {
    pub(super) fn parse(text: &str) -> Self {
        let (resource, group) = text.split_once('.').unwrap_or((text, ""));
        Self { resource: resource.to_owned(), group: group.to_owned() }
    }

    pub(super) fn matches(&self, resource: &str, group: &str) -> bool {
        (self.group == "*" || self.group == group) && (self.resource == "*" || self.resource == resource)
    }

    /// Whether this pattern matches everything that `other` does.
    fn covers(&self, other: &Self) -> bool {
        self.matches(&other.resource, &other.group)
    }
}

#[cfg(test)]
mod tests {
    use super::{super::rotation::new_configuration, *};

    /// A configuration whose one rule has these resources and providers, in YAML's flow style.
    fn with(resources: &str, providers: &str) -> Result<Configuration, String> {
        Configuration::parse(&format!(
            "apiVersion: {API_VERSION}\nkind: {KIND}\nresources:\n- resources: {resources}\n  providers: {providers}\n"
        ))
    }

    const KEY: &str = "[{aesgcm: {keys: [{name: k, secret: c2VjcmV0IGlzIHNlY3VyZQ==}]}}, {identity: {}}]";

    #[test]
    fn a_file_for_upstream_is_understood() {
        with("[secrets, configmaps, pandas.awesome.bears.example]", KEY).unwrap();
        with("['*.*']", "[{kms: {apiVersion: v2, name: a, endpoint: 'unix:///run/a.sock', timeout: 5s}}]")
            .unwrap();
        with("[secrets]", "[{aescbc: {keys: [{name: k, secret: c2VjcmV0IGlzIHNlY3VyZQ==}]}}]").unwrap();
    }

    #[test]
    fn invalid_configurations_get_upstream_errors() {
        let kms = |text: &str| format!("[{{kms: {{{text}}}}}]");
        for (resources, providers, why) in [
            ("[]", KEY, "at least one resource"),
            ("['*']", KEY, "use '*.' to encrypt all"),
            ("[Secrets]", KEY, "capital letters"),
            ("[secrets, secrets]", KEY, "multiple times"),
            ("[secrets, '*.']", KEY, "overlapping"),
            ("[pods.*]", KEY, "across groups"),
            ("[events.events.k8s.io]", KEY, "Use 'events' instead"),
            ("[secrets]", "[]", "at least one provider"),
            ("[secrets]", "[{}]", "does not contain any"),
            ("[secrets]", "[{identity: {}, aesgcm: {keys: []}}]", "more than one provider"),
            ("[secrets]", "[{aesgcm: {keys: []}}]", "at least one keys"),
            (
                "[secrets]",
                "[{aesgcm: {keys: [{name: k, secret: YQ==}]}}]",
                "got 1, expected one of [16, 24, 32]",
            ),
            ("[secrets]", "[{aesgcm: {keys: [{name: k, secret: '%'}]}}]", "must be base64"),
            ("[secrets]", &kms("name: a, endpoint: 'unix:///a'"), "only version 2 of the protocol"),
            (
                "[secrets]",
                &kms("apiVersion: v2, name: a, endpoint: 'http://a'"),
                "unsupported scheme \"http\"",
            ),
            (
                "[secrets]",
                &kms("apiVersion: v2, name: a, endpoint: 'unix:///a', timeout: 0s"),
                "positive value",
            ),
        ] {
            let refusal = with(resources, providers).expect_err(why);
            assert!(refusal.contains(why), "{refusal}");
        }
    }

    #[test]
    fn errors_do_not_leak_secrets() {
        let text = new_configuration();
        let secret =
            Configuration::parse(&text).unwrap().resources[0].providers[0].aesgcm.as_ref().unwrap().keys[0]
                .secret
                .clone();
        for broken in [
            text.replace("keys:", "keyz:"),
            text.replace("secret: ", "secret: ["),
            text.replace("secret: ", "secret: %"),
        ] {
            let why = Configuration::parse(&broken).unwrap_err();
            assert!(!why.contains(&secret[..8]), "{why}");
        }
    }

    #[test]
    fn resources_are_named_with_their_group() {
        for (pattern, resource, group, expect) in [
            ("secrets", "secrets", "", true),
            ("secrets", "secrets", "example.com", false),
            ("deployments.apps", "deployments", "apps", true),
            ("*.apps", "deployments", "apps", true),
            ("*.apps", "secrets", "", false),
            ("*.", "secrets", "", true),
            ("*.", "deployments", "apps", false),
            ("*.*", "deployments", "apps", true),
        ] {
            assert_eq!(
                Pattern::parse(pattern).matches(resource, group),
                expect,
                "{pattern} {resource}.{group}"
            );
        }
    }
}
