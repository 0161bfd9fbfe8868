//! The runtime dependencies that a simulation replaces: the log's disk, blocking threads and connections. An
//! [`Observer`] receives votes and entries so that the simulation can check Raft's invariants.

use std::sync::Arc;

use tonic::transport::{Channel, Endpoint};

use crate::disk::{Disk, RealDisk};
use crate::state_machine::{LogIndex, Term};

/// Where blocking work, such as disk I/O, runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Work {
    /// On the blocking thread pool. The log has a dedicated writer thread.
    #[default]
    Threads,
    /// Inline in the calling task. Used in simulations, where nothing blocks and execution must be
    /// deterministic.
    Inline,
}

impl Work {
    /// Runs blocking work. Fails if the work panics or the runtime is shutting down.
    pub async fn run<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, tokio::task::JoinError> {
        match self {
            Self::Threads => tokio::task::spawn_blocking(work).await,
            Self::Inline => Ok(work()),
        }
    }
}

/// Creates a channel that connects lazily on first use.
pub type Dial = fn(Endpoint) -> Channel;

/// A log entry reported to an [`Observer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ObservedEntry {
    /// The entry's index.
    pub index: LogIndex,
    /// The entry's term.
    pub term: Term,
    /// A checksum of the entry's payload.
    pub digest: u32,
}

/// A vote reported to an [`Observer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ObservedVote {
    /// The term.
    pub term: Term,
    /// The member ID of the candidate.
    pub candidate: u64,
    /// Whether a quorum granted the vote, making the candidate the leader of the term.
    pub leads: bool,
}

/// Receives a member's Raft actions in order. Its methods must not block.
pub trait Observer: Send + Sync + 'static {
    /// Called when the member votes or accepts a leader, before the vote is durable.
    fn voted(&self, vote: ObservedVote);
    /// Called when the member appends an entry, before the entry is durable.
    fn appended(&self, entry: ObservedEntry);
    /// Called when the member removes all entries from index `from` onward.
    fn truncated(&self, from: LogIndex);
    /// Called when the member applies a committed command.
    fn applied(&self, command: ObservedEntry);
}

/// A member's runtime dependencies. The default uses the real disk and network, without an observer.
#[derive(Clone)]
pub struct Environment {
    /// The disk that stores the log.
    pub disk: Arc<dyn Disk>,
    /// The execution mode for blocking work.
    pub work: Work,
    /// Opens connections to other members.
    pub dial: Dial,
    /// An optional observer of the member's actions.
    pub observer: Option<Arc<dyn Observer>>,
}

impl Default for Environment {
    fn default() -> Self {
        let dial: Dial = |endpoint| endpoint.connect_lazy();
        Self { disk: Arc::new(RealDisk), work: Work::default(), dial, observer: None }
    }
}
