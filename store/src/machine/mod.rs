//! The store's replicated state machine, which applies commands in log order and returns their responses.
//!
//! ```text
//! committed commands --> decode --> WriteTxn (all effects, in memory) --> one engine batch, with Raft's position
//!                                                                              |
//!                              responses <-- watches <-- lease deadlines <-- revisions, users, alarms, level
//! ```
//!
//! The effects of commands are written atomically with the log position, so replay after a crash resumes at
//! the first command whose effects were not persisted.
//!
//! | file | |
//! |---|---|
//! | [`command`], [`response`] | input and output types, and their encoding |
//! | `apply`, `execute` | a batch of commands; one command |
//! | `cost` | command cost estimates |
//! | `storage` | the engine, and consistent reads of it |
//! | `reads`, `history`, `hash` | current reads, historical reads, state hashes |
//! | `access_control`, `authorization` | authorization of reads and of commands |
//! | [`gc`] | garbage collection of compacted versions |
//! | `snapshot` | images of the whole state |
//! | `fatal` | stopping the member when the state cannot be read |
//!
//! # Invariants
//!
//! - Each transaction that changes keys gets one new revision, in log order (invariant S1).
//!   [`mvcc::WriteTxn`] assigns it; this module asserts that commands arrive in order and that no revision is
//!   skipped.
//! - Responses and state changes depend only on the commands (invariant S5).
//! - An engine error or an undecodable command stops the member (invariant S7).
//!
//! This module deals with commands and their effects. It must not depend on the proposer, the consensus
//! protocol or the client protocol.

mod access_control;
mod apply;
mod authorization;
pub mod command;
mod command_counts;
mod cost;
mod execute;
mod fatal;
pub mod gc;
mod hash;
mod history;
mod reads;
pub mod response;
mod snapshot;
mod storage;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use raft::{Batch, CommandBytes, StateMachine, StateMachineError, Work};
use tokio::time::Instant;

use crate::auth::{self, Current, State};
use crate::engine::{Blocking, Engine};
use crate::lease;
use crate::level::Level;
use crate::limits::INLINE_WATCHERS_MAX;
use crate::metrics::Metrics;
use crate::mvcc::alarms::{self, Alarm};
use crate::mvcc::response_memory::ResponseMemory;
use crate::mvcc::{self, Revisions, meta};
use crate::watch::Hub;
use apply::{ApplyError, ApplyState};
use fatal::FatalError;
pub use gc::{GarbageCollector, GcStep};
use storage::Storage;

/// A member's state machine, including the in-memory data derived from the state.
pub struct Machine {
    storage: Arc<Storage>,
    gc: GarbageCollector,
    /// State used only by the apply thread.
    applying: Mutex<ApplyState>,
    hub: Hub,
    lease_deadlines: lease::Deadlines,
    auth: Current,
    token_deadlines: auth::token::Deadlines,
    alarms: Mutex<Arc<BTreeSet<Alarm>>>,
    level: AtomicU32,
    level_at_open: Level,
    /// The highest cluster feature level that this binary supports.
    known_level: Level,
    work: Work,
    response_memory: ResponseMemory,
    metrics: Arc<Metrics>,
    fatal: FatalError,
}

impl Machine {
    /// Opens the state stored in an engine.
    pub fn open(engine: Arc<dyn Engine>) -> Result<Self, mvcc::Error> {
        Self::open_on(engine, Work::default(), Level::KNOWN)
    }

    /// Like [`open`](Self::open), with an executor for blocking work and the highest supported level.
    pub fn open_on(engine: Arc<dyn Engine>, work: Work, known_level: Level) -> Result<Self, mvcc::Error> {
        let storage = Arc::new(Storage::open(engine)?);
        let reader = storage.reader();
        let level = check_level(meta::read_level(reader.as_ref())?, known_level)?;
        let lease_deadlines = lease::Deadlines::default();
        lease_deadlines.replace(lease::read_all(reader.as_ref())?, Instant::now());
        let auth = auth::record::read_all(reader.as_ref())?;
        let token_deadlines = auth::token::Deadlines::default();
        token_deadlines.replace(token_renewals(&auth), Instant::now());
        let alarms = alarms::read_all(reader.as_ref())?;
        let metrics = Arc::new(Metrics::default());
        Ok(Self {
            gc: GarbageCollector::new(storage.clone(), metrics.clone()),
            applying: Mutex::default(),
            hub: Hub::new(storage.revisions().current),
            storage,
            lease_deadlines,
            auth: Current::new(auth),
            token_deadlines,
            alarms: Mutex::new(Arc::new(alarms)),
            level: AtomicU32::new(level.0),
            level_at_open: level,
            known_level,
            work,
            response_memory: ResponseMemory::default(),
            metrics,
            fatal: FatalError::default(),
        })
    }

    /// The revisions that readers see on this member.
    pub fn revisions(&self) -> Revisions {
        self.storage.revisions()
    }

