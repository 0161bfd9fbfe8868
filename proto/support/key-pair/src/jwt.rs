//! Signs and verifies JSON Web Tokens (JWTs) with aws-lc-rs.
//!
//! `jsonwebtoken` parses the headers, claims and keys, and aws-lc-rs computes the signatures. This module only
//! connects the two, which is normally the job of a `jsonwebtoken` crypto provider. A library cannot enable
//! one: there is one provider per process, and `jsonwebtoken` panics if the embedding application enables the
//! other. `josekit` and `jwt-simple` would each add a second cryptography library.

use aws_lc_rs::{
    digest, hmac,
    rand::SystemRandom,
    signature::{
        self, EcdsaKeyPair, EcdsaSigningAlgorithm, EcdsaVerificationAlgorithm, Ed25519KeyPair, RsaEncoding,
        RsaKeyPair, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
    },
};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use jsonwebtoken::{
    Algorithm, DecodingKey, DecodingKeyKind, EncodingKey, Header,
    errors::{Error, ErrorKind},
    jwk::Jwk,
};
use serde::{Serialize, de::DeserializeOwned};

use crate::{JwtKey, Kind};

/// Signs `claims` using the algorithm specified in `header`.
pub fn sign(header: &Header, claims: &impl Serialize, key: &EncodingKey) -> Result<String, Error> {
    if key.family() != header.alg.family() {
        return Err(ErrorKind::InvalidAlgorithm.into());
    }
    let message =
        format!("{}.{}", encode(&serde_json::to_vec(header)?), encode(&serde_json::to_vec(claims)?));
    let signed = Scheme::of(header.alg)?.sign(key.as_bytes(), message.as_bytes());
    Ok(format!("{message}.{}", encode(&signed.ok_or(ErrorKind::InvalidKeyFormat)?)))
}

/// Returns the claims of a token that was signed with this key and algorithm. The caller must validate the
/// claims.
pub fn verify<T: DeserializeOwned>(token: &str, key: &DecodingKey, algorithm: Algorithm) -> Result<T, Error> {
    // Without the key family check, a public key could be used as an HMAC secret.
    if jsonwebtoken::decode_header(token)?.alg != algorithm || key.family() != algorithm.family() {
        return Err(ErrorKind::InvalidAlgorithm.into());
    }
    let (message, signed) = token.rsplit_once('.').ok_or(ErrorKind::InvalidToken)?;
    let signed = URL_SAFE_NO_PAD.decode(signed).map_err(|_| ErrorKind::InvalidToken)?;
    if !Scheme::of(algorithm)?.verifies(key.kind(), message.as_bytes(), &signed) {
        return Err(ErrorKind::InvalidSignature.into());
    }
    Ok(jsonwebtoken::dangerous::insecure_decode::<T>(token)?.claims)
}

/// Whether a token has an ES512 signature by this uncompressed P-521 point. `jsonwebtoken` has no name for the
/// algorithm, so the caller must check the header and decode the claims.
pub fn is_signed_with_es512(token: &str, point: &[u8]) -> bool {
    let Some((message, signed)) = token.rsplit_once('.') else { return false };
    let key = UnparsedPublicKey::new(&signature::ECDSA_P521_SHA512_FIXED, point);
    URL_SAFE_NO_PAD.decode(signed).is_ok_and(|signed| key.verify(message.as_bytes(), &signed).is_ok())
}

