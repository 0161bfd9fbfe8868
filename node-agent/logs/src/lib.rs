//! Pod log retention, search and forwarding on a Kontiki node.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! # Motivation
//!
//! The node agent removes a log after a few rotations, when its container is garbage collected, and when its
//! pod is deleted. Users often need the log just after one of these events.
//!
//! # Layout
//!
//! ```text
//! pods/NS_POD_UID/CONTAINER/0.log      the runtime writes, the agent rotates and removes, collectors read
//!        | hard link
//!        v
//! KEPT/NS_POD_UID/CONTAINER_0_T.log --- unlinked by the agent ---> CONTAINER_0_T_BYTES.zst --- budget, age ---> removed
//!                 pod.json              namespace, labels, owner
//!                 sent.json             forwarded offset of each file
//! ```
//!
//! The [`Archive`] hard-links each log file and copies nothing while the file is being written. Search and
//! forwarding therefore read from a single directory, and a file keeps its identity across rotation and
//! compression: container, restart count and the timestamp `T` of its first line.
//!
//! # Invariants
//!
//! - **L1**: no pod waits for a search, a receiver or compression. The lock of the archive is held only to
//!   link, stat and open files.
//! - **L2**: a log is at all times on disk as a link or as a complete compressed file. All state is rebuilt
//!   from the directory.
//! - **L3**: a forwarding position advances only after the receiver has accepted the preceding lines, or has
//!   rejected them while accepting others.
//! - **L4**: when the budget is exceeded, the oldest file of the largest namespace is removed.
//! - **L5**: disk pressure removes no logs from a namespace whose retained logs are smaller than the disk
//!   usage of the largest pod. It also removes none if the whole archive is small relative to its disk.
//!
//! # Non-goals
//!
//! There is no full-text index, and logs are lost with their node's disk. Forward them if you need indexing
//! or durability.

mod archive;
mod budget;
mod clock;
mod forward;
mod identity;
mod limits;
mod reader;
mod search;
mod segment;
#[cfg(test)]
mod tests;

pub use archive::Archive;
pub use budget::Budget;
pub use forward::{Destination, Error, Forwarder, Protocol};
pub use identity::{Identity, Owner};
pub use search::SearchError;
