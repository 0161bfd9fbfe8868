//! `POST /kontiki/v1/console` on the port of the API: trades the caller's credential for a code.

use api::{Reason, Status};
use apiserver::{
    endpoint::{Answer, Call, Service},
    frontend::Credential,
};
use async_trait::async_trait;
use http::Method;
use jiff::Timestamp;
use serde_json::json;
use tokio::sync::watch;

use crate::sessions::Sessions;

/// Issues codes.
pub(crate) struct Codes {
    pub(crate) sessions: Sessions,
    /// The port of the pages, or why this server has none.
    pub(crate) port: watch::Receiver<Result<u16, &'static str>>,
}

#[async_trait]
impl Service for Codes {
    async fn serve(&self, call: Call) -> Result<Answer, Status> {
        if call.method != Method::POST || !call.path.is_empty() {
            return Err(Status::no_such_resource());
        }
        let Some(credential) = call.extensions.get::<Credential>().cloned() else {
            let why = "a code is issued for the caller's own certificate or token: not to a session of the console, \
                       through an authenticating proxy, or with impersonation";
            return Err(Status::failure(Reason::Forbidden, why));
        };
        let port = (*self.port.borrow()).map_err(|why| Status::failure(Reason::Conflict, why))?;
        let (code, expires) =
            self.sessions.issue_code(&call.caller.user, credential, Timestamp::now()).await?;
        Answer::json(&json!({"code": code, "expires": expires, "port": port}))
    }
}
