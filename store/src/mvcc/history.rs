//! Reading the changes of past revisions from the change log, for watches that start in the past or fell
//! behind.

use std::sync::Arc;

use bytes::Bytes;
use store_client::{Change, ChangeKind, KeyRange, KeyValue, Revision};

use super::entry::Entry;
use super::layout::{self, ChangeLogRecord, Head, LoggedOperation, Version};
use super::{ChangeSet, Error, overlay::Overlay, scan};
use crate::engine::{Cursor, Reader};
use crate::limits::{WATCH_HISTORY_BYTES, WATCH_HISTORY_REVISIONS};

/// The changes of consecutive revisions.
#[derive(Debug)]
pub struct HistoryChunk {
    /// One change set per revision that modified the key range, filtered to keys in that range.
    pub change_sets: Vec<Arc<ChangeSet>>,
    /// The first revision that was not read.
    pub next: i64,
}

/// Reads a key range's changes from `start` to `end` inclusive, stopping early at the batch limits.
///
/// Garbage collection may run concurrently, so the caller must check afterward that `start` is not compacted.
/// Otherwise changes may be missing.
pub fn read(reader: &dyn Reader, keys: &KeyRange, start: i64, end: i64) -> Result<HistoryChunk, Error> {
    let (lower, upper) = (layout::log_start(start), layout::log_start(end + 1));
    let mut change_log = reader.cursor(&lower, &upper);
    let (first, last) = layout::table(layout::VERSIONS);
    let mut versions = reader.cursor(&first, &last);
    change_log.seek(&lower)?;
    let mut piece = HistoryChunk { change_sets: Vec::new(), next: end + 1 };
    let mut gathered: Vec<Change> = Vec::new();
    let (mut current, mut bytes, mut revisions) = (start, 0, 0);
    while let Some((entry, record)) = change_log.entry() {
        let revision = layout::log_revision(entry)?;
        if revision != current {
            close(&mut piece, &mut gathered, current);
            revisions += 1;
            current = revision;
            if revisions >= WATCH_HISTORY_REVISIONS || bytes >= WATCH_HISTORY_BYTES {
                piece.next = revision;
                return Ok(piece);
            }
        }
        let logged = ChangeLogRecord::decode(record)?;
        if keys.contains(logged.key) {
            let key = Bytes::copy_from_slice(logged.key);
            let change = match logged.done {
                LoggedOperation::Deleted => Some(deletion(key, revision)),
                LoggedOperation::PutThenDeleted(Version::Deleted) => None,
                LoggedOperation::PutThenDeleted(Version::Written { age, version, lease, value }) => {
                    let head = Head { age, version, lease, bytes: 0 };
                    Some(written(head.key_value(key, revision, Bytes::copy_from_slice(value))))
                }
                LoggedOperation::Written => {
                    versions.seek(&layout::version_key(&key, revision))?;
                    version_at_cursor(versions.as_ref(), key, revision)?.map(written)
                }
            };
            if let Some(change) = change {
                bytes += change.kv.key.len() + change.kv.value.len();
                gathered.push(change);
            }
        }
        change_log.next()?;
    }
    close(&mut piece, &mut gathered, current);
    Ok(piece)
}

fn close(piece: &mut HistoryChunk, gathered: &mut Vec<Change>, revision: i64) {
    if !gathered.is_empty() {
        let changes = std::mem::take(gathered);
        piece.change_sets.push(Arc::new(ChangeSet::new(Revision(revision), changes)));
    }
}

fn deletion(key: Bytes, revision: i64) -> Change {
    let kv = KeyValue { key, mod_revision: Revision(revision), ..KeyValue::default() };
    Change { kind: ChangeKind::Delete, kv, prev_kv: None }
}

fn written(kv: KeyValue) -> Change {
    Change { kind: ChangeKind::Put, kv, prev_kv: None }
}

/// Returns the version at the cursor if it matches `key` and `revision`. Returns `None` otherwise, for
/// example if the requested version was garbage collected.
fn version_at_cursor(versions: &dyn Cursor, key: Bytes, revision: i64) -> Result<Option<KeyValue>, Error> {
    let Some(entry) = Entry::at(versions)? else { return Ok(None) };
    if entry.revision != revision || entry.group != layout::key_start(&key) {
        return Ok(None);
    }
    entry.written()?.map(|written| written.key_value(key, true)).transpose()
}

/// A key as it was just before a revision; `None` if it did not exist.
pub fn before(reader: &dyn Reader, key: &Bytes, revision: i64) -> Result<Option<KeyValue>, Error> {
    let mut found = None;
    let keys = KeyRange::Key(key.clone());
    scan::visit(reader, &Overlay::default(), &keys, revision - 1, &mut |written| {
        found = Some(written.key_value(key.clone(), true)?);
        Ok(std::ops::ControlFlow::Break(()))
    })?;
    Ok(found)
}
