//! Service account tokens: JWTs that identify a service account and are usually bound to a pod or Secret.
//!
//! [`Issuer`] signs with its first key and verifies with all keys, which allows key rotation. [`bound`]
//! validates a token against its bound objects, and [`cache`] caches the result.

pub mod bound;
pub mod cache;
pub mod legacy;
pub mod usage;

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use arc_swap::ArcSwap;
use jsonwebtoken::{
    Algorithm, DecodingKey, EncodingKey, Header,
    jwk::{Jwk, JwkSet, PublicKeyUse},
};
use key_pair::{JwtKey, Kind, jwt};
use serde::{Deserialize, Serialize};

/// An object reference in the claims.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Reference {
    /// Name of the object.
    pub name: String,
    /// UID of the object. Empty for a pod's Node that does not exist.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub uid: String,
}

/// The private `kubernetes.io` claim.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kubernetes {
    /// The namespace of the service account.
    pub namespace: String,
    /// The service account.
    pub serviceaccount: Reference,
    /// The pod the token is bound to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<Reference>,
    /// The secret the token is bound to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<Reference>,
    /// The Node that the token is bound to, or that the bound pod runs on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<Reference>,
    /// The requested expiration time of an extended token, in seconds since the Unix epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warnafter: Option<i64>,
}

/// The claims of a token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    /// The issuer.
    pub iss: String,
    /// `system:serviceaccount:<namespace>:<name>`.
    pub sub: String,
    /// The audiences.
    pub aud: Vec<String>,
    /// Expiration time, in seconds since the Unix epoch.
    pub exp: i64,
    /// Issue time, in seconds since the Unix epoch.
    pub iat: i64,
    /// Start of the validity period, in seconds since the Unix epoch.
    pub nbf: i64,
    /// Unique id of the token. Tokens from before Kubernetes v1.30 have none.
    #[serde(default)]
    pub jti: String,
    /// The service account and bound objects.
    #[serde(rename = "kubernetes.io")]
    pub kubernetes: Kubernetes,
}

/// The reason a token was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The token is malformed or was not issued by this cluster.
    #[error("the token is malformed or was not issued here")]
    Malformed,
    /// The signature or a standard claim is invalid.
    #[error("the token is not valid: {0}")]
    Invalid(String),
    /// The token matches none of the requested audiences.
    #[error("token audiences {0:?} is invalid for the target audiences {1:?}")]
    Audience(Vec<String>, Vec<String>),
    /// A bound object was deleted or replaced.
    #[error("{0}")]
    Unbound(String),
    /// The token may be valid, but its objects could not be read from the store.
    #[error("the token cannot be verified while the store is unavailable")]
    Unavailable,
}

/// An error loading service account keys.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// No signing key was provided.
    #[error("no service account key was given")]
    None,
    /// The text is not a supported private key.
    #[error(
        "service account key {index} is not an ECDSA P-256, ECDSA P-384, RSA or Ed25519 private key in PEM"
    )]
    Unsupported {
        /// Position in the list of keys.
        index: usize,
        /// The parser's error.
        #[source]
        source: key_pair::Error,
    },
    /// The public key cannot be derived.
    #[error("reading service account key {index}")]
    Unusable {
        /// Position in the list of keys.
        index: usize,
        /// The underlying error.
        #[source]
        source: jsonwebtoken::errors::Error,
    },
}

struct Key {
    id: String,
    algorithm: Algorithm,
    sign: EncodingKey,
    verify: DecodingKey,
    public: Jwk,
}

/// Signs and verifies service account tokens.
pub struct Issuer {
    name: String,
    accepted_names: Vec<String>,
    audiences: Vec<String>,
    keys: ArcSwap<Vec<Key>>,
    generation: AtomicU64,
}

impl Issuer {
    /// Creates an issuer. `name` is its HTTPS URL, and `audiences` are the API server's audiences, which
    /// default to `name`. The first key is used for signing.
    pub fn new(name: &str, audiences: &[String], keys_pem: &[String]) -> Result<Self, KeyError> {
        let audiences = if audiences.is_empty() { vec![name.to_owned()] } else { audiences.to_vec() };
        let keys = ArcSwap::from_pointee(Key::read_all(keys_pem)?);
        Ok(Self {
            name: name.to_owned(),
            accepted_names: Vec::new(),
            audiences,
            keys,
            generation: AtomicU64::new(0),
        })
    }

