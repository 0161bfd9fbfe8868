//! Allocates space for the journal. The active segment grows in steps, and new segments reuse spare files.
//!
//! Spares are purged segments, or files reserved so that votes can be written on a full disk. Writes to
//! preallocated space cannot run out of space, so a full disk is detected here before anything is written.

use std::io;
use std::sync::Arc;

use super::{ActiveSegment, Journal, SMALL_BYTES};
use crate::codec;
use crate::disk::File;
use crate::error::Error;
use crate::limits;
use crate::log::index::Segment;
use crate::log::layout::{self, Kind};

/// Number of steps in which a segment grows to its full size, so that a small log uses little space.
const STEPS: u64 = 16;

/// Upper bound in bytes for a segment's first record, which stores the log state at the start of the segment.
const HEAD_BYTES: u64 = 512;

fn spare_name(number: u64) -> String {
    format!("spare-{number}")
}

/// Parses the number from the name of a spare segment file.
pub(super) fn spare_number(name: &str) -> Option<u64> {
    name.strip_prefix("spare-")?.parse().ok()
}

/// Whether `name` is the name of a spare segment file, which is kept for reuse.
pub(in crate::log) fn is_spare(name: &str) -> bool {
    name.starts_with("spare-")
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

impl Journal {
    fn step(&self) -> u64 {
        self.directory.segment_bytes / STEPS
    }

    /// Reserves `bytes` for small records. Returns `false` if the disk is full.
    pub(in crate::log) fn make_room(&mut self, bytes: u64) -> Result<bool, Error> {
        self.retry_without_spares(|journal| journal.try_make_room(bytes))
    }

    /// Reserves `bytes` for entries, plus headroom so that votes and purges can still be written on a full
    /// disk. Returns `false` if the disk is full.
    pub(in crate::log) fn make_room_for_entries(&mut self, bytes: u64) -> Result<bool, Error> {
        let least = (self.step() / 4).max(2 * SMALL_BYTES);
        self.retry_without_spares(|journal| {
            journal.try_make_room(bytes)?;
            journal.try_keep_headroom(bytes, least)
        })
    }

    /// Preallocates space for upcoming writes. Returns `false` if the disk is full.
    pub(in crate::log) fn keep_headroom(&mut self) -> Result<bool, Error> {
        let least = self.step() / 2;
        self.retry_without_spares(|journal| journal.try_keep_headroom(0, least))
    }

    /// Runs `attempt`. If the disk is full, deletes the spare segment files and retries once. Returns `false`
    /// if the disk is still full.
    fn retry_without_spares(
        &mut self,
        mut attempt: impl FnMut(&mut Self) -> io::Result<()>,
    ) -> Result<bool, Error> {
        let outcome = match attempt(self) {
            Err(error) if is_full(&error) => match self.remove_spares() {
                Ok(true) => attempt(self),
                Ok(false) => return Ok(false),
                Err(error) => Err(error),
            },
            other => other,
        };
        match outcome {
            Ok(()) => Ok(true),
            Err(error) if is_full(&error) => Ok(false),
            Err(error) => Err(Error::storage("allocating log space", error)),
        }
    }

    /// Deletes all non-empty spare segment files. Returns whether there were any.
    fn remove_spares(&mut self) -> io::Result<bool> {
        let spares = self.spares.len();
        for spare in std::mem::take(&mut self.spares) {
            let path = self.directory.join(&spare);
            match self.directory.disk.open(&path)?.size()? {
                0 => self.spares.push(spare),
                _ => self.directory.disk.remove(&path)?,
            }
        }
        Ok(self.spares.len() < spares)
    }

    fn try_make_room(&mut self, bytes: u64) -> io::Result<()> {
        let step = self.step();
        let Some(active) = &self.active else { return self.begin_segment(bytes) };
        let until = active.offset + self.buffer.len() as u64 + bytes;
        // A write batch that exceeds the segment size gets its own oversized segment.
        if until > self.directory.segment_bytes.max(self.capacity) && active.offset > HEAD_BYTES {
            return self.begin_segment(bytes);
        }
        // Count entries at their uncompressed size, because the size of a segment also bounds the time to read
        // it at startup, and how long purged entries stay on disk. A full disk keeps the current segment in use.
        if active.saved_bytes > 0 && until + active.saved_bytes > self.directory.segment_bytes {
            match self.begin_segment(bytes) {
                Err(error) if is_full(&error) => {}
                result => return result,
            }
        }
        if let Some(active) = &self.active
            && until > self.capacity
        {
            let generous = (until + step).min(self.directory.segment_bytes.max(until));
            match self.directory.preallocate(&*active.file, generous) {
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                    self.directory.preallocate(&*active.file, until)?;
                }
                other => other?,
            }
            self.capacity = active.file.size()?;
        }
        Ok(())
    }

    /// Preallocates `needed` bytes plus at least `least` bytes of headroom, in the active segment or a spare
    /// segment.
    fn try_keep_headroom(&mut self, needed: u64, least: u64) -> io::Result<()> {
        let step = self.step();
        let Some(active) = &self.active else { return Ok(()) };
        let until = active.offset + self.buffer.len() as u64 + needed + least;
        if until <= self.capacity {
            return Ok(());
        }
        let segment_bytes = self.directory.segment_bytes;
        if self.capacity < segment_bytes {
            self.directory.preallocate(&*active.file, (self.capacity + step).min(segment_bytes))?;
            self.capacity = active.file.size()?;
            if until <= self.capacity {
                return Ok(());
            }
        }
        let spare = self.open_spare()?;
        self.directory.preallocate(&*spare, step)
    }

    /// Opens the last spare segment file, creating one if there is none.
    fn open_spare(&mut self) -> io::Result<Arc<dyn File>> {
        if let Some(name) = self.spares.last() {
            return self.directory.disk.open(&self.directory.join(name));
        }
        self.spare_number += 1;
        let name = spare_name(self.spare_number);
        let file = self.directory.disk.create(&self.directory.join(&name))?;
        self.spares.push(name);
        Ok(file)
    }

    /// Turns a spare segment file into the segment being written, with at least `bytes` preallocated.
    fn begin_segment(&mut self, bytes: u64) -> io::Result<()> {
        let file = self.open_spare()?;
        self.directory.preallocate(&*file, (HEAD_BYTES + bytes).max(self.step()))?;
        let number = self.active.as_ref().map_or(1, |active| active.number + 1);
        let Some(spare) = self.spares.last() else {
            return Err(io::Error::other("the spare segment is missing"));
        };
        let (from, to) = (self.directory.join(spare), self.directory.join(&layout::segment_name(number)));
        self.directory.disk.rename(&from, &to)?;
        self.spares.pop();
        // The rename must be durable before any write, or a crash could leave the old segment name with
        // overwritten contents. The error is wrapped so that the writer never mistakes it for a full disk and
        // retries.
        self.directory.disk.sync_dir(&self.directory.path).map_err(io::Error::other)?;
        self.capacity = file.size()?;
        self.index.lock().add(Segment { number, file: Arc::clone(&file) });
        self.active = Some(ActiveSegment { number, file, offset: 0, saved_bytes: 0 });
        let head = self.head.clone();
        self.push(Kind::Head, |body| codec::encode_into(&head, body));
        Ok(())
    }

    /// Deletes segments with no live entries, or keeps them as spares for reuse. The oldest segment is
    /// removed first, so a crash cannot leave a gap. No spares are kept if the free disk space is less than
    /// twice `reserve_bytes`.
    pub(super) fn remove_obsolete_segments(&mut self) -> io::Result<()> {
        let short_of_space =
            self.directory.has_less_free_than(self.directory.reserve_bytes.saturating_mul(2))?;
        let spares_max = if short_of_space { 0 } else { limits::LOG_SPARES_MAX };
        if short_of_space {
            self.remove_spares()?;
        }
        loop {
            let obsolete = self.index.lock().take_obsolete(self.first(), self.next());
            let Some(segment) = obsolete else { return Ok(()) };
            self.spare_number += 1;
            let spare = spare_name(self.spare_number);
            let path = self.directory.join(&layout::segment_name(segment.number));
            if self.spares.len() < spares_max && segment.file.size()? <= self.directory.segment_bytes {
                self.directory.disk.rename(&path, &self.directory.join(&spare))?;
                self.spares.push(spare);
            } else {
                self.directory.disk.remove(&path)?;
            }
        }
    }
}
