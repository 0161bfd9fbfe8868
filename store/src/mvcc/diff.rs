//! Finds keys that differ between two revisions, or that were deleted, in one streaming pass over a range.

use std::ops::ControlFlow;

use store_client::{KeyRange, KeyValue};

use super::entry::Entry;
use super::scan::{skip_group, skip_newer};
use super::{Error, layout};
use crate::engine::{Cursor, Reader};

/// A key that differs between two revisions. It exists in at least one of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The key-value pair at the first revision.
    pub before: Option<KeyValue>,
    /// The key-value pair at the second revision.
    pub after: Option<KeyValue>,
}

/// Receives differences in key order. Can abort the scan.
pub type Emit<'e> = dyn FnMut(Difference) -> ControlFlow<()> + 'e;

/// Opens a cursor at the first version in a key range. Returns `None` if the range cannot contain any key.
///
/// The cursor is unaffected by later garbage collection. To be sure that no version is missing, create the
/// cursor first and then check that the revisions are readable.
pub fn cursor<'a>(reader: &'a dyn Reader, keys: &KeyRange) -> Result<Option<Box<dyn Cursor + 'a>>, Error> {
    let (lower, upper) = layout::range_bounds(keys);
    if lower >= upper {
        return Ok(None);
    }
    let mut cursor = reader.scan_cursor(&lower, &upper);
    cursor.seek(&lower)?;
    Ok(Some(cursor))
}

/// Calls `emit` for each key whose existence, value or lease differs between revisions `from` and `to`.
/// Either revision may be the older one. Both must still have been readable after the cursor was created.
pub fn between(cursor: &mut dyn Cursor, from: i64, to: i64, emit: &mut Emit<'_>) -> Result<(), Error> {
    let (older, newer) = (from.min(to), from.max(to));
    groups(cursor, newer, &mut |cursor, group, revision| {
        if revision <= older {
            return Ok(ControlFlow::Continue(()));
        }
        let after = in_group(cursor, group)?;
        skip_newer(cursor, group, older)?;
        let before = in_group(cursor, group)?;
        let same = match (&before, &after) {
            (None, None) => true,
            (Some(before), Some(after)) => before.value == after.value && before.lease == after.lease,
            (Some(_), None) | (None, Some(_)) => false,
        };
        if same {
            return Ok(ControlFlow::Continue(()));
        }
        let difference = if from <= to {
            Difference { before, after }
        } else {
            Difference { before: after, after: before }
        };
        Ok(emit(difference))
    })
}

/// Calls `emit` with the last value of each key that is deleted as of `newest`, skipping keys deleted at or
/// before `compacted`. The caller must read both revisions after creating the cursor.
pub fn deleted(
    cursor: &mut dyn Cursor,
    compacted: i64,
    newest: i64,
    emit: &mut dyn FnMut(KeyValue) -> ControlFlow<()>,
) -> Result<(), Error> {
    groups(cursor, newest, &mut |cursor, group, revision| {
        if revision <= compacted || exists(cursor)? {
            return Ok(ControlFlow::Continue(()));
        }
        cursor.next()?;
        Ok(in_group(cursor, group)?.map_or(ControlFlow::Continue(()), &mut *emit))
    })
}

/// Whether the version at the cursor is not a deletion.
fn exists(cursor: &dyn Cursor) -> Result<bool, Error> {
    Ok(match Entry::at(cursor)? {
        Some(entry) => entry.written()?.is_some(),
        None => false,
    })
}

/// Returns the version at the cursor if it belongs to the key whose encoded form is `group`.
fn in_group(cursor: &dyn Cursor, group: &[u8]) -> Result<Option<KeyValue>, Error> {
    let Some(entry) = Entry::at(cursor)?.filter(|entry| entry.group == group) else { return Ok(None) };
    entry.written()?.map(|written| written.key_value(written.key(), true)).transpose()
}

/// A callback that receives a cursor at a key's newest version, the prefix shared by all versions of that
/// key, and the version's revision. It may move the cursor among that key's versions.
type VisitKey<'s> = dyn FnMut(&mut dyn Cursor, &[u8], i64) -> Result<ControlFlow<()>, Error> + 's;

/// Calls `visit` for each key, with the cursor on the key's newest version as of revision `at`.
fn groups(cursor: &mut dyn Cursor, at: i64, visit: &mut VisitKey<'_>) -> Result<(), Error> {
    let mut group = Vec::new();
    while let Some(entry) = Entry::at(cursor)? {
        let revision = entry.revision;
        group.clear();
        group.extend_from_slice(entry.group);
        if revision > at {
            skip_newer(cursor, &group, at)?;
            continue;
        }
        if visit(cursor, &group, revision)?.is_break() {
            return Ok(());
        }
        let inside = Entry::at(cursor)?.is_some_and(|entry| entry.group == group);
        if inside {
            skip_group(cursor, &mut group)?;
        }
    }
    Ok(())
}