    /// Returns the oldest fully retained revision, which clients may already have compacted.
    pub fn oldest(&self) -> i64 {
        self.storage.oldest()
    }

    /// Returns the engine, for exporting the state. Only this module may write to it.
    pub(crate) fn engine(&self) -> &Arc<dyn Engine> {
        self.storage.engine()
    }

    /// Whether the state contains a Raft position. False only for a new member.
    pub(crate) fn has_position(&self) -> Result<bool, mvcc::Error> {
        Ok(meta::read_position(self.storage.reader().as_ref())?.is_some())
    }

    /// The garbage collector.
    pub fn gc(&self) -> &GarbageCollector {
        &self.gc
    }

    /// Returns the cluster level as applied by this member. Features of higher levels must not be used.
    pub fn level(&self) -> Level {
        Level(self.level.load(Ordering::Acquire))
    }

    /// Returns the cluster level that was on disk when this member started.
    pub(crate) fn level_at_open(&self) -> Level {
        self.level_at_open
    }

    fn set_level(&self, level: Level) {
        self.level.store(level.0, Ordering::Release);
    }

    /// Returns the highest cluster feature level that this binary supports.
    pub fn known_level(&self) -> Level {
        self.known_level
    }

    /// Returns the replicated alarms.
    pub fn alarms(&self) -> Arc<BTreeSet<Alarm>> {
        self.alarms.lock().clone()
    }

    fn set_alarms(&self, alarms: BTreeSet<Alarm>) {
        *self.alarms.lock() = Arc::new(alarms);
    }

    /// Users and roles.
    pub fn auth(&self) -> &Current {
        &self.auth
    }

    /// Returns the local lease deadlines.
    pub fn deadlines(&self) -> &lease::Deadlines {
        &self.lease_deadlines
    }

    /// Returns the expiration times of authentication tokens on this member.
    pub fn tokens(&self) -> &auth::token::Deadlines {
        &self.token_deadlines
    }

    /// Returns the memory budget for read responses.
    pub fn response_memory(&self) -> &ResponseMemory {
        &self.response_memory
    }

    /// Returns the member's metrics.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Returns the executor for blocking work.
    pub fn work(&self) -> Work {
        self.work
    }

    /// Returns the slot for reporting a fatal error.
    pub(crate) fn fatal(&self) -> &FatalError {
        &self.fatal
    }

    /// Signals shutdown, which cancels long-running work that would delay process exit.
    pub fn end(&self) {
        self.storage.stop();
    }

    /// Whether [shutdown](Self::end) has been signaled.
    pub(crate) fn is_ending(&self) -> bool {
        self.storage.is_stopping()
    }
}

impl StateMachine for Machine {
    fn apply(&self, batch: &Batch) -> Result<Vec<Bytes>, StateMachineError> {
        Ok(self.apply_batch(batch, Blocking::Allowed)?)
    }

    fn apply_at_once(&self, batch: &Batch) -> Option<Result<Vec<Bytes>, StateMachineError>> {
        let is_quick = batch.commands.iter().all(|committed| cost::is_quick(&committed.command));
        if !is_quick || self.hub.watchers() > INLINE_WATCHERS_MAX {
            return None;
        }
        match self.apply_batch(batch, Blocking::Never) {
            Err(ApplyError::Mvcc(error)) if error.is_would_block() => None,
            Err(ApplyError::BatchTooLarge) => None,
            applied => Some(applied.map_err(StateMachineError::from)),
        }
    }

    fn is_wide(&self, command: &CommandBytes) -> bool {
        cost::is_wide(command)
    }

    fn position(&self) -> Result<Option<Bytes>, StateMachineError> {
        Ok(meta::read_position(self.storage.reader().as_ref()).map_err(ApplyError::from)?)
    }

    fn flush(&self) -> Result<bool, StateMachineError> {
        Ok(self.engine().flush().map_err(ApplyError::from)?)
    }

    fn checkpoint(&self, into: &Path) -> Result<Option<Bytes>, StateMachineError> {
        self.write_image(into)
    }

    fn prepare_restore(&self, image: &Path) -> Result<(), StateMachineError> {
        match self.engine().convert(image) {
            Err(error) if error.is_full() => Err(StateMachineError::NoSpace),
            result => Ok(result.map_err(ApplyError::from)?),
        }
    }

    fn restore(&self, from: &Path) -> Result<(), StateMachineError> {
        Ok(self.replace_by_image(from)?)
    }
}

/// Returns each auth token's ID and the log index of its last renewal.
fn token_renewals(auth: &State) -> impl Iterator<Item = (auth::token::TokenId, u64)> {
    auth.tokens.iter().map(|(id, token)| (*id, token.renewed))
}

/// Fails if the level is higher than this binary supports.
fn check_level(found: Level, known: Level) -> Result<Level, mvcc::Error> {
    if found > known {
        return Err(mvcc::Error::Level { found, known });
    }
    Ok(found)
}
