//! Reading a range of keys as they were at a revision.
//!
//! The versions of a key are adjacent, newest first. A scan skips versions that are too new, takes the next
//! one, and moves on to the next key. To skip versions, it advances the cursor a few times and then falls
//! back to a seek.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use store_client::{KeyRange, Range, RangeResult, Revision};

use super::entry::{Entry, Written};
use super::layout;
use super::response_memory::Reservation;
use super::{Error, overlay::Overlay};
use crate::engine::{Cursor, Reader};
use crate::limits::SCAN_STEPS_BEFORE_SEEK;

/// Receives each key's visible version. Can abort the scan.
pub type Visitor<'v> = dyn FnMut(&Written<'_>) -> Result<ControlFlow<()>, Error> + 'v;

/// Calls `visit` with each key of the range that existed at the revision, in key order.
pub fn visit(
    reader: &dyn Reader,
    overlay: &Overlay,
    keys: &KeyRange,
    at: i64,
    visit: &mut Visitor<'_>,
) -> Result<(), Error> {
    if let KeyRange::Key(key) = keys {
        return visit_one(reader, overlay, key, at, visit);
    }
    let (lower, upper) = layout::range_bounds(keys);
    if lower >= upper {
        return Ok(());
    }
    let mut cursor = overlay.over(reader.cursor(&lower, &upper), &upper);
    visit_with(cursor.as_mut(), &lower, at, visit)
}

/// Visits the keys that existed at revision `at`, using a cursor over the versions table and starting at
/// `lower`.
pub fn visit_with(
    cursor: &mut dyn Cursor,
    lower: &[u8],
    at: i64,
    visit: &mut Visitor<'_>,
) -> Result<(), Error> {
    cursor.seek(lower)?;
    let mut group = Vec::new();
    while let Some(entry) = Entry::at(cursor)? {
        group.clear();
        group.extend_from_slice(entry.group);
        if entry.revision > at {
            skip_newer(cursor, &group, at)?;
            continue;
        }
        if let Some(written) = entry.written()?
            && visit(&written)?.is_break()
        {
            return Ok(());
        }
        skip_group(cursor, &mut group)?;
    }
    Ok(())
}

/// Visits a single key at revision `at` with one seek.
fn visit_one(
    reader: &dyn Reader,
    overlay: &Overlay,
    key: &[u8],
    at: i64,
    visit: &mut Visitor<'_>,
) -> Result<(), Error> {
    let (lower, upper) = (layout::version_key(key, at), layout::key_end(key));
    let mut cursor = overlay.over(reader.group_cursor(&lower, &upper), &upper);
    cursor.seek(&lower)?;
    if let Some(entry) = Entry::at(cursor.as_ref())?
        && let Some(written) = entry.written()?
    {
        // There is only one key, so it does not matter whether the visitor stops the scan.
        let _ended = visit(&written)?;
    }
    Ok(())
}

/// Moves past the versions of a key that are newer than a revision.
pub(super) fn skip_newer(cursor: &mut dyn Cursor, group: &[u8], at: i64) -> Result<(), Error> {
    for _ in 0..SCAN_STEPS_BEFORE_SEEK {
        cursor.next()?;
        let Some((entry, _)) = cursor.entry() else { return Ok(()) };
        let (found, revision) = layout::split_version_key(entry)?;
        if found != group || revision <= at {
            return Ok(());
        }
    }
    let mut target = group.to_vec();
    target.extend_from_slice(&(!at.cast_unsigned()).to_be_bytes());
    Ok(cursor.seek(&target)?)
}

/// Moves past all versions of a key.
pub(super) fn skip_group(cursor: &mut dyn Cursor, group: &mut [u8]) -> Result<(), Error> {
    for _ in 0..SCAN_STEPS_BEFORE_SEEK {
        cursor.next()?;
        match cursor.entry() {
            Some((entry, _)) if layout::split_version_key(entry)?.0 == &*group => {}
            Some(_) | None => return Ok(()),
        }
    }
    *group.last_mut().expect("a group ends with a terminator") += 1;
    Ok(cursor.seek(group)?)
}

/// The limits of one read.
#[derive(Clone, Copy, Debug)]
pub struct Limits<'a> {
    /// Maximum bytes of keys and values in the response.
    pub bytes_max: usize,
    /// The response's memory reservation, and the bytes already used by its earlier reads.
    pub memory: (&'a Reservation, usize),
    /// Maximum number of matching keys, whether returned or only counted.
    pub keys_max: i64,
}

/// The limit that a read exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exceeded {
    /// [`Limits::bytes_max`].
    Bytes,
    /// [`Limits::memory`].
    Memory,
    /// [`Limits::keys_max`].
    Keys,
    /// The request was canceled or timed out. See [`Reservation::is_abandoned`].
    Deadline,
}

