//! Checkers for the histories of store clients. They are pure: no clock, I/O or randomness, and no code
//! shared with the store.
//!
//! ```text
//!  clients ──► History of calls ──► tighten (outcomes that a watch has shown) ──► linear::check ──► Verdict
//!  one complete watch ──► ChangeLog ──┬──────────▲
//!  other watches ─────────────────────┼─► watch::check
//!  serializable reads ────────────────┴─► ChangeLog::is_past
//!  holders of locks, a watch of their keys ──► lock::check_all
//! ```
//!
//! | module | checks |
//! |---|---|
//! | [`linear`] | any history against any sequential model: Wing and Gong's search with Lowe's memoization |
//! | [`kv`] | the model: one revision per change, responses carry revisions |
//! | [`bank`] | the model, and the log of changes, for transactions over two keys |
//! | [`log`] | the order of changes, the presence of acknowledged writes, past states |
//! | [`watch`] | ordered, unique, atomic, reliable, resumable, bookmarkable, filtered, with true previous values |
//! | [`lock`] | mutual exclusion, increasing tokens, writes only by holders, no early lease expiry |
//!
//! An operation without a response may have taken effect at any time after its invocation, or never. The
//! search allows for both, after [`kv::tighten`] has resolved those whose effect was observed. A history that
//! exceeds the search's step limit is rejected.
//!
//! `tests/scripts` tests the checkers with valid histories that must pass and invalid ones that must fail.

pub mod bank;
pub mod kv;
pub mod linear;
pub mod lock;
pub mod log;
pub mod script;
pub mod watch;

#[cfg(test)]
mod tests {
    mod bank;
    mod log;
    mod scripts;
}
