//! Pod Security Standards levels and versions, and parsing of the namespace labels that select them.

use std::{fmt, str::FromStr};

use api::{Invalid, KubernetesVersion, status::Cause};
use serde::{Deserialize, Serialize};

/// The prefix of Pod Security labels and audit annotations.
pub(super) const PREFIX: &str = "pod-security.kubernetes.io/";

/// A Pod Security level, ordered from least to most strict.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// Everything is allowed.
    #[default]
    #[serde(alias = "")]
    Privileged,
    /// Prevents known container escapes.
    Baseline,
    /// Enforces current pod hardening best practices.
    Restricted,
}

impl Level {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Privileged => "privileged",
            Self::Baseline => "baseline",
            Self::Restricted => "restricted",
        }
    }
}

impl FromStr for Level {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let all = [Self::Privileged, Self::Baseline, Self::Restricted];
        all.into_iter()
            .find(|level| level.name() == text)
            .ok_or_else(|| "must be one of privileged, baseline, restricted".into())
    }
}

/// The Kubernetes minor version whose rules apply, such as `v1.25` or `latest`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Version {
    /// A pinned version, `v1.x`.
    Minor(u64),
    /// The newest rules that this server knows.
    #[default]
    Latest,
}

impl Version {
    /// Returns the minor version for comparisons, or `u64::MAX` for `latest`.
    pub(super) fn minor(self) -> u64 {
        match self {
            Self::Minor(minor) => minor,
            Self::Latest => u64::MAX,
        }
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Minor(minor) => write!(f, "v1.{minor}"),
            Self::Latest => f.write_str("latest"),
        }
    }
}

impl FromStr for Version {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const WRONG: &str = "must be \"latest\" or \"v1.x\"";
        if text == "latest" {
            return Ok(Self::Latest);
        }
        let minor = text.strip_prefix("v1.").ok_or(WRONG)?;
        let is_number =
            minor.bytes().all(|b| b.is_ascii_digit()) && (minor == "0" || !minor.starts_with('0'));
        let number = is_number.then(|| minor.parse().ok()).flatten();
        number.map(Self::Minor).ok_or_else(|| WRONG.into())
    }
}

impl TryFrom<String> for Version {
    type Error = Invalid;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        if text.is_empty() { Ok(Self::Latest) } else { text.parse() }
    }
}

impl From<Version> for String {
    fn from(version: Version) -> Self {
        version.to_string()
    }
}

/// A level at a specific version, such as `restricted:latest`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Standard {
    pub(super) level: Level,
    pub(super) version: Version,
}

impl Standard {
    /// Returns the standard without the rules of versions after `served`.
    pub(super) fn limited_to(self, served: KubernetesVersion) -> Self {
        Self { version: self.version.min(Version::Minor(served.minor().into())), ..self }
    }
}

impl fmt::Display for Standard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.level.name(), self.version)
    }
}

/// The Pod Security policy of a namespace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Policy {
    /// Pods that violate this standard are rejected.
    pub(super) enforce: Standard,
    /// Violations are written to the audit log.
    pub(super) audit: Standard,
    /// Violations produce a warning for the client.
    pub(super) warn: Standard,
}

impl Policy {
    /// Whether every mode is `privileged`, so no checks run.
    pub(super) fn is_privileged(&self) -> bool {
        self.modes().into_iter().all(|(_, standard)| standard.level == Level::Privileged)
    }

    /// Whether two policies are equivalent. All versions of `privileged` are equal.
    pub(super) fn is_like(&self, other: &Self) -> bool {
        self.modes()
            .into_iter()
            .zip(other.modes())
            .all(|((_, a), (_, b))| a == b || a.level == Level::Privileged && b.level == Level::Privileged)
    }

