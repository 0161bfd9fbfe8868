//! Opens the log by reading and verifying all records and locating its end.
//!
//! A crash may tear unacknowledged records at the tail, and these are dropped. Any other loss or corruption
//! prevents startup, because a member that lost votes or entries must not rejoin (invariant S7).

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

use super::compression::Decompressor;
use super::directory::LogDirectory;
use super::index::{Index, Segment};
use super::journal::{self, ActiveSegment, Journal, NextRecord};
use super::layout::{self, Head, Kind, Sealed, Truncation};
use super::memory::Memory;
use super::segment::{Reader, Record};
use super::superblock::Superblock;
use crate::codec;
use crate::disk::File;
use crate::error::Error;
use crate::record::{LogId, Owner, Vote};

/// A successfully verified log.
pub(super) struct Opened {
    pub(super) journal: Journal,
    pub(super) index: Arc<Mutex<Index>>,
    pub(super) memory: Memory,
    /// A random number chosen when the log was created. It changes if a member loses its log.
    pub(super) incarnation: u64,
    /// The file lock that excludes other processes until it is dropped.
    pub(super) lock: Box<dyn Send + Sync>,
}

fn damaged(detail: impl std::fmt::Display) -> Error {
    let detail = format!("{detail}; this member must be replaced by a new one");
    Error::damaged("verifying the log", detail)
}

fn read_error(error: io::Error) -> Error {
    Error::storage("reading the log", error)
}

/// Opens and verifies the log, creating it if it does not exist.
pub(super) fn open(directory: &LogDirectory, owner: Owner, cache_bytes: usize) -> Result<Opened, Error> {
    let unusable =
        |error: io::Error| Error::Directory { path: directory.path.clone(), detail: error.to_string() };
    directory.disk.create_dir(&directory.path).map_err(unusable)?;
    let lock = directory.disk.lock(&directory.join("lock")).map_err(|error| Error::Directory {
        path: directory.path.clone(),
        detail: format!("is another process using it? {error}"),
    })?;
    let names = directory.disk.list(&directory.path).map_err(unusable)?;
    let mut superblock = open_superblock(directory, owner, &names)?;
    let mut replay = Replay::new(cache_bytes, superblock.epoch());
    let active = replay.read_all(directory, segments(directory, &names)?)?;
    replay.check(&superblock)?;
    let epoch = superblock.begin_epoch().map_err(unusable)?;
    let incarnation = superblock.incarnation();
    let Replay { memory, chain, sequence, index, .. } = replay;
    let head = Head {
        vote: memory.vote,
        purged: memory.purged,
        committed: memory.committed,
        last: memory.last,
        chain,
    };
    let index = Arc::new(Mutex::new(index));
    let spares = names.into_iter().filter(|name| journal::is_spare(name)).collect();
    let next_record = NextRecord { sequence, epoch };
    let directory = directory.clone();
    let journal = Journal::new(directory, Arc::clone(&index), superblock, active, next_record, head, spares);
    Ok(Opened { journal: journal.map_err(read_error)?, index, memory, incarnation, lock })
}

fn open_superblock(directory: &LogDirectory, owner: Owner, names: &[String]) -> Result<Superblock, Error> {
    let disk = &*directory.disk;
    if !Superblock::exists(names) {
        // The superblock is created before the first segment, so segments cannot exist without it.
        if names.iter().any(|name| layout::segment_number(name).is_some()) {
            return Err(damaged("the log superblock (file `mark`) is missing"));
        }
        let created = Superblock::create(disk, &directory.path, owner);
        return created.map_err(|error| Error::storage("creating the log", error));
    }
    let superblock = Superblock::open(disk, &directory.path);
    let superblock = superblock.map_err(|error| match error.kind() {
        io::ErrorKind::InvalidData => damaged(error),
        _ => Error::storage("opening the log superblock", error),
    })?;
    match superblock.owner() {
        found if found == owner => Ok(superblock),
        found => Err(Error::ForeignCluster {
            detail: format!(
                "the log belongs to member {:x} of cluster {:x}, not to member {:x} of cluster {:x}",
                found.member, found.cluster, owner.member, owner.cluster
            ),
        }),
    }
}

