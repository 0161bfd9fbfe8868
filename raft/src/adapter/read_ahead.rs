//! Bounds the memory of committed entries that wait to be applied (invariant S8).
//!
//! openraft reads such entries into memory before it applies the first one, and limits neither their number nor
//! their size. A member that catches up could thus load gigabytes. Beyond
//! [`READ_AHEAD_BYTES_MAX`](limits::READ_AHEAD_BYTES_MAX), openraft therefore gets only the ID of a command's
//! entry, and [`Loader`] reads the command again when its turn comes.

use std::collections::VecDeque;

use openraft::EntryPayload;
use openraft::alias::EntryOf;
use tokio::sync::watch;

use super::{Command, Types, convert};
use crate::error::Error;
use crate::limits;
use crate::log::WeakLog;
use crate::log::entry::{Entry, Payload};

/// Counts the bytes of commands that were read but are not applied yet.
#[derive(Clone)]
pub(super) struct Budget {
    /// The next log index to apply.
    applied: watch::Receiver<u64>,
    /// The index and size of each such command, oldest first.
    commands: VecDeque<(u64, usize)>,
    bytes: usize,
}

impl Budget {
    pub(super) fn new(applied: watch::Receiver<u64>) -> Self {
        Self { applied, commands: VecDeque::new(), bytes: 0 }
    }

    /// Returns a budget for a read whose entries are dropped before the next read.
    pub(super) fn separate(&self) -> Self {
        Self::new(self.applied.clone())
    }

    /// Releases the budget of the commands that have been applied.
    pub(super) fn release_applied(&mut self) {
        let next = *self.applied.borrow();
        while let Some((_, bytes)) = self.commands.pop_front_if(|(index, _)| *index < next) {
            self.bytes -= bytes;
        }
    }

    /// Counts an entry's command, or defers it if it does not fit.
    pub(super) fn admit(&mut self, entry: &mut EntryOf<Types>) {
        let EntryPayload::Normal(command) = &mut entry.payload else { return };
        let bytes = command.loaded().len();
        if self.bytes + bytes > limits::READ_AHEAD_BYTES_MAX {
            *command = Command::Deferred;
        } else {
            self.bytes += bytes;
            self.commands.push_back((entry.log_id.index(), bytes));
        }
    }
}

/// Loads deferred commands, about one apply batch at a time.
pub(super) struct Loader {
    log: WeakLog,
    entries: VecDeque<Entry>,
}

impl Loader {
    pub(super) fn new(log: WeakLog) -> Self {
        Self { log, entries: VecDeque::new() }
    }

    /// Loads the command of a committed entry if it was deferred. The log still has it, because only applied
    /// entries are purged.
    pub(super) async fn load(&mut self, entry: &mut EntryOf<Types>) -> Result<(), Error> {
        let EntryPayload::Normal(command @ Command::Deferred) = &mut entry.payload else { return Ok(()) };
        let id = convert::log_id_record(&entry.log_id);
        while self.entries.pop_front_if(|read| read.id.index < id.index).is_some() {}
        if self.entries.is_empty() {
            let log = self.log.upgrade().ok_or(Error::Stopped)?;
            self.entries = log.read(id.index, u64::MAX, limits::APPLY_BYTES_MAX).await?.into();
        }
        match self.entries.pop_front() {
            Some(Entry { id: found, payload: Payload::Command(bytes) }) if found == id => {
                *command = Command::Loaded(bytes);
                Ok(())
            }
            Some(_) | None => {
                Err(Error::broken("reading the log", format!("committed entry {id:?} is gone")))
            }
        }
    }
}
