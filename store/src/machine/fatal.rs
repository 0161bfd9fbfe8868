//! Stops the member when its state cannot be read (invariant S7).
//!
//! Any reader can report an error here. A task of the [member](crate::member) waits for the report and stops
//! the member.

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::mvcc;

/// Holds the member's first fatal error.
#[derive(Debug, Default)]
pub struct FatalError {
    first: Mutex<Option<mvcc::Error>>,
    reported: Notify,
}

impl FatalError {
    /// Reports that the state could not be read.
    pub fn report(&self, error: mvcc::Error) {
        tracing::error!(
            error = &error as &dyn std::error::Error,
            "cannot read the state; stopping this member"
        );
        self.first.lock().get_or_insert(error);
        self.reported.notify_one();
    }

    /// Waits for an error to be reported and takes it.
    pub async fn wait(&self) -> mvcc::Error {
        loop {
            if let Some(error) = self.first.lock().take() {
                return error;
            }
            self.reported.notified().await;
        }
    }
}
