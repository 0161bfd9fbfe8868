//! Authenticates requests and rejects those that must not be served.
//!
//! Each call starts with [`Api::authorize`], which returns an [`Api`] that acts for the caller. The base
//! [`Api`] is anonymous, so a call that skips this step fails closed once auth is enabled.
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
    /// Allows users with permission on the request's keys and leases. Permissions are checked later, when the
    /// keys and leases are accessed.
    ByKeys,
}

impl Api {
    /// Returns an [`Api`] that acts for the request's caller. Skips authentication while auth is disabled. As
    /// in etcd, a learner rejects requests that it cannot serve locally.
    pub(super) fn authorize<T>(
        &self,
        request: &Request<T>,
        allow: Allow,
    ) -> impl Future<Output = Result<Cow<'_, Self>, Status>> + Send + use<'_, T> {
        self.authorize_if_local(request, allow, false)
    }

    /// Like `authorize`, but a learner accepts the request if it is `local`, meaning served from local state.
    pub(super) fn authorize_if_local<T>(
        &self,
        request: &Request<T>,
        allow: Allow,
        local: bool,
    ) -> impl Future<Output = Result<Cow<'_, Self>, Status>> + Send + use<'_, T> {
        let credentials = self.handle.auth().is_required().then(|| self.credentials(request));
        let lacks_leader = needs_leader(request.metadata()) && self.handle.leadership_now().leader.is_none();
        let is_learner = !local && self.handle.raft().is_learner();
        async move {
            if lacks_leader {
                return Err(error::no_leader());
            }
            if is_learner {
                return Err(error::learner());
            }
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

    /// Reauthenticates the caller for one request on a stream.
    pub(super) async fn authorize_again(&self, credentials: &Credentials) -> Result<Cow<'_, Self>, Status> {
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
