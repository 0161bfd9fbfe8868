//! Authentication: derives an [`Identity`] from a connection and the request headers.
//!
//! Credentials are tried in this order: the connection's fixed identity (in-memory channels without a token),
//! front proxy headers, the client certificate, and the bearer token. A bearer token may be a static token, a
//! [`bootstrap_token`], an external [`jwt`], a service account token, or a token accepted by the [`custom`]
//! authenticator or the token webhook. An invalid token is rejected even where anonymous requests are
//! allowed.

pub mod bootstrap_token;
pub mod custom;
pub mod delegated;
pub mod jwt;
mod request_header;
pub mod review;
pub mod revocation;
pub mod token;
pub mod token_file;
mod token_webhook;
pub mod x509;

use std::{
    collections::HashMap,
    sync::{Arc, OnceLock},
};

use api::{Reason, Status, certificates::Certificate};
use arc_swap::ArcSwap;
use http::{HeaderMap, header};
use registry::{Caller, Registry};
use sha2::{Digest, Sha256};

use self::{
    revocation::Revocations,
    token::{
        cache::ValidatedToken,
        usage::{Annotations, Usage},
    },
};
use crate::{deadline::retry_later, websocket};

/// The group of all authenticated users.
pub const AUTHENTICATED: &str = "system:authenticated";
/// The group of unauthenticated users.
pub const UNAUTHENTICATED: &str = "system:unauthenticated";
/// The user name for requests without credentials.
pub const ANONYMOUS: &str = "system:anonymous";
/// The user `extra` key that identifies the certificate or token.
const CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";
/// The group with unrestricted access.
pub const MASTERS: &str = "system:masters";

/// An authenticated user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// The user information, as passed to the registry.
    pub caller: Caller,
}

impl Identity {
    /// If a node is requesting a certificate, returns this identity with the request's source address added.
    /// The address is stored in the CertificateSigningRequest, where the approver uses it as proof that the
    /// address belongs to the node.
    pub(crate) fn with_source_address(
        &self,
        resource: &str,
        remote: Option<std::net::IpAddr>,
    ) -> Option<Self> {
        (resource == "certificatesigningrequests" && self.node().is_some()).then(|| {
            let (mut requester, source) =
                (self.clone(), remote.iter().map(|ip| ip.to_canonical().to_string()));
            requester.caller.extra.insert(api::identity::SOURCE_ADDRESS.to_owned(), source.collect());
            requester
        })
    }

    /// Creates a user in the given groups and `system:authenticated`.
    pub fn new(user: &str, groups: &[&str]) -> Self {
        Self { caller: Caller::new(user, groups) }.authenticated()
    }

    /// Returns the identity for requests without credentials.
    pub fn anonymous() -> Self {
        Self { caller: Caller::new(ANONYMOUS, &[UNAUTHENTICATED]) }
    }

    /// Whether this is the anonymous user.
    pub fn is_anonymous(&self) -> bool {
        self.caller.user == ANONYMOUS
    }

    /// Whether the user belongs to `group`.
    pub fn is_in(&self, group: &str) -> bool {
        self.caller.groups.iter().any(|g| g == group)
    }

    /// Returns the node name if this is a node identity.
    pub fn node(&self) -> Option<&str> {
        api::identity::node_of(&self.caller.user, &self.caller.groups).filter(|name| !name.is_empty())
    }

    /// Adds the `system:authenticated` group, unless the user is anonymous.
    pub fn authenticated(mut self) -> Self {
        if !self.is_anonymous() && !self.is_in(AUTHENTICATED) && !self.is_in(UNAUTHENTICATED) {
            self.caller.groups.push(AUTHENTICATED.into());
        }
        self
    }
}

