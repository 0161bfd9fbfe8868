//! Tests against a real issuer: an HTTPS server that publishes its keys.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use http_body_util::Full;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use jsonwebtoken::{Algorithm, EncodingKey, Header, jwk::Jwk};
use parking_lot::Mutex;
use serde_json::json;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::*;

/// While the key has this ID, the provider serves no discovery document.
const UNDISCOVERABLE: &str = "undiscoverable";

/// A test OpenID Connect provider.
struct Provider {
    url: String,
    ca: String,
    key: Arc<Mutex<(String, String)>>,
    fetches: Arc<AtomicUsize>,
}

impl Provider {
    async fn start() -> Self {
        let rcgen::CertifiedKey { cert, signing_key } = key_pair::self_signed("localhost").unwrap();
        let key = rustls_pki_types::PrivateKeyDer::try_from(signing_key.serialize_der()).unwrap();
        let tls = rustls::ServerConfig::builder_with_provider(Arc::new(
            rustls::crypto::aws_lc_rs::default_provider(),
        ))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![cert.der().clone()], key)
        .unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://localhost:{}", listener.local_addr().unwrap().port());
        let provider = Self { url, ca: cert.pem(), key: Arc::default(), fetches: Arc::default() };
        provider.renew("first");
        let (url, key, fetches) = (provider.url.clone(), provider.key.clone(), provider.fetches.clone());
        let acceptor = TlsAcceptor::from(Arc::new(tls));
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (url, key, fetches, acceptor) =
                    (url.clone(), key.clone(), fetches.clone(), acceptor.clone());
                tokio::spawn(async move {
                    let Ok(stream) = acceptor.accept(stream).await else { return };
                    let response = service_fn(move |request: http::Request<hyper::body::Incoming>| {
                        let path = request.uri().path();
                        assert!(request.headers().contains_key("user-agent"));
                        fetches.fetch_add(usize::from(matches!(path, "/keys" | "/claims")), Ordering::SeqCst);
                        let body = if path == "/keys" {
                            json!({"keys": [{"kty": "new-kind", "kid": "other"}, public(&key.lock())]})
                        } else if key.lock().0 == UNDISCOVERABLE {
                            Value::Null
                        } else {
                            json!({"issuer": url, "jwks_uri": format!("{url}/moved")})
                        };
                        // A claim endpoint returns its access token.
                        let echo = request
                            .headers()
                            .get("authorization")
                            .map(|value| value.as_bytes()[7..].to_vec());
                        let body = Bytes::from(echo.unwrap_or_else(|| body.to_string().into_bytes()));
                        let response =
                            http::Response::builder().status(if path == "/moved" { 302 } else { 200 });
                        let response = response.header("location", "/keys").body(Full::new(body)).unwrap();
                        std::future::ready(Ok::<_, std::convert::Infallible>(response))
                    });
                    _ = hyper::server::conn::http1::Builder::new()
                        .serve_connection(TokioIo::new(stream), response)
                        .await;
                });
            }
        });
        provider
    }

    fn renew(&self, id: &str) {
        *self.key.lock() = (id.to_owned(), crate::pki::signing_key().unwrap());
    }

    fn token(&self, more: Value) -> String {
        let (id, pem) = self.key.lock().clone();
        let now = jiff::Timestamp::now().as_second();
        let mut claims = json!({"iss": self.url, "aud": "kontiki", "sub": "42", "exp": now + 600, "email": "ann@example.com", "jti": "7"});
        claims.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        let header = Header { kid: Some(id), ..Header::new(Algorithm::ES256) };
        jsonwebtoken::encode(&header, &claims, &encoding_key(&pem)).unwrap()
    }

    fn trusted(&self, more: Value) -> Issuers {
        let mut jwt = json!({
            "issuer": {"url": self.url, "audiences": ["kontiki"], "certificateAuthority": self.ca},
            "claimMappings": {"username": {"claim": "email", "prefix": "sso:"}, "groups": {"claim": "groups", "prefix": ""}},
        });
        jwt.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        Issuers::read(&configuration(json!([jwt])), &[], &Default::default()).unwrap()
    }
}

