//! Injects faults into real store processes under load, and checks the client histories.
//!
//! ```text
//! Cluster (three processes of kontiki-store, each in a network namespace) ◄── Fault: inject, heal
//!     ▲ ▲ ▲
//!     │ │ └── watchers, resumed on another member when theirs breaks
//!     │ └──── clients, each on one member: put, delete, swap, get
//!     └────── one complete watch at the end: the log of all changes
//! History ──► check: linearizable? no acknowledged write lost? watches correct? hashes equal?
//! ```
//!
//! | clients | operations | checked by |
//! |---|---|---|
//! | [`harness::store_load`] | put, delete, swap, get, watch single keys | [`run`] |
//! | [`contender`] | acquire a lock with short leases, write while holding it, abandon it | [`locks`] |
//! | [`teller`] | move money between accounts in transactions of two keys, read all of them | [`bank`] |
//!
//! A run fails as invalid if it had too little traffic before or after the fault, or if its [`coverage`]
//! shows that the fault had no effect. The tests run each fault with a fixed seed;
//! `cargo xtask faults --runs N --seed S` runs random faults.

pub mod backups;
pub mod bank;
pub mod calls;
pub mod cluster;
pub mod contender;
pub mod coverage;
pub mod crashes;
pub mod damage;
pub mod exhaustion;
pub mod fault;
pub mod full;
pub mod limits;
pub mod link_conditions;
pub mod locks;
pub mod membership;
pub mod network;
#[cfg(test)]
mod partial;
pub mod power;
pub mod proxy;
pub mod quota;
pub mod reads;
pub mod run;
pub mod space;
pub mod stress;
pub mod teller;
#[cfg(test)]
mod tests;

/// Runs a scenario in its own Linux namespaces, which the runtime's threads must inherit.
pub fn isolated<T>(scenario: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    harness::isolate()?;
    tokio::runtime::Runtime::new()?.block_on(scenario)
}
