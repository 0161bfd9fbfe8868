//! The superblock stores the log's owner and minimum length in a separate file.
//!
//! A log that lost its tail looks like an intact shorter log. The superblock stores the log's length, so that
//! this corruption is detected (invariant S7). The stored length is updated after each log sync, so it is
//! never too high. The update is not synced, so the length may be too low after a power failure. It never
//! decreases, because it counts records, and even a truncation is written as a new record.
//!
//! The file `mark` holds two copies of the superblock, 512 bytes apart. The first is written when the log is
//! opened, and the second is updated continuously. A sync always separates a write to one copy from a write
//! to the other, so at least one copy survives any crash.
//!
//! | offset in a copy | size | field |
//! |---|---|---|
//! | 0 | 8 | cluster |
//! | 8 | 8 | member |
//! | 16 | 8 | the first sequence that may be missing |
//! | 24 | 4 | epoch: starts at a random value and increments each time the log is opened |
//! | 28 | 8 | incarnation: a random number from when the log was created |
//! | 36 | 4 | crc32c of the preceding fields |

use std::hash::{BuildHasher, Hasher, RandomState};
use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::disk::{Disk, File};
use crate::record::Owner;

const BYTES: usize = 40;

/// File offsets of the two copies of the superblock: one is written when the log is opened, and the other is
/// updated continuously.
const OPENED: u64 = 0;
const RAISED: u64 = 512;

const NAME: &str = "mark";

/// The open superblock file and its current fields.
pub(super) struct Superblock {
    file: Arc<dyn File>,
    fields: Fields,
}

#[derive(Clone, Copy)]
struct Fields {
    owner: Owner,
    next: u64,
    epoch: u32,
    incarnation: u64,
}

fn damaged(detail: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, detail)
}

/// Reads one of the superblock's two copies, or returns `None` if it is truncated or corrupted.
fn read(file: &dyn File, at: u64) -> io::Result<Option<Fields>> {
    let mut bytes = [0; BYTES];
    let read = file.read_at(at, &mut bytes)?;
    let (fields, crc) = bytes.split_at(BYTES - 4);
    if read < BYTES || crc32c::crc32c(fields).to_le_bytes() != crc {
        return Ok(None);
    }
    let long = |at: usize| u64::from_le_bytes(fields[at..at + 8].try_into().expect("eight bytes"));
    let epoch = u32::from_le_bytes(fields[24..28].try_into().expect("four bytes"));
    let owner = Owner { cluster: long(0), member: long(8) };
    Ok(Some(Fields { owner, next: long(16), epoch, incarnation: long(28) }))
}

impl Superblock {
    /// Whether a directory listing contains the superblock.
    pub(super) fn exists(names: &[String]) -> bool {
        names.iter().any(|name| name == NAME)
    }

    /// Creates the superblock of an empty log, durably.
    pub(super) fn create(disk: &dyn Disk, directory: &Path, owner: Owner) -> io::Result<Self> {
        let fresh = directory.join("mark.new");
        let incarnation = RandomState::new().build_hasher().finish();
        // Start at a random epoch. Every log record carries the epoch, so a client that knew it could embed a
        // forged record in a command.
        let epoch = (incarnation >> 33) as u32;
        let fields = Fields { owner, next: 1, epoch, incarnation };
        let superblock = Self { file: disk.create(&fresh)?, fields };
        superblock.write(OPENED)?;
        superblock.write(RAISED)?;
        superblock.file.sync()?;
        disk.rename(&fresh, &directory.join(NAME))?;
        disk.sync_dir(directory)?;
        Ok(superblock)
    }

    /// Opens the superblock of an existing log.
    pub(super) fn open(disk: &dyn Disk, directory: &Path) -> io::Result<Self> {
        let file = disk.open(&directory.join(NAME))?;
        let copies = [read(&*file, OPENED)?, read(&*file, RAISED)?];
        let newest = copies.into_iter().flatten().max_by_key(|copy| (copy.epoch, copy.next));
        let fields =
            newest.ok_or_else(|| damaged("the log superblock (file `mark`) does not match its checksum"))?;
        Ok(Self { file, fields })
    }

    /// Durably starts a new, unused epoch and returns it. Each log record carries its epoch, which lets
    /// recovery ignore unacknowledged records left over from an earlier crash.
    pub(super) fn begin_epoch(&mut self) -> io::Result<u32> {
        let next = self.fields.epoch.checked_add(1);
        self.fields.epoch = next.ok_or_else(|| damaged("the log epoch overflowed"))?;
        for copy in [RAISED, OPENED] {
            self.write(copy)?;
            self.file.sync()?;
        }
        Ok(self.fields.epoch)
    }

    /// The latest epoch.
    pub(super) fn epoch(&self) -> u32 {
        self.fields.epoch
    }

    /// The cluster and member that own the log.
    pub(super) fn owner(&self) -> Owner {
        self.fields.owner
    }

    /// A random number chosen when the log was created. It changes if a member loses its log.
    pub(super) fn incarnation(&self) -> u64 {
        self.fields.incarnation
    }

    /// Returns the sequence number below which the log must contain every record.
    pub(super) fn next(&self) -> u64 {
        self.fields.next
    }

    /// Records that the log is durable below sequence `next`.
    pub(super) fn raise(&mut self, next: u64) -> io::Result<()> {
        if next > self.fields.next {
            self.fields.next = next;
            self.write(RAISED)?;
        }
        Ok(())
    }

    /// Makes the superblock durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }

    fn write(&self, at: u64) -> io::Result<()> {
        let Fields { owner, next, epoch, incarnation } = self.fields;
        let mut bytes = [0; BYTES];
        bytes[..8].copy_from_slice(&owner.cluster.to_le_bytes());
        bytes[8..16].copy_from_slice(&owner.member.to_le_bytes());
        bytes[16..24].copy_from_slice(&next.to_le_bytes());
        bytes[24..28].copy_from_slice(&epoch.to_le_bytes());
        bytes[28..36].copy_from_slice(&incarnation.to_le_bytes());
        let crc = crc32c::crc32c(&bytes[..BYTES - 4]);
        bytes[BYTES - 4..].copy_from_slice(&crc.to_le_bytes());
        self.file.write_at(at, &bytes)
    }
}
