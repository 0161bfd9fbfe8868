//! The encryption configuration.
//!
//! The file that says what is encrypted, and with which keys: upstream's `EncryptionConfiguration` of
//! `apiserver.config.k8s.io/v1`, with upstream's rules and messages.
//!
//! Files written for upstream work as they are. What they name `aesgcm`, `aescbc` and `secretbox` are here only places
//! for keys: all of them encrypt with AES-256-GCM, in the form that [`envelope`](super::envelope) describes.

use std::{collections::BTreeMap, fmt, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::{Deserialize, Serialize};

pub(super) const API_VERSION: &str = "apiserver.config.k8s.io/v1";
pub(super) const KIND: &str = "EncryptionConfiguration";
/// How long a key service may take when the file does not say; upstream's 3 s.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Configuration {
    api_version: String,
    kind: String,
    pub(super) resources: Vec<Rule>,
}

/// Some resources and their keys. The first provider writes.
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
    /// The bytes; checked when the file was read.
    pub(super) fn secret(&self) -> Vec<u8> {
        STANDARD.decode(&self.secret).unwrap_or_default()
    }
}

/// A key service.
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
    /// How long the service may take to answer.
    pub(super) fn timeout(&self) -> Result<Duration, String> {
        let Some(text) = &self.timeout else { return Ok(SERVICE_TIMEOUT) };
        let parsed = go_duration::parse(text).ok();
        parsed.filter(|d| !d.is_zero()).ok_or_else(|| "timeout should be a positive value".to_owned())
    }
}

/// What a provider is.
pub(super) enum Source<'a> {
    /// Keys in the file, and what upstream calls their provider.
    Keys(&'static str, &'a [Key]),
    /// A key service.
    Service(&'a Kms),
    /// None: values stay as they are.
    Plain,
}

impl Provider {
    pub(super) fn keys(&mut self) -> Option<&mut Vec<Key>> {
        let keys = self.aesgcm.as_mut().or(self.aescbc.as_mut()).or(self.secretbox.as_mut());
        keys.map(|keys| &mut keys.keys)
    }

    /// What it is; the error is upstream's.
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
    /// Reads and checks a file. No error contains a secret.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        // The message of the parser would show the line, and the secret on it.
        let read: Result<Self, _> = serde_saphyr::from_str(text);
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
        return Err("kms: this server speaks version 2 of the protocol only: set apiVersion: v2".to_owned());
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

/// `secrets`, `deployments.apps`, `*.apps`, `*.` for the core group, or `*.*`.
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

    /// Whether the other can never matter beside this one.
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
    fn what_cannot_be_meant_is_refused_in_upstreams_words() {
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
            ("[secrets]", &kms("name: a, endpoint: 'unix:///a'"), "version 2 of the protocol only"),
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
    fn no_refusal_tells_a_secret() {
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
