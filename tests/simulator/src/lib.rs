//! What seeded simulations are made of.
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
pub mod grpc;
pub mod limits;
pub mod network;
mod process;
pub mod trace;
mod world;

pub use world::{HostId, World};
