//! Logs that outlive their pod on a Kontiki node: kept, searched and forwarded.
//!
//! # The problem
//!
//! The node agent removes a log when it was rotated a few times, when its container is collected and when its pod goes. That is often just
//! when somebody wants to read it.
//!
//! # The picture
//!
//! ```text
//! pods/NS_POD_UID/CONTAINER/0.log      the runtime writes, the agent rotates and removes, collectors read
//!        | hard link
//!        v
//! KEPT/NS_POD_UID/CONTAINER_0_T.log --- the agent's name is gone ---> CONTAINER_0_T_BYTES.zst --- budget, age ---> removed
//!                 pod.json              namespace, labels, owner
//!                 sent.json             how much of each file the receivers have
//! ```
//!
//! The [`Archive`] gives each log file a second name, and copies nothing while the file is written. So searching and forwarding have one
//! place to look, and a file keeps its identity through rotation and compression: container, restart and the time `T` of its first line.
//!
//! # Invariants
//!
//! - **L1**: no pod waits for a search, a receiver or compression. The lock of the archive is held only to link, stat and open files.
//! - **L2**: a log is at all times on disk as a link or as a complete compressed file. All state is rebuilt from the directory.
//! - **L3**: a position moves only after the receiver has taken the lines before it, or has refused them while it took others.
//! - **L4**: beyond the budget, the namespace that keeps most loses its oldest file.
//! - **L5**: disk pressure takes nothing from a namespace that retains less than the largest pod uses, or from an archive that is small
//!   beside its disk.
//!
//! # What is deliberately not done
//!
//! There is no index of the text, and logs stay on their node: they are lost with its disk. For more, forward them.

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
