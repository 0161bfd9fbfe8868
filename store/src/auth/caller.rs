//! Credentials and identity of the caller on whose behalf a [`Handle`](crate::Handle) acts.

use std::sync::Arc;

/// The credentials presented with a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Credentials {
    /// No credentials.
    #[default]
    None,
    /// An auth token.
    Token(Secret),
    /// The common name of a verified client certificate.
    CommonName(String),
}

/// A string that is redacted in `Debug` output.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(pub String);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("***")
    }
}

/// The originator of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Caller {
    /// The embedding process or the store itself. Bypasses authorization.
    #[default]
    Trusted,
    /// An anonymous client. Has full access while auth is disabled and none while it is enabled.
    Anonymous,
    /// An authenticated user.
    User(Arc<Identity>),
}

/// The result of authenticating a user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// The user's name.
    pub name: String,
    /// The auth revision at authentication. The caller must be authenticated again once the revision
    /// advances.
    pub revision: u64,
    /// The credentials that the user presented.
    pub credentials: Credentials,
    /// Whether the auth revision comes from a signed token (JWT). If so, verifying the token again cannot
    /// refresh the revision.
    pub signed: bool,
}

impl Caller {
    /// Creates a caller from the user name and auth revision recorded in a log entry.
    pub fn user(name: &str, revision: u64) -> Self {
        Self::User(Arc::new(Identity { name: name.to_owned(), revision, ..Identity::default() }))
    }
}
