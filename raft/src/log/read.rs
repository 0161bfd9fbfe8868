//! Reads log entries from disk after they have been evicted from the in-memory cache.

use parking_lot::Mutex;

use super::compression::Decompressor;
use super::index::{Index, Run};
use super::layout::{self, Sealed};
use super::segment::Reader;
use crate::error::Error;
use crate::limits;
use crate::log::entry::Entry;
use crate::record::LogId;

fn damaged(detail: impl Into<String>) -> Error {
    Error::damaged("reading the log", detail)
}

/// Calls `take` for each entry of `run` in `from..to` until it returns false. Returns the index of the first
/// entry not taken.
fn scan(run: Run, from: u64, to: u64, mut take: impl FnMut(Sealed) -> bool) -> Result<u64, Error> {
    let mut next = run.anchor.index;
    let mut reader = Reader::new(run.file, run.anchor.number, run.anchor.offset);
    let mut decompressor = Decompressor::default();
    let end = run.end.min(to);
    while next < end {
        let record = reader.next().map_err(|error| Error::storage("reading the log", error))?;
        let record = record.ok_or_else(|| damaged(format!("entry {next} is missing")))?;
        for sealed in layout::entries(decompressor.entries(record).map_err(damaged)?) {
            let sealed = sealed.map_err(damaged)?;
            if sealed.entry.id.index != next {
                return Err(damaged(format!("found entry {}, expected {next}", sealed.entry.id.index)));
            }
            // Stop at `end`, because later entries in this record may have been truncated.
            if next >= end || next >= from && !take(sealed) {
                return Ok(next);
            }
            next += 1;
        }
    }
    Ok(next)
}

fn run_of(index: &Mutex<Index>, entry: u64) -> Result<Run, Error> {
    index.lock().find(entry).ok_or_else(|| damaged(format!("entry {entry} is missing")))
}

/// Appends the entries in `from..to` to `out`. Stops at `bytes_max`, but yields at least one entry. A missing
/// entry is reported as corruption.
pub(super) fn entries(
    index: &Mutex<Index>,
    from: u64,
    to: u64,
    bytes_max: usize,
    out: &mut Vec<Entry>,
) -> Result<(), Error> {
    let mut bytes: usize = out.iter().map(Entry::bytes).sum();
    let entries_max = limits::READ_ENTRIES_MAX.max(to - from);
    let mut next = from;
    let mut full = false;
    while next < to && !full {
        let reached = scan(run_of(index, next)?, next, to, |sealed| {
            bytes += sealed.entry.bytes();
            full = (bytes > bytes_max && !out.is_empty()) || out.len() as u64 >= entries_max;
            if !full {
                // Copy the entry so that it does not keep the whole read buffer alive.
                out.push(sealed.entry.compact());
            }
            !full
        })?;
        next = reached;
    }
    Ok(())
}

/// Returns an entry's chain checksum (see [`layout`]), or zero if `id` is `None` or was purged.
pub(super) fn chain_at(index: &Mutex<Index>, id: Option<LogId>) -> Result<u32, Error> {
    let Some(id) = id else { return Ok(0) };
    let Some(run) = index.lock().find(id.index) else { return Ok(0) };
    let mut found = None;
    scan(run, id.index, id.index + 1, |sealed| {
        found = Some((sealed.entry.id, sealed.chain));
        false
    })?;
    match found {
        Some((found, chain)) if found == id => Ok(chain),
        Some((found, _)) => Err(damaged(format!("found entry {found:?}, expected {id:?}"))),
        None => Err(damaged(format!("entry {} is missing", id.index))),
    }
}
