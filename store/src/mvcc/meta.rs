//! Store-wide metadata, the equivalent of etcd's `meta` bucket.
//!
//! | name | value |
//! |---|---|
//! | `format` | u8, the version of the layout |
//! | `now` | current revision u64 LE, compacted revision u64 LE |
//! | `position` | opaque record of Raft: how far the log has been applied |
//! | `scrubbed` | u64 LE: the revision up to which this member has [garbage collected](super::gc); the highest floor |
//! | `floors` | the floor of each key group, if they differ. For each: varint revision, varint prefix length, prefix |
//! | `ages` | how old revisions are on this member, see [`ages`](super::ages) |
//! | `begins` | i64 LE: the first revision of a state that was restored without history; otherwise absent |
//! | `level` | u32 LE: the cluster [level](crate::level); absent at level 1 |

use bytes::{BufMut, Bytes, BytesMut};
use store_client::past::Floors;

use super::{Error, layout};
use crate::engine::{Batch, Reader};
use crate::level::Level;

/// The storage format version that this code reads and writes. Also recorded in `member.json` and snapshot
/// files.
pub const FORMAT: u8 = 3;

const NAME_FORMAT: &[u8] = b"format";
const NAME_REVISIONS: &[u8] = b"now";
const NAME_POSITION: &[u8] = b"position";
const NAME_COLLECTED: &[u8] = b"scrubbed";
const NAME_FLOORS: &[u8] = b"floors";
const NAME_AGES: &[u8] = b"ages";
const NAME_HISTORY_START: &[u8] = b"begins";
const NAME_LEVEL: &[u8] = b"level";

/// The store's current and compacted revisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Revisions {
    /// The newest revision; 1 in an empty store, as in etcd.
    pub current: i64,
    /// The revision of the last compaction, which is the oldest one that clients can read; 0 when there was
    /// none.
    pub compacted: i64,
}

impl Default for Revisions {
    fn default() -> Self {
        Self { current: 1, compacted: 0 }
    }
}

fn key(name: &[u8]) -> Bytes {
    let mut key = BytesMut::with_capacity(1 + name.len());
    key.put_u8(layout::META);
    key.put_slice(name);
    key.freeze()
}

/// Returns the key that stores the applied Raft log position.
pub fn position_key() -> Bytes {
    key(NAME_POSITION)
}

/// Returns the key that stores the revision [ages](super::ages).
pub fn ages_key() -> Bytes {
    key(NAME_AGES)
}

/// Fails if the state uses a different format version.
pub fn check_format(reader: &dyn Reader) -> Result<(), Error> {
    match reader.get(&key(NAME_FORMAT))?.as_deref() {
        None | Some([FORMAT]) => Ok(()),
        Some([found]) => Err(Error::Format { found: *found }),
        Some(found) => Err(Error::corrupt("format", format!("{found:?}"))),
    }
}

/// Reads the current and compacted revisions. Fails if the format version differs.
pub fn read(reader: &dyn Reader) -> Result<Revisions, Error> {
    check_format(reader)?;
    let Some(now) = reader.get(&key(NAME_REVISIONS))? else { return Ok(Revisions::default()) };
    decode_revisions(&now)
}

/// Returns the key of the [`Revisions`] record.
pub fn revisions_key() -> Bytes {
    key(NAME_REVISIONS)
}

/// Decodes the record at [`revisions_key`].
pub fn decode_revisions(now: &[u8]) -> Result<Revisions, Error> {
    let field =
        |at: usize| now.get(at..at + 8).and_then(|bytes| bytes.try_into().ok()).map(i64::from_le_bytes);
    match (field(0), field(8)) {
        // Real revisions never reach this upper bound, which leaves headroom against overflow.
        (Some(current), Some(compacted)) if (0..=current).contains(&compacted) && current < i64::MAX / 2 => {
            Ok(Revisions { current, compacted })
        }
        _ => Err(Error::corrupt("revisions", format!("{now:?}"))),
    }
}

/// Writes the current and compacted revisions.
pub fn write(revisions: Revisions, batch: &mut Batch) {
    let mut now = BytesMut::with_capacity(16);
    now.put_i64_le(revisions.current);
    now.put_i64_le(revisions.compacted);
    batch.put(key(NAME_FORMAT), Bytes::from_static(&[FORMAT]));
    batch.put(key(NAME_REVISIONS), now.freeze());
}

