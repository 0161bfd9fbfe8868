//! `POST /kontiki/v1/console` on the API port: exchanges the user's credential for a one-time console sign-in
//! code.

use api::{Reason, Status};
use apiserver::{
    endpoint::{Call, Service, ServiceResponse},
    frontend::Credential,
};
use async_trait::async_trait;
use http::Method;
use jiff::Timestamp;
use serde_json::json;
use tokio::sync::watch;

use crate::sessions::Sessions;

/// Issues one-time sign-in codes.
pub(crate) struct Codes {
    pub(crate) sessions: Sessions,
    /// The console port, or the reason why this server has no console.
    pub(crate) port: watch::Receiver<Result<u16, &'static str>>,
}

#[async_trait]
impl Service for Codes {
    async fn serve(&self, call: Call) -> Result<ServiceResponse, Status> {
        if call.method != Method::POST || !call.path.is_empty() {
            return Err(Status::no_such_resource());
        }
        let Some(credential) = call.extensions.get::<Credential>().cloned() else {
            let why = "a sign-in code requires the caller's own certificate or token: console sessions, \
             authenticating proxies and impersonation are not allowed";
            return Err(Status::failure(Reason::Forbidden, why));
        };
        let port = (*self.port.borrow()).map_err(|why| Status::failure(Reason::Conflict, why))?;
        let (code, expires) =
            self.sessions.issue_code(&call.caller.user, credential, Timestamp::now()).await?;
        ServiceResponse::json(&json!({"code": code, "expires": expires, "port": port}))
    }
}
