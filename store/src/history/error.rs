//! Errors from historical reads and undelete.

use store_client::Error as Refusal;

use crate::clock::show;
use crate::mvcc::times::RevisionTime;

/// An error from a history operation.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The requested time precedes the retained history.
    #[error("no history is retained for {}: {}", show(*requested_unix_ms), describe_oldest(*oldest))]
    Before {
        /// The requested time.
        requested_unix_ms: u64,
        /// The oldest readable point in time.
        oldest: Option<RevisionTime>,
    },
    /// An undelete would overwrite newer values.
    #[error("{count} of the keys changed since, including {}; use force to overwrite", examples.join(", "))]
    Newer {
        /// The number of conflicting keys.
        count: u64,
        /// A sample of the conflicting keys, in readable form.
        examples: Vec<String>,
    },
    /// There are no deleted keys to restore.
    #[error(
        "nothing to restore: no key in the range was deleted within the retained history (revision \
         {oldest})"
    )]
    NothingDeleted {
        /// The oldest revision whose deletions can be undone.
        oldest: i64,
    },
    /// The keys were modified concurrently.
    #[error("the keys were modified concurrently after {restored} were restored; try again")]
    Changed {
        /// The number of keys restored by earlier transactions.
        restored: u64,
    },
    /// The store rejected the request or failed.
    #[error(transparent)]
    Store(#[from] Refusal),
}

fn describe_oldest(oldest: Option<RevisionTime>) -> String {
    match oldest {
        Some(RevisionTime { unix_ms, revision }) => {
            format!("the oldest readable time is {} (revision {revision})", show(unix_ms))
        }
        None => "no history has been recorded yet".to_owned(),
    }
}