/// The client identity established by the connection itself.
#[derive(Clone, Debug)]
pub enum Peer {
    /// An in-memory channel, whose identity is fixed at creation.
    Fixed(Identity),
    /// A verified client certificate.
    Certificate(Identity),
    /// A verified front proxy certificate; headers may specify the user. Holds the certificate's own identity
    /// if it is also a valid client certificate.
    FrontProxy(Option<Identity>),
    /// A verified certificate with an ambiguous subject, such as two common names. Its requests are rejected.
    Ambiguous,
    /// A certificate that failed verification, or names no user or allowed proxy. Its requests need a bearer token.
    Untrusted,
    /// No connection-level credentials.
    Unknown,
}

/// Statically configured bearer tokens, stored as digests.
#[derive(Clone, Debug, Default)]
pub struct StaticTokens(HashMap<[u8; 32], Identity>);

impl StaticTokens {
    /// Builds the set from pairs of token and user.
    pub fn new(tokens: impl IntoIterator<Item = (String, Identity)>) -> Self {
        Self(
            tokens
                .into_iter()
                .map(|(token, requester)| (digest(&token), requester.authenticated()))
                .collect(),
        )
    }

    fn find(&self, digest: &token::cache::Digest) -> Option<Identity> {
        self.0.get(digest).cloned()
    }
}

fn digest(token: &str) -> [u8; 32] {
    Sha256::digest(token.as_bytes()).into()
}

/// Authenticates requests with all configured methods.
pub struct Authenticator {
    /// Revoked credentials.
    pub revocations: Revocations,
    /// The embedding application's authenticator.
    pub custom: OnceLock<Arc<dyn custom::Authenticator>>,
    registry: Registry,
    tokens: StaticTokens,
    issuer: Option<token::Issuer>,
    checked: token::cache::Tokens,
    usage: Usage,
    others: ArcSwap<jwt::Issuers>,
    headers: request_header::Names,
    webhook: Option<token_webhook::TokenWebhook>,
}

impl Authenticator {
    /// Creates an authenticator for static tokens and, if `issuer` is set, service account tokens.
    pub fn new(
        registry: Registry,
        tokens: StaticTokens,
        issuer: Option<token::Issuer>,
        revocations: Revocations,
        usage: Usage,
    ) -> Self {
        Self {
            revocations,
            registry,
            tokens,
            issuer,
            checked: token::cache::Tokens::default(),
            usage,
            others: ArcSwap::default(),
            headers: request_header::Names::default(),
            webhook: None,
            custom: OnceLock::new(),
        }
    }

    /// Enables the token webhook and front proxy authentication configured in `options`.
    pub(crate) fn with(self, options: &delegated::Options) -> Result<Self, String> {
        let (headers, webhook) =
            (request_header::Names::new(options)?, token_webhook::TokenWebhook::open(options)?);
        Ok(Self { headers, webhook, ..self })
    }

    /// Removes the headers in which a front proxy passes the user, so that no backend receives them.
    pub(crate) fn remove_proxy_headers(&self, headers: &mut HeaderMap) {
        self.headers.remove(headers);
    }

    /// Replaces the set of trusted external JWT issuers.
    pub fn trust(&self, issuers: jwt::Issuers) {
        self.others.store(Arc::new(issuers));
    }

    /// Whether the authentication configuration closes `path` to anonymous requests.
    pub(crate) fn refuses_anonymous(&self, path: &str) -> bool {
        self.others.load().refuses_anonymous(path)
    }

    /// Returns the first external issuer that accepts `audience`.
    pub fn provider(&self, audience: &str) -> Option<jwt::Provider> {
        self.others.load().provider(audience)
    }

    /// The issuer of service account tokens, if there is one.
    pub fn issuer(&self) -> Option<&token::Issuer> {
        self.issuer.as_ref()
    }

