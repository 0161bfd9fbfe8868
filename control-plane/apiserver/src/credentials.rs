//! The credentials of a watch, which are checked again while it is open: it may outlast its token or its right to impersonate.

use std::sync::Arc;

use api::Status;
use http::{HeaderMap, header};

use crate::{
    authn::{Authenticator, Identity, Peer, unauthorized},
    authz::{Authorizer, impersonate},
    limits,
};

/// What a watch, or a stream of watches, was authenticated with.
pub struct Credentials {
    peer: Peer,
    headers: HeaderMap,
    /// Whom they named at first, before impersonation.
    sender: Identity,
}

impl Credentials {
    /// Keeps them if they must be checked again. A revoked client certificate closes its connection instead.
    pub fn of(peer: &Peer, headers: &HeaderMap, sender: &Identity) -> Option<Arc<Self>> {
        let may_lapse = matches!(peer, Peer::Unknown)
            || headers.contains_key(header::AUTHORIZATION)
            || impersonate::is_asked(headers);
        may_lapse
            .then(|| Arc::new(Self { peer: peer.clone(), headers: headers.clone(), sender: sender.clone() }))
    }

    /// Checks that they still name the same user.
    pub async fn check(&self, authenticator: &Authenticator, authorizer: &Authorizer) -> Result<(), Status> {
        let sender = authenticator.authenticate(&self.peer, None, &self.headers).await?;
        if sender != self.sender {
            return Err(unauthorized());
        }
        impersonate::apply(authorizer, sender, &self.headers).await.map(drop)
    }

    /// Completes when the token has expired or was revoked.
    pub async fn lapsed(
        self: Arc<Self>,
        authenticator: Arc<Authenticator>,
        authorizer: Authorizer,
    ) -> Status {
        loop {
            tokio::time::sleep(limits::REAUTHENTICATION_PERIOD).await;
            if let Err(status) = Box::pin(self.check(&authenticator, &authorizer)).await {
                return status;
            }
        }
    }
}