    /// Accepts tokens from these additional issuer names.
    #[must_use]
    pub fn accepting(mut self, names: &[String]) -> Self {
        self.accepted_names.extend_from_slice(names);
        self
    }

    /// Replaces the keys. The first key is used for signing.
    pub fn replace_keys(&self, keys_pem: &[String]) -> Result<(), KeyError> {
        self.keys.store(Arc::new(Key::read_all(keys_pem)?));
        self.generation.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    /// The number of times the signing keys have been replaced. A cached token that was verified at a lower
    /// count must be verified again.
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::SeqCst)
    }

    /// Whether the token's key ID matches the current signing key. Does not verify the signature.
    pub fn names_signing_key(&self, token: &str) -> bool {
        let id = self.keys.load()[0].id.clone();
        jsonwebtoken::decode_header(token).is_ok_and(|header| header.kid == Some(id))
    }

    /// The issuer's URL.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The audiences that the API server accepts.
    pub fn audiences(&self) -> &[String] {
        &self.audiences
    }

    /// Signs claims.
    pub fn sign(&self, claims: &impl Serialize) -> Result<String, jsonwebtoken::errors::Error> {
        let keys = self.keys.load_full();
        let key = &keys[0];
        let mut header = Header::new(key.algorithm);
        header.kid = Some(key.id.clone());
        jwt::sign(&header, claims, &key.sign)
    }

    /// Verifies the signature, issuer, validity period and audience. Does not check the bound objects.
    pub fn verify(
        &self,
        token: &str,
        audiences: &[String],
        now: jiff::Timestamp,
    ) -> Result<Claims, TokenError> {
        let header = jsonwebtoken::decode_header(token).map_err(|_| TokenError::Malformed)?;
        let signed = self.verify_signature(token, &header)?;
        let is_ours =
            self.accepted_names.iter().chain([&self.name]).any(|name| signed["iss"] == name.as_str());
        if !is_ours && signed["iss"] != legacy::ISSUER {
            return Err(TokenError::Invalid("the token is from another issuer".into()));
        }
        let claims = if signed["iss"] == legacy::ISSUER {
            api::json::trusted::from_value(signed)
                .map(|claims: legacy::LegacyClaims| claims.bound(&self.audiences, now))
        } else {
            api::json::trusted::from_value::<Claims>(signed)
        };
        let claims = claims.map_err(|error| TokenError::Invalid(error.to_string()))?;
        let now = now.as_second();
        if now - LEEWAY_S > claims.exp {
            return Err(TokenError::Invalid("the token has expired".into()));
        }
        if now + LEEWAY_S < claims.nbf {
            return Err(TokenError::Invalid("the token is not valid yet".into()));
        }
        if self.audiences_of(&claims, audiences).is_empty() {
            let requested = if audiences.is_empty() { self.audiences.clone() } else { audiences.to_vec() };
            return Err(TokenError::Audience(claims.aud, requested));
        }
        Ok(claims)
    }

    /// Returns the payload of a token that one of the keys has signed. The key ID is only a hint: old tokens
    /// have none, and kube-apiserver derives another from the same key.
    fn verify_signature(&self, token: &str, header: &Header) -> Result<serde_json::Value, TokenError> {
        let keys = self.keys.load();
        let verify = |key: &Key| jwt::verify::<serde_json::Value>(token, &key.verify, key.algorithm);
        let mut candidates = keys.iter().filter(|key| key.algorithm == header.alg);
        match candidates.clone().find(|key| header.kid.as_ref() == Some(&key.id)) {
            Some(key) => verify(key).map_err(|error| TokenError::Invalid(error.to_string())),
            None => candidates.find_map(|key| verify(key).ok()).ok_or(TokenError::Malformed),
        }
    }

    /// Returns the audiences in `requested` that the token's claims include. If `requested` is empty, the API
    /// server's audiences are used.
    pub fn audiences_of(&self, claims: &Claims, requested: &[String]) -> Vec<String> {
        let requested = if requested.is_empty() { &self.audiences[..] } else { requested };
        requested.iter().filter(|a| claims.aud.contains(a)).cloned().collect()
    }

    /// The document at `/openid/v1/jwks`.
    pub fn jwks(&self) -> JwkSet {
        JwkSet { keys: self.keys.load().iter().map(|key| key.public.clone()).collect() }
    }

    /// The document at `/.well-known/openid-configuration`.
    pub fn discovery(&self) -> serde_json::Value {
        let mut algorithms: Vec<String> =
            self.keys.load().iter().map(|k| format!("{:?}", k.algorithm)).collect();
        algorithms.sort_unstable();
        algorithms.dedup();
        serde_json::json!({
            "issuer": self.name,
            "jwks_uri": format!("{}/openid/v1/jwks", self.name.trim_end_matches('/')),
            "response_types_supported": ["id_token"],
            "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": algorithms,
        })
    }
}