fn encoding_key(pem: &str) -> EncodingKey {
    EncodingKey::from_ec_der(key_pair::from_pem(pem).unwrap().serialized_der())
}

fn public((id, pem): &(String, String)) -> Value {
    let key = encoding_key(pem);
    let mut jwk = serde_json::to_value(Jwk::from_encoding_key(&key, Algorithm::ES256).unwrap()).unwrap();
    jwk["kid"] = id.clone().into();
    jwk
}

fn configuration(jwt: Value) -> String {
    json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration", "jwt": jwt})
        .to_string()
}

async fn assert_refused(issuers: &Issuers, token: &str, why: &str) {
    let error = issuers.authenticate(token).await.expect("one of ours").unwrap_err().to_string();
    assert!(error.contains(why), "{error}");
}

#[tokio::test]
async fn claims_are_mapped_to_a_user() {
    let provider = Provider::start().await;
    let issuers = provider.trusted(json!({}));
    let token = provider.token(json!({"groups": ["dev", "ops"], "email_verified": true}));
    let requester = issuers.authenticate(&token).await.unwrap().unwrap().caller;
    assert_eq!(
        (requester.user.as_str(), requester.groups),
        ("sso:ann@example.com", vec!["dev".into(), "ops".into(), "system:authenticated".into()])
    );
    assert_eq!(requester.extra["authentication.kubernetes.io/credential-id"], ["JTI=7"]);

    for (claims, why) in [
        (json!({"aud": ["other"]}), "expected audience"),
        (json!({"exp": 1}), "token is expired"),
        (json!({"exp": null}), "token is expired"),
        (json!({"nbf": 9_999_999_999_i64}), "not valid yet"),
        (json!({"nbf": jiff::Timestamp::now().as_second() + 200}), "not valid yet"),
        (json!({"nbf": "9999999999"}), "not valid yet"),
        (json!({"nbf": "soon"}), "nbf has the wrong type"),
        (json!({"iat": true}), "iat has the wrong type"),
        (json!({"sub": 42}), "sub has the wrong type"),
        (json!({"aud": ["kontiki", 1]}), "aud has the wrong type"),
        (json!({"_claim_names": {"other": "a"}}), "has no source"),
        (json!({"email_verified": false}), "email not verified"),
        (json!({"email": 1}), "username claim must be a string"),
        (json!({"groups": {"a": 1}}), "group must be a string or a list of strings"),
    ] {
        assert_refused(&issuers, &provider.token(claims), why).await;
    }
    assert!(issuers.authenticate(&provider.token(json!({"iss": "https://other"}))).await.is_none());
    assert!(issuers.authenticate("no token").await.is_none());
    assert_eq!(provider.fetches.load(Ordering::SeqCst), 1, "keys are kept");
}

#[tokio::test]
async fn a_new_key_is_fetched_and_a_foreign_one_refused() {
    let (provider, other) = (Provider::start().await, Provider::start().await);
    let issuers = provider.trusted(json!({}));
    let forged = other.token(json!({"iss": provider.url}));
    assert_refused(&issuers, &forged, "failed to verify id token signature").await;
    assert!(issuers.authenticate(&provider.token(json!({}))).await.unwrap().is_ok());
    provider.renew("second");
    let token = provider.token(json!({}));
    assert!(issuers.authenticate(&token).await.unwrap().is_err(), "key fetches are rate limited");
    assert_eq!(provider.fetches.load(Ordering::SeqCst), 1);
    let issuers = provider.trusted(json!({}));
    assert!(issuers.authenticate(&token).await.unwrap().is_ok());
}

#[tokio::test]
async fn a_new_key_is_fetched_without_the_discovery_document() {
    let provider = Provider::start().await;
    let issuers = provider.trusted(json!({})).with_keys().await.unwrap();
    provider.renew(UNDISCOVERABLE);
    issuers.authenticate(&provider.token(json!({}))).await.unwrap().unwrap();
}