/// Opens the segments in order. Fails if one is missing.
fn segments(directory: &LogDirectory, names: &[String]) -> Result<Vec<Segment>, Error> {
    let mut numbers: Vec<u64> = names.iter().filter_map(|name| layout::segment_number(name)).collect();
    numbers.sort_unstable();
    if let Some(pair) = numbers.windows(2).find(|pair| pair[0] + 1 != pair[1]) {
        return Err(damaged(format!("segment {} of the log is missing", pair[0] + 1)));
    }
    let open = |number| {
        let file: Arc<dyn File> = directory.disk.open(&directory.join(&layout::segment_name(number)))?;
        Ok(Segment { number, file })
    };
    numbers.into_iter().map(open).collect::<io::Result<_>>().map_err(read_error)
}

/// The log state rebuilt from the records read so far.
struct Replay {
    memory: Memory,
    chain: u32,
    /// The sequence number of the next record.
    sequence: u64,
    epoch: u32,
    /// The latest epoch in the superblock. No real record can have a later epoch, so bytes that parse as such
    /// a record must be part of a client's command.
    epoch_last: u32,
    /// The first index that the segments hold.
    base: u64,
    /// Whether the first segment's head record has been read.
    started: bool,
    index: Index,
    decompressor: Decompressor,
    /// The bytes that compression has saved in the newest segment.
    saved_bytes: u64,
}

impl Replay {
    fn new(cache_bytes: usize, epoch_last: u32) -> Self {
        Self {
            memory: Memory::new(cache_bytes),
            chain: 0,
            sequence: 1,
            epoch: 0,
            epoch_last,
            base: 0,
            started: false,
            index: Index::default(),
            decompressor: Decompressor::default(),
            saved_bytes: 0,
        }
    }

    /// Replays all segments and returns the one in which the log ends. Later segments contain no acknowledged
    /// data and are deleted.
    fn read_all(
        &mut self,
        directory: &LogDirectory,
        segments: Vec<Segment>,
    ) -> Result<Option<ActiveSegment>, Error> {
        let mut active: Option<ActiveSegment> = None;
        let mut discarded = Vec::new();
        for segment in segments {
            let offset = match discarded.is_empty() {
                true => self.read_segment(&segment)?,
                false => 0,
            };
            if offset == 0 {
                if !self.started && segment.number > 1 {
                    return Err(damaged("the start of the log is missing"));
                }
                discarded.push(segment);
                continue;
            }
            // A killed process may have left unsynced writes. Sync them before appending new records.
            segment.file.sync().map_err(|error| Error::storage("syncing the log", error))?;
            let saved_bytes = std::mem::take(&mut self.saved_bytes);
            active = Some(ActiveSegment { number: segment.number, file: segment.file, offset, saved_bytes });
        }
        if let Some(ActiveSegment { number, file, offset, .. }) = &active {
            self.check_rest(&Segment { number: *number, file: Arc::clone(file) }, *offset)?;
        }
        for segment in &discarded {
            self.check_rest(segment, 0)?;
        }
        for segment in discarded {
            directory
                .disk
                .remove(&directory.join(&layout::segment_name(segment.number)))
                .map_err(read_error)?;
        }
        Ok(active)
    }

    /// Distinguishes corruption from an incomplete final write. Each record states how much of the log was
    /// durable when it was written. Fails if a valid record at or after `offset` shows that an unreadable
    /// record had already been durable.
    fn check_rest(&self, segment: &Segment, offset: u64) -> Result<(), Error> {
        let reader = Reader::new(Arc::clone(&segment.file), segment.number, offset);
        match reader.proves_durable_beyond(self.sequence, self.epoch..=self.epoch_last).map_err(read_error)? {
            false => Ok(()),
            true => Err(damaged(format!("record {} of the log is damaged or missing", self.sequence))),
        }
    }

    /// Replays a segment up to the first invalid or out-of-sequence record, and returns that record's offset.
    fn read_segment(&mut self, segment: &Segment) -> Result<u64, Error> {
        let mut reader = Reader::new(Arc::clone(&segment.file), segment.number, 0);
        loop {
            let offset = reader.offset();
            let Some(record) = reader.next().map_err(read_error)? else { return Ok(offset) };
            let begins = offset == 0;
            if begins != (record.kind == Kind::Head) {
                return Err(damaged(format!("segment {} does not start with a head record", segment.number)));
            }
            if begins && !self.started {
                self.sequence = record.sequence;
            }
            if record.sequence != self.sequence || !(self.epoch..=self.epoch_last).contains(&record.epoch) {
                // This is either a stale record from before a crash, or client data that looks like a record.
                return Ok(offset);
            }
            if begins {
                self.index.add(segment.clone());
            }
            (self.sequence, self.epoch) = (record.sequence + 1, record.epoch);
            self.apply(record)?;
        }
    }

