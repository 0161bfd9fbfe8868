//! The adapter to openraft, which implements the Raft algorithm. No other module refers to openraft, and its
//! types never reach the disk or the wire.
//!
//! | module | adapts |
//! |---|---|
//! | [`group`] | openraft's API to the operations that a member needs |
//! | [`config`] | our options to its configuration |
//! | [`log_store`] | our log to its log storage |
//! | [`read_ahead`] | its reads of whole log ranges to a memory limit |
//! | [`machine`] | the caller's state machine to its state machine |
//! | [`outbound`] | our connections to its network |
//! | [`inbound`] | inbound peer messages to its API |
//! | [`lagging_peers`] | its log purging to the needs of lagging members |
//! | [`election_pause`] | its election timeout to slow disks |
//! | [`logging`] | its log levels to ours |
//! | [`convert`] | its types to our records and back |

mod config;
mod convert;
mod election_pause;
pub(crate) mod fuzzing;
pub(crate) mod group;
pub(crate) mod inbound;
mod lagging_peers;
mod log_store;
mod logging;
pub(crate) mod machine;
mod outbound;
mod read_ahead;

#[cfg(any(test, feature = "testing"))]
pub(crate) mod storage_suite;

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A tracing filter for openraft's logs. It also hides routine events that openraft logs as errors, such as
/// concurrent membership changes that are rejected while members add themselves at cluster startup.
pub const LOG_FILTER: &str = "openraft=error,openraft::raft::api::management=off";

/// The command payload of an openraft entry. Clones share the same buffer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Command {
    Loaded(Bytes),
    /// The command is left in the log until it is applied; see [`read_ahead`].
    Deferred,
}

impl Command {
    /// Returns the command. Only entries on their way to the state machine are deferred, and it loads them.
    fn loaded(&self) -> &Bytes {
        match self {
            Self::Loaded(command) => command,
            Self::Deferred => unreachable!("a deferred command is loaded before it is used"),
        }
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Loaded(command) => write!(f, "{} bytes", command.len()),
            Self::Deferred => f.write_str("deferred"),
        }
    }
}

openraft::declare_raft_types!(
    /// openraft's type configuration. As in the Raft thesis, each term has one leader, so a term and an index
    /// identify an entry.
    pub(crate) Types:
        D = Command,
        R = Bytes,
        NodeId = u64,
        Node = crate::member::Member,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = logging::Runtime,
);