/// Seconds that a token is accepted outside its validity period, and after the deletion timestamp of a bound
/// object. As upstream, this allows for clock skew and for the graceful shutdown of a pod.
const LEEWAY_S: i64 = 60;

impl Key {
    fn read_all(keys_pem: &[String]) -> Result<Vec<Self>, KeyError> {
        if keys_pem.is_empty() {
            return Err(KeyError::None);
        }
        let read = |(index, pem): (usize, &String)| {
            let key = JwtKey::from_pem(pem).map_err(|source| KeyError::Unsupported { index, source })?;
            Self::new(&key).map_err(|source| KeyError::Unusable { index, source })
        };
        keys_pem.iter().enumerate().map(read).collect()
    }

    fn new(key: &JwtKey) -> Result<Self, jsonwebtoken::errors::Error> {
        let (algorithm, sign) = match key.kind {
            Kind::P256 => (Algorithm::ES256, EncodingKey::from_ec_der(&key.private)),
            Kind::P384 => (Algorithm::ES384, EncodingKey::from_ec_der(&key.private)),
            Kind::Rsa => (Algorithm::RS256, EncodingKey::from_rsa_der(&key.private)),
            Kind::Ed25519 => (Algorithm::EdDSA, EncodingKey::from_ed_der(&key.private)),
        };
        let mut public = jwt::public_jwk(key)?;
        let id = public.common.key_id.clone().unwrap_or_default();
        public.common.key_algorithm = Some(format!("{algorithm:?}").parse()?);
        public.common.public_key_use = Some(PublicKeyUse::Signature);
        let verify = DecodingKey::from_jwk(&public)?;
        Ok(Self { id, algorithm, sign, verify, public })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn issuer(key: &str) -> Issuer {
        Issuer::new("https://kontiki.test", &[], &[key.to_owned()]).unwrap()
    }

    fn key() -> String {
        crate::pki::signing_key().unwrap()
    }

    fn claims(from: i64, to: i64) -> Claims {
        Claims {
            iss: "https://kontiki.test".into(),
            sub: "system:serviceaccount:ns:sa".into(),
            aud: vec!["https://kontiki.test".into(), "vault".into()],
            exp: to,
            iat: from,
            nbf: from,
            jti: "1".into(),
            kubernetes: Kubernetes { namespace: "ns".into(), ..Kubernetes::default() },
        }
    }

    fn at(second: i64) -> jiff::Timestamp {
        jiff::Timestamp::from_second(second).unwrap()
    }

    #[test]
    fn a_token_is_valid_for_its_time_and_audience_only() {
        let issuer = issuer(&key());
        let token = issuer.sign(&claims(1000, 2000)).unwrap();
        assert_eq!(issuer.verify(&token, &[], at(1500)), Ok(claims(1000, 2000)));
        assert!(issuer.verify(&token, &["vault".into()], at(1500)).is_ok());
        assert!(matches!(issuer.verify(&token, &["other".into()], at(1500)), Err(TokenError::Audience(..))));
        assert!(matches!(issuer.verify(&token, &[], at(2061)), Err(TokenError::Invalid(_))));
        assert!([940, 2060].iter().all(|skewed| issuer.verify(&token, &[], at(*skewed)).is_ok()));
        assert!(matches!(issuer.verify(&token, &[], at(939)), Err(TokenError::Invalid(_))));
    }

    #[test]
    fn a_token_of_another_key_or_without_signature_is_refused() {
        let (ours, theirs) = (issuer(&key()), issuer(&key()));
        let token = theirs.sign(&claims(1000, 2000)).unwrap();
        assert!(ours.verify(&token, &[], at(1500)).is_err());
        let parts: Vec<&str> = token.split('.').collect();
        let none = format!("eyJhbGciOiJub25lIn0.{}.", parts[1]);
        assert!(ours.verify(&none, &[], at(1500)).is_err());
        assert!(ours.verify("a.b.c", &[], at(1500)).is_err());
    }

    #[test]
    fn the_token_of_a_secret_never_expires_and_is_for_the_api_only() {
        let issuer = issuer(&key());
        let token = issuer.sign(&legacy::LegacyClaims::new(&claims(0, 0).kubernetes, "s")).unwrap();
        let read = issuer.verify(&token, &[], at(9_000_000_000)).unwrap();
        assert!(legacy::is_legacy(&read) && read.kubernetes.secret.is_some_and(|secret| secret.name == "s"));
        assert!(matches!(issuer.verify(&token, &["vault".into()], at(1)), Err(TokenError::Audience(..))));
    }

    #[test]
    fn every_usual_key_signs_tokens_that_its_published_key_verifies() {
        for (algorithm, key) in crate::pki::tests::usual_keys() {
            let issuer = issuer(&key);
            let token = issuer.sign(&claims(1000, 2000)).unwrap();
            assert_eq!(issuer.verify(&token, &[], at(1500)), Ok(claims(1000, 2000)), "{algorithm}");
            assert_eq!(serde_json::to_value(issuer.jwks()).unwrap()["keys"][0]["alg"], algorithm);
        }
    }

    #[test]
    fn a_token_of_another_issuer_is_refused() {
        let issuer = issuer(&key());
        let token = issuer.sign(&Claims { iss: "https://other.test".into(), ..claims(1000, 2000) }).unwrap();
        assert!(matches!(issuer.verify(&token, &[], at(1500)), Err(TokenError::Invalid(_))));
    }

    #[test]
    fn tokens_stay_valid_when_the_issuer_is_renamed() {
        let key = key();
        let token = issuer(&key).sign(&claims(1000, 2000)).unwrap();
        let renamed = Issuer::new("https://new.test", &["https://kontiki.test".into()], &[key]).unwrap();
        assert!(renamed.verify(&token, &[], at(1500)).is_err());
        let renamed = renamed.accepting(&["https://kontiki.test".into()]);
        assert_eq!(renamed.verify(&token, &[], at(1500)), Ok(claims(1000, 2000)));
        assert_eq!(renamed.discovery()["issuer"], "https://new.test");
    }

    #[test]
    fn a_rotated_key_is_still_accepted() {
        let (old, new) = (key(), key());
        let token = issuer(&old).sign(&claims(1000, 2000)).unwrap();
        let both = Issuer::new("https://kontiki.test", &[], &[new, old]).unwrap();
        assert!(both.verify(&token, &[], at(1500)).is_ok());
        assert_eq!(both.jwks().keys.len(), 2);
    }

    #[test]
    fn a_token_of_kube_apiserver_is_accepted_if_its_key_is_known() {
        let both = Issuer::new("https://kontiki.test", &[], &[key(), key()]).unwrap();
        let keys = both.keys.load();
        let mut claims = serde_json::to_value(claims(1000, 2000)).unwrap();
        claims.as_object_mut().unwrap().remove("jti");
        for kid in [None, Some("derived differently".to_owned())] {
            let mut header = Header::new(keys[1].algorithm);
            header.kid = kid;
            let token = jwt::sign(&header, &claims, &keys[1].sign).unwrap();
            assert!(both.verify(&token, &[], at(1500)).is_ok());
        }
    }
}
