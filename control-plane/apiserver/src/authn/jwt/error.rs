//! The reasons for refusing a JWT. The messages follow upstream's, and appear in TokenReviews.

use std::sync::Arc;

use http::StatusCode;

use crate::webhook::failure;

/// The cause of an error that concurrent requests share.
pub(super) type Cause = Arc<dyn std::error::Error + Send + Sync>;

/// An error authenticating a token of a configured issuer.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("oidc: verify token: {0}")]
    Header(Cause),
    #[error("oidc: verify token: oidc: id token signed with unsupported algorithm {0:?}")]
    Algorithm(String),
    #[error("oidc: verify token: fetching keys {0}")]
    Keys(FetchError),
    #[error("oidc: verify token: the issuer's keys are not available")]
    NoKeys,
    #[error("oidc: verify token: failed to verify id token signature")]
    Signature,
    #[error("oidc: verify token: oidc: failed to unmarshal claims: {0} has the wrong type")]
    ClaimType(&'static str),
    #[error("oidc: verify token: oidc: token is expired")]
    Expired,
    #[error("oidc: verify token: oidc: token is not valid yet")]
    NotValidYet,
    #[error("oidc: expected audience in {expected:?} got {found:?}")]
    Audience { expected: Vec<String>, found: Vec<String> },
    #[error("oidc: a distributed claim has no source")]
    NoSource,
    #[error("oidc: fetching a distributed claim: {0}")]
    Source(FetchError),
    #[error("oidc: a distributed claim is not a JWT with an issuer")]
    SourceFormat,
    #[error("oidc: the distributed claim {0} is missing")]
    NotInSource(String),
    #[error(transparent)]
    Mapping(#[from] MappingError),
}

/// An error mapping verified claims to a user.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum MappingError {
    #[error("oidc: no username is configured")]
    NoUsername,
    #[error("oidc: empty username via CEL expression is not allowed")]
    EmptyUsername,
    #[error("oidc: email not verified")]
    UnverifiedEmail,
    #[error("oidc: the name {0:?} is reserved for the cluster")]
    Reserved(String),
    #[error("oidc: required claim {0} not present in ID token")]
    RequiredMissing(String),
    #[error("oidc: required claim {claim} value does not match. Got = {found}, want = {wanted}")]
    RequiredDiffers { claim: String, found: String, wanted: String },
    #[error("oidc: parse {what} claims {claim:?}: claim not present")]
    Missing { what: &'static str, claim: String },
    #[error("oidc: error evaluating {what} claim expression: {cause}")]
    Expression { what: &'static str, cause: Cause },
    #[error("oidc: {0} claim must be a string")]
    NotString(&'static str),
    #[error("oidc: {0} must be a string or a list of strings")]
    NotStrings(&'static str),
    #[error("oidc: error evaluating {what}: {message}")]
    Rule { what: &'static str, message: String },
}

/// An error fetching a document from an issuer or a claim source.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{url}: {fault}")]
pub(crate) struct FetchError {
    pub(super) url: String,
    pub(super) fault: Fault,
}

/// What went wrong in a [`FetchError`].
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum Fault {
    #[error("{}", failure::explain(&**.0))]
    Request(Cause),
    #[error("request timed out")]
    Timeout,
    #[error("{0}")]
    Status(StatusCode),
    #[error("too many redirects")]
    Redirects,
    #[error("{0}")]
    Json(Cause),
    #[error("oidc: issuer did not match the issuer returned by provider, expected {expected:?} got {found}")]
    Issuer { expected: String, found: String },
    #[error("provider did not return JWKS URL")]
    NoKeysUrl,
    #[error("the JWKS has no keys")]
    NoKeys,
}

impl Fault {
    pub(super) fn request(cause: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self::Request(Arc::new(cause))
    }

    pub(super) fn at(self, url: &str) -> FetchError {
        FetchError { url: url.to_owned(), fault: self }
    }
}
