//! The layer below [`Simulation`](super::Simulation), for tests that script each fault, replace disks or
//! measure memory.
//!
//! This module exposes store internals and may change in any release.
//!
//! ```text
//!  isolate ──► Cluster boots ──► Checkpoint ──► one forked process for each run
//!
//!  World::step ──► one millisecond ──► each host that has input, or has not run for a while
//!                                        process: a tokio runtime with paused time, on the caller's thread
//!                                        network: connections in memory, over links that delay or hold packets
//! ```
//!
//! Unlike the `turmoil` crate, a [`World`] can pause a process including its timers, has a wall clock for
//! each host, and skips idle hosts.

pub mod ambient;
mod cluster;
mod coverage;
mod database;
mod failure;
mod faults;
pub mod grpc;
mod isolation;
mod journal;
pub mod limits;
pub mod log;
pub mod network;
mod node;
mod process;
mod program;
pub mod server;
pub mod system;
mod trace;
mod tree;
mod world;

pub use chaos::Objects as StoredObjects;

pub use self::{
    cluster::{Cluster, Observer, generate_cluster_keys},
    coverage::Coverage,
    failure::{Failure, PANIC, record_first_panic},
    faults::{Direction, Fault, FaultTarget, Reach},
    isolation::{Checkpoint, isolate},
    journal::Journal,
    node::Node,
    program::Program,
    trace::Trace,
    tree::Tree,
    world::{HostId, World},
};
pub(crate) use self::{failure::panicked, isolation::Exit};
#[cfg(feature = "volume-backups")]
pub use crate::start::volume_placement::VolumePlacement;