/// Reads the applied Raft log position.
pub fn read_position(reader: &dyn Reader) -> Result<Option<Bytes>, Error> {
    Ok(reader.get(&key(NAME_POSITION))?)
}

/// Writes the Raft position. It must be in the same batch as the effects of the applied commands.
pub fn write_position(position: Bytes, batch: &mut Batch) {
    batch.put(key(NAME_POSITION), position);
}

/// Reads the revision up to which this member has garbage collected.
fn read_collected(reader: &dyn Reader) -> Result<i64, Error> {
    reader.get(&key(NAME_COLLECTED))?.map_or(Ok(0), |record| revision_of(&record))
}

/// Reads the revision up to which each key group has been garbage collected.
pub fn read_floors(reader: &dyn Reader) -> Result<Floors, Error> {
    let Some(record) = reader.get(&key(NAME_FLOORS))? else {
        return Ok(Floors::uniform(read_collected(reader)?));
    };
    let mut rest = &record[..];
    let mut groups = Vec::new();
    while !rest.is_empty() {
        let group = take_group(&mut rest);
        groups.push(group.ok_or_else(|| Error::corrupt("floors", format!("{} bytes", record.len())))?);
    }
    Ok(groups.into_iter().collect())
}

fn take_group(rest: &mut &[u8]) -> Option<(Bytes, i64)> {
    let floor = i64::try_from(layout::take_varint(rest)?).ok()?;
    let length = usize::try_from(layout::take_varint(rest)?).ok()?;
    let (prefix, behind) = rest.split_at_checked(length)?;
    *rest = behind;
    Some((Bytes::copy_from_slice(prefix), floor))
}

/// Writes the garbage collection progress of each key group.
pub fn write_floors(floors: &Floors, batch: &mut Batch) {
    batch.put(key(NAME_COLLECTED), Bytes::copy_from_slice(&floors.highest().to_le_bytes()));
    if floors.lowest() == floors.highest() {
        return batch.delete(key(NAME_FLOORS));
    }
    let mut record = BytesMut::new();
    for (prefix, floor) in floors.distinct() {
        layout::put_varint(floor.cast_unsigned(), &mut record);
        layout::put_varint(prefix.len() as u64, &mut record);
        record.put_slice(prefix);
    }
    batch.put(key(NAME_FLOORS), record.freeze());
}

/// Records the first revision of a state that was restored from a copy without history.
pub fn write_history_start(revision: i64, batch: &mut Batch) {
    batch.put(key(NAME_HISTORY_START), Bytes::copy_from_slice(&revision.to_le_bytes()));
}

/// Reads the revision at which history starts if the state was restored from a copy without history.
/// Otherwise returns 0.
pub fn read_history_start(reader: &dyn Reader) -> Result<i64, Error> {
    reader.get(&key(NAME_HISTORY_START))?.map_or(Ok(0), |record| revision_of(&record))
}

/// Reads the oldest retained revision of each key group, which clients may already have compacted.
pub fn read_oldest(reader: &dyn Reader) -> Result<Floors, Error> {
    let (mut floors, history_start) = (read_floors(reader)?, read_history_start(reader)?);
    floors.raise(|_| history_start);
    Ok(floors)
}

/// Returns the revision at which complete history starts according to one metadata entry, or 0 for an
/// unrelated entry. The maximum over all entries is the oldest fully retained revision.
pub fn oldest_of(key: &[u8], record: &[u8]) -> Result<i64, Error> {
    match key.strip_prefix(&[layout::META]) {
        Some(NAME_COLLECTED | NAME_HISTORY_START) => revision_of(record),
        Some(_) | None => Ok(0),
    }
}

fn revision_of(record: &[u8]) -> Result<i64, Error> {
    let field = record.try_into().map(i64::from_le_bytes).ok().filter(|revision| *revision >= 0);
    field.ok_or_else(|| Error::corrupt("history start", format!("{record:?}")))
}

/// Reads the cluster [level](crate::level).
pub fn read_level(reader: &dyn Reader) -> Result<Level, Error> {
    let Some(record) = reader.get(&key(NAME_LEVEL))? else { return Ok(Level::FIRST) };
    let level = record.as_ref().try_into().map(u32::from_le_bytes);
    level.map(Level).map_err(|_| Error::corrupt("level", format!("{record:?}")))
}

/// Returns the key and value that store the cluster level.
pub fn level_entry(level: Level) -> (Bytes, Bytes) {
    (key(NAME_LEVEL), Bytes::copy_from_slice(&level.0.to_le_bytes()))
}
