//! The write end of the log, which encodes operations as records, writes them and syncs them.
//!
//! Each round (batch) of records goes to one segment in one write and one sync. [`space`] preallocates first,
//! so a full disk is detected before any partial write.
//!
//! This module ensures that the log has no gaps (invariant S6), and that nothing is written after a failed
//! write or sync (invariant S7).

mod space;

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

pub(super) use self::space::is_spare;
use super::compression::Compressor;
use super::directory::LogDirectory;
use super::entry::{Entry, Payload};
use super::index::Index;
use super::layout::{self, Head, Kind, Stamp, Truncation};
use super::read;
use super::superblock::Superblock;
use crate::codec;
use crate::disk::File;
use crate::error::Error;
use crate::limits;
use crate::record::{LogId, Vote};

/// Upper bound in bytes for a record without a command or membership.
pub(super) const SMALL_BYTES: u64 = 128;

/// The segment currently being written.
pub(super) struct ActiveSegment {
    pub(super) number: u64,
    pub(super) file: Arc<dyn File>,
    /// The file offset of the next write.
    pub(super) offset: u64,
    /// The bytes that compression has saved in this segment.
    pub(super) saved_bytes: u64,
}

/// The sequence number and epoch of the next record.
#[derive(Clone, Copy)]
pub(super) struct NextRecord {
    pub(super) sequence: u64,
    pub(super) epoch: u32,
}

/// Appends records to the log's segments.
pub(super) struct Journal {
    directory: LogDirectory,
    index: Arc<Mutex<Index>>,
    superblock: Superblock,
    active: Option<ActiveSegment>,
    /// The active segment's file size in bytes.
    capacity: u64,
    /// Records that are not written yet.
    buffer: Vec<u8>,
    /// `None` until compression is enabled.
    compressor: Option<Compressor>,
    next_record: NextRecord,
    /// All records below this sequence number are durable.
    durable: u64,
    /// Whether a write or a sync has failed.
    failed: bool,
    /// Bytes written since the log was opened.
    written_bytes: u64,
    head: Head,
    spares: Vec<String>,
    spare_number: u64,
    /// Whether a purge may have left segments with no live entries.
    purged: bool,
}

/// Returns an upper bound on the entry's size on disk, in bytes.
pub(super) fn entry_bytes(entry: &Entry) -> u64 {
    let payload = match &entry.payload {
        Payload::Blank => 0,
        Payload::Command(command) => command.len() as u64,
        Payload::Membership(membership) => codec::encode(membership).len() as u64,
    };
    // Zstandard expands incompressible data by at most 1/256.
    SMALL_BYTES + payload + payload / 256
}

/// Returns how many of `entries` fit in the next record, but at least one.
fn count_fitting(entries: &[Entry]) -> usize {
    let mut bytes = 0;
    let fit = entries.iter().take_while(|entry| {
        bytes += entry_bytes(entry);
        bytes <= limits::LOG_RECORD_BYTES
    });
    fit.count().max(1)
}

fn compression_failed(error: io::Error) -> Error {
    Error::storage("compressing the log", error)
}

impl Journal {
    pub(super) fn new(
        directory: LogDirectory,
        index: Arc<Mutex<Index>>,
        superblock: Superblock,
        active: Option<ActiveSegment>,
        next_record: NextRecord,
        head: Head,
        spares: Vec<String>,
    ) -> io::Result<Self> {
        let capacity = active.as_ref().map_or(Ok(0), |active| active.file.size())?;
        let spare_number = spares.iter().filter_map(|name| space::spare_number(name)).max().unwrap_or(0);
        Ok(Self {
            directory,
            index,
            superblock,
            active,
            capacity,
            buffer: Vec::new(),
            compressor: None,
            next_record,
            durable: next_record.sequence,
            failed: false,
            written_bytes: 0,
            head,
            spares,
            spare_number,
            purged: true,
        })
    }

