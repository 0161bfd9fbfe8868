//! etcd compatibility tests.
//!
//! These tests show that etcd clients work with `kontiki store`:
//!
//! - `tests/differential.rs`: our store and etcd must respond identically to random requests ([`calls`]
//!   generates them, [`pair`] compares). `cargo xtask etcd --calls N` runs longer. Users, roles and
//!   permissions have a separate test ([`accounts`] generates, [`guarded`] compares).
//! - `tests/moving.rs`: after an etcd snapshot is restored into our store, both respond identically to random
//!   requests.
//! - `tests/etcdctl.rs`: etcdctl commands with their expected output (`etcdctl.txt` and `auth.txt` in
//!   `tests/e2e/etcd`).
//! - `tests/python.rs`, `tests/rust.rs`: exercise every method of the Python and Rust clients.

pub mod accounts;
pub mod calls;
pub mod guarded;
pub mod normalized;
pub mod pair;
pub mod server;
pub mod stress;
#[cfg(test)]
mod tests;
pub mod ties;
