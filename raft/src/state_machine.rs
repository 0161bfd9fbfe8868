//! The interface of a replicated state machine, which applies opaque commands in log order.
//!
//! This module deals only with commands and log positions. It must not depend on keys, values or openraft.

use std::any::Any;
use std::fmt;
use std::ops::Deref;
use std::path::Path;
use std::sync::OnceLock;

use bytes::Bytes;

/// Position of an entry in the Raft log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogIndex(pub u64);

/// A Raft term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Term(pub u64);

/// A command's bytes and its cached decoded form. The state machine inspects a command before applying it,
/// and the cache avoids decoding it twice.
#[derive(Default)]
pub struct CommandBytes {
    bytes: Bytes,
    decoded: OnceLock<Box<dyn Any + Send + Sync>>,
}

impl CommandBytes {
    /// Returns the decoded command, calling `decode` only the first time. Panics if later calls use a
    /// different type.
    pub fn decoded<T: Any + Send + Sync>(&self, decode: impl FnOnce(&Bytes) -> T) -> &T {
        let decoded: &(dyn Any + Send + Sync) =
            self.decoded.get_or_init(|| Box::new(decode(&self.bytes))).as_ref();
        decoded.downcast_ref().expect("a state machine decodes all commands to one type")
    }
}

impl From<Bytes> for CommandBytes {
    fn from(bytes: Bytes) -> Self {
        Self { bytes, decoded: OnceLock::new() }
    }
}

impl Deref for CommandBytes {
    type Target = Bytes;

    fn deref(&self) -> &Bytes {
        &self.bytes
    }
}

impl Clone for CommandBytes {
    fn clone(&self) -> Self {
        self.bytes.clone().into()
    }
}

impl fmt::Debug for CommandBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.bytes.fmt(f)
    }
}

/// One committed command.
#[derive(Clone, Debug)]
pub struct Committed {
    /// The command's log index.
    pub index: LogIndex,
    /// The term in which the command was proposed.
    pub term: Term,
    /// The proposed command.
    pub command: CommandBytes,
}

/// Consecutive committed commands, omitting Raft's internal no-op and membership entries.
#[derive(Clone, Debug)]
pub struct Batch {
    /// The commands in log order; may be empty when only Raft's own entries were committed.
    pub commands: Vec<Committed>,
    /// An opaque record of the applied position, at most 64 KiB. It must be stored atomically with the
    /// effects of `commands` and then returned by [`StateMachine::position`].
    pub position: Bytes,
}

/// A state machine failure. Unless a variant says otherwise, it stops the member (invariant S7). A rejected
/// command is reported in its response instead.
#[derive(Debug, thiserror::Error)]
pub enum StateMachineError {
    /// The underlying storage failed.
    #[error("{action} failed")]
    Storage {
        /// The operation that failed.
        action: &'static str,
        /// The cause.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// Data on disk or in the log is corrupt or has an unknown format.
    #[error("corrupt {what}: {detail}")]
    Corrupt {
        /// The affected record.
        what: &'static str,
        /// A description of the corruption.
        detail: String,
    },
    /// There is no disk space for a snapshot. Nothing was changed, and the member keeps running. Only
    /// [`StateMachine::checkpoint`] and [`StateMachine::prepare_restore`] may return this.
    #[error("not enough disk space for a snapshot image")]
    NoSpace,
    /// The batch needs too much memory. Nothing was changed, and it is retried as smaller batches. Only
    /// [`StateMachine::apply`] may return this, and never for a single command.
    #[error("the batch needs too much memory")]
    BatchTooLarge,
}

/// A replicated state machine with opaque commands and responses. Calls are serialized, except that
/// `checkpoint` may run concurrently with `apply` and must still capture a consistent position.
///
/// Implementations must be deterministic (invariant S5) and not depend on clocks, randomness or hash map
/// order. The same commands must give the same state and responses on every member.
pub trait StateMachine: Send + Sync + 'static {
    /// Applies the batch and returns one response per command, in order. The effects and `position` must
    /// become visible atomically, and later become durable atomically.
    fn apply(&self, batch: &Batch) -> Result<Vec<Bytes>, StateMachineError>;

    /// A non-blocking variant of [`apply`](Self::apply) for small batches. Returns `None` without changing
    /// anything if it would block on the disk or run for long.
    fn apply_at_once(&self, _batch: &Batch) -> Option<Result<Vec<Bytes>, StateMachineError>> {
        None
    }

    /// Whether a command may change a large amount of data. Such a command ends its batch, because a batch's
    /// changes are buffered in memory.
    fn is_wide(&self, _command: &CommandBytes) -> bool {
        false
    }

    /// The position stored by the last durable `apply`, or `None` for an empty state.
    fn position(&self) -> Result<Option<Bytes>, StateMachineError>;

    /// Makes all applied commands durable so that their entries can be purged. Returns `false` if the disk is
    /// full, in which case the log is retained and the flush is retried later.
    fn flush(&self) -> Result<bool, StateMachineError>;

    /// Writes a consistent snapshot into the directory `into`, which does not exist yet and is on the same
    /// filesystem. Returns the snapshot's applied position.
    fn checkpoint(&self, into: &Path) -> Result<Option<Bytes>, StateMachineError>;

    /// Does the part of a [`restore`](Self::restore) that needs disk space, by rewriting the received snapshot in
    /// the directory `image`. A full disk then fails only the transfer. Must not change the state, and may run
    /// concurrently with other calls.
    fn prepare_restore(&self, _image: &Path) -> Result<(), StateMachineError> {
        Ok(())
    }

    /// Atomically replaces the state with the snapshot in the directory `from`, whose files may be moved or
    /// deleted. A crash must leave either the old or the new state.
    fn restore(&self, from: &Path) -> Result<(), StateMachineError>;
}