    fn apply(&mut self, record: Record) -> Result<(), Error> {
        match record.kind {
            Kind::Head => self.head(decode(&record)?),
            Kind::Entries | Kind::FrameStart | Kind::FrameContinuation => self.entries(record),
            Kind::Vote => {
                self.memory.vote = Some(decode::<Vote>(&record)?);
                Ok(())
            }
            Kind::Truncation => {
                let Truncation { last, chain } = decode(&record)?;
                self.memory.truncate(last);
                self.chain = chain;
                self.base = self.base.min(self.memory.next_index());
                self.index.truncate(self.memory.next_index());
                Ok(())
            }
            Kind::Purge => {
                let upto: LogId = decode(&record)?;
                if self.memory.next_index() <= upto.index {
                    self.chain = 0;
                }
                self.memory.purge(upto);
                self.index.purge(self.memory.first_index(), self.memory.next_index());
                Ok(())
            }
            Kind::Committed => {
                self.memory.committed = Some(decode::<LogId>(&record)?);
                Ok(())
            }
        }
    }

    fn head(&mut self, head: Head) -> Result<(), Error> {
        let memory = &mut self.memory;
        if !self.started {
            (memory.vote, memory.purged, memory.committed) = (head.vote, head.purged, head.committed);
            memory.last = head.last;
            self.chain = head.chain;
            self.base = memory.next_index();
            self.started = true;
            return Ok(());
        }
        let found = Head {
            vote: memory.vote,
            purged: memory.purged,
            committed: memory.committed,
            last: memory.last,
            chain: self.chain,
        };
        match found == head {
            true => Ok(()),
            false => Err(damaged(format!("log state {found:?} does not match segment head {head:?}"))),
        }
    }

    fn entries(&mut self, record: Record) -> Result<(), Error> {
        let Record { kind, sequence, offset, .. } = record;
        let mut is_anchor = kind != Kind::FrameContinuation;
        if !is_anchor && self.index.needs_anchor() {
            return Err(damaged(format!("record {sequence} continues a frame that has ended")));
        }
        let stored = record.body.len();
        let entries = self.decompressor.entries(record).map_err(damaged)?;
        self.saved_bytes += entries.len().saturating_sub(stored) as u64;
        for sealed in layout::entries(entries) {
            let sealed = sealed.map_err(damaged)?;
            let index = sealed.entry.id.index;
            self.entry(sealed)?;
            if std::mem::take(&mut is_anchor) {
                self.index.record_offset(index, offset);
            }
        }
        Ok(())
    }

    fn entry(&mut self, sealed: Sealed) -> Result<(), Error> {
        let id = sealed.entry.id;
        let problem = match self.memory.last {
            Some(last) if id.index != last.index + 1 => Some("is out of sequence"),
            Some(last) if id.term < last.term => Some("has an older term than the entry before it"),
            None if id.index != 0 => Some("is not the first entry"),
            None if self.memory.purged.is_some() => Some("is already purged"),
            _ if !sealed.follows(self.chain) => Some("breaks the checksum chain"),
            _ => None,
        };
        if let Some(problem) = problem {
            return Err(damaged(format!("entry {} {problem}", id.index)));
        }
        self.chain = sealed.chain;
        self.memory.push(sealed.entry.compact());
        self.memory.written_below(id.index + 1);
        Ok(())
    }

    /// Checks that neither end of the log is missing records, and that no entry is newer than the saved vote.
    fn check(&self, superblock: &Superblock) -> Result<(), Error> {
        if self.sequence < superblock.next() {
            return Err(damaged(format!(
                "the log ends before record {} but was durable up to {}",
                self.sequence,
                superblock.next()
            )));
        }
        if self.base > self.memory.first_index() {
            return Err(damaged(format!("log entries before {} are missing", self.base)));
        }
        let vote_term = self.memory.vote.map_or(0, |vote| vote.term);
        match self.memory.last {
            Some(last) if last.term > vote_term => Err(damaged(format!(
                "entry {} of term {} is newer than the vote of term {vote_term}",
                last.index, last.term
            ))),
            Some(_) | None => Ok(()),
        }
    }
}

fn decode<T: codec::Decode<()>>(record: &Record) -> Result<T, Error> {
    codec::decode_owned(&record.body)
        .map_err(|error| damaged(format!("cannot decode record {}: {error}", record.sequence)))
}
