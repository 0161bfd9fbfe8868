//! The member handle and its shared state: IDs, leadership and revisions.

use std::sync::Arc;
use std::time::Duration;

use raft::{Dial, Leadership, MemberId};
use store_client::{Error, Outage, Revision};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio_util::sync::CancellationToken;

use super::background::corruption_check::Findings;
use super::background::disk_space::DiskSpace;
use super::{
    Auth, Leases, Maintenance, Members, Peers, auth, lease_renewals, lease_timers, maintenance, members,
    readiness, time_record,
};
use crate::auth::jwt::Signer;
use crate::auth::{Caller, password::Hasher};
use crate::clock::Clock;
use crate::data_dir::Identity;
use crate::level::Level;
use crate::limits::DIFFS_MAX;
use crate::machine::Machine;
use crate::options::Options;

/// Reads, writes and watches the store through this member, which need not be the leader. Cheap to clone.
///
/// Start with [`get`](Self::get), [`put`](Self::put), [`delete`](Self::delete) and
/// [`watch_prefix`](Self::watch_prefix). [`Kv`](store_client::Kv) adds transactions and leases, and a
/// [`session`](Self::session) adds locks and elections. [`members`](Self::members) changes the membership.
///
/// A handle does not keep its server running. After the server has stopped, requests fail with
/// [`Outage::Stopped`].
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = kontiki_store::Server::start(kontiki_store::Options::in_memory()).await?;
/// use futures::StreamExt as _;
///
/// let store = server.handle();
/// let listed = store.get_prefix("fruit/").await?;
/// let mut changes = store.watch_prefix("fruit/", Some(listed.revision)).await?;
/// store.put("fruit/apple", "red").await?;
/// assert_eq!(changes.next().await.unwrap()?.kv.value, "red");
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// Writes and linearizable reads need a quorum. **A write that fails or is canceled may still take effect**;
/// see [`client::Error`](crate::client::Error). Serializable reads and watches need a quorum only until the
/// member is [`ready`](Self::ready).
#[derive(Clone)]
pub struct Handle {
    pub(super) shared: Arc<Shared>,
    /// The caller on whose behalf the handle acts. The embedding process is trusted.
    caller: Caller,
}

/// The state shared by all handles of a member.
pub(super) struct Shared {
    identity: Identity,
    options: Options,
    clock: Clock,
    dial: Dial,
    pub(super) raft: raft::Handle,
    leadership: watch::Receiver<Leadership>,
    machine: Arc<Machine>,
    pub(super) readiness: readiness::State,
    pub(super) auth: auth::State,
    pub(super) lease_renewals: lease_renewals::Sender,
    pub(super) lease_timers: lease_timers::State,
    pub(super) members: members::State,
    pub(super) maintenance: maintenance::State,
    pub(super) disk_space: DiskSpace,
    pub(super) findings: Findings,
    pub(super) time_permit: Arc<time_record::Permit>,
    diffs: Arc<Semaphore>,
    /// The server's runtime. A caller's runtime may stop or sit idle while its sessions still exist.
    pub(super) runtime: tokio::runtime::Handle,
    pub(super) stop: CancellationToken,
    draining: CancellationToken,
    #[cfg(test)]
    pub(super) faults: super::failover::faults::Faults,
}

/// The arguments for creating a handle.
pub(crate) struct Parts {
    /// The options that the member was started with.
    pub options: Options,
    /// The ids of the member and its cluster.
    pub identity: Identity,
    /// The Raft member.
    pub raft: raft::Handle,
    /// The state machine.
    pub machine: Arc<Machine>,
    /// Opens connections to peers.
    pub dial: Dial,
    /// The wall clock.
    pub clock: Clock,
    /// The token signer, if JWTs are configured.
    pub signer: Option<Signer>,
    /// Canceled when the member starts shutting down.
    pub stop: CancellationToken,
}

impl Handle {
    /// Creates a handle and the lease renewal queue, which the caller must
    /// [run](lease_renewals::Receiver::run).
    pub(crate) fn new(parts: Parts) -> (Self, lease_renewals::Receiver) {
        let Parts { options, identity, raft, machine, dial, clock, signer, stop } = parts;
        let (lease_renewals, renewals) = lease_renewals::channel();
        let warn_apply = Duration::from_millis(options.warning_apply_duration_ms);
        machine.metrics().set_slow_apply_threshold(warn_apply);
        let shared = Shared {
            identity,
            time_permit: time_record::Permit::attached_to(&raft, Arc::clone(&clock)),
            clock,
            dial,
            leadership: raft.leadership(),
            raft,
            readiness: readiness::State::default(),
            auth: auth::State { hasher: Hasher::new(options.bcrypt_cost, machine.work()), signer },
            machine,
            options,
            lease_renewals,
            lease_timers: lease_timers::State::default(),
            members: members::State::default(),
            maintenance: maintenance::State::default(),
            disk_space: DiskSpace::default(),
            findings: Findings::default(),
            diffs: Arc::new(Semaphore::new(DIFFS_MAX)),
            runtime: tokio::runtime::Handle::current(),
            draining: stop.child_token(),
            stop,
            #[cfg(test)]
            faults: super::failover::faults::Faults::default(),
        };
        (Self { shared: Arc::new(shared), caller: Caller::Trusted }, renewals)
    }