    /// Authenticates a request. Returns [`Identity::anonymous`] without credentials, 401 for invalid ones,
    /// and 503 if the store is needed to decide but is unavailable.
    pub async fn authenticate(
        &self,
        peer: &Peer,
        certificate: Option<&Certificate>,
        headers: &HeaderMap,
        annotations: &Annotations,
    ) -> Result<Identity, Status> {
        if certificate.is_some_and(|certificate| self.revocations.covers(certificate)) {
            return Err(unauthorized());
        }
        match peer {
            Peer::Ambiguous => return Err(unauthorized()),
            // A bearer token overrides the fixed identity of an in-memory channel.
            Peer::Fixed(_) if headers.contains_key(header::AUTHORIZATION) => {}
            Peer::Fixed(requester) => return Ok(requester.clone()),
            Peer::Certificate(requester) => return Ok(requester.clone()),
            Peer::FrontProxy(itself) => {
                if let Some(requester) = self.headers.identity(headers)?.or_else(|| itself.clone()) {
                    return Ok(requester);
                }
            }
            Peer::Unknown | Peer::Untrusted => {}
        }
        match bearer(headers)? {
            None if matches!(peer, Peer::Untrusted | Peer::FrontProxy(_)) => Err(unauthorized()),
            None => Ok(Identity::anonymous()),
            Some(token) => {
                self.token(&token, &[], annotations).await.map(|(requester, _)| requester).map_err(|why| {
                    tracing::debug!(%why, "bearer token refused");
                    if why == token::TokenError::Unavailable {
                        retry_later(&why.to_string())
                    } else {
                        unauthorized()
                    }
                })
            }
        }
    }

    /// Authenticates a token and returns its user and the subset of `audiences` it is valid for. Empty
    /// `audiences` means the API server's audiences.
    pub async fn token(
        &self,
        token: &str,
        audiences: &[String],
        annotations: &Annotations,
    ) -> Result<(Identity, Vec<String>), token::TokenError> {
        let mut known = self.known_token(token, audiences, annotations).await;
        // The token's pod or service account may have just been created through another API server, so retry
        // once this server has caught up.
        if matches!(known, Err(token::TokenError::Unbound(_))) {
            self.registry.ready().await.map_err(|_| token::TokenError::Unavailable)?;
            known = Box::pin(self.known_token(token, audiences, annotations)).await;
        }
        // The other authenticators do not know the token, and their rejection would be final.
        if matches!(known, Err(token::TokenError::Unavailable)) {
            return known;
        }
        if known.is_err()
            && let Some(custom) = self.custom.get()
            && let Some(requester) = Box::pin(custom::review(&**custom, token)).await?
        {
            return Ok((requester, self.own_audiences(audiences)?));
        }
        match (known, &self.webhook) {
            (Err(_), Some(webhook)) => {
                let own = self.issuer.as_ref().map_or(&[][..], |issuer| issuer.audiences());
                Box::pin(webhook.review(token, audiences, own)).await
            }
            (known, _) => known,
        }
    }

    /// Authenticates a token with the built-in methods only, without the custom authenticator or webhook.
    async fn known_token(
        &self,
        token: &str,
        audiences: &[String],
        annotations: &Annotations,
    ) -> Result<(Identity, Vec<String>), token::TokenError> {
        let digest = digest(token);
        if let Some(requester) = self.tokens.find(&digest) {
            return Ok((requester, self.own_audiences(audiences)?));
        }
        if let Some((id, secret)) = api::bootstrap_token::split(token) {
            let requester = Box::pin(bootstrap_token::authenticate(&self.registry, id, secret)).await?;
            return Ok((requester, self.own_audiences(audiences)?));
        }
        if let Some(requester) = Box::pin(self.others.load_full().authenticate(token)).await {
            // The token has already matched the audiences configured for its issuer, so it also counts as
            // valid for the API server's audiences.
            return Ok((requester?, self.own_audiences(audiences)?));
        }
        let issuer = self.issuer.as_ref().ok_or(token::TokenError::Malformed)?;
        let checked = match self.unchanged(issuer, &digest).filter(|_| audiences.is_empty()) {
            Some(checked) => checked,
            None => Box::pin(self.check(issuer, token, digest, audiences, annotations)).await?,
        };
        if let Some(node) = self.revocations.departed_node(&checked.requester) {
            return Err(token::TokenError::Unbound(format!("node {node} has left the cluster")));
        }
        self.usage.record(&self.registry, &checked.claims, jiff::Timestamp::now().as_second(), annotations);
        Ok((checked.requester.clone(), checked.audiences.clone()))
    }