/// Reads a range at a revision that is known to be readable.
pub fn range(
    reader: &dyn Reader,
    overlay: &Overlay,
    range: &Range,
    at: i64,
    Limits { bytes_max, memory: (reservation, before), keys_max }: Limits<'_>,
) -> Result<Result<RangeResult, Exceeded>, Error> {
    let mut result = RangeResult { revision: Revision(at), ..RangeResult::default() };
    let (mut bytes, mut fits) = (0, true);
    // The first keys in the order of a shaped read. The position in the scan breaks ties.
    let mut best = BTreeMap::new();
    visit(reader, overlay, &range.keys, at, &mut |written| {
        result.count += 1;
        if result.count > keys_max || reservation.is_abandoned() {
            return Ok(ControlFlow::Break(()));
        }
        if range.count_only {
            return Ok(ControlFlow::Continue(()));
        }
        if range.limit > 0 && result.kvs.len() == range.limit {
            result.more = true;
            return Ok(ControlFlow::Continue(()));
        }
        let kv = written.key_value(written.key(), !range.keys_only)?;
        match &range.shaping {
            Some(shaping) if !shaping.matches(&kv) => return Ok(ControlFlow::Continue(())),
            Some(shaping) if shaping.limit > 0 => {
                bytes += kv.key.len() + kv.value.len();
                best.insert((shaping.rank(&kv), result.count), kv);
                if best.len() > shaping.limit
                    && let Some((_, last)) = best.pop_last()
                {
                    bytes -= last.key.len() + last.value.len();
                    result.more = true;
                }
            }
            Some(_) | None => {
                bytes += kv.key.len() + kv.value.len();
                result.kvs.push(kv);
            }
        }
        fits = reservation.grow_to(before + bytes);
        Ok(if bytes > bytes_max || !fits { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    result.kvs.extend(best.into_values());
    Ok(match () {
        () if reservation.is_abandoned() => Err(Exceeded::Deadline),
        () if bytes > bytes_max => Err(Exceeded::Bytes),
        () if !fits => Err(Exceeded::Memory),
        () if result.count > keys_max => Err(Exceeded::Keys),
        () => Ok(result),
    })
}

/// Reads the first page of a range at a revision that is known to be readable. Stops at the range's limit or
/// at `bytes_max`, so `count` covers only the returned keys.
pub fn page(reader: &dyn Reader, range: &Range, at: i64, bytes_max: usize) -> Result<RangeResult, Error> {
    let mut result = RangeResult { revision: Revision(at), ..RangeResult::default() };
    let (lower, upper) = layout::range_bounds(&range.keys);
    if lower >= upper {
        return Ok(result);
    }
    let mut bytes = 0;
    visit_with(reader.scan_cursor(&lower, &upper).as_mut(), &lower, at, &mut |written| {
        if result.kvs.len() == range.limit || bytes >= bytes_max {
            result.more = true;
            return Ok(ControlFlow::Break(()));
        }
        let kv = written.key_value(written.key(), !range.keys_only)?;
        bytes += kv.key.len() + kv.value.len();
        result.count += 1;
        result.kvs.push(kv);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(result)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proto::etcd::etcdserverpb::range_request::SortTarget;
    use store_client::shaping::Shaping;

    use super::*;
    use crate::engine::memory::MemoryEngine;
    use crate::engine::{Batch, Engine as _};
    use crate::mvcc::layout::Version;

    /// Reads ten keys of ten bytes each. Key `n` was written at revision `n + 2`.
    fn read(shaping: Shaping, bytes_max: usize, memory: &Reservation) -> Result<RangeResult, Exceeded> {
        let engine = MemoryEngine::new();
        let mut batch = Batch::default();
        for number in 0..10 {
            let version = Version::Written { age: 0, version: 1, lease: 0, value: &[number % 3; 9] }.encode();
            batch.put(layout::version_key(&[number], i64::from(number) + 2).freeze(), version);
        }
        engine.write(&batch).unwrap();
        let all = Range::new(KeyRange::From(Bytes::new())).configure(|it| it.shaping = Some(shaping.into()));
        let limits = Limits { bytes_max, memory: (memory, 0), keys_max: i64::MAX };
        range(engine.reader().as_ref(), &Overlay::default(), &all, 11, limits).unwrap()
    }

    #[test]
    fn only_the_keys_that_shaping_keeps_count_as_the_response() {
        for (sort, mod_revisions, limit, keys, more) in [
            (Some((SortTarget::Key, true)), [0, 0], 2, [9, 8], true),
            (Some((SortTarget::Create, true)), [0, 7], 2, [5, 4], true),
            (Some((SortTarget::Value, true)), [0, 0], 2, [2, 5], true),
            (None, [10, 0], 2, [8, 9], false),
            (None, [4, 5], 0, [2, 3], false),
        ] {
            let shaping = Shaping { sort, mod_revisions, limit, ..Shaping::default() };
            let result = shaping.apply(read(shaping.clone(), 20, &Reservation::unlimited()).unwrap());
            let found: Vec<_> = result.kvs.iter().map(|kv| kv.key[0]).collect();
            assert_eq!((&found[..], result.more, result.count), (&keys[..], more, 10), "{shaping:?}");
            assert_eq!(read(shaping, 19, &Reservation::unlimited()).unwrap_err(), Exceeded::Bytes);
        }
    }

    #[test]
    fn an_abandoned_read_stops() {
        let mut memory = Reservation::unlimited();
        let waiting = memory.abandon_on_drop();
        assert_eq!(read(Shaping::default(), 100, &memory).unwrap().count, 10);
        drop(waiting);
        assert_eq!(read(Shaping::default(), 100, &memory).unwrap_err(), Exceeded::Deadline);
    }
}
