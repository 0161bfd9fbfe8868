//! Exports a member's state as a [snapshot file](super::image).

use std::ops::ControlFlow;

use bytes::Bytes;

use super::Error;
use super::image::{self, Encoder, Format, Header, Trailer};
use crate::engine::{Cursor, KEYS_END, Reader};
use crate::limits::IMAGE_BUFFER_BYTES_MAX;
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

/// Streams a point-in-time snapshot image of `reader` to `sink`. Returns `None` if the sink aborts. The header
/// contains the image's length and hash, so an image that is too large to buffer is encoded twice. Blocks the
/// calling thread.
pub fn export(
    reader: &dyn Reader,
    origin: Origin,
    format: Format,
    sink: &mut Sink<'_>,
) -> Result<Option<Header>, Error> {
    meta::check_format(reader)?;
    let mut cursor = reader.scan_cursor(b"", &KEYS_END);
    let (header, buffered) = first_pass(cursor.as_mut(), origin, format)?;
    let (mut trailer, mut left) = (Trailer::default(), header.bytes);
    let mut emit = |bytes: Bytes| {
        trailer.update(&bytes);
        left -= bytes.len() as u64;
        sink(bytes, left)
    };
    if emit(header.encode(format)).is_break() {
        return Ok(None);
    }
    let sent = match buffered {
        Some(chunks) => chunks.into_iter().try_for_each(emit),
        None => encode(cursor.as_mut(), format, &mut |_, _| Ok(()), &mut emit)?,
    };
    Ok((sent.is_continue() && sink(trailer.finish(), 0).is_continue()).then_some(header))
}

/// Computes the image's header. Also returns the chunks, unless they exceed [`IMAGE_BUFFER_BYTES_MAX`].
fn first_pass(
    cursor: &mut dyn Cursor,
    origin: Origin,
    format: Format,
) -> Result<(Header, Option<Vec<Bytes>>), Error> {
    let Revisions { current: revision, compacted } = current_revisions(cursor)?;
    let (mut content, mut entries) = (Content::new(compacted, revision), 0);
    let mut see = |key: &[u8], value: &[u8]| {
        entries += 1;
        if key.first() == Some(&layout::VERSIONS) {
            content.push(key, value)?;
        }
        Ok(())
    };
    let (mut chunk_bytes, mut buffered) = (0, Some(Vec::new()));
    let _never_aborted = encode(cursor, format, &mut see, &mut |chunk| {
        chunk_bytes += chunk.len() as u64;
        match &mut buffered {
            Some(chunks) if chunk_bytes <= IMAGE_BUFFER_BYTES_MAX => chunks.push(chunk),
            Some(_) | None => buffered = None,
        }
        ControlFlow::Continue(())
    })?;
    let Origin { cluster_id, member_id, made_unix_ms } = origin;
    let (hash, keys, bytes) = (content.hash(), content.keys(), image::total_bytes(chunk_bytes));
    let header =
        Header { cluster_id, member_id, revision, compacted, made_unix_ms, entries, keys, bytes, hash };
    Ok((header, buffered))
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

type Visit<'v> = dyn FnMut(&[u8], &[u8]) -> Result<(), Error> + 'v;

/// Encodes the database entries that belong in an image. Calls `see` for every entry and `emit` for every
/// chunk, until `emit` aborts.
fn encode(
    cursor: &mut dyn Cursor,
    format: Format,
    see: &mut Visit<'_>,
    emit: &mut dyn FnMut(Bytes) -> ControlFlow<()>,
) -> Result<ControlFlow<()>, Error> {
    let (mut encoder, position) = (Encoder::new(format), meta::position_key());
    cursor.seek(b"")?;
    while let Some((key, _)) = cursor.entry() {
        if key != position {
            let value = cursor.value()?;
            see(key, &value)?;
            if encoder.entry(key, &value).is_some_and(|chunk| emit(chunk).is_break()) {
                return Ok(ControlFlow::Break(()));
            }
        }
        cursor.next()?;
    }
    Ok(emit(encoder.finish()))
}
