//! Two seeded simulations, of the [`store`](mod@crate::store) and of a whole cluster (`src/bin/cluster`), and the parts that they are made of.
//!
//! Each has its own binary, because each replaces the C library's clocks and randomness in its own way. For the same reason this library
//! must not name `mad_turmoil`, which would link its replacements into both.
//!
//! ```text
//!  World::step ──► one millisecond ──► each host that has input, or has not run for a while
//!                                        process: a tokio runtime with paused time, on the caller's thread
//!                                        network: connections in memory, over links that delay or hold packets
//! ```
//!
//! The simulation of the store uses [`trace`] and [`coverage`], and runs on turmoil. That of the whole cluster runs on a [`World`], because
//! it needs three things that turmoil lacks: a process that is really stopped, timers included; a wall clock for each host; and minutes in
//! which idle hosts cost next to nothing.
//!
//! A program becomes deterministic by answering the system's `clock_gettime` from [`ambient`], and its `getrandom` from the seed.

pub mod ambient;
pub mod coverage;
pub mod driver;
pub mod grpc;
pub mod limits;
pub mod network;
mod process;
pub mod store;
pub mod trace;
mod world;

use api::known_bugs::Bug;
pub use driver::{Failure, Report};
pub use world::{HostId, World};

/// The known bugs of the simulation of a whole cluster.
pub const CLUSTER_BUGS: [Bug; 8] = [Bug::K1, Bug::K2, Bug::K3, Bug::K4, Bug::K5, Bug::K6, Bug::K7, Bug::K8];
/// The known bugs of its recovery runs.
pub const RECOVERY_BUGS: [Bug; 4] = [Bug::R1, Bug::R2, Bug::R3, Bug::R4];
