//! JSON Web Tokens in etcd's format. They are signed, so members do not need to store them.
//!
//! | claim | |
//! |---|---|
//! | `username` | the user |
//! | `revision` | the auth revision at which the password was verified |
//! | `exp` | the expiration time, in seconds since the Unix epoch; other issuers may omit it |
//! | `nbf` | the time before which the token is invalid; only other issuers set it |
//!
//! Issuing a token requires the private key; verifying one requires only the public key. Tokens with an older
//! auth revision are rejected, so any change to users or roles forces all clients to log in again.
//! Verification always uses the configured algorithm, regardless of the token header.
//!
//! The caller supplies the current time, so that tests and simulations can control it.

use std::str::FromStr;

use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, EncodingKey, Header};
use key_pair::{JwtKey, Kind, jwt};
use serde::{Deserialize, Serialize};

use super::es512;

/// The error for settings without any key.
pub(super) const NO_KEY: &str = "missing key data: pub-key or priv-key is needed";

/// JWT signing configuration.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Settings {
    /// The JWS algorithm name, such as `RS256`, `ES256`, `EdDSA` or `HS256`.
    pub method: String,
    /// The public key (PEM). Derived from the private key if unset.
    pub public_pem: Option<String>,
    /// The private key (PEM), or the secret of an `HS` algorithm. Without it, a member can verify tokens but
    /// not issue them.
    pub private_pem: Option<String>,
    /// The secret of an `HS` algorithm, for one that is not text. Takes precedence over `private_pem`.
    pub secret: Option<Vec<u8>>,
    /// Token lifetime in seconds. The default is 300, as in etcd.
    pub ttl_s: u64,
}

impl Settings {
    /// Creates settings without a separate public key.
    pub fn new(method: &str, private_pem: Option<String>, ttl_s: u64) -> Self {
        Self { method: method.to_owned(), public_pem: None, private_pem, secret: None, ttl_s }
    }
}

impl std::fmt::Debug for Settings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { method, ttl_s, .. } = self;
        f.debug_struct("Settings").field("method", method).field("ttl_s", ttl_s).finish_non_exhaustive()
    }
}

#[derive(Debug, Serialize)]
struct Claims {
    username: String,
    revision: u64,
    exp: u64,
}

/// The claims of a token from any issuer. As in etcd, numbers may have a fraction, which is discarded.
#[derive(Debug, Deserialize)]
struct PresentedClaims {
    username: String,
    revision: f64,
    exp: Option<f64>,
    nbf: Option<f64>,
}

/// Signs and verifies tokens.
pub struct Signer {
    keys: Keys,
    ttl_s: u64,
}

enum Keys {
    Common { algorithm: Algorithm, encoding_key: Option<EncodingKey>, decoding_key: DecodingKey },
    Es512(es512::Keys),
}

impl Keys {
    fn read(settings: &Settings) -> Result<Self, String> {
        let Settings { method, public_pem, private_pem, secret, .. } = settings;
        if method == es512::NAME {
            return es512::Keys::read(private_pem.as_deref(), public_pem.as_deref()).map(Self::Es512);
        }
        let algorithm = Algorithm::from_str(method).map_err(|_| format!("unknown sign-method {method:?}"))?;
        let private = secret.as_deref().or(private_pem.as_deref().map(str::as_bytes));
        let pair = private.map(|key| Pair::read(algorithm, key)).transpose()?;
        let own = public_pem.as_deref().filter(|_| algorithm.family() != AlgorithmFamily::Hmac);
        let own = own.map(|pem| public(algorithm, pem)).transpose()?;
        let (encoding_key, derived) = pair.map(|pair| (pair.encoding_key, pair.decoding_key)).unzip();
        Ok(Self::Common { algorithm, encoding_key, decoding_key: own.or(derived).ok_or(NO_KEY)? })
    }

    fn sign(&self, claims: &impl Serialize) -> Option<String> {
        match self {
            Self::Common { algorithm, encoding_key, .. } => {
                jwt::sign(&Header::new(*algorithm), claims, encoding_key.as_ref()?).ok()
            }
            Self::Es512(keys) => keys.sign(claims),
        }
    }

    fn verify(&self, token: &str) -> Option<PresentedClaims> {
        match self {
            Self::Common { algorithm, decoding_key, .. } => jwt::verify(token, decoding_key, *algorithm).ok(),
            Self::Es512(keys) => keys.verify(token),
        }
    }
}

