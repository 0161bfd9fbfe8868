//! Enforces invariant S7: the first log or state machine failure stops this member permanently.
//!
//! All code that writes to disk reports failures here, and checks for one before it continues.
//! [`Node::run`](crate::Node::run) returns the failure, and recovery requires a process restart, which
//! verifies the log. Writes and syncs are never retried, because after a failed fsync the kernel may drop the
//! data and report success next time.

use tokio::sync::watch;

use crate::error::Error;

/// Holds the first storage failure, if any. Clones share the same state.
#[derive(Clone, Debug)]
pub(crate) struct StorageFailure {
    first: watch::Sender<Option<Error>>,
}

impl StorageFailure {
    pub(crate) fn new() -> Self {
        Self { first: watch::Sender::new(None) }
    }

    /// Records a failure. Only the first one is kept, and it is never cleared.
    pub(crate) fn report(&self, error: &Error) {
        let is_first = self.first.send_if_modified(|first| {
            let is_first = first.is_none();
            if is_first {
                *first = Some(error.clone());
            }
            is_first
        });
        if is_first {
            tracing::error!(%error, "storage failed; stopping this member");
        }
    }

    /// Returns the failure as an error, if there was one.
    pub(crate) fn check(&self) -> Result<(), Error> {
        match &*self.first.borrow() {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    /// Waits for a failure and returns it. Cancel-safe.
    pub(crate) async fn reported(&self) -> Error {
        let mut first = self.first.subscribe();
        let error = match first.wait_for(Option::is_some).await {
            Ok(error) => error.clone(),
            Err(_) => None,
        };
        error.expect("we hold a sender and waited for a failure")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_first_failure_is_retained() {
        let failure = StorageFailure::new();
        assert!(failure.check().is_ok());
        failure.report(&Error::damaged("reading", "one"));
        failure.report(&Error::damaged("reading", "two"));
        assert!(failure.check().unwrap_err().to_string().contains("one"));
        assert!(failure.reported().await.to_string().contains("one"));
    }
}
