//! `AuthenticationConfiguration` (`apiserver.config.k8s.io`), with upstream's validation rules and messages.

use std::collections::BTreeSet;

use api::status::Cause;
use serde::Deserialize;
use serde_json::{Value, json};

use super::mapping::{Compiler, Mapping};
use crate::request::{Attributes, is_issuer_discovery, is_open_to_all};

/// An error loading an authentication configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file is missing or unreadable.
    #[error("cannot be read")]
    File(#[source] std::io::Error),
    /// The file cannot be parsed as an `AuthenticationConfiguration`.
    #[error("{0}")]
    Format(String),
    /// One or more fields are invalid.
    #[error("{}", .0.iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect::<Vec<_>>().join("; "))]
    Fields(Vec<Cause>),
    /// An issuer's CA bundle is invalid.
    #[error("issuer.certificateAuthority: {0}")]
    Authority(String),
}

/// Maximum number of issuers in a file, as upstream.
const ISSUERS_MAX: usize = 64;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Configuration {
    api_version: String,
    kind: String,
    #[serde(default)]
    jwt: Vec<Authenticator>,
    anonymous: Option<Anonymous>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Anonymous {
    enabled: bool,
    #[serde(default)]
    conditions: Vec<Condition>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Condition {
    path: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Authenticator {
    issuer: Issuer,
    #[serde(default)]
    claim_validation_rules: Vec<ClaimRule>,
    claim_mappings: ClaimMappings,
    #[serde(default)]
    user_validation_rules: Vec<UserRule>,
}

/// A JWT issuer and its key discovery settings.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Issuer {
    /// The issuer URL, also the default base URL for discovery.
    pub url: String,
    /// Overrides the URL of the discovery document.
    #[serde(rename = "discoveryURL")]
    pub discovery_url: Option<String>,
    /// PEM CA bundle that verifies the issuer's serving certificate. If empty, the system roots are used.
    #[serde(default)]
    pub certificate_authority: String,
    /// The accepted audiences. A token must list at least one.
    #[serde(default)]
    pub audiences: Vec<String>,
    #[serde(default)]
    audience_match_policy: String,
    #[serde(default)]
    egress_selector_type: String,
}

/// A validation rule for token claims.
#[derive(Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
#[derive(Default)]
pub struct ClaimRule {
    pub claim: String,
    pub required_value: String,
    pub expression: String,
    pub message: String,
}

/// A validation rule for the mapped user.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UserRule {
    pub expression: String,
    #[serde(default)]
    pub message: String,
}

/// Maps claims to user attributes.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClaimMappings {
    pub username: Source,
    #[serde(default)]
    pub groups: Source,
    #[serde(default)]
    pub uid: Source,
    #[serde(default)]
    pub extra: Vec<Extra>,
}

/// The source of a user attribute: either a JWT claim with a prefix, or a CEL expression.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Source {
    pub claim: String,
    pub prefix: Option<String>,
    pub expression: String,
}

/// A mapping for one `extra` attribute of the user.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Extra {
    pub key: String,
    pub value_expression: String,
}

/// A validated configuration.
pub struct Validated {
    pub issuers: Vec<(Issuer, Mapping)>,
    /// The only paths that accept anonymous requests, if the file lists them.
    pub anonymous_paths: Option<Vec<String>>,
}

/// Parses and validates a configuration.
pub fn read(text: &str, own: &[String]) -> Result<Validated, ConfigError> {
    let read: Configuration =
        api::yaml::from_str(text).map_err(|why| ConfigError::Format(why.to_string()))?;
    let versions = ["v1", "v1beta1", "v1alpha1"].map(|version| format!("apiserver.config.k8s.io/{version}"));
    if read.kind != "AuthenticationConfiguration" || !versions.contains(&read.api_version) {
        return Err(ConfigError::Format(format!(
            "expected an AuthenticationConfiguration of apiserver.config.k8s.io/v1, got {} of {}",
            read.kind, read.api_version
        )));
    }
    let mut faults = Vec::new();
    if let Some(anonymous) = &read.anonymous {
        check_anonymous(anonymous, &mut faults);
    }
    if read.jwt.len() > ISSUERS_MAX {
        let why = format!("must have at most {ISSUERS_MAX} items");
        faults.push(Cause::invalid("jwt", &json!(read.jwt.len()), &why));
        return Err(ConfigError::Fields(faults));
    }
    let (mut urls, mut places) = (BTreeSet::new(), BTreeSet::new());
    let mut issuers = Vec::new();
    for (at, mut one) in read.jwt.into_iter().enumerate() {
        one.issuer.discovery_url.take_if(|url| url.is_empty());
        let path = format!("jwt[{at}]");
        check_issuer(&one.issuer, own, &format!("{path}.issuer"), &mut faults);
        if !urls.insert(one.issuer.url.clone()) {
            faults.push(Cause::duplicate(format!("{path}.issuer.url"), &json!(one.issuer.url)));
        }
        if let Some(permit) = &one.issuer.discovery_url
            && !places.insert(permit.clone())
        {
            faults.push(Cause::duplicate(format!("{path}.issuer.discoveryURL"), &json!(permit)));
        }
        let mut compiler = Compiler::new(&path, &mut faults);
        let mapping = Mapping::compile(
            one.claim_mappings,
            one.claim_validation_rules,
            one.user_validation_rules,
            &mut compiler,
        );
        issuers.push((one.issuer, mapping));
    }
    let anonymous_paths =
        read.anonymous.map(|anonymous| anonymous.conditions.into_iter().map(|one| one.path).collect());
    if faults.is_empty() {
        Ok(Validated { issuers, anonymous_paths })
    } else {
        Err(ConfigError::Fields(faults))
    }
}

