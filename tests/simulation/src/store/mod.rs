//! Whole clusters of the store in one process, on one thread, from one seed.
//!
//! ```text
//!  seed ──► plan: how many members, which faults when
//!             │
//!             ▼
//!  run: turmoil steps every host by a millisecond ──► strike, mend, restart
//!    hosts m1..m7: Server on SimDisk, MemoryEngine, simulated connections ──► observer ─┐
//!    host clients: puts, swaps, deletes, ranges, leases, watches, compactions, orders ──┤
//!                                                                                      ▼
//!                                         ledger: trace, coverage, invariants (one file each)
//! ```
//!
//! The product runs as it is: the gRPC of members and clients, openraft, the log, the state machine, the watches. Replaced are the
//! disk of the log, the engine below the state, connections, threads that may block, clocks and randomness (the crate `mad-turmoil`
//! stands in for the system's). So the same seed gives the same run: the same trace, hashed, which a test compares.
//!
//! A failing seed names the command that replays it. A run in which too few calls were answered says nothing and is counted as
//! invalid.
//!
//! What is not simulated: RocksDB itself; the files of images on their way between members, and who a member is, which lie on
//! a real disk; time lost by a member that stands still (its timers go on, though it neither reads, writes nor hears); the retransmission
//! of TCP, in whose place a link either delivers late or breaks the connection.

pub mod clock;
pub mod cluster;
pub mod invariants;
pub mod ledger;
pub mod limits;
pub mod load;
pub mod plan;
pub mod run;
pub mod site;
pub mod strike;
pub mod wire;

use raft::bugs::Bug;

/// All known bugs; `docs/testing.md` describes each.
pub const BUGS: &[Bug] = &[
    Bug::M1,
    Bug::M2,
    Bug::M3,
    Bug::M4,
    Bug::M5,
    Bug::M6,
    Bug::M7,
    Bug::M8,
    Bug::M9,
    Bug::M10,
    Bug::M11,
    Bug::M12,
    Bug::M13,
    Bug::M14,
    Bug::M15,
    Bug::M16,
    Bug::M17,
    Bug::M18,
];