    /// Appends a record to the write buffer and returns its offset in the active segment.
    fn push(&mut self, kind: Kind, body: impl FnOnce(&mut Vec<u8>)) -> u64 {
        let active = self.active.as_ref().expect("space was reserved, so a segment is active");
        let offset = active.offset + self.buffer.len() as u64;
        let stamp = Stamp {
            number: active.number,
            sequence: self.next_record.sequence,
            durable: self.durable,
            epoch: self.next_record.epoch,
        };
        layout::write_record(&mut self.buffer, stamp, kind, body);
        self.next_record.sequence += 1;
        offset
    }

    /// Compresses all further entries.
    pub(super) fn enable_compression(&mut self) -> Result<(), Error> {
        if self.compressor.is_none() {
            self.compressor = Some(Compressor::new().map_err(compression_failed)?);
        }
        Ok(())
    }

    /// Buffers entries, which must directly follow the last one.
    pub(super) fn append(&mut self, entries: &[Entry]) -> Result<(), Error> {
        let mut rest = entries;
        while let Some(first) = rest.first() {
            let (together, others) = rest.split_at(count_fitting(rest));
            for entry in together {
                let continues = self.head.last.is_none_or(|last| entry.id.index == last.index + 1);
                assert!(
                    continues,
                    "entry {:?} follows {:?}: the log has no gap (S6)",
                    entry.id, self.head.last
                );
                self.head.last = Some(entry.id);
            }
            let mut sealed = Vec::with_capacity(together.iter().map(entry_bytes).sum::<u64>() as usize);
            for entry in together {
                self.head.chain = layout::seal_with_length(entry, self.head.chain, &mut sealed);
            }
            self.push_entries(first.id.index, sealed)?;
            rest = others;
        }
        Ok(())
    }

    /// Buffers one record of sealed entries. `first` is the index of the first one.
    fn push_entries(&mut self, first: u64, sealed: Vec<u8>) -> Result<(), Error> {
        let (size, restart) = (sealed.len(), self.index.lock().needs_anchor());
        let (kind, body) = match &mut self.compressor {
            Some(compressor) => compressor.compress(&sealed, restart).map_err(compression_failed)?,
            None => (Kind::Entries, sealed),
        };
        let offset = self.push(kind, |out| out.extend_from_slice(&body));
        if let Some(active) = &mut self.active {
            active.saved_bytes += size.saturating_sub(body.len()) as u64;
        }
        if kind != Kind::FrameContinuation {
            self.index.lock().record_offset(first, offset);
        }
        Ok(())
    }

    pub(super) fn vote(&mut self, vote: Vote) {
        self.head.vote = Some(vote);
        self.push(Kind::Vote, |body| codec::encode_into(&vote, body));
    }

    /// Buffers a record of the committed log ID, if it has changed.
    pub(super) fn committed(&mut self, committed: Option<LogId>) {
        if committed != self.head.committed
            && let Some(id) = committed
        {
            self.head.committed = committed;
            self.push(Kind::Committed, |body| codec::encode_into(&id, body));
        }
    }

    /// Discards all entries after `last`.
    pub(super) fn truncate(&mut self, last: Option<LogId>) -> Result<(), Error> {
        // Write first, because the entry whose chain checksum is needed may still be buffered.
        self.write()?;
        let chain = read::chain_at(&self.index, last)?;
        let truncation = Truncation { last, chain };
        self.push(Kind::Truncation, |body| codec::encode_into(&truncation, body));
        (self.head.last, self.head.chain) = (last, chain);
        self.index.lock().truncate(self.next());
        Ok(())
    }

    /// Discards all entries up to and including `upto`. If the log is shorter, it resumes after `upto`.
    pub(super) fn purge(&mut self, upto: LogId) {
        self.push(Kind::Purge, |body| codec::encode_into(&upto, body));
        self.head.purged = self.head.purged.max(Some(upto));
        if self.next() <= upto.index {
            (self.head.last, self.head.chain) = (Some(upto), 0);
        }
        self.index.lock().purge(self.first(), self.next());
        self.purged = true;
    }

    /// The first index that is not purged.
    fn first(&self) -> u64 {
        self.head.purged.map_or(0, |id| id.index + 1)
    }

