//! The minor versions of Kubernetes whose API this binary can serve.

use std::fmt;

/// A Kubernetes 1.x minor version. A binary emulates the previous version until an upgrade is finalized
/// (KEP-4330), so resources, fields and default roles record the version that introduced them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KubernetesVersion(u8);

impl KubernetesVersion {
    /// Kubernetes 1.36.
    pub const V1_36: Self = Self(36);
    /// Kubernetes 1.37.
    pub const V1_37: Self = Self(37);
    /// The oldest version that this binary can emulate.
    pub const OLDEST: Self = Self::V1_36;
    /// The binary's own version.
    pub const NEWEST: Self = Self::V1_37;

    /// Parses a version such as `1.37`. Returns `None` if it is malformed or unsupported.
    pub fn parse(text: &str) -> Option<Self> {
        let version = Self(text.strip_prefix("1.")?.parse().ok()?);
        (Self::OLDEST..=Self::NEWEST).contains(&version).then_some(version)
    }

    /// The minor version number, such as 37.
    pub const fn minor(self) -> u8 {
        self.0
    }
}

impl Default for KubernetesVersion {
    fn default() -> Self {
        Self::NEWEST
    }
}

impl fmt::Display for KubernetesVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "1.{}", self.0)
    }
}
