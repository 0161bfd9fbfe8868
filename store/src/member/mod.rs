//! A running member: its replica of the state and the operations on it. The listeners and the gRPC API are
//! built on top.
//!
//! Both the gRPC API and embedding processes access a member through its [`Handle`]. A handle reads, writes
//! and watches keys ([`Kv`](store_client::Kv)), and provides these additional APIs:
//!
//! | API | etcd equivalent | purpose |
//! |---|---|---|
//! | [`Handle::auth`] | Auth | login, users, roles and permission checks |
//! | [`Handle::leases`] | Lease | granting, renewing and revoking leases |
//! | [`Handle::session`] | Lock, Election | locks and elections with fencing tokens |
//! | [`Handle::members`] | Cluster | adding, removing, promoting and replacing members |
//! | [`Handle::maintenance`] | Maintenance | snapshots, hashes and alarms |
//! | [`Handle::history`](crate::history) | | historical reads and undelete |
//!
//! `bootstrap` determines the member's identity at startup, and `readiness` delays requests until the member
//! has caught up. `background` runs periodic tasks such as lease expiration, compaction and disk monitoring.
//!
//! This module must not depend on the gRPC services or listeners; see [`service`](crate::service) and
//! [`Server`](crate::Server).

pub(crate) mod alarms;
mod auth;
mod auth_retry;
pub(crate) mod background;
pub(crate) mod bootstrap;
mod dependencies;
mod failover;
mod handle;
mod keys;
mod kv;
mod lease_renewals;
mod lease_timers;
mod leases;
mod lock;
mod maintenance;
mod members;
mod peers;
mod proposals;
mod readiness;
mod reads;
mod session;
mod time_record;
pub(crate) mod wait_queue;

use raft::Work;

use crate::Error;
pub use auth::Auth;
pub(crate) use auth_retry::{AuthRetry, retry_if_auth_changes};
pub(crate) use background::corruption_check::Verdict;
pub use dependencies::{Dependencies, Sizes};
pub use handle::Handle;
pub(crate) use handle::Parts;
pub use keys::ChangeStream;
pub use leases::Leases;
pub use lock::Lock;
pub use maintenance::{Maintenance, SnapshotPiece};
pub use members::{MemberStatus, Members, MembershipError};
pub(crate) use peers::Peers;
pub(crate) use proposals::{LEADER_CHANGED, LEADER_LOST, raft_error};
pub use session::Session;
pub use wait_queue::LockError;

/// Runs a closure that may block on disk I/O without stalling the async runtime.
pub(crate) async fn run_blocking<T, E>(
    work: Work,
    run: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, Error>
where
    T: Send + 'static,
    E: Send + 'static,
    Error: From<E>,
{
    match work.run(run).await {
        Ok(result) => Ok(result?),
        Err(error) => Err(Error::Task { detail: error.to_string() }),
    }
}