impl Signer {
    /// Creates a signer. Fails if the algorithm is unknown or the keys are missing, invalid or mismatched.
    pub fn new(settings: &Settings) -> Result<Self, crate::Error> {
        Self::read(settings).map_err(|detail| crate::Error::Options { option: "auth_token", detail })
    }

    fn read(settings: &Settings) -> Result<Self, String> {
        let signer = Self { keys: Keys::read(settings)?, ttl_s: settings.ttl_s };
        if settings.private_pem.is_some() || settings.secret.is_some() {
            let probe = signer.sign("probe", 1, 0).ok_or("cannot sign with the private key")?;
            signer.verify(&probe, 0).ok_or("public and private keys don't match")?;
        }
        Ok(signer)
    }

    /// Issues a token for a user. Returns `None` without a private key.
    pub fn sign(&self, user: &str, revision: u64, now_s: u64) -> Option<String> {
        let exp = now_s.saturating_add(self.ttl_s);
        let claims = Claims { username: user.to_owned(), revision, exp };
        self.keys.sign(&claims)
    }

    /// Verifies a token and returns its user and auth revision, or `None` if it is invalid or expired.
    pub fn verify(&self, token: &str, now_s: u64) -> Option<(String, u64)> {
        let PresentedClaims { username, revision, exp, nbf } = self.keys.verify(token)?;
        let has_passed = |time: f64| time as u64 <= now_s;
        (nbf.is_none_or(has_passed) && !exp.is_some_and(has_passed)).then_some((username, revision as u64))
    }
}

impl std::fmt::Debug for Signer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Signer").field("ttl_s", &self.ttl_s).finish_non_exhaustive()
    }
}

/// A signing key and its verification key.
struct Pair {
    encoding_key: EncodingKey,
    decoding_key: DecodingKey,
}

impl Pair {
    fn read(algorithm: Algorithm, key: &[u8]) -> Result<Self, String> {
        let wrong = |detail: &dyn std::fmt::Display| format!("priv-key: {detail}");
        if algorithm.family() == AlgorithmFamily::Hmac {
            let empty = |_| wrong(&"the secret is empty");
            let encoding_key = EncodingKey::from_secret(key).map_err(empty)?;
            let decoding_key = DecodingKey::from_secret(key).map_err(empty)?;
            return Ok(Self { encoding_key, decoding_key });
        }
        let JwtKey { kind, private, public } =
            JwtKey::from_pem(&String::from_utf8_lossy(key)).map_err(|error| wrong(&error))?;
        let (encoding_key, decoding_key) = match (kind, algorithm) {
            (Kind::Rsa, _) if algorithm.family() == AlgorithmFamily::Rsa => {
                (EncodingKey::from_rsa_der(&private), DecodingKey::from_rsa_der(&public))
            }
            (Kind::P256, Algorithm::ES256) | (Kind::P384, Algorithm::ES384) => {
                (EncodingKey::from_ec_der(&private), DecodingKey::from_ec_der(&public))
            }
            (Kind::Ed25519, Algorithm::EdDSA) => {
                (EncodingKey::from_ed_der(&private), DecodingKey::from_ed_der(&public))
            }
            _ => return Err(wrong(&format!("a key of type {kind:?} cannot sign with {algorithm:?}"))),
        };
        Ok(Self { encoding_key, decoding_key })
    }
}

