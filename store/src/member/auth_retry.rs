//! Retries requests that failed only because users or roles changed concurrently.
//!
//! A request is authorized against one auth revision. If that changes before the request finishes, it fails
//! with [`Denial::OldRevision`]. The member then reauthenticates the user and retries. Any other denial is
//! final.

use store_client::{Denial, Error};

use super::Handle;
use crate::auth::Caller;
use crate::limits::{AUTH_ATTEMPTS, AUTH_CHANGE_TIMEOUT};

/// Evaluates a fallible block and retries it if users or roles changed concurrently. The block receives the
/// handle to use for each attempt.
macro_rules! retry_if_auth_changes {
    ($handle:expr, |$member:ident| $run:expr) => {{
        let mut retry = $crate::member::AuthRetry::new($handle);
        loop {
            let $member = retry.member();
            let outcome = async { $run }.await;
            if let Some(outcome) = retry.finish(outcome).await {
                break outcome;
            }
        }
    }};
}
pub(crate) use retry_if_auth_changes;

/// The state of [`retry_if_auth_changes`].
pub(crate) struct AuthRetry {
    member: Handle,
    /// The auth state's change counter, as read before this attempt.
    before: u64,
    attempts_left: u32,
}

impl AuthRetry {
    pub(crate) fn new(member: &Handle) -> Self {
        let before = member.machine().auth().sequence();
        Self { member: member.clone(), before, attempts_left: AUTH_ATTEMPTS }
    }

    /// Returns the handle for this attempt, with the caller's refreshed identity.
    pub(crate) fn member(&self) -> &Handle {
        &self.member
    }

    /// Returns the outcome if it is final, or `None` to retry.
    pub(crate) async fn finish<T>(&mut self, outcome: Result<T, Error>) -> Option<Result<T, Error>> {
        self.attempts_left -= 1;
        match (&outcome, self.member.caller()) {
            (Err(Error::Denied(Denial::OldRevision)), Caller::User(_)) if self.attempts_left > 0 => {}
            (_, _) => return Some(outcome),
        }
        match identify_again(&self.member, self.before).await {
            Ok(member) => {
                self.before = member.machine().auth().sequence();
                self.member = member;
                None
            }
            Err(error) => Some(Err(error)),
        }
    }
}

/// Waits for the pending auth change and reauthenticates the caller.
async fn identify_again(member: &Handle, before: u64) -> Result<Handle, Error> {
    let Caller::User(identity) = member.caller() else { return Ok(member.clone()) };
    // A JWT is bound to its auth revision, so the user must log in again.
    let is_outdated = || identity.signed && identity.revision < member.machine().auth().state().revision;
    if is_outdated() {
        return Err(Denial::OldRevision.into());
    }
    wait_for_change(member, before).await;
    if is_outdated() {
        return Err(Denial::OldRevision.into());
    }
    Ok(member.acting_for(member.auth().identify(identity.credentials.clone()).await?))
}

/// Waits up to [`AUTH_CHANGE_TIMEOUT`] for the auth sequence number to exceed `before`.
pub(super) async fn wait_for_change(member: &Handle, before: u64) {
    let mut changes = member.auth().changes();
    // The caller rechecks even after a timeout.
    let _in_time = tokio::time::timeout(
        AUTH_CHANGE_TIMEOUT,
        changes.wait_for(|sequence_number| *sequence_number > before),
    )
    .await;
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::{Options, Server};

    #[tokio::test]
    async fn a_retry_waits_for_the_pending_auth_change() {
        let server = Server::start(Options::in_memory()).await.unwrap();
        let member = server.handle().acting_for(Caller::user("ann", 0));
        let auth = member.machine().auth();
        auth.begin();
        let mut retry = AuthRetry::new(&member);
        let mut finish = Box::pin(retry.finish::<()>(Err(Denial::OldRevision.into())));
        assert!(finish.as_mut().now_or_never().is_none(), "an immediate retry would fail again");
        auth.put(auth.state());
        assert!(matches!(finish.now_or_never(), Some(None)), "the request is retried without further delay");
    }

    #[tokio::test]
    async fn a_read_is_refused_while_a_slow_change_may_enable_auth() {
        let server = Server::start(Options::in_memory()).await.unwrap();
        let member = server.handle().acting_for(Caller::Anonymous);
        member.ready().await.unwrap();
        tokio::time::pause();
        let auth = member.machine().auth();
        auth.begin();
        member.auth().require_root_after_read().await.unwrap_err();
        auth.put(auth.state());
        member.auth().require_root_after_read().await.unwrap();
    }
}
