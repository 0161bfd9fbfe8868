//! Authenticates requests and rejects those that must not be served.
//!
//! Each call starts with [`Api::authorize`], which returns an [`Api`] that acts for the caller. The base
//! [`Api`] is anonymous, so a call that skips this step fails closed once auth is enabled.
//!
//! A call first waits for the state that it [needs](Needs), and is then authorized against that state
//! (invariant S11). In the opposite order, a member that has missed the enabling of auth would admit an
//! anonymous caller, catch up, and then act for that caller.
//!
//! | credential | user |
//! |---|---|
//! | a token in the metadata `token`, or else `authorization`, with or without `Bearer ` | the user that it was issued to |
//! | a client certificate, if one is required | its common name |
//!
//! A token takes precedence over a client certificate. The certificate is ignored for JSON gateway requests
//! (marked by the `grpcgateway-accept` metadata), because it may identify the gateway rather than the user.

use std::borrow::Cow;
use std::future::Future;

use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use tokio::sync::watch::error::RecvError;
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

use super::{Api, error};
use crate::auth::Credentials;
use crate::auth::caller::Secret;
use crate::member::Handle;
use crate::x509::common_name;

/// The authorization requirement of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Allow {
    /// Any authenticated user.
    AnyUser,
    /// Users with the root role.
    Root,
    /// Allows users with permission on the request's keys and leases. Permissions are checked later, against
    /// the state in which the request is executed.
    ByKeys,
}

/// The state that a member must have before it authorizes and serves a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Needs {
    /// Any state. Only for the member's own status, which operators need most when there is no quorum.
    Nothing,
    /// The local state of a member that is [ready](Handle::ready).
    Ready,
    /// The same, on a voter. As in etcd, a learner rejects most calls.
    ReadyVoter,
    /// Every write that was acknowledged before the call, on a voter. Requires a quorum.
    Latest,
}

impl Api {
    /// Returns an [`Api`] that acts for the request's caller. Skips authentication while auth is disabled.
    pub(super) fn authorize<T>(
        &self,
        request: &Request<T>,
        allow: Allow,
    ) -> impl Future<Output = Result<Cow<'_, Self>, Status>> + Send + use<'_, T> {
        let needs = match allow {
            // This check may be the only one, so it must not use outdated users and roles.
            Allow::AnyUser | Allow::Root => Needs::Latest,
            Allow::ByKeys => Needs::ReadyVoter,
        };
        self.authorize_with(request, allow, needs)
    }

    /// Like `authorize`, for a call that may be served from the local state without a quorum.
    pub(super) fn authorize_with<T>(
        &self,
        request: &Request<T>,
        allow: Allow,
        needs: Needs,
    ) -> impl Future<Output = Result<Cow<'_, Self>, Status>> + Send + use<'_, T> {
        // Extracting credentials may parse a certificate, so skip it unless auth is enabled or may turn out
        // to be enabled after a wait.
        let may_wait = needs == Needs::Latest || !self.handle.is_ready();
        let credentials = (may_wait || self.handle.auth().is_required()).then(|| self.credentials(request));
        let needs_leader = needs_leader(request.metadata());
        async move {
            self.admit(needs, needs_leader).await?;
            let credentials = credentials.filter(|_| self.handle.auth().is_required());
            let Some(credentials) = credentials else { return Ok(Cow::Borrowed(self)) };
            let api = self.acting_for(credentials).await?;
            let allowed = match allow {
                Allow::AnyUser | Allow::ByKeys => api.handle.auth().require_user(),
                Allow::Root => api.handle.auth().require_root(),
            };
            allowed.map_err(error::status)?;
            Ok(Cow::Owned(api))
        }
    }

    /// Waits until this member has the state that a call needs. Streams call this instead of `authorize`, and
    /// then use [`authorize_again`](Self::authorize_again) for each request.
    pub(super) async fn admit(&self, needs: Needs, needs_leader: bool) -> Result<(), Status> {
        // An embedder's listener may outlive the member.
        self.handle.check_running().map_err(error::status)?;
        if needs_leader && self.handle.leadership_now().leader.is_none() {
            return Err(error::no_leader());
        }
        let check_role = || match needs {
            Needs::ReadyVoter | Needs::Latest if self.is_learner() => Err(error::learner()),
            Needs::Nothing | Needs::Ready | Needs::ReadyVoter | Needs::Latest => Ok(()),
        };
        check_role()?;
        if needs != Needs::Nothing && !self.handle.is_ready() {
            self.handle.require_ready().await.map_err(error::status)?;
            // A joining member learns its role while it catches up.
            check_role()?;
        }
        if needs == Needs::Latest {
            // Boxed so that this large future does not inflate the future of every put.
            Box::pin(self.handle.read_index()).await.map_err(error::status)?;
        }
        Ok(())
    }

    /// Whether clients see this member as a learner. One that was added as a voter already serves them while it
    /// waits for its promotion.
    fn is_learner(&self) -> bool {
        self.handle.raft().is_learner()
            && !self.handle.members().requested_promotions().contains(&self.handle.member_id())
    }