    /// Returns this member's ID.
    pub fn member_id(&self) -> MemberId {
        self.shared.identity.id
    }

    /// Returns the cluster ID.
    pub fn cluster_id(&self) -> u64 {
        self.shared.identity.cluster_id
    }

    /// Subscribes to leadership changes.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.shared.leadership.clone()
    }

    /// The current leader. A stopped member reports none.
    pub fn leadership_now(&self) -> Leadership {
        let known = *self.shared.leadership.borrow();
        if self.is_stopped() { Leadership { leader: None, is_self: false, ..known } } else { known }
    }

    /// Whether the server is stopping, has stopped, has failed or was dropped.
    pub fn is_stopped(&self) -> bool {
        self.shared.machine.is_ending()
    }

    /// Waits until [`is_stopped`](Self::is_stopped) is true. Cancel-safe.
    pub async fn stopped(&self) {
        self.shared.stop.cancelled().await;
    }

    /// Returns the token that is canceled when clients must move to another member, at the latest when this
    /// one stops. Streams end then, while unary calls may still finish.
    pub(crate) fn draining(&self) -> &CancellationToken {
        &self.shared.draining
    }

    /// Fails further requests, and tells the member's tasks to exit.
    pub(crate) fn begin_stop(&self) {
        self.shared.machine.end();
        self.shared.stop.cancel();
    }

    pub(crate) fn check_running(&self) -> Result<(), Error> {
        if self.is_stopped() { Err(Error::Outage(Outage::Stopped)) } else { Ok(()) }
    }

    pub(super) async fn until_stopped<F: Future>(&self, work: F) -> Result<F::Output, Error> {
        self.shared.stop.run_until_cancelled(work).await.ok_or(Error::Outage(Outage::Stopped))
    }

    /// Returns the latest revision that this member has applied, which may lag behind the cluster.
    pub fn revision(&self) -> Revision {
        Revision(self.shared.machine.revisions().current)
    }

    /// The revision of the last compaction that this member has applied; 0 if there was none.
    pub fn compacted_revision(&self) -> Revision {
        Revision(self.machine().revisions().compacted)
    }

    /// Returns the cluster [level](crate::level) as applied by this member.
    #[doc(hidden)]
    pub fn level(&self) -> Level {
        self.shared.machine.level()
    }

    /// Returns the Raft handle, for the log and the membership.
    #[doc(hidden)]
    pub fn raft(&self) -> &raft::Handle {
        &self.shared.raft
    }

    /// Returns the API for login, users, roles and permission checks.
    #[doc(hidden)]
    pub fn auth(&self) -> Auth<'_> {
        Auth::of(self)
    }

    /// Returns the lease API.
    #[doc(hidden)]
    pub fn leases(&self) -> Leases<'_> {
        Leases::of(self)
    }

    /// Returns the membership API.
    pub fn members(&self) -> Members<'_> {
        Members::of(self)
    }

    /// Returns the API for snapshots, hashes and alarms.
    #[doc(hidden)]
    pub fn maintenance(&self) -> Maintenance<'_> {
        Maintenance::of(self)
    }

    /// Returns the factory for peer connections.
    pub(crate) fn peers(&self) -> Peers<'_> {
        Peers { options: &self.shared.options, dial: self.shared.dial }
    }

    /// Returns a handle that acts on behalf of `caller`.
    pub(crate) fn acting_for(&self, caller: Caller) -> Self {
        Self { shared: self.shared.clone(), caller }
    }

    /// Returns the caller on whose behalf this handle acts.
    pub(crate) fn caller(&self) -> &Caller {
        &self.caller
    }

    pub(crate) fn identity(&self) -> Identity {
        self.shared.identity
    }

    pub(crate) fn options(&self) -> &Options {
        &self.shared.options
    }

    pub(crate) fn machine(&self) -> &Arc<Machine> {
        &self.shared.machine
    }

    /// Returns this member's wall-clock time in milliseconds since the Unix epoch.
    pub(crate) fn unix_ms(&self) -> u64 {
        (self.shared.clock)()
    }

    /// How long this member may be without a leader before its clients should use another member.
    pub(crate) fn leaderless_max(&self) -> Duration {
        Duration::from_millis(3 * self.shared.options.election_timeout_ms)
    }

    /// Acquires a permit for a diff. Returns `None` if [`DIFFS_MAX`] diffs are running.
    pub(crate) fn permit_diff(&self) -> Option<OwnedSemaphorePermit> {
        self.shared.diffs.clone().try_acquire_owned().ok()
    }
}
