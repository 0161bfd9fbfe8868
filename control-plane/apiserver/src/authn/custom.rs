//! Bearer token authentication by the embedding application.

use std::error::Error;

use async_trait::async_trait;
use registry::Caller;

use super::{Identity, token::TokenError};
use crate::limits;

/// Authenticates the bearer tokens of an embedding application, like a token webhook that runs in the same
/// process.
///
/// The authenticator receives only tokens that the built-in authenticators reject, so its failure cannot lock
/// out nodes or service accounts. Results are not cached: it is called for each request and TokenReview, and
/// periodically for each open watch.
#[async_trait]
pub trait Authenticator: Send + Sync + 'static {
    /// Returns the token's user, or `None` if the token is not valid. The server adds the group
    /// `system:authenticated`.
    ///
    /// If the call fails or takes more than 30 seconds, the server logs the failure and rejects the request
    /// with 401.
    async fn authenticate(&self, token: &str) -> Result<Option<Caller>, Box<dyn Error + Send + Sync>>;
}

pub(super) async fn review(custom: &dyn Authenticator, token: &str) -> Result<Option<Identity>, TokenError> {
    let error =
        match tokio::time::timeout(limits::CUSTOM_AUTHENTICATOR_TIMEOUT, custom.authenticate(token)).await {
            Ok(Ok(Some(caller))) if caller.user.is_empty() => "the user name is empty".to_owned(),
            Ok(Ok(caller)) => return Ok(caller.map(|caller| Identity { caller }.authenticated())),
            Ok(Err(error)) => error.to_string(),
            Err(elapsed) => elapsed.to_string(),
        };
    tracing::warn!(%error, "the custom authenticator failed");
    Err(TokenError::Invalid("the authenticator failed".to_owned()))
}
