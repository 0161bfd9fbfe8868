//! Exports a member's state as a [snapshot file](super::image).

use std::ops::ControlFlow;

use bytes::Bytes;

use super::Error;
use super::image::{Encoder, Header, SizeCounter};
use crate::engine::{Cursor, KEYS_END, Reader};
use crate::mvcc::hash::Content;
use crate::mvcc::layout;
use crate::mvcc::meta::{self, Revisions};

/// The source member and creation time of a snapshot file.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    /// The ID of the source cluster.
    pub cluster_id: u64,
    /// The ID of the source member.
    pub member_id: u64,
    /// Creation time, in milliseconds since the Unix epoch.
    pub made_unix_ms: u64,
}

/// A callback that receives the next chunk of an exported snapshot and the number of bytes remaining. It can
/// abort the export by returning `Break`.
pub type Sink<'s> = dyn FnMut(Bytes, u64) -> ControlFlow<()> + 's;

/// Streams a point-in-time snapshot image of `reader` to `sink`. Returns `None` if the sink aborts. Reads the
/// state twice, because the header contains the image's length and hash. Blocks the calling thread.
pub fn export(reader: &dyn Reader, origin: Origin, sink: &mut Sink<'_>) -> Result<Option<Header>, Error> {
    meta::check_format(reader)?;
    let mut cursor = reader.scan_cursor(b"", &KEYS_END);
    let header = compute_header(cursor.as_mut(), origin)?;
    let mut left = header.bytes;
    let mut emit = |bytes: Bytes| {
        left -= bytes.len() as u64;
        sink(bytes, left)
    };
    let mut encoder = Encoder::default();
    if emit(encoder.header(&header)).is_break() {
        return Ok(None);
    }
    let mut ended = false;
    visit(cursor.as_mut(), &mut |key, value| {
        if let Some(chunk) = encoder.entry(key, value) {
            ended = emit(chunk).is_break();
        }
        Ok(if ended { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    if ended || emit(encoder.finish()).is_break() {
        return Ok(None);
    }
    Ok(Some(header))
}

/// Computes the snapshot file's header in a first pass over the database.
fn compute_header(cursor: &mut dyn Cursor, origin: Origin) -> Result<Header, Error> {
    let Revisions { current: revision, compacted } = current_revisions(cursor)?;
    let mut content = Content::new(compacted, revision);
    let mut measure = SizeCounter::default();
    let mut entries = 0;
    visit(cursor, &mut |key, value| {
        entries += 1;
        measure.entry(key, value);
        if key.first() == Some(&layout::VERSIONS) {
            content.push(key, value)?;
        }
        Ok(ControlFlow::Continue(()))
    })?;
    let Origin { cluster_id, member_id, made_unix_ms } = origin;
    let (hash, keys, bytes) = (content.hash(), content.keys(), measure.finish());
    Ok(Header { cluster_id, member_id, revision, compacted, made_unix_ms, entries, keys, bytes, hash })
}

/// Reads the current and compacted revisions through `cursor`, which must span all tables.
pub(super) fn current_revisions(cursor: &mut dyn Cursor) -> Result<Revisions, Error> {
    let key = meta::revisions_key();
    cursor.seek(&key)?;
    match cursor.entry() {
        Some((found, now)) if found == key => Ok(meta::decode_revisions(now)?),
        Some(_) | None => Ok(Revisions::default()),
    }
}

type Visit<'v> = dyn FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, Error> + 'v;

/// Calls `take` for every database entry that belongs in a snapshot file.
fn visit(cursor: &mut dyn Cursor, take: &mut Visit<'_>) -> Result<(), Error> {
    let position = meta::position_key();
    cursor.seek(b"")?;
    while let Some((key, _)) = cursor.entry() {
        if key != position && take(key, &cursor.value()?)?.is_break() {
            return Ok(());
        }
        cursor.next()?;
    }
    Ok(())
}