/// Anonymous access is limited to the health, version and issuer discovery endpoints. Rejects a configuration
/// that extends it.
fn check_anonymous(anonymous: &Anonymous, faults: &mut Vec<Cause>) {
    const WHY: &str = "requests without credentials can reach only /livez, /readyz, /healthz, /version and, if \
                       authorized, service account issuer discovery";
    if !anonymous.enabled && !anonymous.conditions.is_empty() {
        faults.push(Cause::invalid(
            "anonymous.enabled",
            &json!(false),
            "must be true if conditions are listed",
        ));
    }
    if anonymous.enabled && anonymous.conditions.is_empty() {
        faults.push(Cause::required("anonymous.conditions", WHY));
    }
    for (at, condition) in anonymous.conditions.iter().enumerate() {
        let what = Attributes::of_path(&http::Method::GET, &condition.path);
        if !is_open_to_all(&what) && !is_issuer_discovery(&what) {
            faults.push(Cause::invalid(
                format!("anonymous.conditions[{at}].path"),
                &json!(condition.path),
                WHY,
            ));
        }
    }
}

fn check_issuer(issuer: &Issuer, own: &[String], path: &str, faults: &mut Vec<Cause>) {
    let at = |field: &str| format!("{path}.{field}");
    if issuer.url.is_empty() {
        faults.push(Cause::required(at("url"), ""));
    } else {
        if own.contains(&issuer.url) {
            let why = format!("URL must not overlap with disallowed issuers: [{}]", own.join(" "));
            faults.push(Cause::invalid(at("url"), &json!(issuer.url), &why));
        }
        check_url(&issuer.url, &at("url"), faults);
    }
    if let Some(permit) = &issuer.discovery_url {
        if permit.trim_end_matches('/') == issuer.url.trim_end_matches('/') {
            faults.push(Cause::invalid(
                at("discoveryURL"),
                &json!(permit),
                "discoveryURL must be different from URL",
            ));
        }
        check_url(permit, &at("discoveryURL"), faults);
    }
    if issuer.audiences.is_empty() {
        let why = format!("at least one {path}.audiences is required");
        faults.push(Cause::required(at("audiences"), &why));
    }
    let mut seen = BTreeSet::new();
    for (number, audience) in issuer.audiences.iter().enumerate() {
        let path = at(&format!("audiences[{number}]"));
        if audience.is_empty() {
            faults.push(Cause::required(path.as_str(), ""));
        }
        if !seen.insert(audience) {
            faults.push(Cause::duplicate(path, &json!(audience)));
        }
    }
    let (policy, is_any) = (&issuer.audience_match_policy, issuer.audience_match_policy == "MatchAny");
    let mut refuse =
        |field: &str, value: &str, why: &str| faults.push(Cause::invalid(at(field), &json!(value), why));
    match issuer.audiences.len() {
        2.. if !is_any => refuse(
            "audienceMatchPolicy",
            policy,
            "audienceMatchPolicy must be MatchAny for multiple audiences",
        ),
        1 if !is_any && !policy.is_empty() => refuse(
            "audienceMatchPolicy",
            policy,
            "audienceMatchPolicy must be empty or MatchAny for single audience",
        ),
        _ => {}
    }
    if !["", "controlplane", "cluster"].contains(&issuer.egress_selector_type.as_str()) {
        let why = "egress selector must be either controlplane or cluster";
        refuse("egressSelectorType", &issuer.egress_selector_type, why);
    }
}

fn check_url(url: &str, path: &str, faults: &mut Vec<Cause>) {
    let mut refuse = |why: &str| faults.push(Cause::invalid(path, &Value::from(url), why));
    let Some(rest) = url.strip_prefix("https://") else { return refuse("URL scheme must be https") };
    if rest.split(['/', '?', '#']).next().is_some_and(|authority| authority.contains('@')) {
        refuse("URL must not contain a username or password");
    }
    let (before, fragment) = rest.split_once('#').unwrap_or((rest, ""));
    if before.contains('?') && !before.ends_with('?') {
        refuse("URL must not contain a query");
    }
    if !fragment.is_empty() {
        refuse("URL must not contain a fragment");
    }
}
