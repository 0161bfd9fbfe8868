//! A running member: its part of the cluster's state, and what it does with it. The listeners and the gRPC API are
//! built on top.
//!
//! Everybody reaches a member through its [`Handle`]: the gRPC API, and processes that embed the store. A handle reads,
//! writes and watches keys ([`Kv`](store_client::Kv)). Whatever else a member can do is in one of the parts that a
//! handle gives:
//!
//! | part | like etcd's API | for |
//! |---|---|---|
//! | [`Handle::auth`] | Auth | logging in, users and roles, and what a caller may do |
//! | [`Handle::leases`] | Lease | granting, renewing and ending leases |
//! | [`Handle::session`] | Lock, Election | locks and elections with fencing tokens |
//! | [`Handle::members`] | Cluster | adding, removing, promoting and replacing members |
//! | [`Handle::maintenance`] | Maintenance | snapshots, hashes and alarms |
//! | [`Handle::history`](crate::history) | | reading the past, and bringing back deleted keys |
//!
//! `bootstrap` finds out at the start who the member is. `background` is what a member does without being asked: it
//! ends leases, compacts history, watches its disk, and so on.
//!
//! This module must not know gRPC services and listeners: see [`service`](crate::service) and
//! [`Server`](crate::Server).

pub(crate) mod alarms;
mod auth;
mod auth_retry;
pub(crate) mod background;
pub(crate) mod bootstrap;
mod handle;
mod keys;
mod kv;
mod lease_renewals;
mod leases;
mod lock;
mod maintenance;
mod members;
mod peers;
mod proposals;
mod reads;
mod seams;
mod session;
mod time_record;
pub(crate) mod wait_queue;

use raft::Work;

use crate::Error;
pub use auth::Auth;
pub(crate) use auth_retry::{AuthRetry, retry_if_auth_changes};
pub(crate) use background::corruption_check::Verdict;
pub use handle::Handle;
pub(crate) use handle::Parts;
pub use keys::ChangeStream;
pub use leases::Leases;
pub use lock::Lock;
pub use maintenance::{Maintenance, SnapshotPiece};
pub use members::{MemberStatus, Members, MembershipError};
pub(crate) use peers::Peers;
pub(crate) use proposals::{LEADER_CHANGED, LEADER_LOST, raft_error};
pub use seams::{Seams, Sizes};
pub use session::Session;
pub use wait_queue::LockError;

/// Runs something that waits for the disk on a thread for such work, so that it does not hold up other tasks.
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
