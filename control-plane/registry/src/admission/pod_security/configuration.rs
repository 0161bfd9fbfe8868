//! PodSecurity defaults and exemptions.
//!
//! Defaults apply to namespaces without Pod Security labels. Exempt requests skip all checks.
//!
//! The format is upstream's `PodSecurityConfiguration`, so kube-apiserver files can be reused. Unknown fields
//! are errors, so that a misspelled exemption is not silently ignored.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::level::{Level, Policy, Standard, Version};
use crate::strategy::{NameRule, rules::name_faults};

/// Cluster-wide PodSecurity defaults and exemptions, in upstream's format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
#[non_exhaustive]
pub struct PodSecurityConfiguration {
    /// `pod-security.admission.config.k8s.io/v1`. Optional.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub api_version: String,
    /// `PodSecurityConfiguration`. Optional.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub kind: String,
    /// The policy for namespaces without Pod Security labels. Defaults to `privileged` at the latest version.
    pub defaults: PodSecurityDefaults,
    /// Requests exempt from Pod Security checks. Defaults to none.
    pub exemptions: PodSecurityExemptions,
}

/// The default level and version for the enforce, audit and warn modes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
#[allow(missing_docs, reason = "the names are the documentation, and upstream's")]
#[non_exhaustive]
pub struct PodSecurityDefaults {
    pub enforce: Level,
    pub enforce_version: Version,
    pub audit: Level,
    pub audit_version: Version,
    pub warn: Level,
    pub warn_version: Version,
}

/// Criteria that exempt a request from Pod Security checks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
#[non_exhaustive]
pub struct PodSecurityExemptions {
    /// Exempt usernames.
    pub usernames: Vec<String>,
    /// Exempt namespaces.
    pub namespaces: Vec<String>,
    /// Exempt RuntimeClass names.
    pub runtime_classes: Vec<String>,
}

impl PodSecurityConfiguration {
    /// Returns the policy for a namespace without Pod Security labels.
    pub(super) fn policy(&self) -> Policy {
        let of = |level, version| Standard { level, version };
        let defaults = &self.defaults;
        Policy {
            enforce: of(defaults.enforce, defaults.enforce_version),
            audit: of(defaults.audit, defaults.audit_version),
            warn: of(defaults.warn, defaults.warn_version),
        }
    }

    /// Validates `apiVersion`, `kind` and the exemption names.
    pub(crate) fn validate(&self) -> Result<(), String> {
        const VERSIONS: [&str; 4] = [
            "",
            "pod-security.admission.config.k8s.io/v1",
            "pod-security.admission.config.k8s.io/v1beta1",
            "pod-security.admission.config.k8s.io/v1alpha1",
        ];
        if !VERSIONS.contains(&self.api_version.as_str()) {
            return Err(format!("apiVersion: {:?} is not known", self.api_version));
        }
        if !matches!(self.kind.as_str(), "" | "PodSecurityConfiguration") {
            return Err(format!("kind: {:?} is not PodSecurityConfiguration", self.kind));
        }
        let PodSecurityExemptions { usernames, namespaces, runtime_classes } = &self.exemptions;
        let not_empty =
            |name: &str| if name.is_empty() { vec!["username must not be empty"] } else { vec![] };
        each("usernames", usernames, not_empty)?;
        each("namespaces", namespaces, |name| name_faults(NameRule::Label, name))?;
        each("runtimeClasses", runtime_classes, |name| name_faults(NameRule::Subdomain, name))
    }
}

fn each(field: &str, names: &[String], faults: impl Fn(&str) -> Vec<&'static str>) -> Result<(), String> {
    let mut known = BTreeSet::new();
    for (at, name) in names.iter().enumerate() {
        let faults = faults(name);
        if !faults.is_empty() {
            return Err(format!("exemptions.{field}[{at}]: Invalid value: {name:?}: {}", faults.join(", ")));
        }
        if !known.insert(name) {
            return Err(format!("exemptions.{field}[{at}]: Duplicate value: {name:?}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(value: Value) -> Result<PodSecurityConfiguration, String> {
        let configuration: PodSecurityConfiguration =
            serde_json::from_value(value).map_err(|why| why.to_string())?;
        configuration.validate().map(|()| configuration)
    }

    #[test]
    fn a_file_for_upstream_is_understood() {
        let configuration = read(json!({
            "apiVersion": "pod-security.admission.config.k8s.io/v1", "kind": "PodSecurityConfiguration",
            "defaults": {"enforce": "baseline", "enforce-version": "v1.30", "warn": "restricted"},
            "exemptions": {"usernames": ["ann"], "runtimeClasses": ["kata"], "namespaces": ["kube-system"]},
        }));
        let policy = configuration.unwrap().policy();
        let rendered = format!("{} {} {}", policy.enforce, policy.audit, policy.warn);
        assert_eq!(rendered, "baseline:v1.30 privileged:latest restricted:latest");
        assert_eq!(read(json!({"defaults": {"warn": "", "warn-version": ""}})), read(json!({})));
        assert!(read(json!({})).unwrap().policy().is_privileged());
    }

    #[test]
    fn misspelled_fields_are_rejected() {
        for (wrong, why) in [
            (json!({"exemption": {}}), "unknown field `exemption`"),
            (json!({"defaults": {"enforce": "strict"}}), "unknown variant `strict`"),
            (json!({"defaults": {"enforce-version": "1.30"}}), "must be \"latest\" or \"v1.x\""),
            (json!({"apiVersion": "v1"}), "apiVersion: \"v1\" is not known"),
            (json!({"exemptions": {"usernames": [""]}}), "username must not be empty"),
            (
                json!({"exemptions": {"namespaces": ["a", "a"]}}),
                "exemptions.namespaces[1]: Duplicate value: \"a\"",
            ),
            (
                json!({"exemptions": {"runtimeClasses": ["A"]}}),
                "exemptions.runtimeClasses[0]: Invalid value: \"A\"",
            ),
        ] {
            let refused = read(wrong).unwrap_err();
            assert!(refused.contains(why), "{refused}");
        }
    }
}
