//! Multi-version concurrency control (MVCC): keys and their versions on top of an engine, as in etcd.
//!
//! | table | key | value |
//! |---|---|---|
//! | versions | `k`, escaped key, `!revision` u64 BE | see [`layout::Version`] |
//! | change log | `r`, revision u64 BE, number within the revision u32 BE | see [`layout::ChangeLogRecord`] |
//! | leases | `l`, lease u64 BE | granted time to live, index of the last renewal |
//! | attachments | `a`, lease u64 BE, key | nothing |
//! | times | `t`, time u64 BE | revision, see [`times`] |
//! | users | `u`, kind, name | see [`auth::record`](crate::auth::record) |
//! | alarms | `w`, member u64 BE, kind, manual flag | nothing, see [`alarms`] |
//! | meta | `m`, name | see [`meta`] |
//!
//! The newest version of a key is the first entry of its group, so a read at any revision is one seek. Unlike
//! etcd, there is no in-memory index of all keys, only a bounded [cache](key_cache) of recently written ones.
//! A hundred million keys therefore need no more memory than a million. Watches read history from the change
//! log, and [garbage collection](gc) walks it as far as [`retention`] allows for each key.
//!
//! Commands write through a [`WriteTxn`], reads go through [`scan`].
//!
//! # Invariants
//!
//! - Each transaction that changes keys gets exactly one new revision, in log order (invariant S1).
//!   [`WriteTxn::command`] assigns it.
//! - Applying commands is deterministic (invariant S5). Nothing here depends on clocks, randomness or hash
//!   map order. Members at the same revision have the same [hash](mod@hash).
//!
//! This module deals with revisions and lease attachments. It must not depend on Raft, clocks or watchers.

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
