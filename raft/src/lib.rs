//! Replicates opaque commands with Raft.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! # Overview
//!
//! A stateful service must survive machine failures without losing data or serving divergent state. This
//! crate applies opaque commands to a [`StateMachine`] on every member of a group, in the same order and
//! exactly once, after a majority has persisted them.
//!
//! # Guarantees
//!
//! A command acknowledged by [`Handle::propose`] is eventually applied on every live member. It survives the
//! loss of any minority and a power failure of all members, and is visible after every later
//! [`Handle::read_index`] on any member. Every member accepts every request.
//!
//! # Architecture
//!
//! ```text
//!            propose, read_index, members                       other members
//!                     │                                         ▲           │
//! ┌───────────────────▼─────────────────────────────────────────┼───────────▼──────┐
//! │ Handle ── Router: here if we lead, else forwarded ──────► Peers      Service   │
//! │              │    read_index: one quorum round per burst    ▲           │      │
//! │              ▼                                              │           ▼      │
//! │ adapter:   Group ───────────────── openraft ────────────────┴─ one pipelined   │
//! │                    │                           │               stream per peer │
//! │                    ▼                           ▼                               │
//! │              Log (segments)              Machine ──► dyn StateMachine          │
//! │              one writer thread,          batches,    (the caller's)            │
//! │              one sync for all            snapshots                             │
//! └────────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! | module | responsible for | must not know |
//! |---|---|---|
//! | `node` | a member's components and their supervisor tasks | how consensus works |
//! | `routing` | routing requests to the leader | what requests do |
//! | `adapter` | all use of openraft | files, sockets |
//! | `log` | entries, votes, syncs, corruption detection | why they are written |
//! | `snapshot` | directories and chunks | file contents |
//! | `network` | URLs, keys, identities, deadlines | what messages mean |
//! | `request`, `record`, `codec` | disk and wire formats | behavior |
//! | [`disk`] | files, directories, durability | file contents |
//! | `failure` | the first storage failure, which stops the member | what failed |
//! | [`metrics`] | counters and histograms | how they are exported |
//!
//! # Write path
//!
//! 1. On a follower, `propose` forwards the command to the leader, batched with other pending commands, and
//!    waits. On the leader, the command is queued for openraft's core, which assigns indexes to all queued
//!    commands and appends them.
//! 2. The entries are now readable from memory. The writer thread checksums, writes and syncs them while one
//!    pipelined stream per peer replicates them. Commands that arrive during a sync share the next one, but
//!    no command is delayed to fill a batch, unless its sender marks it as [`Urgency::Deferrable`].
//! 3. An entry is committed once a majority, not necessarily including the leader, has synced it. The state
//!    machine receives all available committed commands as one [`Batch`] on a blocking thread, and the
//!    responses are returned.
//!
//! A command's buffer is shared from the proposal through to the state machine. It is copied only into the
//! log and into the message to each peer.
//!
//! # Read path
//!
//! `read_index` joins the next read round, a batch of reads that requests the leader's commit index once. The
//! leader first commits an entry of its own term, and confirms its leadership with a majority after receiving
//! the request. The call returns once the local state machine has applied that index. This does not rely on
//! clocks: a leader that was paused for an hour fails the round. Reads that arrive during a round share the
//! next one. A leader that is the sole voter responds immediately, because it has applied every acknowledged
//! write.
//!
//! # Snapshots
//!
//! Log compaction writes no snapshot files. The state machine is flushed every [`Options::snapshot_entries`]
//! entries or [`Options::snapshot_bytes`] of commands, after which earlier entries can be purged. The log
//! retains the newest [`Options::log_keep_entries`], up to [`Options::log_keep_bytes`], and up to
//! [`Options::log_keep_lagging_bytes`] for members that are slow or are receiving a snapshot.
//!
//! A snapshot image (a copy of the state as files) is created only for a reachable member that needs purged
//! entries. [`StateMachine::checkpoint`] creates it, its files are sent in checksummed chunks and synced, and
//! [`StateMachine::restore`] swaps them in. If the receiver crashes before the swap, it deletes the files at
//! startup. If it crashes after the swap, its log is behind the state and is purged.
//!
//! # Invariants
//!
//! | tag | invariant | enforced by |
//! |---|---|---|
//! | S2 | an acknowledged write survives kill -9 of every member at once | `log::writer` completes jobs after the sync; `log::retention` keeps entries that the state machine has not flushed |
//! | S4 | a linearizable read sees every write acknowledged before it started, even across process pauses | `routing::read_index`: one quorum round per batch, started after all its reads arrived; `adapter::outbound`: an old response never acknowledges a new heartbeat |
//! | S5 | members at the same index have the same state | `adapter::machine`: the state machine sees commands only, each once, in log order; the position is stored with their effects |
//! | S6 | votes and entries are durable before they are acknowledged; completions are in order; the log has no gaps | `log::writer`: one queue, one thread, one write-ahead log for both; `log::journal` and `log::memory` reject gaps |
//! | S7 | an I/O error stops the member, sync is never retried, a corrupted member never votes, leads or serves | `failure`; `log::journal` writes nothing after an error; `log::recovery` verifies the whole log at startup; `network::incarnations` rejects members that lost their data |
//! | S8 | every queue, batch, buffer, cache and message is bounded | `limits`: callers wait or get [`Error::Overloaded`] |
//!
//! Several checks detect corruption. Each entry has a checksum of its index and contents, and a checksum
//! chained over all earlier entries. Each log record stores the durable position at the time of writing,
//! which distinguishes an unacknowledged torn tail from lost data. A separate superblock stores the log's
//! minimum length, and no entry may be newer than the vote. A corrupted member refuses to start and must be
//! replaced under a new ID.
//!
//! A member that lost its disk has also lost its votes. To detect this, each log gets a random incarnation
//! number when it is created. Requests and responses carry it, and members remember each other's. A member
//! that returns with a different incarnation stops with an error that says to add it under a new ID. Member
//! IDs are never reused.
//!
//! Followers probe their leader. If it is unreachable or too slow for a quorum whose members can reach each
//! other, they ignore its heartbeats and elect another leader.
//!
//! A leader with a stalled disk gives up leadership once a quorum of other members has been ahead of it for
//! an election timeout, and a member with a stalled disk does not campaign until it recovers. A full disk
//! is not fatal: space is preallocated before each write, some is reserved for votes, and proposals fail with
//! [`Error::NoSpace`] while reads continue.
//! The log leaves [`Options::log_reserve_bytes`] free so that the state machine can still flush, because only
//! flushed entries can be purged. The caller can report low disk space with [`Handle::set_low_disk_space`] to
//! minimize log retention.
//!
//! # Limits
//!
//! Commands are limited to [`Options::command_bytes_max`] (8 MiB), in-flight proposals to about 64,000 per
//! member, and the membership and position to 64 KiB, or a few hundred members. After a power failure the
//! superblock may be a few seconds old, so corruption of the final write looks like a torn tail and goes
//! undetected. Earlier corruption is detected. If the leader is removed while a command is in flight, the
//! caller may wait for its full timeout and get [`Error::Unknown`].
//!
//! # Non-goals
//!
//! Lease reads are not supported, because they require bounded clock drift. Commands with an unknown outcome
//! are not retried, because only the caller knows whether they are idempotent. A corrupted log is not
//! repaired from peers, because replacing the member is simpler and just as fast. The crate opens no
//! listener: the caller adds [`Node::service`] to its own server.
//!
//! # Example
//!
//! ```no_run
//! # async fn example(machine: std::sync::Arc<dyn kontiki_raft::StateMachine>) -> Result<(), Box<dyn std::error::Error>> {
//! use std::collections::BTreeMap;
//! use kontiki_raft::{Member, MemberId, Node, Options};
//! use tokio_util::sync::CancellationToken;
//!
//! let options = Options { id: MemberId(1), cluster_id: 7, data_dir: "/var/lib/x/raft".into(), ..Options::default() };
//! let node = Node::start(options, machine, None).await?;
//! let (handle, service, shutdown) = (node.handle(), node.service(), CancellationToken::new());
//! tokio::spawn(tonic::transport::Server::builder().add_service(service).serve("127.0.0.1:2380".parse()?));
//! let running = tokio::spawn(node.run(shutdown.clone()));
//! let me = Member { name: "one".into(), peer_url: "http://127.0.0.1:2380".into(), client_urls: vec![] };
//! handle.initialize(BTreeMap::from([(MemberId(1), me)])).await?;
//! let proposed = handle.propose("command".into()).await?;
//! assert!(handle.read_index().await? >= proposed.index);
//! shutdown.cancel();
//! running.await??;
//! # Ok(())
//! # }
//! ```

// The public API.
mod bootstrap;
mod error;
mod member;
mod node;
mod options;
mod state_machine;

// The modules that carry a request to the leader, and from there to the log, the peers and the state machine.
mod adapter;
mod log;
mod network;
mod request;
mod routing;
mod snapshot;

// Shared foundations.
mod codec;
pub mod disk;
mod environment;
mod failure;
mod limits;
pub mod metrics;
mod record;

// Test support.
#[doc(hidden)]
pub mod fuzzing;

pub use adapter::LOG_FILTER;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub use adapter::storage_suite::{MakeState, suite};
pub use bootstrap::bootstrap_position;
pub use environment::{Dial, Environment, ObservedEntry, ObservedVote, Observer, Work};
pub use error::Error;
pub use member::{Leadership, Member, MemberId, Proposed, Status};
pub use metrics::Metrics;
pub use network::{CertificateFilter, PeerTls, Service};
pub use node::{Handle, Node};
pub use options::Options;
pub use request::Urgency;
pub use state_machine::{Batch, CommandBytes, Committed, LogIndex, StateMachine, StateMachineError, Term};