    /// The index after the last entry.
    pub(super) fn next(&self) -> u64 {
        self.head.last.map_or(0, |id| id.index + 1)
    }

    /// Runs an I/O operation on the active segment. Panics if an earlier one failed, because nothing may be
    /// written after a failure (invariant S7).
    fn on_disk<T>(
        &mut self,
        action: &'static str,
        act: impl FnOnce(&mut Self) -> io::Result<T>,
    ) -> Result<T, Error> {
        assert!(!self.failed, "a failed write or sync is never retried (S7)");
        let done = act(self);
        self.failed = done.is_err();
        done.map_err(|error| Error::storage(action, error))
    }

    /// Writes the buffered records without syncing. Returns the total bytes written since the log was opened.
    pub(super) fn write(&mut self) -> Result<u64, Error> {
        self.on_disk("writing the log", |journal| {
            if let Some(active) = &mut journal.active
                && !journal.buffer.is_empty()
            {
                active.file.write_at(active.offset, &journal.buffer)?;
                active.offset += journal.buffer.len() as u64;
                journal.written_bytes += journal.buffer.len() as u64;
                journal.buffer.clear();
                journal.buffer.shrink_to(limits::WRITE_BYTES_MAX);
            }
            Ok(journal.written_bytes)
        })
    }

    /// Writes and syncs the buffered records.
    pub(super) fn sync(&mut self) -> Result<(), Error> {
        self.write()?;
        self.on_disk("syncing the log", |journal| {
            let Some(active) = &journal.active else { return Ok(()) };
            active.file.sync()?;
            journal.durable = journal.next_record.sequence;
            Ok(())
        })
    }

    /// Whether every record is durable.
    pub(super) fn is_durable(&self) -> bool {
        self.buffer.is_empty() && self.durable == self.next_record.sequence
    }

    /// Performs the work that is deferred until a write batch has been acknowledged: updates the superblock
    /// and removes purged segments.
    pub(super) fn maintain(&mut self, closing: bool) -> Result<(), Error> {
        let mut raised = self.superblock.raise(self.durable);
        if closing {
            raised = raised.and_then(|()| self.superblock.sync());
        }
        raised.map_err(|error| Error::storage("updating the log superblock", error))?;
        match std::mem::take(&mut self.purged) {
            true => self.remove_obsolete_segments().map_err(|error| Error::storage("purging the log", error)),
            false => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::SimDisk;
    use crate::log::recovery;
    use crate::record::Owner;

    fn journal(disk: &SimDisk) -> Journal {
        let directory = LogDirectory {
            disk: Arc::new(disk.clone()),
            path: "/log".into(),
            segment_bytes: 64 << 10,
            reserve_bytes: 0,
        };
        let mut journal = recovery::open(&directory, Owner { cluster: 1, member: 1 }, 0).unwrap().journal;
        assert!(journal.make_room(1024).unwrap());
        journal
    }

    fn entry(index: u64) -> Entry {
        Entry { id: LogId { term: 1, index }, payload: Payload::Blank }
    }

    #[test]
    fn records_are_durable_after_a_sync_only() {
        let mut journal = journal(&SimDisk::default());
        journal.append(&[entry(0), entry(1)]).unwrap();
        assert!(!journal.is_durable());
        journal.write().unwrap();
        assert!(!journal.is_durable());
        journal.sync().unwrap();
        assert!(journal.is_durable());
    }

    #[test]
    #[should_panic(expected = "(S6)")]
    fn a_gap_is_never_written() {
        let mut journal = journal(&SimDisk::default());
        journal.append(&[entry(0), entry(2)]).unwrap();
    }

    #[test]
    #[should_panic(expected = "(S7)")]
    fn a_failed_sync_is_never_retried() {
        let disk = SimDisk::default();
        let mut journal = journal(&disk);
        journal.append(&[entry(0)]).unwrap();
        disk.fail_sync();
        assert!(journal.sync().is_err());
        drop(journal.sync());
    }
}