fn public(algorithm: Algorithm, pem: &str) -> Result<DecodingKey, String> {
    let read = match algorithm.family() {
        AlgorithmFamily::Rsa => DecodingKey::from_rsa_pem(pem.as_bytes()),
        AlgorithmFamily::Ec => DecodingKey::from_ec_pem(pem.as_bytes()),
        AlgorithmFamily::Ed => DecodingKey::from_ed_pem(pem.as_bytes()),
        AlgorithmFamily::Hmac => return Err("pub-key: not supported with HS algorithms".to_owned()),
    };
    read.map_err(|error| format!("pub-key: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(algorithm: &'static rcgen::SignatureAlgorithm) -> rcgen::KeyPair {
        rcgen::KeyPair::generate_for(algorithm).unwrap()
    }

    fn settings(method: &str, private: Option<String>, public: Option<String>) -> Settings {
        Settings {
            method: method.to_owned(),
            public_pem: public,
            private_pem: private,
            secret: None,
            ttl_s: 60,
        }
    }

    #[test]
    fn verification_checks_expiration_key_and_algorithm() {
        let pairs = [
            ("ES256", &rcgen::PKCS_ECDSA_P256_SHA256),
            ("ES384", &rcgen::PKCS_ECDSA_P384_SHA384),
            ("ES512", &rcgen::PKCS_ECDSA_P521_SHA512),
            ("EdDSA", &rcgen::PKCS_ED25519),
            ("RS256", &rcgen::PKCS_RSA_SHA256),
            ("PS512", &rcgen::PKCS_RSA_SHA512),
        ];
        for (method, kind) in pairs {
            let (pair, other) = (key(kind), key(kind));
            let (private, public) = (pair.serialize_pem(), pair.public_key_pem());
            let whole = Signer::new(&settings(method, Some(private.clone()), None)).unwrap();
            let both = Signer::new(&settings(method, Some(private.clone()), Some(public.clone()))).unwrap();
            let public = Signer::new(&settings(method, None, Some(public))).unwrap();
            let stranger = Signer::new(&settings(method, Some(other.serialize_pem()), None)).unwrap();
            let token = whole.sign("ann", 7, 1000).unwrap();
            for signer in [&whole, &both, &public] {
                assert_eq!(signer.verify(&token, 1059), Some(("ann".to_owned(), 7)), "{method}");
                assert_eq!(signer.verify(&token, 1060), None, "{method}: its time is over");
            }
            assert_eq!(stranger.verify(&token, 1000), None, "{method}: another key");
            assert_eq!(public.sign("ann", 7, 1000), None, "{method}: a public key signs nothing");
            let mismatch = Signer::new(&settings(method, Some(private), Some(other.public_key_pem())))
                .unwrap_err()
                .to_string();
            assert!(mismatch.contains("don't match"), "{mismatch}");
        }
        let secret = Signer::new(&settings("HS256", Some("secret".to_owned()), None)).unwrap();
        let token = secret.sign("ann", 7, 0).unwrap();
        assert_eq!(secret.verify(&token, 0), Some(("ann".to_owned(), 7)));
    }

    #[test]
    fn algorithm_confusion_is_rejected() {
        // Algorithm confusion attack: the attacker uses the public key as an HMAC secret.
        let pair = key(&rcgen::PKCS_RSA_SHA256);
        let public = pair.public_key_pem();
        let member = Signer::new(&settings("RS256", None, Some(public.clone()))).unwrap();
        let forger = Signer::new(&settings("HS256", Some(public), None)).unwrap();
        assert_eq!(member.verify(&forger.sign("root", 7, 0).unwrap(), 0), None);
        // {"alg":"none"}.{"username":"root","revision":7,"exp":9999999999}.
        let unsigned = "eyJhbGciOiJub25lIn0.\
                        eyJ1c2VybmFtZSI6InJvb3QiLCJyZXZpc2lvbiI6NywiZXhwIjo5OTk5OTk5OTk5fQ.";
        for token in [unsigned, "", "a.b.c", "a.1"] {
            assert_eq!(member.verify(token, 0), None, "{token}");
        }
    }

    #[test]
    fn invalid_settings_are_reported() {
        let pem = || Some(key(&rcgen::PKCS_ED25519).serialize_pem());
        let cases = [
            (settings("", pem(), None), "sign-method"),
            (settings("none", pem(), None), "sign-method"),
            (settings("RS256", None, None), "missing key data"),
            (settings("RS256", pem(), None), "priv-key"),
            (settings("ES256", Some("no pem".to_owned()), None), "priv-key"),
            (settings("ES256", None, Some("no pem".to_owned())), "pub-key"),
            (settings("HS256", Some(String::new()), None), "priv-key"),
        ];
        for (settings, expected) in cases {
            let error = Signer::new(&settings).unwrap_err().to_string();
            assert!(error.contains(expected), "{settings:?}: {error}");
            assert!(!format!("{settings:?}").contains("PRIVATE"), "keys are not shown");
        }
    }

    #[test]
    fn the_times_of_other_issuers_are_optional() {
        let signer = Signer::new(&settings("HS256", Some("secret".to_owned()), None)).unwrap();
        for (mut claims, is_valid) in [
            (serde_json::json!({}), true),
            (serde_json::json!({"exp": 101.5, "nbf": 100}), true),
            (serde_json::json!({"exp": 99.5}), false),
            (serde_json::json!({"exp": 200, "nbf": 101}), false),
        ] {
            claims["username"] = "ann".into();
            claims["revision"] = 7.0.into();
            let token = signer.keys.sign(&claims).unwrap();
            assert_eq!(signer.verify(&token, 100), is_valid.then(|| ("ann".to_owned(), 7)), "{claims}");
        }
    }
}
