//! Reauthentication of open watches, which can outlive their token or their permission to impersonate.

use std::sync::Arc;

use api::Status;
use http::{HeaderMap, header};

use crate::{
    authn::{Authenticator, Identity, Peer, unauthorized},
    authz::impersonate::Impersonation,
    limits,
    request::Attributes,
};

/// The credentials that authenticated a watch or a multiplexed watch stream.
pub struct Credentials {
    peer: Peer,
    headers: HeaderMap,
    /// The originally authenticated user, before impersonation.
    sender: Identity,
    impersonation: Option<Arc<Impersonation>>,
}

impl Credentials {
    /// Captures a request's credentials for periodic rechecking, or returns `None` if that is unnecessary.
    /// Client certificates are not rechecked, because revoking a certificate closes its connections.
    pub fn of(
        peer: &Peer,
        headers: &HeaderMap,
        sender: &Identity,
        impersonation: Option<Arc<Impersonation>>,
    ) -> Option<Arc<Self>> {
        let may_lapse = matches!(peer, Peer::Unknown | Peer::Untrusted)
            || headers.contains_key(header::AUTHORIZATION)
            || impersonation.is_some();
        may_lapse.then(|| {
            Arc::new(Self {
                peer: peer.clone(),
                headers: headers.clone(),
                sender: sender.clone(),
                impersonation,
            })
        })
    }

    /// Checks that the credentials still authenticate the same user, and that any impersonation is still
    /// allowed for the watch `what`.
    pub async fn check(&self, authenticator: &Authenticator, what: &Attributes) -> Result<(), Status> {
        let sender = authenticator.authenticate(&self.peer, None, &self.headers, &Default::default()).await?;
        if sender != self.sender {
            return Err(unauthorized());
        }
        match &self.impersonation {
            Some(impersonation) => impersonation.authorize(what).await.map(drop),
            None => Ok(()),
        }
    }

    /// Rechecks the credentials periodically, and resolves once they have expired or been revoked.
    pub async fn until_invalid(
        self: Arc<Self>,
        authenticator: Arc<Authenticator>,
        what: Attributes,
    ) -> Status {
        loop {
            tokio::time::sleep(limits::REAUTHENTICATION_PERIOD).await;
            if let Err(status) = Box::pin(self.check(&authenticator, &what)).await {
                return status;
            }
        }
    }
}
