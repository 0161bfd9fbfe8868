//! Faults in real processes of a store under load, and whether its clients could tell.
//!
//! ```text
//! Cluster (three processes of kontiki-store, each in a network namespace) ◄── Fault: inject, heal
//!     ▲ ▲ ▲
//!     │ │ └── watchers, resumed on another member when theirs breaks
//!     │ └──── clients, each on one member: put, delete, swap, get
//!     └────── one complete watch at the end: the log of all changes
//! History ──► check: linearizable? nothing acknowledged lost? watches true? the same hash everywhere?
//! ```
//!
//! | clients | do | judged by |
//! |---|---|---|
//! | [`harness::store_load`] | put, delete, swap, get, watch single keys | [`run`] |
//! | [`contender`] | take a lock with short leases, write under its protection, go silent | [`locks`] |
//! | [`teller`] | move money between accounts in transactions of two keys, read all of them | [`bank`] |
//!
//! A run that saw too little traffic before or after the fault says nothing and fails as invalid. So does one whose
//! fault did not strike, as its [`coverage`] tells. `make test` runs each kind of fault with a fixed seed; `cargo xtask faults --runs N --seed S` runs them at random for as long as one likes.

pub mod backups;
pub mod bank;
pub mod calls;
pub mod cluster;
pub mod contender;
pub mod coverage;
pub mod crashes;
pub mod damage;
pub mod fault;
pub mod full;
pub mod limits;
pub mod locks;
pub mod membership;
pub mod network;
pub mod power;
pub mod proxy;
pub mod quota;
pub mod reads;
pub mod run;
pub mod scarcity;
pub mod space;
pub mod stress;
pub mod teller;
#[cfg(test)]
mod tests;
pub mod weather;

/// Has a promise that was broken once stay broken: `make test` tries again what failed, because a machine that stands still can fail what measures patience, and
/// no second try may hide an invariant. They are what failures begin with: `S4: ...`, `L1: ...`.
pub fn insist<T>(what: &str, outcome: anyhow::Result<T>) -> anyhow::Result<T> {
    // The same for all tries of a run.
    let Some(run) = std::env::var_os("NEXTEST_RUN_ID") else { return outcome };
    let note = std::env::temp_dir().join(format!("kontiki-broken-{}-{what}", run.display()));
    match &outcome {
        Err(error) if error.chain().any(is_invariant) => std::fs::write(note, format!("{error:#}"))?,
        Err(_) => {}
        Ok(_) => {
            if let Ok(before) = std::fs::read_to_string(note) {
                anyhow::bail!("it went well this time; the time before: {before}");
            }
        }
    }
    outcome
}

fn is_invariant(error: &(dyn std::error::Error + 'static)) -> bool {
    let text = error.to_string();
    text.strip_prefix(['S', 'L']).is_some_and(|rest| rest.starts_with(|first: char| first.is_ascii_digit()))
}
