//! Raft itself, by openraft. This is the only folder that names openraft, and its types go no further, least
//! of all to disk or wire.
//!
//! | module | adapts |
//! |---|---|
//! | [`group`] | openraft's interface to what a member asks of its group |
//! | [`config`] | our options to its configuration |
//! | [`log_store`] | our log to its log storage |
//! | [`machine`] | the caller's state machine to its state machine |
//! | [`outbound`] | our connections to its network |
//! | [`inbound`] | what peers send to its interface |
//! | [`lagging_peers`] | its purges to what members need that are far behind |
//! | [`logging`] | its log levels to ours |
//! | [`convert`] | its types to our records and back |

mod config;
mod convert;
pub(crate) mod fuzzing;
pub(crate) mod group;
pub(crate) mod inbound;
mod lagging_peers;
mod log_store;
mod logging;
pub(crate) mod machine;
mod outbound;

#[cfg(any(test, feature = "testing"))]
pub(crate) mod storage_suite;

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The filter of tracing for what openraft logs. It logs as errors what is normal: changes of the membership
/// that are refused because another is under way, as when a cluster starts and its members add themselves at
/// the same time.
pub const LOG_FILTER: &str = "openraft=error,openraft::raft::api::management=off";

/// A command as openraft carries it. Shared, never copied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Command(pub(crate) Bytes);

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

openraft::declare_raft_types!(
    /// One leader per term, as in the thesis: a term and an index identify an entry.
    pub(crate) Types:
        D = Command,
        R = Bytes,
        NodeId = u64,
        Node = crate::member::Member,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = logging::Runtime,
);
