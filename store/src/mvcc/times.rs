//! Which revision was the newest at a time in the past.
//!
//! | table | key | value |
//! |---|---|---|
//! | times | `t`, `!` milliseconds since 1970 UTC u64 BE: newest first | revision i64 LE |
//!
//! The leader regularly proposes a command with the time of its clock. Applying asks no clock (invariant S5), so every
//! member has the same table. Later times never have smaller revisions. If a leader's clock was ahead, a later command
//! may have an earlier time: then the entries after that time are removed, so that a wrong clock does no lasting harm.
//! A leader whose own clock [is behind](is_behind) proposes nothing. History expires by [ages](super::ages), not by this table.

use bytes::{BufMut, Bytes, BytesMut};

use super::Error;
use super::layout::{TIMES, table};
use crate::engine::Reader;

/// A time, and the newest revision then.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RevisionTime {
    /// Milliseconds since 1970 UTC.
    pub unix_ms: u64,
    /// The newest revision.
    pub revision: i64,
}

/// The key of a time.
pub fn time_key(unix_ms: u64) -> Bytes {
    let mut key = BytesMut::with_capacity(9);
    key.put_u8(TIMES);
    key.put_u64(!unix_ms);
    key.freeze()
}

/// The time of an entry.
pub fn time_of(entry: &[u8]) -> Result<u64, Error> {
    let field = entry.get(1..).and_then(|field| field.try_into().ok());
    field
        .map(|field| !u64::from_be_bytes(field))
        .ok_or_else(|| Error::corrupt("time key", format!("{} bytes", entry.len())))
}

/// The value of an entry.
pub fn record(revision: i64) -> Bytes {
    Bytes::copy_from_slice(&revision.to_le_bytes())
}

/// Reads [`record`].
pub fn revision_of(record: &[u8]) -> Result<i64, Error> {
    let field = record.try_into().map(i64::from_le_bytes);
    field.map_err(|_| Error::corrupt("time record", format!("{} bytes", record.len())))
}

/// The last recorded time at or before a time.
pub fn at(reader: &dyn Reader, unix_ms: u64) -> Result<Option<RevisionTime>, Error> {
    let mut last = None;
    visit(reader, &time_key(unix_ms), &table(TIMES).1, &mut |time| {
        last = Some(time);
        false
    })?;
    Ok(last)
}

/// The first recorded time whose revision is not before `revision`.
pub fn oldest(reader: &dyn Reader, revision: i64) -> Result<Option<RevisionTime>, Error> {
    let reaching = |unix_ms| Ok::<_, Error>(at(reader, unix_ms)?.filter(|time| time.revision >= revision));
    let Some(mut oldest) = reaching(u64::MAX)? else { return Ok(None) };
    // A binary search over the times, because the table may hold days.
    let mut low = 0;
    while low < oldest.unix_ms {
        let middle = low + (oldest.unix_ms - low) / 2;
        match reaching(middle)? {
            Some(time) => oldest = time,
            None => low = middle + 1,
        }
    }
    Ok(Some(oldest))
}

/// Whether a clock that shows `unix_ms` is behind, so that recording it would remove correct entries.
///
/// If the later entries came from a clock that was ahead instead, they were all recorded after the entry before
/// `unix_ms`, and the period that they span fits between that entry and now.
pub fn is_behind(reader: &dyn Reader, unix_ms: u64) -> Result<bool, Error> {
    let Some(last) = at(reader, u64::MAX)?.filter(|last| last.unix_ms > unix_ms) else { return Ok(false) };
    let Some(before) = at(reader, unix_ms)? else { return Ok(true) };
    let first_later = oldest(reader, before.revision + 1)?.unwrap_or(last);
    Ok(last.unix_ms - first_later.unix_ms > unix_ms - before.unix_ms)
}

/// The keys of the times up to `unix_ms` whose revision is before `revision`.
pub fn before(reader: &dyn Reader, revision: i64, unix_ms: u64) -> Result<Vec<Bytes>, Error> {
    let mut before = Vec::new();
    visit(reader, &time_key(unix_ms), &table(TIMES).1, &mut |time| {
        before.extend((time.revision < revision).then(|| time_key(time.unix_ms)));
        true
    })?;
    Ok(before)
}

/// Calls `take` with the times from one key to before another, newest first, as long as it returns true.
pub fn visit(
    reader: &dyn Reader,
    lower: &[u8],
    upper: &[u8],
    take: &mut dyn FnMut(RevisionTime) -> bool,
) -> Result<(), Error> {
    let mut cursor = reader.cursor(lower, upper);
    cursor.seek(lower)?;
    while let Some((entry, record)) = cursor.entry() {
        if !take(RevisionTime { unix_ms: time_of(entry)?, revision: revision_of(record)? }) {
            return Ok(());
        }
        cursor.next()?;
    }
    Ok(())
}