    /// Reauthenticates the caller for one request on a stream.
    pub(super) async fn authorize_again(&self, credentials: &Credentials) -> Result<Cow<'_, Self>, Status> {
        debug_assert!(self.handle.is_ready(), "S11: a stream is admitted before its requests");
        if !self.handle.auth().is_required() {
            return Ok(Cow::Borrowed(self));
        }
        Ok(Cow::Owned(self.acting_for(credentials.clone()).await?))
    }

    async fn acting_for(&self, credentials: Credentials) -> Result<Self, Status> {
        let caller = self.handle.auth().identify(credentials).await.map_err(error::status)?;
        Ok(Self { handle: self.handle.acting_for(caller), ..self.clone() })
    }

    /// The credentials in a request.
    pub(super) fn credentials<T>(&self, request: &Request<T>) -> Credentials {
        if let Some(token) = token(request.metadata()) {
            return Credentials::Token(Secret(token));
        }
        if !self.certificates_name_users || request.metadata().contains_key("grpcgateway-accept") {
            return Credentials::None;
        }
        let certificates = request.peer_certs();
        let name = certificates.as_ref().and_then(|chain| common_name(chain.first()?));
        name.map_or(Credentials::None, Credentials::CommonName)
    }
}

/// Whether the client requests an error when there is no leader. See `WithRequireLeader` in etcd's client.
pub(super) fn needs_leader(metadata: &MetadataMap) -> bool {
    metadata.get("hasleader").is_some_and(|value| value == "true")
}

/// Returns once this member has been without a leader for longer than an election takes. Returns an error if
/// the member stops.
pub(super) async fn leader_lost(handle: Handle) -> Result<(), RecvError> {
    let mut leadership = handle.leadership();
    loop {
        leadership.wait_for(|now| now.leader.is_none()).await?;
        tokio::time::sleep(handle.leaderless_max()).await;
        if leadership.borrow().leader.is_none() {
            return Ok(());
        }
    }
}

/// If the client needs a leader, ends `responses` with an error once this member has lost it, so that the
/// client continues on another member.
/// The stream also ends when the member begins to shut down.
pub(super) fn while_leader_exists<T: Send + 'static>(
    handle: &Handle,
    needs_leader: bool,
    responses: BoxStream<'static, Result<T, Status>>,
) -> BoxStream<'static, Result<T, Status>> {
    let (handle, draining) = (handle.clone(), handle.draining().child_token());
    let end = Box::pin(async move {
        tokio::select! {
            biased;
            () = draining.cancelled() => Some(error::status(store_client::Error::Outage(store_client::Outage::Stopped))),
            lost = leader_lost(handle), if needs_leader => lost.is_ok().then(error::no_leader),
        }
    });
    Box::pin(stream::unfold(Some((responses, end)), |state| async move {
        let (mut responses, mut end) = state?;
        tokio::select! {
            biased;
            response = responses.next() => Some((response?, Some((responses, end)))),
            status = &mut end => Some((Err(status?), None)),
        }
    }))
}

fn token(metadata: &MetadataMap) -> Option<String> {
    let value = metadata.get("token").or_else(|| metadata.get("authorization"))?;
    // A non-text value is rejected like any invalid token.
    let text = value.to_str().unwrap_or_default();
    Some(text.strip_prefix("Bearer ").unwrap_or(text).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_found_where_etcds_clients_put_it() {
        let found = |pairs: &[(&'static str, &'static str)]| {
            let mut metadata = MetadataMap::new();
            for (name, value) in pairs {
                metadata.insert(*name, value.parse().unwrap());
            }
            token(&metadata)
        };
        assert_eq!(found(&[]), None);
        assert_eq!(found(&[("token", "a.1")]).as_deref(), Some("a.1"));
        assert_eq!(found(&[("authorization", "a.1")]).as_deref(), Some("a.1"));
        assert_eq!(found(&[("authorization", "Bearer a.1")]).as_deref(), Some("a.1"));
        assert_eq!(found(&[("token", "a.1"), ("authorization", "b.2")]).as_deref(), Some("a.1"));
    }

    #[test]
    fn the_common_name_of_a_certificate_is_read() {
        let key = key_pair::generate().unwrap();
        let mut parameters = rcgen::CertificateParams::new(vec!["host".to_owned()]).unwrap();
        parameters.distinguished_name = rcgen::DistinguishedName::new();
        parameters.distinguished_name.push(rcgen::DnType::OrganizationName, "org");
        let nameless = parameters.self_signed(&key).unwrap();
        assert_eq!(common_name(nameless.der()), None);
        parameters.distinguished_name.push(rcgen::DnType::CommonName, "ann");
        let named = parameters.self_signed(&key).unwrap();
        assert_eq!(common_name(named.der()).as_deref(), Some("ann"));
        parameters.distinguished_name.push(rcgen::DnType::CustomDnType(vec![2, 5, 4, 3]), "root");
        assert_eq!(common_name(parameters.self_signed(&key).unwrap().der()), None);
        assert_eq!(common_name(b"no certificate"), None);
    }
}
