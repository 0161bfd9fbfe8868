//! The time index, which maps wall-clock times to revisions.
//!
//! | table | key | value |
//! |---|---|---|
//! | times | `t`, `!` milliseconds since the Unix epoch, u64 BE: newest first | revision i64 LE |
//!
//! The leader periodically proposes a command with its current time. Applying it reads no clock (invariant
//! S5), so all members have the same table. Later times never map to lower revisions. If a leader's clock was
//! ahead, a later command may carry an earlier time. The entries after that time are then removed, so a wrong
//! clock does no lasting harm. A leader whose clock [is behind](is_behind) proposes nothing. History expires
//! by [ages](super::ages), not by this table.

use bytes::{BufMut, Bytes, BytesMut};

use super::Error;
use super::layout::{TIMES, table};
use crate::engine::Reader;

/// A time and the revision that was current at that time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RevisionTime {
    /// Milliseconds since the Unix epoch.
    pub unix_ms: u64,
    /// The revision that was current at `unix_ms`.
    pub revision: i64,
}

/// Encodes a time as an engine key.
pub fn time_key(unix_ms: u64) -> Bytes {
    let mut key = BytesMut::with_capacity(9);
    key.put_u8(TIMES);
    key.put_u64(!unix_ms);
    key.freeze()
}

/// Decodes the time from an engine key.
pub fn time_of(entry: &[u8]) -> Result<u64, Error> {
    let field = entry.get(1..).and_then(|field| field.try_into().ok());
    field
        .map(|field| !u64::from_be_bytes(field))
        .ok_or_else(|| Error::corrupt("time key", format!("{} bytes", entry.len())))
}

/// Encodes a revision as the value of a time record.
pub fn record(revision: i64) -> Bytes {
    Bytes::copy_from_slice(&revision.to_le_bytes())
}

/// Decodes a value written by [`record`].
pub fn revision_of(record: &[u8]) -> Result<i64, Error> {
    let field = record.try_into().map(i64::from_le_bytes);
    field.map_err(|_| Error::corrupt("time record", format!("{} bytes", record.len())))
}

/// Returns the latest time record at or before `unix_ms`.
pub fn at(reader: &dyn Reader, unix_ms: u64) -> Result<Option<RevisionTime>, Error> {
    let mut last = None;
    visit(reader, &time_key(unix_ms), &table(TIMES).1, &mut |time| {
        last = Some(time);
        false
    })?;
    Ok(last)
}

/// Returns the earliest time record whose revision is at least `revision`.
pub fn oldest(reader: &dyn Reader, revision: i64) -> Result<Option<RevisionTime>, Error> {
    let reaching = |unix_ms| Ok::<_, Error>(at(reader, unix_ms)?.filter(|time| time.revision >= revision));
    let Some(mut oldest) = reaching(u64::MAX)? else { return Ok(None) };
    // Use binary search, because the table may hold days of records.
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

/// Whether the clock that read `unix_ms` is running behind. Recording such a time would remove correct
/// entries from the time index.
///
/// Time records later than `unix_ms` mean that either this clock is behind or the clock that wrote them was
/// ahead. If this clock is correct, all those records were written between the last record before `unix_ms`
/// and now. If their timestamps span more than that interval, this clock is considered behind.
pub fn is_behind(reader: &dyn Reader, unix_ms: u64) -> Result<bool, Error> {
    let Some(last) = at(reader, u64::MAX)?.filter(|last| last.unix_ms > unix_ms) else { return Ok(false) };
    let Some(before) = at(reader, unix_ms)? else { return Ok(true) };
    let first_later = oldest(reader, before.revision + 1)?.unwrap_or(last);
    Ok(last.unix_ms - first_later.unix_ms > unix_ms - before.unix_ms)
}

/// Returns the keys of time records up to `unix_ms` whose revision is below `revision`.
pub fn before(reader: &dyn Reader, revision: i64, unix_ms: u64) -> Result<Vec<Bytes>, Error> {
    let mut before = Vec::new();
    visit(reader, &time_key(unix_ms), &table(TIMES).1, &mut |time| {
        before.extend((time.revision < revision).then(|| time_key(time.unix_ms)));
        true
    })?;
    Ok(before)
}

/// Calls `take` for the time records in `lower..upper`, newest first, until it returns `false`.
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
