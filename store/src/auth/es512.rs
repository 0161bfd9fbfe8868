//! Signs and verifies JWTs with ES512 (ECDSA on P-521), which `jsonwebtoken` does not support.

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P521_SHA512_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{DecodingKey, DecodingKeyKind};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The JWS name of the algorithm.
pub const NAME: &str = "ES512";

#[derive(Deserialize)]
struct Header {
    alg: String,
}

/// A public key and, optionally, its private key.
pub struct Keys {
    private: Option<EcdsaKeyPair>,
    point: Vec<u8>,
}

impl Keys {
    /// Reads keys from PEM. The public key is derived from the private key if it is not given.
    pub(super) fn read(private: Option<&str>, public: Option<&str>) -> Result<Self, String> {
        let read_private = |pem| {
            let key = key_pair::from_pem(pem).ok()?;
            EcdsaKeyPair::from_private_key_der(&ECDSA_P521_SHA512_FIXED_SIGNING, key.serialized_der()).ok()
        };
        let private = private.map(|pem| read_private(pem).ok_or("priv-key: not a P-521 key")).transpose()?;
        let public = public.map(|pem| DecodingKey::from_ec_pem(pem.as_bytes())).transpose();
        let public = public.map_err(|error| format!("pub-key: {error}"))?;
        let point = match (public.as_ref().map(DecodingKey::kind), &private) {
            (Some(DecodingKeyKind::SecretOrDer(point)), _) => point.clone(),
            (None, Some(private)) => private.public_key().as_ref().to_vec(),
            _ => return Err(super::jwt::NO_KEY.to_owned()),
        };
        Ok(Self { private, point })
    }

    /// Returns a token, or `None` without a private key.
    pub fn sign(&self, claims: &impl Serialize) -> Option<String> {
        let header = URL_SAFE_NO_PAD.encode(r#"{"alg":"ES512","typ":"JWT"}"#);
        let message = format!("{header}.{}", URL_SAFE_NO_PAD.encode(serde_json::to_vec(claims).ok()?));
        let signature = self.private.as_ref()?.sign(&SystemRandom::new(), message.as_bytes()).ok()?;
        Some(format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }

    /// Returns the claims of a token with a valid signature.
    pub fn verify<T: DeserializeOwned>(&self, token: &str) -> Option<T> {
        let [header, claims, _] = token.splitn(4, '.').collect::<Vec<_>>()[..] else { return None };
        let is_valid =
            key_pair::jwt::is_signed_with_es512(token, &self.point) && decode::<Header>(header)?.alg == NAME;
        is_valid.then(|| decode(claims))?
    }
}

fn decode<T: DeserializeOwned>(part: &str) -> Option<T> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok()
}
