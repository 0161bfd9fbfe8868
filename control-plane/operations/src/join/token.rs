//! Join tokens.
//!
//! The text that a machine joins with: `ID.SECRET.HASH`.
//!
//! `ID.SECRET` is a bootstrap token of Kubernetes, by which the cluster knows the machine. `HASH` is the SHA-256 of the
//! certificate of the cluster CA, by which the machine knows the cluster.

use std::{fmt, str::FromStr};

use api::bootstrap_token::{self, ID_CHARS, SECRET_CHARS};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use sha2::{Digest, Sha256};

use super::Error;

/// What id and secret are made of.
const ALPHABET: &[u8] = b"abcdefghijklmnopqrstuvwxyz0123456789";
/// Hexadecimal digits of a SHA-256.
const HASH_CHARS: usize = 64;

/// A token. `Display` shows all of it, `Debug` only the id.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    pub(super) id: String,
    pub(super) secret: String,
    pub(super) authority: String,
}

impl Token {
    /// A new one for the cluster whose CA has this certificate, in PEM.
    pub(super) fn generate(ca: &str) -> Result<Self, Error> {
        let ca = CertificateDer::from_pem_slice(ca.as_bytes());
        let ca = ca.map_err(|why| apiserver::pki::Error::Read(why.to_string()))?;
        let random = |length| {
            (0..length).map(|_| char::from(ALPHABET[rand::random_range(0..ALPHABET.len())])).collect()
        };
        Ok(Self { id: random(ID_CHARS), secret: random(SECRET_CHARS), authority: hash(&ca) })
    }

    /// The public part, by which the token is listed and deleted.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Whether it was made for one of these CAs, in PEM.
    pub fn is_of(&self, authorities: &str) -> bool {
        CertificateDer::pem_slice_iter(authorities.as_bytes()).flatten().any(|ca| hash(&ca) == self.authority)
    }

    /// What is shown to the API.
    pub fn bearer(&self) -> String {
        format!("{}.{}", self.id, self.secret)
    }
}

/// What a token says of a CA.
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
    fn a_token_is_of_a_bundle_that_has_its_ca() {
        let [own, other] = [(); 2].map(|()| crate::pki::Pki::create().unwrap().ca().to_owned());
        let token = Token::generate(&own).unwrap();
        assert!(token.is_of(&format!("{other}\n{own}")));
        assert!(!token.is_of(&other));
    }

    #[test]
    fn a_token_is_read_as_it_is_written_and_never_without_its_hash() {
        let token = Token::generate(crate::pki::Pki::create().unwrap().ca()).unwrap();
        let text = token.to_string();
        assert_eq!(format!("{text}\n").parse::<Token>().unwrap(), token);
        assert!(!format!("{token:?}").contains(&token.secret));
        for broken in [&token.bearer(), &text[1..], &text[..text.len() - 1], ""] {
            assert!(broken.parse::<Token>().is_err(), "{broken}");
        }
    }
}
