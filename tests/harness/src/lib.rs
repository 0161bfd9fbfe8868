//! The cluster launcher, workloads and checkers that tests and benchmarks share.
//!
//! | to | use |
//! |---|---|
//! | run a cluster with `kontiki up` | [`Cluster`] |
//! | run single servers, agents or store members | [`process::Process`], on the hosts of a [`Bridge`] if they are to be partitioned |
//! | keep concurrent tests apart | [`isolate`] |
//! | load a store and check its history | [`store_load`], [`check`] |
//! | load a cluster and check its invariants | [`workloads`] |
//!
//! A test that needs root or a tool calls [`require!`] first. Tests poll for conditions with a deadline; see
//! [`wait_for`].

pub mod check;
mod cluster;
mod needs;
mod network;
pub mod process;
mod steps;
pub mod store_load;
pub mod workloads;

pub use test_support::{program, skip};

pub use self::{
    cluster::{Cluster, Credentials, Frozen, build_hello, kubectl},
    needs::{Need, is_root, missing, peer},
    network::{Bridge, isolate},
    process::kontiki,
    steps::{Shared, WAIT_TIMEOUT, retry, share, wait_for, wait_for_value, wait_until},
};
