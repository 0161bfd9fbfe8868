//! Deterministic single-threaded simulation of store clusters.
//!
//! ```text
//!  seed ──► plan: how many members, which faults when
//!             │
//!             ▼
//!  run: turmoil steps every host by a millisecond ──► inject faults, heal, restart
//!    hosts m1..m7: Server on SimDisk, MemoryEngine, simulated connections ──► observer ─┐
//!    host clients: puts, swaps, deletes, ranges, leases, watches, compactions, orders ──┤
//!                                                                                      ▼
//!                                         ledger: trace, coverage, invariants (one file each)
//! ```
//!
//! The production code runs unchanged: peer and client gRPC, openraft, the log, the state machine and
//! watches. The log's disk, the storage engine, connections, blocking threads, clocks and randomness are
//! simulated (the last two by `mad-turmoil`). A seed therefore always produces the same trace, which a test
//! verifies by its hash.
//!
//! A failing seed prints the command that replays it. A run with too few successful requests counts as
//! invalid.
//!
//! Not simulated: RocksDB; snapshot files in transit and member identity files, which use a real disk;
//! process pauses (a stalled member does no I/O, but its timers keep running); and TCP retransmission (a link
//! either delays data or breaks the connection).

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
