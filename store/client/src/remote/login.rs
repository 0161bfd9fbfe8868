//! Client authentication. The client logs in on first use, sends its token with every request, and logs in
//! again if the token is rejected.

use std::fmt;

use proto::etcd::etcdserverpb::{AuthenticateRequest, auth_client::AuthClient};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::timeout;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::Denial;
use crate::limits::REMOTE_LOGIN_TIMEOUT;

/// Credentials for password authentication.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Login {
    /// The user name.
    pub name: String,
    /// The password.
    pub password: String,
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login").field("name", &self.name).finish_non_exhaustive()
    }
}

/// A channel that attaches the auth token, if any, to each request.
pub(super) type AuthChannel = InterceptedService<Channel, Credentials>;

/// An interceptor that adds the auth token to each request.
#[derive(Clone, Debug, Default)]
pub(super) struct Credentials {
    /// `None` if no login is configured or the server has authentication disabled.
    token: Option<MetadataValue<Ascii>>,
    /// The sequence number of the login that produced this token.
    number: u64,
}

impl Interceptor for Credentials {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        Ok(request)
    }
}

/// Caches the auth token that all requests share.
#[derive(Debug)]
pub(super) struct TokenCache {
    login: Option<Login>,
    /// Locked during a login, so that concurrent requests wait for its token instead of logging in too.
    latest: Mutex<Latest>,
}

#[derive(Debug, Default)]
struct Latest {
    credentials: Option<Credentials>,
    logins: u64,
}

impl TokenCache {
    pub(super) fn new(login: Option<Login>) -> Self {
        Self { login, latest: Mutex::default() }
    }

    /// Returns the cached token, logging in first if there is none.
    pub(super) async fn credentials(&self, channel: &Channel) -> Result<Credentials, Status> {
        let Some(Login { name, password }) = &self.login else { return Ok(Credentials::default()) };
        let mut latest = self.latest.lock().await;
        if let Some(known) = &latest.credentials {
            return Ok(known.clone());
        }
        let request = AuthenticateRequest { name: name.clone(), password: password.clone() };
        let mut member = AuthClient::new(channel.clone());
        let response = timeout(REMOTE_LOGIN_TIMEOUT, member.authenticate(request)).await;
        let token = match response.unwrap_or_else(|_| Err(Status::unavailable("login timed out"))) {
            Ok(response) => Some(MetadataValue::try_from(response.into_inner().token).map_err(|_| {
                Status::internal("the server returned a token that is not a valid header value")
            })?),
            Err(status) if Denial::of_status(status.message()) == Some(Denial::NotEnabled) => None,
            Err(status) => return Err(status),
        };
        latest.logins += 1;
        let credentials = Credentials { token, number: latest.logins };
        latest.credentials = Some(credentials.clone());
        Ok(credentials)
    }

    /// Returns whether an error can be fixed by a new token. If so, clears the cached one so that the next
    /// request logs in again.
    pub(super) async fn renew(&self, refused: &Credentials, refusal: &str) -> bool {
        let old = match Denial::of_status(refusal) {
            Some(Denial::InvalidToken | Denial::OldRevision) => true,
            // If the request carried no token, this error means that authentication has been enabled since
            // the last login.
            Some(Denial::UserEmpty) => refused.token.is_none(),
            _ => false,
        };
        if !old || self.login.is_none() {
            return false;
        }
        let mut latest = self.latest.lock().await;
        // Keep the cached token if another request has already renewed it.
        if latest.credentials.as_ref().is_some_and(|known| known.number == refused.number) {
            latest.credentials = None;
        }
        true
    }
}
