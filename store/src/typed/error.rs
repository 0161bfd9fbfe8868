//! The errors of typed reads and writes.

use std::sync::Arc;

use bytes::Bytes;
use store_client::{KeyValue, Revision};

/// An error from a [`Collection`](super::Collection) or a [`Cache`](super::Cache). Keys include the prefix.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A request to the store failed.
    #[error(transparent)]
    Store(#[from] store_client::Error),
    /// The value has no JSON form from which it can be decoded again. Nothing was written.
    #[error("failed to encode the value of {}", key.escape_ascii())]
    Encode {
        /// The key that was to be written.
        key: Bytes,
        /// The cause.
        source: Arc<serde_json::Error>,
    },
    /// The stored value is not of the collection's type, or its key is not UTF-8.
    #[error("failed to decode {} at revision {}", key.escape_ascii(), revision.0)]
    Decode {
        /// The key that was read.
        key: Bytes,
        /// The revision of the value. Pass it to `compare_and_swap` to replace or delete the value.
        revision: Revision,
        /// The cause.
        source: Arc<serde_json::Error>,
    },
    /// Other writers changed the key during every attempt to update it. Nothing was written.
    #[error("failed to update {}: too many concurrent changes", key.escape_ascii())]
    Contended {
        /// The key that was to be updated.
        key: Bytes,
    },
}

impl Error {
    /// Whether a write that failed with this error may have been applied, or may be applied later.
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(self, Self::Store(error) if error.is_outcome_unknown())
    }

    pub(super) fn decode(kv: &KeyValue, source: serde_json::Error) -> Self {
        Self::Decode { key: kv.key.clone(), revision: kv.mod_revision, source: Arc::new(source) }
    }
}