    /// Returns each mode's label name and standard.
    pub(super) fn modes(&self) -> [(&'static str, Standard); 3] {
        [("enforce", self.enforce), ("audit", self.audit), ("warn", self.warn)]
    }

    /// Parses namespace labels, using `defaults` for missing ones, and returns the policy and any label
    /// errors. An invalid level falls back to `restricted` for enforce, and to `privileged` for audit and
    /// warn.
    pub(super) fn read<'a>(label: impl Fn(&str) -> Option<&'a str>, defaults: Self) -> (Self, Vec<Cause>) {
        let mut causes = Vec::new();
        let mut policy = defaults;
        let mut read = |mode: &str, standard: &mut Standard, otherwise: Level| {
            let (mut level_given, mut version_given) = (None, false);
            let key = format!("{PREFIX}{mode}");
            if let Some(text) = label(&key) {
                let level = text.parse::<Level>();
                level_given = Some(level.is_ok());
                standard.level = level
                    .unwrap_or_else(|why| report_invalid_label(&key, text, &why.0, &mut causes, otherwise));
            }
            let key = format!("{PREFIX}{mode}-version");
            if let Some(text) = label(&key) {
                version_given = true;
                let version = text.parse::<Version>();
                standard.version = version.unwrap_or_else(|why| {
                    report_invalid_label(&key, text, &why.0, &mut causes, Version::Latest)
                });
            }
            (level_given, version_given)
        };
        let (enforced, _) = read("enforce", &mut policy.enforce, Level::Restricted);
        read("audit", &mut policy.audit, Level::Privileged);
        let (warned, version_given) = read("warn", &mut policy.warn, Level::Privileged);
        // Default the warn level to the enforce level, so that users are warned about Deployments whose pods
        // will be rejected.
        if warned.is_none() && enforced == Some(true) && policy.enforce.level > policy.warn.level {
            policy.warn.level = policy.enforce.level;
            if !version_given {
                policy.warn.version = policy.enforce.version;
            }
        }
        (policy, causes)
    }
}

fn report_invalid_label<T>(key: &str, text: &str, why: &str, causes: &mut Vec<Cause>, otherwise: T) -> T {
    causes.push(Cause::invalid(format!("metadata.labels[{key}]"), &text.into(), why));
    otherwise
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(labels: &[(&str, &'static str)], defaults: Policy) -> (String, usize) {
        let label = |key: &str| {
            let mode = key.strip_prefix(PREFIX)?;
            labels.iter().find(|(name, _)| *name == mode).map(|(_, value)| *value)
        };
        let (policy, causes) = Policy::read(label, defaults);
        (format!("{} {} {}", policy.enforce, policy.audit, policy.warn), causes.len())
    }

    #[test]
    fn labels_determine_the_namespace_policy() {
        for (labels, policy, faults) in [
            (&[][..], "privileged:latest privileged:latest privileged:latest", 0),
            (&[("enforce", "baseline")], "baseline:latest privileged:latest baseline:latest", 0),
            (
                &[("enforce", "baseline"), ("enforce-version", "v1.20")],
                "baseline:v1.20 privileged:latest baseline:v1.20",
                0,
            ),
            (
                &[("enforce", "baseline"), ("enforce-version", "v1.20"), ("warn-version", "v1.9")],
                "baseline:v1.20 privileged:latest baseline:v1.9",
                0,
            ),
            (
                &[("enforce", "restricted"), ("warn", "privileged"), ("audit", "baseline")],
                "restricted:latest baseline:latest privileged:latest",
                0,
            ),
            (&[("enforce", "strict")], "restricted:latest privileged:latest privileged:latest", 1),
            (
                &[("audit", "x"), ("warn", "y"), ("warn-version", "1.2")],
                "privileged:latest privileged:latest privileged:latest",
                3,
            ),
        ] {
            assert_eq!(read(labels, Policy::default()), (policy.to_owned(), faults), "{labels:?}");
        }
        let baseline = Standard { level: Level::Baseline, version: Version::Minor(30) };
        let defaults = Policy { enforce: baseline, audit: baseline, warn: baseline };
        let (policy, _) = read(&[("enforce", "restricted"), ("audit-version", "latest")], defaults);
        assert_eq!(policy, "restricted:v1.30 baseline:latest restricted:v1.30");
        assert_eq!(
            read(&[("enforce", "privileged")], defaults).0,
            "privileged:v1.30 baseline:v1.30 baseline:v1.30"
        );
    }

    #[test]
    fn versions_are_written_as_upstream_writes_them() {
        for (text, minor) in [("latest", Some(u64::MAX)), ("v1.0", Some(0)), ("v1.25", Some(25))] {
            assert_eq!(text.parse().ok().map(Version::minor), minor, "{text}");
            assert_eq!(text.parse::<Version>().unwrap().to_string(), text);
        }
        for text in ["", "1.25", "v1.", "v1.05", "v2.0", "v1.+5", "v1.x", "v1.99999999999999999999"] {
            assert!(text.parse::<Version>().is_err(), "{text}");
        }
        assert!(Version::Latest > Version::Minor(99));
    }
}
