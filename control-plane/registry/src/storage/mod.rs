//! Objects in the store and in memory: key layout, codec, the watch cache, commits.
//!
//! ```text
//!   verbs --Admitted--> commit --txn--> Kv ----one watch----> feed --decode once--> cache (per resource)
//!     ^                                                                              |      |
//!     '----------------- get, list: snapshot of the cache, waited for ---------------'      '--> watchers
//! ```
//!
//! [`encryption`] sits between these components and the store, and encrypts the configured resources.
//!
//! This module has no kind-specific logic, except that it reads each kind's selectable fields, and ends the
//! watches of a deleted namespace.

mod aspect;
pub(crate) mod author;
mod backfill;
mod cache;
pub(crate) mod codec;
pub(crate) mod commit;
mod compression;
pub mod encryption;
mod error;
mod feed;
mod freshness;
mod history;
mod horizon;
mod nulls;
mod objects;
mod project;
pub(crate) mod purge_marks;
pub(crate) mod selection;
mod snapshot;
mod split;
mod store;
pub(crate) mod token;
mod watchers;

pub(crate) use cache::{Cache, Subscription, WatchStart, too_old};
pub(crate) use commit::{Commit, Dry, Live, Outcome, TxnExtras};
pub use error::behind;
pub(crate) use error::{replaced, status as store_status, without_effect};
pub use freshness::Readiness;
pub(crate) use history::Change;
pub(crate) use nulls::{with_nulls, without_nulls};
pub use snapshot::Snapshot;
pub(crate) use split::split;
pub(crate) use store::Storage;
pub(crate) use watchers::Queued;