    /// Intersects the requested audiences with the API server's, which are the default. Fails if none match.
    fn own_audiences(&self, requested: &[String]) -> Result<Vec<String>, token::TokenError> {
        let own = self.issuer.as_ref().map_or(&[][..], |issuer| issuer.audiences());
        if requested.is_empty() {
            return Ok(own.to_vec());
        }
        let both: Vec<String> = requested.iter().filter(|audience| own.contains(audience)).cloned().collect();
        if both.is_empty() {
            return Err(token::TokenError::Audience(own.to_vec(), requested.to_vec()));
        }
        Ok(both)
    }

    /// Returns a cached service account token, unless the keys have changed since it was verified.
    fn cached(&self, issuer: &token::Issuer, digest: &token::cache::Digest) -> Option<Arc<ValidatedToken>> {
        self.checked
            .get(digest, jiff::Timestamp::now())
            .filter(|known| known.generation == issuer.generation())
    }

    /// Returns a cached service account token whose bound objects have not changed either.
    fn unchanged(
        &self,
        issuer: &token::Issuer,
        digest: &token::cache::Digest,
    ) -> Option<Arc<ValidatedToken>> {
        self.cached(issuer, digest)
            .filter(|known| token::bound::is_unchanged(&self.registry, &known.claims, known.seen))
    }

    /// Validates a service account token. The result for the API server's audiences is cached, because clients
    /// reuse tokens.
    async fn check(
        &self,
        issuer: &token::Issuer,
        token: &str,
        digest: token::cache::Digest,
        audiences: &[String],
        annotations: &Annotations,
    ) -> Result<Arc<ValidatedToken>, token::TokenError> {
        let generation = issuer.generation();
        let known = self.cached(issuer, &digest).filter(|_| audiences.is_empty());
        let claims = match &known {
            Some(known) => known.claims.clone(),
            None => issuer.verify(token, audiences, jiff::Timestamp::now())?,
        };
        if token::legacy::is_invalidated(&self.registry, &claims, token) {
            self.usage.record_invalidated(&claims, annotations);
            token::legacy::record_use(&self.registry, &claims).await;
            return Err(token::TokenError::Invalid("its Secret is labeled as invalid".into()));
        }
        let seen = token::bound::check(&self.registry, &claims, token)
            .inspect_err(|_| self.checked.remove(&digest))?;
        let (requester, valid_for) =
            (token::bound::identity(&claims), issuer.audiences_of(&claims, audiences));
        let checked = Arc::new(ValidatedToken { claims, requester, audiences: valid_for, seen, generation });
        if audiences.is_empty() {
            self.checked.insert(digest, Arc::clone(&checked));
        }
        if known.is_none() && token::legacy::is_legacy(&checked.claims) {
            token::legacy::record_use(&self.registry, &checked.claims).await;
        }
        Ok(checked)
    }
}

/// Returns a 401 status with upstream's message.
pub fn unauthorized() -> Status {
    Status::failure(Reason::Unauthorized, "Unauthorized")
}

/// The bearer token of a request, if it has one. As upstream, other `Authorization` headers are ignored.
pub fn bearer(headers: &HeaderMap) -> Result<Option<String>, Status> {
    let value = headers.get(header::AUTHORIZATION).map(|value| String::from_utf8_lossy(value.as_bytes()));
    let mut words = value.as_deref().unwrap_or_default().trim().split(' ');
    match (words.next(), words.next()) {
        (Some(scheme), Some(token)) if scheme.eq_ignore_ascii_case("bearer") && !token.is_empty() => {
            Ok(Some(token.to_owned()))
        }
        _ => websocket_bearer(headers),
    }
}