/// Returns the public key as a JSON Web Key, with its SHA-256 thumbprint (RFC 7638) as the key ID.
pub fn public_jwk(key: &JwtKey) -> Result<Jwk, Error> {
    // The thumbprint is the hash of exactly these JSON fields, in this order.
    let members = match key.kind {
        Kind::P256 | Kind::P384 => {
            let curve = if key.kind == Kind::P256 { "P-256" } else { "P-384" };
            let point = key.public.get(1..).ok_or(ErrorKind::InvalidEcdsaKey)?;
            let (x, y) = point.split_at(point.len() / 2);
            format!(r#"{{"crv":"{curve}","kty":"EC","x":"{}","y":"{}"}}"#, encode(x), encode(y))
        }
        Kind::Rsa => {
            let (n, e) = rsa_components(&key.public).ok_or(ErrorKind::InvalidKeyFormat)?;
            format!(r#"{{"e":"{e}","kty":"RSA","n":"{n}"}}"#)
        }
        Kind::Ed25519 => format!(r#"{{"crv":"Ed25519","kty":"OKP","x":"{}"}}"#, encode(&key.public)),
    };
    let mut jwk: Jwk = serde_json::from_str(&members)?;
    jwk.common.key_id = Some(encode(digest::digest(&digest::SHA256, members.as_bytes()).as_ref()));
    Ok(jwk)
}

/// Returns the encoded modulus and exponent of a PKCS #1 public key.
fn rsa_components(der: &[u8]) -> Option<(String, String)> {
    let integers = yasna::parse_der(der, |reader| {
        reader
            .read_sequence(|fields| Ok((fields.next().read_tagged_der()?, fields.next().read_tagged_der()?)))
    });
    let (n, e) = integers.ok()?;
    let unsigned = |bytes: &[u8]| encode(bytes.strip_prefix(b"\0").unwrap_or(bytes));
    Some((unsigned(n.value()), unsigned(e.value())))
}

fn encode(bytes: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

/// The cryptographic primitives that implement a JWT signing algorithm (RFC 7518, section 3.1).
enum Scheme {
    Hmac(hmac::Algorithm),
    Ecdsa(&'static EcdsaSigningAlgorithm, &'static EcdsaVerificationAlgorithm),
    Rsa(&'static dyn RsaEncoding, &'static RsaParameters),
    Ed25519,
}

impl Scheme {
    fn of(algorithm: Algorithm) -> Result<Self, Error> {
        use signature as s;
        Ok(match algorithm {
            Algorithm::HS256 => Self::Hmac(hmac::HMAC_SHA256),
            Algorithm::HS384 => Self::Hmac(hmac::HMAC_SHA384),
            Algorithm::HS512 => Self::Hmac(hmac::HMAC_SHA512),
            Algorithm::ES256 => Self::Ecdsa(&s::ECDSA_P256_SHA256_FIXED_SIGNING, &s::ECDSA_P256_SHA256_FIXED),
            Algorithm::ES384 => Self::Ecdsa(&s::ECDSA_P384_SHA384_FIXED_SIGNING, &s::ECDSA_P384_SHA384_FIXED),
            Algorithm::RS256 => Self::Rsa(&s::RSA_PKCS1_SHA256, &s::RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => Self::Rsa(&s::RSA_PKCS1_SHA384, &s::RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => Self::Rsa(&s::RSA_PKCS1_SHA512, &s::RSA_PKCS1_2048_8192_SHA512),
            Algorithm::PS256 => Self::Rsa(&s::RSA_PSS_SHA256, &s::RSA_PSS_2048_8192_SHA256),
            Algorithm::PS384 => Self::Rsa(&s::RSA_PSS_SHA384, &s::RSA_PSS_2048_8192_SHA384),
            Algorithm::PS512 => Self::Rsa(&s::RSA_PSS_SHA512, &s::RSA_PSS_2048_8192_SHA512),
            Algorithm::EdDSA => Self::Ed25519,
            _ => return Err(ErrorKind::InvalidAlgorithm.into()),
        })
    }

    fn sign(self, key: &[u8], message: &[u8]) -> Option<Vec<u8>> {
        let random = SystemRandom::new();
        Some(match self {
            Self::Hmac(hash) => hmac::sign(&hmac::Key::new(hash, key), message).as_ref().to_vec(),
            Self::Ecdsa(curve, _) => {
                EcdsaKeyPair::from_pkcs8(curve, key).ok()?.sign(&random, message).ok()?.as_ref().to_vec()
            }
            Self::Rsa(padding, _) => {
                let pair = RsaKeyPair::from_der(key).ok()?;
                let mut signed = vec![0; pair.public_modulus_len()];
                pair.sign(padding, &random, message, &mut signed).ok()?;
                signed
            }
            Self::Ed25519 => Ed25519KeyPair::from_pkcs8(key).ok()?.sign(message).as_ref().to_vec(),
        })
    }

    fn verifies(self, key: &DecodingKeyKind, message: &[u8], signed: &[u8]) -> bool {
        let key = match key {
            DecodingKeyKind::SecretOrDer(key) => key,
            DecodingKeyKind::RsaModulusExponent { n, e } => {
                let Self::Rsa(_, padding) = self else { return false };
                return RsaPublicKeyComponents { n, e }.verify(padding, message, signed).is_ok();
            }
        };
        let algorithm: &'static dyn VerificationAlgorithm = match self {
            Self::Hmac(hash) => return hmac::verify(&hmac::Key::new(hash, key), message, signed).is_ok(),
            Self::Ecdsa(_, curve) => curve,
            Self::Rsa(_, padding) => padding,
            Self::Ed25519 => &signature::ED25519,
        };
        UnparsedPublicKey::new(algorithm, key).verify(message, signed).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use jsonwebtoken::{Validation, jwk::ThumbprintHash};
    use serde_json::{Value, json};

    use super::*;

    fn check(algorithms: &str, private: &EncodingKey, public: &DecodingKey) {
        let claims = json!({"sub": "ann", "exp": 9_000_000_000_u64});
        for name in algorithms.split(' ') {
            let algorithm: Algorithm = name.parse().unwrap();
            let header = Header::new(algorithm);
            let ours = sign(&header, &claims, private).unwrap();
            let decoded = jsonwebtoken::decode::<Value>(&ours, public, &Validation::new(algorithm));
            assert_eq!(decoded.unwrap().claims, claims, "{name}");
            let theirs = jsonwebtoken::encode(&header, &claims, private).unwrap();
            assert_eq!(verify::<Value>(&theirs, public, algorithm).unwrap(), claims, "{name}");
            let parts: Vec<&str> = ours.split('.').collect();
            let forged = format!("{}.{}.{}", parts[0], encode(br#"{"sub":"root"}"#), parts[2]);
            assert!(verify::<Value>(&forged, public, algorithm).is_err(), "{name}");
        }
    }

    #[test]
    fn tokens_and_key_ids_match_those_of_jsonwebtoken() {
        check(
            "HS256 HS384 HS512",
            &EncodingKey::from_secret(b"secret").unwrap(),
            &DecodingKey::from_secret(b"secret").unwrap(),
        );
        for (kind, algorithms) in [
            (&rcgen::PKCS_ECDSA_P256_SHA256, "ES256"),
            (&rcgen::PKCS_ECDSA_P384_SHA384, "ES384"),
            (&rcgen::PKCS_ED25519, "EdDSA"),
            (&rcgen::PKCS_RSA_SHA256, "RS256 RS384 RS512 PS256 PS384 PS512"),
        ] {
            let key = JwtKey::from_pem(&rcgen::KeyPair::generate_for(kind).unwrap().serialize_pem()).unwrap();
            let private = match key.kind {
                Kind::P256 | Kind::P384 => EncodingKey::from_ec_der(&key.private),
                Kind::Rsa => EncodingKey::from_rsa_der(&key.private),
                Kind::Ed25519 => EncodingKey::from_ed_der(&key.private),
            };
            let jwk = public_jwk(&key).unwrap();
            check(algorithms, &private, &DecodingKey::from_jwk(&jwk).unwrap());
            assert_eq!(jwk.common.key_id, jwk.thumbprint(ThumbprintHash::SHA256).ok(), "{algorithms}");
            if key.kind != Kind::Ed25519 {
                let theirs = Jwk::from_encoding_key(&private, algorithms[..5].parse().unwrap()).unwrap();
                assert_eq!(jwk.algorithm, theirs.algorithm);
            }
        }
    }

    #[test]
    fn a_public_key_is_not_accepted_as_an_hmac_secret() {
        let key = JwtKey::from_pem(&crate::generate().unwrap().serialize_pem()).unwrap();
        let secret = EncodingKey::from_secret(&key.public).unwrap();
        let forged = sign(&Header::new(Algorithm::HS256), &json!({}), &secret).unwrap();
        for algorithm in [Algorithm::HS256, Algorithm::ES256] {
            assert!(verify::<Value>(&forged, &DecodingKey::from_ec_der(&key.public), algorithm).is_err());
        }
    }
}
