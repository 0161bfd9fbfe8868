//! Markers that hide purged values. They are persisted in the store, so they apply on every server and across
//! restarts.

use std::collections::HashMap;

use api::Status;
use bytes::Bytes;
use store_client::{KeyRange, KeyValue, Range};

use super::Storage;
use crate::limits;

/// The key prefix of purge markers, followed by the object's key. A marker's value is the oldest readable
/// revision in decimal.
pub(crate) const PURGED: &str = "/history/purged";

/// Returns the oldest readable revision according to a marker. A corrupt marker hides everything older than
/// itself.
pub(crate) fn oldest_readable(mark: &KeyValue) -> i64 {
    api::json::from_slice(&mark.value).unwrap_or(mark.mod_revision.0)
}

impl Storage {
    /// Whether each value, given by its key and the revision that wrote it, was purged. The read is
    /// linearizable.
    pub(crate) async fn are_purged(&self, values: &[(Bytes, i64)]) -> Result<Vec<bool>, Status> {
        let (Some((first, _)), Some((last, _))) = (values.iter().min(), values.iter().max()) else {
            return Ok(Vec::new());
        };
        let mut start = Bytes::from([PURGED.as_bytes(), &first[..]].concat());
        let end = Bytes::from([PURGED.as_bytes(), &last[..], b"\0"].concat());
        let mut purged = vec![false; values.len()];
        loop {
            let keys = KeyRange::Interval { start, end: end.clone() };
            let range = Range::new(keys).configure(|it| it.limit = limits::RANGE_CHUNK);
            let marks = self.query(self.encrypted.raw().page(range)).await?;
            let kept: HashMap<&[u8], i64> =
                marks.kvs.iter().map(|mark| (&mark.key[PURGED.len()..], oldest_readable(mark))).collect();
            for ((key, revision), is_purged) in values.iter().zip(&mut purged) {
                *is_purged |= kept.get(&key[..]).is_some_and(|kept| revision < kept);
            }
            let Some(last) = marks.kvs.last().filter(|_| marks.more) else { return Ok(purged) };
            start = [&last.key[..], b"\0"].concat().into();
        }
    }
}