#[tokio::test]
async fn distributed_claims_and_the_keys_of_their_issuer_are_cached() {
    let (provider, other) = (Provider::start().await, Provider::start().await);
    let both = format!("{}{}", provider.ca, other.ca);
    let issuer = json!({"url": provider.url, "audiences": ["kontiki"], "certificateAuthority": both});
    let issuers = provider.trusted(json!({"issuer": issuer}));
    let [dev, ops] = ["dev", "ops"].map(|group| {
        let access_token = other.token(json!({"groups": [group]}));
        let source = json!({"endpoint": format!("{}/claims", other.url), "access_token": access_token});
        (group, provider.token(json!({"_claim_names": {"groups": "a"}, "_claim_sources": {"a": source}})))
    });
    for (group, token) in [&dev, &ops, &dev] {
        assert!(issuers.authenticate(token).await.unwrap().unwrap().is_in(group));
    }
    assert_eq!(other.fetches.load(Ordering::SeqCst), 3, "two claims and one set of keys");
}

#[tokio::test]
async fn a_canceled_request_does_not_cancel_the_key_fetch() {
    let provider = Provider::start().await;
    let (issuers, token) = (provider.trusted(json!({})), provider.token(json!({})));
    assert!(futures::FutureExt::now_or_never(issuers.authenticate(&token)).is_none());
    assert!(issuers.authenticate(&token).await.unwrap().is_ok());
    assert_eq!(provider.fetches.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn an_issuer_with_the_wrong_ca_has_no_keys() {
    let (provider, other) = (Provider::start().await, Provider::start().await);
    assert!(provider.trusted(json!({})).with_keys().await.is_ok());
    let issuer = json!({"url": provider.url, "audiences": ["kontiki"], "certificateAuthority": other.ca});
    assert!(provider.trusted(json!({"issuer": issuer})).with_keys().await.is_err());
}

#[tokio::test]
async fn expressions_map_and_validate_users() {
    let provider = Provider::start().await;
    let issuers = provider.trusted(json!({
        "claimMappings": {
            "username": {"expression": "claims.sub + '@' + claims.tenant"},
            "groups": {"expression": "claims.roles.split(',')"},
            "uid": {"claim": "sub"},
            "extra": [{"key": "example.com/tenant", "valueExpression": "claims.tenant"}],
        },
        "claimValidationRules": [
            {"claim": "tenant", "requiredValue": "blue"},
            {"expression": "claims.exp - claims.iat < 86400", "message": "tokens live for a day"},
            {"expression": "claims.exp - 60.0 > claims.iat && claims.example__dot__com.a__dash__b == 'c'"},
        ],
        "userValidationRules": [{"expression": "!user.username.startsWith('system:')", "message": "own rule"}],
    }));
    let now = jiff::Timestamp::now().as_second();
    let claims = json!({"tenant": "blue", "roles": "a,b", "iat": now, "example.com": {"a-b": "c"}});
    let requester = issuers.authenticate(&provider.token(claims.clone())).await.unwrap().unwrap().caller;
    assert_eq!(
        (requester.user.as_str(), requester.uid.as_str(), &requester.groups[..2]),
        ("42@blue", "42", &["a".to_owned(), "b".into()][..])
    );
    assert_eq!(requester.extra["example.com/tenant"], ["blue"]);
    for (field, value, why) in [
        ("tenant", json!("red"), "required claim tenant value does not match"),
        ("iat", json!(1), "tokens live for a day"),
        ("sub", json!("system:x"), "own rule"),
        ("roles", json!("a,system:masters"), "reserved for the cluster"),
    ] {
        let mut claims = claims.clone();
        claims[field] = value;
        assert_refused(&issuers, &provider.token(claims), why).await;
    }
}

#[tokio::test]
async fn a_null_uid_and_an_empty_token_id_count_as_absent() {
    let provider = Provider::start().await;
    let mappings = json!({"username": {"claim": "sub", "prefix": ""}, "uid": {"claim": "oid"}});
    let issuers = provider.trusted(json!({"claimMappings": mappings}));
    let token = provider.token(json!({"oid": null, "jti": ""}));
    assert_eq!(issuers.authenticate(&token).await.unwrap().unwrap(), Identity::new("42", &[]));
}

#[tokio::test]
async fn an_empty_discovery_url_is_unset_and_an_empty_group_is_the_prefix() {
    let provider = Provider::start().await;
    let issuers = provider.trusted(json!({
        "issuer": {"url": provider.url, "discoveryURL": "", "audiences": ["kontiki"], "certificateAuthority": provider.ca},
        "claimMappings": {"username": {"claim": "sub", "prefix": ""}, "groups": {"claim": "groups", "prefix": "sso:"}},
    }));
    let token = provider.token(json!({"groups": ["", null, "dev"]}));
    let requester = issuers.authenticate(&token).await.unwrap().unwrap().caller;
    assert_eq!(requester.groups, ["sso:", "sso:", "sso:dev", "system:authenticated"]);
}

#[tokio::test]
async fn a_distributed_groups_claim_is_fetched_and_verified() {
    let provider = Provider::start().await;
    let issuers = provider.trusted(json!({}));
    let token = |claims: Value| {
        let source =
            json!({"endpoint": format!("{}/claims", provider.url), "access_token": provider.token(claims)});
        provider.token(json!({"_claim_names": {"groups": "a"}, "_claim_sources": {"a": source}}))
    };
    assert!(issuers.authenticate(&token(json!({"groups": ["dev"]}))).await.unwrap().unwrap().is_in("dev"));
    assert_refused(&issuers, &token(json!({"groups": ["dev"], "aud": "other"})), "expected audience").await;
    assert_refused(&issuers, &token(json!({})), "is missing").await;
}

#[test]
fn google_may_omit_the_scheme_of_its_issuer() {
    let claims = json!({"iss": "accounts.google.com"});
    assert_eq!(issuer_url(claims.as_object().unwrap()), Some("https://accounts.google.com"));
}

#[test]
fn an_invalid_configuration_is_rejected() {
    let jwt = |issuer: Value, mappings: Value| json!([{"issuer": issuer, "claimMappings": mappings}]);
    let good = json!({"url": "https://a", "audiences": ["x"]});
    let name = json!({"username": {"claim": "sub", "prefix": ""}});
    for (jwt, why) in [
        (
            jwt(json!({"url": "http://a", "audiences": ["x"]}), name.clone()),
            "jwt[0].issuer.url: Invalid value: \"http://a\": URL scheme must be https",
        ),
        (
            jwt(json!({"url": "https://own", "audiences": ["x"]}), name.clone()),
            "URL must not overlap with disallowed issuers: [https://first https://own]",
        ),
        (jwt(json!({"url": "https://a?b", "audiences": ["x"]}), name.clone()), "must not contain a query"),
        (jwt(json!({"url": "https://a"}), name.clone()), "jwt[0].issuer.audiences: Required value"),
        (
            jwt(json!({"url": "https://a", "audiences": ["x", "y"]}), name),
            "must be MatchAny for multiple audiences",
        ),
        (jwt(good.clone(), json!({"username": {"claim": "sub"}})), "prefix is required when claim is set"),
        (
            jwt(good.clone(), json!({"username": {"expression": "claims.email"}})),
            "claims.email_verified must be used",
        ),
        (
            jwt(good.clone(), json!({"username": {"expression": "nothing"}})),
            "undeclared reference to 'nothing'",
        ),
        (
            jwt(good, json!({"username": {}})),
            "jwt[0].claimMappings.username: Required value: claim or expression is required",
        ),
    ] {
        let own = ["https://first".to_owned(), "https://own".to_owned()];
        let configured =
            Issuers::read(&configuration(jwt), &own, &Default::default()).err().expect(why).to_string();
        assert!(configured.contains(why), "{configured}");
    }
    assert!(Issuers::read("kind: Other\napiVersion: v1", &[], &Default::default()).is_err());
    assert!(Issuers::read(&configuration(json!([])), &[], &Default::default()).is_ok());
}
