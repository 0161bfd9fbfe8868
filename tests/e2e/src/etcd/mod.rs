//! Other people's clients of the etcd API, and etcd itself, beside our store.
//!
//! Proofs that a client of etcd may be pointed at `kontiki store`:
//!
//! - `tests/differential.rs`: the same random calls go to our store and to etcd, and the answers are the same ([`calls`] makes
//!   the calls, [`pair`] asks both). `cargo xtask etcd --calls N` does it for as long as one likes.
//!   Users, roles and what they may do have random calls of their own ([`accounts`] makes them, [`guarded`] asks both).
//! - `tests/moving.rs`: etcd's snapshot becomes our store, and from then on random calls to both have the same answers.
//! - `tests/etcdctl.rs`: command lines of etcdctl with what they print (`etcdctl.txt` and `auth.txt` in `tests/e2e/etcd`).
//! - `tests/python.rs`, `tests/rust.rs`: clients for Python and Rust go through every call they have.

pub mod accounts;
pub mod answers;
pub mod calls;
pub mod guarded;
pub mod pair;
pub mod server;
pub mod stress;
#[cfg(test)]
mod tests;
pub mod ties;
