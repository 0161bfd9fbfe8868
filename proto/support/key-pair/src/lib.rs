//! Generates and reads private keys.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! Generated keys are ECDSA P-256. The algorithm is named here because rcgen's default differs between its
//! patch releases. Keys that users supply may be ECDSA, RSA or Ed25519, in PKCS #8, SEC1 or PKCS #1.

pub mod jwt;

use aws_lc_rs::{
    encoding::AsDer as _,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P384_SHA384_FIXED_SIGNING, EcdsaKeyPair, RsaKeyPair},
};
use rcgen::{CertificateParams, CertifiedKey};
pub use rcgen::{Error, KeyPair};
use rustls_pki_types::{PrivateKeyDer, pem::PemObject as _};

/// Generates an ECDSA P-256 key.
pub fn generate() -> Result<KeyPair, Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// Generates a key and a self-signed certificate for a host name.
pub fn self_signed(host: &str) -> Result<CertifiedKey<KeyPair>, Error> {
    let signing_key = generate()?;
    let cert = CertificateParams::new([host.to_owned()])?.self_signed(&signing_key)?;
    Ok(CertifiedKey { cert, signing_key })
}

/// Reads the first private key of a PEM text. Other blocks, such as OpenSSL's `EC PARAMETERS`, are skipped.
pub fn from_pem(pem: &str) -> Result<KeyPair, Error> {
    let der = PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|_| Error::CouldNotParseKeyPair)?;
    KeyPair::try_from(&der)
}

/// A key algorithm that can sign JSON Web Tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// ECDSA on the curve P-256.
    P256,
    /// ECDSA on the curve P-384.
    P384,
    /// RSA with 2048 to 8192 bits.
    Rsa,
    /// Ed25519.
    Ed25519,
}

/// A key in the encodings that `jsonwebtoken` requires.
pub struct JwtKey {
    /// The algorithm of the key.
    pub kind: Kind,
    /// The private key in DER: PKCS #1 for RSA, otherwise PKCS #8.
    pub private: Vec<u8>,
    /// The public key, without an algorithm identifier.
    pub public: Vec<u8>,
}

impl JwtKey {
    /// Reads a key as [`from_pem`] does, and converts it.
    pub fn from_pem(pem: &str) -> Result<Self, Error> {
        let key = from_pem(pem)?;
        let der = key.serialized_der();
        let pkcs8 = |curve| {
            Some(EcdsaKeyPair::from_private_key_der(curve, der).ok()?.to_pkcs8v1().ok()?.as_ref().to_vec())
        };
        let (kind, private) = if key.is_compatible(&rcgen::PKCS_ECDSA_P256_SHA256) {
            (Kind::P256, pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING))
        } else if key.is_compatible(&rcgen::PKCS_ECDSA_P384_SHA384) {
            (Kind::P384, pkcs8(&ECDSA_P384_SHA384_FIXED_SIGNING))
        } else if key.is_compatible(&rcgen::PKCS_ED25519) {
            (Kind::Ed25519, Some(der.to_vec()))
        } else {
            (Kind::Rsa, pkcs1(der))
        };
        let private = private.ok_or(Error::UnsupportedSignatureAlgorithm)?;
        Ok(Self { kind, private, public: key.public_key_raw().to_vec() })
    }
}

/// Converts an RSA key to PKCS #1, which is the third field of its PKCS #8 form (RFC 5208, section 5).
fn pkcs1(der: &[u8]) -> Option<Vec<u8>> {
    let pkcs8 = RsaKeyPair::from_pkcs8(der).or_else(|_| RsaKeyPair::from_der(der)).ok()?.as_der().ok()?;
    let key = yasna::parse_der(pkcs8.as_ref(), |reader| {
        reader.read_sequence(|fields| {
            let (_version, _algorithm) = (fields.next().read_u8()?, fields.next().read_der()?);
            fields.next().read_bytes()
        })
    });
    key.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_key_is_p256_whatever_the_default_of_rcgen() {
        assert_eq!(JwtKey::from_pem(&generate().unwrap().serialize_pem()).unwrap().kind, Kind::P256);
    }
}