/// Returns upstream's warning for an `Authorization` header that [`bearer`] ignores because of a second space.
pub(crate) fn bearer_warning(headers: &HeaderMap) -> Option<String> {
    let start = headers.get(header::AUTHORIZATION)?.as_bytes().trim_ascii().get(..8)?;
    let warning =
        "the provided Authorization header contains extra space before the bearer token, and is ignored";
    start.eq_ignore_ascii_case(b"bearer  ").then(|| warning.to_owned())
}

/// Extracts the bearer token from the `Sec-WebSocket-Protocol` header. Kubernetes defines this mechanism for
/// browsers, which cannot set an `Authorization` header on WebSocket requests. The client must offer another
/// subprotocol for the server to select.
fn websocket_bearer(headers: &HeaderMap) -> Result<Option<String>, Status> {
    use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
    if !websocket::is_wanted(headers) {
        return Ok(None);
    }
    let values =
        headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|value| value.to_str().ok());
    let offered: Vec<&str> = values.flat_map(|value| value.split(',')).map(str::trim).collect();
    let tokens: Vec<&str> = offered.iter().filter_map(|one| one.strip_prefix(websocket::BEARER)).collect();
    match tokens.as_slice() {
        [] | [""] => Ok(None),
        [encoded] if offered.len() > 1 => {
            let token = URL_SAFE_NO_PAD.decode(encoded).ok().and_then(|bytes| String::from_utf8(bytes).ok());
            token.map(Some).ok_or_else(unauthorized)
        }
        _ => Err(unauthorized()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn static_tokens_are_found_by_their_digest() {
        let tokens = StaticTokens::new([("secret".into(), Identity::new("ann", &["dev"]))]);
        let requester = tokens.find(&digest("secret")).expect("known");
        assert_eq!(requester.caller.groups, ["dev", AUTHENTICATED]);
        assert!(tokens.find(&digest("Secret")).is_none());
    }

    #[test]
    fn a_node_needs_both_name_and_group() {
        assert_eq!(Identity::new("system:node:n1", &["system:nodes"]).node(), Some("n1"));
        assert_eq!(Identity::new("system:node:n1", &[]).node(), None);
        assert_eq!(Identity::new("system:node:", &["system:nodes"]).node(), None);
        assert_eq!(Identity::new("ann", &["system:nodes"]).node(), None);
    }

    #[test]
    fn only_bearer_credentials_are_accepted() {
        let mut headers = HeaderMap::new();
        assert_eq!(bearer(&headers).unwrap(), None);
        for (value, expected) in [
            ("bearer abc ", Some("abc")),
            ("Bearer abc d", Some("abc")),
            ("Bearer  abc", None),
            ("Basic YTpi", None),
        ] {
            headers.insert("authorization", value.parse().unwrap());
            assert_eq!(bearer(&headers).unwrap().as_deref(), expected, "{value}");
        }
    }

    #[test]
    fn a_websocket_carries_one_token_beside_another_subprotocol() {
        let token = format!("{}YWJj", websocket::BEARER);
        let token = token.as_str();
        for (upgrade, offered, expected) in [
            ("websocket", vec!["v5.channel.k8s.io", token], Ok(Some("abc".to_owned()))),
            ("SPDY/3.1", vec!["v5.channel.k8s.io", token], Ok(None)),
            ("websocket", vec![token], Err(401)),
            ("websocket", vec!["v5.channel.k8s.io", token, token], Err(401)),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("connection", "Upgrade".parse().unwrap());
            headers.insert("upgrade", upgrade.parse().unwrap());
            for one in &offered {
                headers.append("sec-websocket-protocol", one.parse().unwrap());
            }
            assert_eq!(bearer(&headers).map_err(|status| status.code), expected, "{offered:?}");
        }
    }

    #[test]
    fn the_anonymous_user_is_never_in_the_authenticated_group() {
        assert!(!Identity::new(ANONYMOUS, &[]).is_in(AUTHENTICATED));
    }
}
