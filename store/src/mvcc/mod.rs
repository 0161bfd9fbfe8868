//! Keys with all their versions, on an engine: what etcd calls mvcc, for multi-version concurrency control.
//!
//! | table | key | value |
//! |---|---|---|
//! | versions | `k`, escaped key, `!revision` u64 BE | see [`layout::Version`] |
//! | change log | `r`, revision u64 BE, number within the revision u32 BE | see [`layout::Logged`] |
//! | leases | `l`, lease u64 BE | granted time to live, index of the last renewal |
//! | attachments | `a`, lease u64 BE, key | nothing |
//! | times | `t`, time u64 BE | revision, see [`times`] |
//! | users | `u`, kind, name | see [`auth::record`](crate::auth::record) |
//! | alarms | `w`, member u64 BE, kind, by whom | nothing, see [`alarms`] |
//! | meta | `m`, name | see [`meta`] |
//!
//! The newest version of a key is the first entry of its group, so a read at any revision is one seek. There is no
//! index of all keys in memory, as etcd has it, only a bounded [cache](key_cache) of those written lately: the store
//! needs as much memory for a hundred million keys as for a million. The change log is what watches read history from,
//! and what [garbage collection](gc) walks. How far it goes for which keys is decided by [`retention`].
//!
//! Commands write through a [`WriteTxn`], reads go through [`scan`].
//!
//! # Invariants
//!
//! - S1, a revision is assigned once, in log order, one for each transaction that changes keys: [`WriteTxn::command`]
//!   assigns it.
//! - S5, applying is deterministic: nothing here asks a clock or random numbers, or depends on the order of a hash map.
//!   Members at the same revision have the same [hash](mod@hash).
//!
//! This module knows revisions, and which keys are attached to which lease. It must not know Raft, clocks, or who is
//! watching.

pub mod ages;
pub mod alarms;
mod budget;
mod change_set;
pub mod changes;
mod crc_combine;
pub mod diff;
pub mod entry;
mod error;
pub mod gc;
pub mod hash;
pub mod history;
pub mod key_cache;
pub mod layout;
pub mod meta;
pub mod overlay;
pub mod response_memory;
pub mod retention;
pub mod scan;
pub mod times;
pub mod txn;
mod write_txn;

pub use change_set::ChangeSet;
pub use error::{Error, Failure};
pub(crate) use error::{check_readable, limit_exceeded};
pub use meta::Revisions;
pub use write_txn::{Current, WriteTxn};
