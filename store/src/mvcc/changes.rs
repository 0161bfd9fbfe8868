//! Reads the change log in reverse order, with the author and time of each change.

use bytes::Bytes;
use store_client::past::{Author, ChangePage, Record};
use store_client::{ChangeKind, KeyRange, Revision};

use super::entry::Entry;
use super::layout::{self, ChangeLogRecord, LoggedOperation};
use super::{Error, times};
use crate::engine::Reader;
use crate::limits::{
    AUTHOR_TIME_SLACK_MS, CHANGES_RECORD_BYTES, CHANGES_WORK_PER_CHUNK, CHANGES_WORK_PER_PAGE,
    CHANGES_WORK_PER_SEEK,
};

/// Returns roughly `limit` changes to a key range with `after < revision <= until`, newest first.
///
/// Garbage collection may run concurrently, so the caller must afterward drop each record at or below the
/// oldest retained revision of its key.
pub fn page(
    reader: &dyn Reader,
    keys: &KeyRange,
    after: i64,
    until: i64,
    limit: usize,
) -> Result<ChangePage, Error> {
    let mut page = ChangePage::default();
    // Cursors only move forward, so read the log in chunks from the end. The chunk width adapts, because the
    // log is sparse where most keys are no longer retained.
    let (mut high, mut width, mut work) = (until, 1_i64, 0);
    while high > after {
        if page.records.len() >= limit || work >= CHANGES_WORK_PER_PAGE {
            page.next = Some(Revision(high));
            break;
        }
        if let KeyRange::Key(key) = keys {
            let Some(changed) = last_change(reader, key, high)?.filter(|at| *at > after) else { break };
            (high, width) = (changed, 1);
        }
        let low = high.saturating_sub(width - 1).max(after + 1);
        let (records, spent) = chunk(reader, keys, low, high)?;
        work += spent + CHANGES_WORK_PER_SEEK;
        let Some(records) = records else {
            width = (width / 8).max(1);
            continue;
        };
        page.records.extend(records.into_iter().rev());
        high = low - 1;
        if spent < CHANGES_WORK_PER_CHUNK / 4 {
            width = width.saturating_mul(2);
        }
    }
    page.truncate(limit);
    Ok(page)
}

/// Reads a key range's changes from revision `low` to `high`, and returns them with the scan's cost: the
/// number of log records, weighted by size. The changes are `None` if the scan covers several revisions and
/// exceeds the cost limit.
fn chunk(
    reader: &dyn Reader,
    keys: &KeyRange,
    low: i64,
    high: i64,
) -> Result<(Option<Vec<Record>>, usize), Error> {
    let (lower, upper) = (layout::log_start(low), layout::log_start(high + 1));
    let mut change_log = reader.scan_cursor(&lower, &upper);
    change_log.seek(&lower)?;
    let (mut records, mut work) = (Vec::new(), 0);
    while let Some((entry, record)) = change_log.entry() {
        work += 1 + record.len() / CHANGES_RECORD_BYTES;
        if work > CHANGES_WORK_PER_CHUNK && low < high {
            return Ok((None, work));
        }
        let ChangeLogRecord { done, before, key } = ChangeLogRecord::decode(record)?;
        if keys.contains(key) {
            records.push(Record {
                key: Bytes::copy_from_slice(key),
                revision: Revision(layout::log_revision(entry)?),
                kind: if done == LoggedOperation::Deleted { ChangeKind::Delete } else { ChangeKind::Put },
                existed: before.is_some(),
                author: layout::author_of(record)?
                    .map(|(unix_us, name)| Author { unix_us, name: Bytes::copy_from_slice(name) }),
            });
        }
        change_log.next()?;
    }
    Ok((Some(records), work))
}

/// The last revision up to `at` that changed a key.
fn last_change(reader: &dyn Reader, key: &[u8], at: i64) -> Result<Option<i64>, Error> {
    let (lower, upper) = (layout::version_key(key, at), layout::key_end(key));
    let mut versions = reader.group_cursor(&lower, &upper);
    versions.seek(&lower)?;
    Ok(Entry::at(versions.as_ref())?.map(|entry| entry.revision))
}

/// Returns the revision that was current at a time, capped at `newest`. The [`times`] index is accurate to a
/// second, and the author timestamps of nearby changes refine it.
pub fn revision_at(reader: &dyn Reader, unix_us: u64, newest: i64) -> Result<Option<i64>, Error> {
    let noted = |unix_ms| Ok::<_, Error>(times::at(reader, unix_ms)?.map(|time| time.revision.max(0)));
    let unix_ms = unix_us / 1000;
    let start = times::at(reader, unix_ms.saturating_sub(AUTHOR_TIME_SLACK_MS))?;
    let after = start.map_or(0, |time| time.revision.max(0));
    // If a revision after `start` has a timestamp before `plausible_ms`, its author's clock was lagging.
    let plausible_ms = start.map_or(0, |time| time.unix_ms.saturating_sub(AUTHOR_TIME_SLACK_MS));
    let around = noted(unix_ms + AUTHOR_TIME_SLACK_MS)?.unwrap_or(0);
    let until = times::oldest(reader, around + 1)?.map_or(newest, |time| time.revision.min(newest));
    // A timestamp after `ahead_ms` may come from a clock that was ahead.
    let ahead_ms = unix_ms + AUTHOR_TIME_SLACK_MS;
    let (lower, upper) = (layout::log_start(after + 1), layout::log_start(until.max(after + 1) + 1));
    let mut change_log = reader.scan_cursor(&lower, &upper);
    change_log.seek(&lower)?;
    let (mut last_before, mut first_later) = (None, i64::MAX);
    for _ in 0..CHANGES_WORK_PER_PAGE {
        let Some((entry, record)) = change_log.entry() else { break };
        let revision = layout::log_revision(entry)?;
        match layout::author_of(record)? {
            Some((time, _)) if time / 1000 < plausible_ms => {}
            Some((time, _)) if time <= unix_us => last_before = Some(revision),
            Some((time, _)) => {
                first_later = first_later.min(revision);
                // Writes are timestamped before they commit. All further revisions committed after the
                // requested time, even if a delayed one has an earlier timestamp.
                if time / 1000 <= ahead_ms {
                    break;
                }
            }
            None => {}
        }
        change_log.next()?;
    }
    let noted = noted(unix_ms)?.map(|revision| revision.min(first_later - 1));
    Ok(noted.max(last_before).map(|revision| revision.min(newest)))
}

/// Returns the time of a revision in Unix microseconds, or `None` if it has neither an author nor a time
/// record yet.
pub fn time_of(reader: &dyn Reader, revision: i64) -> Result<Option<u64>, Error> {
    let (lower, upper) = (layout::log_start(revision), layout::log_start(revision + 1));
    let mut change_log = reader.cursor(&lower, &upper);
    change_log.seek(&lower)?;
    if let Some((_, record)) = change_log.entry()
        && let Some((unix_us, _)) = layout::author_of(record)?
    {
        return Ok(Some(unix_us));
    }
    Ok(times::oldest(reader, revision)?.map(|time| time.unix_ms.saturating_mul(1000)))
}
