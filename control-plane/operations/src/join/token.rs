//! Join tokens.
//!
//! A token has the form `ID.SECRET.HASH`.
//!
//! `ID.SECRET` is a Kubernetes bootstrap token, which authenticates the machine. `HASH` is the SHA-256 of the
//! cluster CA certificate, which authenticates the cluster.

use std::{fmt, str::FromStr};

use api::bootstrap_token::{self, ID_CHARS, SECRET_CHARS};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use sha2::{Digest, Sha256};

use super::Error;

/// Characters allowed in the ID and the secret.
const ALPHABET: &[u8] = b"abcdefghijklmnopqrstuvwxyz0123456789";
/// Length of a hex-encoded SHA-256 hash.
const HASH_CHARS: usize = 64;

/// A join token. `Display` includes the secret; `Debug` shows only the ID.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    pub(super) id: String,
    pub(super) secret: String,
    pub(super) authority: String,
}

impl Token {
    /// Generates a token that pins the PEM-encoded CA certificate `ca`.
    pub(super) fn generate(ca: &str) -> Result<Self, Error> {
        let ca = CertificateDer::from_pem_slice(ca.as_bytes());
        let ca = ca.map_err(|why| apiserver::pki::Error::Read(why.to_string()))?;
        let random = |length| {
            (0..length).map(|_| char::from(ALPHABET[rand::random_range(0..ALPHABET.len())])).collect()
        };
        Ok(Self { id: random(ID_CHARS), secret: random(SECRET_CHARS), authority: hash(&ca) })
    }

    /// Returns the public token ID, which is used to list and delete the token.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Whether the token pins one of these PEM-encoded CAs.
    #[doc(hidden)]
    pub fn is_of(&self, authorities: &str) -> bool {
        CertificateDer::pem_slice_iter(authorities.as_bytes()).flatten().any(|ca| hash(&ca) == self.authority)
    }

    /// Returns the bearer token for API requests, `ID.SECRET`.
    #[doc(hidden)]
    pub fn bearer(&self) -> String {
        format!("{}.{}", self.id, self.secret)
    }
}

/// Returns the hexadecimal SHA-256 of a CA certificate, as used in tokens.
pub(super) fn hash(certificate: &CertificateDer<'_>) -> String {
    Sha256::digest(certificate).iter().map(|byte| format!("{byte:02x}")).collect()
}

impl FromStr for Token {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let is_hash =
            |hash: &str| hash.len() == HASH_CHARS && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
        let parts = text.trim().rsplit_once('.').filter(|(_, hash)| is_hash(hash));
        let token = parts.and_then(|(bearer, hash)| {
            let (id, secret) = bootstrap_token::split(bearer)?;
            Some(Self { id: id.to_owned(), secret: secret.to_owned(), authority: hash.to_ascii_lowercase() })
        });
        token.ok_or(Error::MalformedToken)
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.bearer(), self.authority)
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Token").field("id", &self.id).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_matches_a_bundle_containing_its_ca() {
        let [own, other] = [(); 2].map(|()| crate::pki::Pki::create().unwrap().ca().to_owned());
        let token = Token::generate(&own).unwrap();
        assert!(token.is_of(&format!("{other}\n{own}")));
        assert!(!token.is_of(&other));
    }

    #[test]
    fn a_token_round_trips_and_requires_its_hash() {
        let token = Token::generate(crate::pki::Pki::create().unwrap().ca()).unwrap();
        let text = token.to_string();
        assert_eq!(format!("{text}\n").parse::<Token>().unwrap(), token);
        assert!(!format!("{token:?}").contains(&token.secret));
        for broken in [&token.bearer(), &text[1..], &text[..text.len() - 1], ""] {
            assert!(broken.parse::<Token>().is_err(), "{broken}");
        }
    }
}
