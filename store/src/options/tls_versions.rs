//! The TLS versions and cipher suites that listeners accept.

use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::{SupportedCipherSuite, SupportedProtocolVersion, version};
use serde::{Deserialize, Serialize};

use crate::Error;

/// The cipher suites that Go offers and rustls omits: those with RC4, CBC or RSA key exchange.
const WEAK_SUITES: [&str; 16] = [
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
];

/// A supported TLS version. Versions before 1.2 are never accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub enum TlsVersion {
    /// TLS 1.2.
    #[serde(rename = "TLS1.2")]
    V12,
    /// TLS 1.3.
    #[serde(rename = "TLS1.3")]
    V13,
}

/// The TLS versions and cipher suites that listeners accept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct TlsVersions {
    /// The minimum version. Default: 1.2.
    pub min: TlsVersion,
    /// The maximum version. Default: 1.3.
    pub max: TlsVersion,
    /// TLS 1.2 cipher suites by RFC name, such as `TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256`. An empty list
    /// enables all supported suites. TLS 1.3 suites are always enabled.
    pub cipher_suites: Vec<String>,
}

impl Default for TlsVersions {
    fn default() -> Self {
        Self { min: TlsVersion::V12, max: TlsVersion::V13, cipher_suites: Vec::new() }
    }
}

impl TlsVersions {
    /// Rejects misspelled cipher suites, and settings that would make every handshake fail.
    pub(super) fn validate(&self) -> Result<(), Error> {
        let refuse = |option, detail: String| Err(Error::Options { option, detail });
        if self.min > self.max {
            return refuse("tls_versions", "the minimum TLS version exceeds the maximum".to_owned());
        }
        if self.cipher_suites.is_empty() {
            return Ok(());
        }
        if self.min == TlsVersion::V13 {
            let detail = "cipher suites cannot be configured when only TLS 1.3 is enabled";
            return refuse("cipher_suites", detail.to_owned());
        }
        let unknown = self.unknown_cipher_suites();
        if let Some(name) = unknown.iter().find(|name| !WEAK_SUITES.contains(name)) {
            return refuse("cipher_suites", format!("{name} is not a cipher suite"));
        }
        if unknown.len() == self.cipher_suites.len() {
            return refuse("cipher_suites", format!("none is supported: {}", unknown.join(", ")));
        }
        Ok(())
    }

    /// Returns the configured cipher suites that are unsupported, which includes all known-weak suites.
    pub fn unknown_cipher_suites(&self) -> Vec<&str> {
        let known = aws_lc_rs::default_provider().cipher_suites;
        let is_known = |name: &str| known.iter().any(|suite| has_name(suite, name));
        self.cipher_suites.iter().map(String::as_str).filter(|name| !is_known(name)).collect()
    }

    /// Returns the rustls crypto provider, restricted to the accepted cipher suites.
    pub(crate) fn provider(&self) -> CryptoProvider {
        let mut provider = aws_lc_rs::default_provider();
        if !self.cipher_suites.is_empty() {
            let is_enabled = |suite: &SupportedCipherSuite| {
                suite.tls13().is_some() || self.cipher_suites.iter().any(|name| has_name(suite, name))
            };
            provider.cipher_suites.retain(is_enabled);
        }
        provider
    }

    /// Returns the accepted protocol versions for rustls.
    pub(crate) fn versions(&self) -> Vec<&'static SupportedProtocolVersion> {
        let all = [(TlsVersion::V13, &version::TLS13), (TlsVersion::V12, &version::TLS12)];
        let accepted = all.into_iter().filter(|(version, _)| (self.min..=self.max).contains(version));
        accepted.map(|(_, version)| version).collect()
    }
}

/// Compares cipher suite names. Go omits the `_SHA256` suffix of some, and rustls prefixes TLS 1.3 suites
/// with `TLS13_`.
fn has_name(suite: &SupportedCipherSuite, name: &str) -> bool {
    let own = suite.suite().as_str().unwrap_or_default().replace("TLS13_", "TLS_");
    own == name || name.ends_with("POLY1305") && own.strip_suffix("_SHA256") == Some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KNOWN: &str = "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256";
    const WEAK: &str = "TLS_RSA_WITH_AES_128_CBC_SHA";

    fn versions(cipher_suites: &[&str]) -> TlsVersions {
        let cipher_suites = cipher_suites.iter().map(|name| (*name).to_owned()).collect();
        TlsVersions { cipher_suites, ..TlsVersions::default() }
    }

    #[test]
    fn cipher_suites_use_go_names() {
        let names = [KNOWN, "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305", "TLS_AES_128_GCM_SHA256", WEAK];
        let some = versions(&names);
        assert_eq!(some.unknown_cipher_suites(), [WEAK]);
        let offered = some.provider().cipher_suites;
        let old = offered.iter().filter(|suite| suite.tls13().is_none());
        assert_eq!((offered.len(), old.count()), (5, 2));
    }

    #[test]
    fn unusable_tls_settings_are_rejected() {
        versions(&[KNOWN, WEAK]).validate().unwrap();
        let refused = |versions: TlsVersions| versions.validate().unwrap_err().to_string();
        assert!(refused(versions(&[WEAK])).ends_with(WEAK));
        assert!(refused(versions(&[KNOWN, "TLS_MISSPELLED"])).contains("TLS_MISSPELLED is not"));
        assert!(refused(TlsVersions { min: TlsVersion::V13, ..versions(&[KNOWN]) }).contains("only TLS 1.3"));
        let nothing = TlsVersions { min: TlsVersion::V13, max: TlsVersion::V12, ..TlsVersions::default() };
        assert!(refused(nothing).contains("exceeds the maximum"));
    }
}
