//! Membership changes: adding, removing, updating, promoting and replacing members.
//!
//! A new voter is always added as a learner first and promoted once it has caught up. A voter that has not
//! started would enlarge the quorum and reduce fault tolerance.

use raft::{Member, MemberId};
use store_client::Error;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::Handle;
use crate::auth::Caller;
use crate::limits::{
    ANNOUNCE_INTERVAL, ANNOUNCE_TIMEOUT, PROMOTION_REQUEST_ATTEMPTS, PROMOTION_REQUEST_RETRY,
};
use crate::machine::command::Command;
use crate::mvcc::alarms::{Alarm, PROMOTION_REQUEST};

/// An error from a membership change.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MembershipError {
    /// The store rejected the request or failed.
    #[error(transparent)]
    Store(#[from] Error),
    /// Raft rejected the change or failed.
    #[error(transparent)]
    #[doc(hidden)]
    Raft(raft::Error),
    /// No member has this id.
    #[error("member not found")]
    NotFound,
    /// The peer URL is malformed.
    #[error("a peer URL must have the form http://HOST:PORT or https://HOST:PORT")]
    InvalidUrl,
    /// Another member has this peer URL.
    #[error("Peer URLs already exists")]
    UrlExists,
    /// The member to promote is already a voter.
    #[error("can only promote a learner member")]
    NotLearner,
    /// Only the leader can replace a member, and only while that member is unresponsive.
    #[error("{0} is still responding, or this member is not the leader")]
    NotReplaceable(MemberId),
    /// Another member uses the peer URL of the damaged member.
    #[error("peer URL {0} is in use by another member")]
    UrlInUse(String),
    /// The damaged member was removed before it could be replaced.
    #[error("{0} at {1} is not a member")]
    NoMemberAt(MemberId, String),
}

impl From<raft::Error> for MembershipError {
    fn from(error: raft::Error) -> Self {
        match error {
            raft::Error::Membership(text) if text == raft::Error::PEER_URL_EXISTS => Self::UrlExists,
            error => Self::Raft(error),
        }
    }
}

impl MembershipError {
    /// Whether the failure is temporary, for example because another change is in progress.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Store(error) if error.is_retryable())
            || matches!(self, Self::Raft(error) if error.is_retryable())
    }
}

/// An entry of the [member list](Members::list).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberStatus {
    /// The member's ID, which is never reused.
    pub id: MemberId,
    /// The member's name. Empty until an added member has started.
    pub name: String,
    /// The URL at which peers reach the member.
    pub peer_url: String,
    /// The URLs at which the member serves the etcd API.
    pub client_urls: Vec<String>,
    /// Whether the member counts toward the quorum. Learners do not.
    pub is_voter: bool,
}

/// The member's local membership state.
#[derive(Default)]
pub(super) struct State {
    /// Canceled once this member's name and client URLs have been published.
    announced: CancellationToken,
}

/// The membership API of a member.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = kontiki_store::Server::start(kontiki_store::Options::in_memory()).await?;
/// let members = server.handle().members().list().await?;
/// assert!(members[0].is_voter);
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// Every method needs a quorum. A change that times out or is canceled may still take effect, so
/// [`list`](Self::list) the members before you retry it.
#[derive(Clone, Copy)]
pub struct Members<'a> {
    member: &'a Handle,
}

impl<'a> Members<'a> {
    pub(super) fn of(member: &'a Handle) -> Self {
        Self { member }
    }

    /// Lists the members, ordered by ID. The read is linearizable, so it needs a quorum.
    pub async fn list(self) -> Result<Vec<MemberStatus>, MembershipError> {
        self.member.read_index().await?;
        let members = self.member.raft().status().members.into_iter();
        Ok(members
            .map(|(id, (Member { name, peer_url, client_urls }, is_voter))| MemberStatus {
                id,
                name,
                peer_url,
                client_urls,
                is_voter,
            })
            .collect())
    }

    /// Adds a member with a peer URL. Unless `is_learner` is set, it is promoted to voter once it has caught
    /// up.
    pub async fn add(
        self,
        peer_url: String,
        is_learner: bool,
    ) -> Result<(MemberId, Member), MembershipError> {
        check_peer_url(&peer_url)?;
        self.member.read_index().await?;
        self.check_new_url(&peer_url)?;
        let (id, added) = new_member(peer_url);
        let (handle, member) = (self.member.clone(), added.clone());
        let adding = async move {
            handle.raft().add_learner(id, member).await?;
            if !is_learner {
                handle.members().request_promotion(id, true).await?;
            }
            Ok(())
        };
        // Run in a separate task. Cancellation between adding the learner and requesting its promotion would
        // leave it a learner forever.
        in_task(adding).await?;
        Ok((id, added))
    }

    /// Removes a member.
    pub async fn remove(self, id: MemberId) -> Result<(), MembershipError> {
        self.member.read_index().await?;
        self.find(id)?;
        Ok(self.member.raft().remove(id).await?)
    }

    /// Changes the peer URL of a member.
    pub async fn update(self, id: MemberId, peer_url: String) -> Result<(), MembershipError> {
        check_peer_url(&peer_url)?;
        self.member.read_index().await?;
        let (member, _) = self.find(id)?;
        if member.peer_url != peer_url {
            self.check_new_url(&peer_url)?;
        }
        Ok(self.member.raft().set_peer_url(id, peer_url).await?)
    }

    /// Promotes a learner to voter.
    pub async fn promote(self, id: MemberId) -> Result<(), MembershipError> {
        self.member.read_index().await?;
        match self.find(id)? {
            (_, true) => Err(MembershipError::NotLearner),
            (_, false) => Ok(self.member.raft().promote(id).await?),
        }
    }

    /// Replaces a damaged member with a new member at the same peer URL. Returns the new member's ID.
    pub(crate) async fn replace(
        self,
        damaged: MemberId,
        peer_url: String,
    ) -> Result<MemberId, MembershipError> {
        let handle = self.member.clone();
        // Run in a separate task, so that the replacement completes even if the damaged member cancels its
        // request midway.
        in_task(async move { replace(&handle, damaged, peer_url).await }).await
    }

    /// Waits until this member has caught up and is one of at least `voters_min` voters. Its promotion is then
    /// committed, so the quorum no longer depends on every previous voter.
    pub(crate) async fn until_voter(self, voters_min: usize) {
        let (member, id) = (self.member, self.member.member_id());
        let votes =
            || member.raft().settled_voters().is_some_and(|all| all.contains(&id) && all.len() >= voters_min);
        while !(member.is_ready() && votes()) {
            tokio::time::sleep(ANNOUNCE_INTERVAL).await;
        }
    }

    fn find(self, id: MemberId) -> Result<(Member, bool), MembershipError> {
        self.member.raft().status().members.remove(&id).ok_or(MembershipError::NotFound)
    }

    /// The leader repeats this check atomically with the change, unless it runs an earlier version.
    fn check_new_url(self, url: &str) -> Result<(), MembershipError> {
        let members = self.member.raft().status().members;
        match members.values().any(|(member, _)| member.peer_url == url) {
            true => Err(MembershipError::UrlExists),
            false => Ok(()),
        }
    }

    /// Sets or clears a replicated request to promote a learner once it has caught up. The leader acts on it.
    pub(crate) async fn request_promotion(self, id: MemberId, requested: bool) -> Result<(), Error> {
        // The caller has already been authorized.
        let trusted = self.member.acting_for(Caller::Trusted);
        let request = Command::Alarm {
            alarm: Alarm { member: id.0, kind: PROMOTION_REQUEST, by_hand: true },
            on: requested,
        };
        // Retry here, because no other member would record the promotion request. Recording it is idempotent.
        for failures in 1..PROMOTION_REQUEST_ATTEMPTS {
            match trusted.propose(&request).await {
                Err(error) if error.is_retryable() => {
                    tokio::time::sleep(PROMOTION_REQUEST_RETRY.delay(failures)).await
                }
                done => return done.map(drop),
            }
        }
        trusted.propose(&request).await.map(drop)
    }

    /// The members for which a promotion was requested. They may have been promoted or removed since.
    pub(crate) fn requested_promotions(self) -> Vec<MemberId> {
        let requests = self.member.machine().alarms();
        requests
            .iter()
            .filter(|raised| raised.kind == PROMOTION_REQUEST)
            .map(|raised| MemberId(raised.member))
            .collect()
    }

    /// Records that this member's name and client URLs have been published.
    pub(super) fn set_announced(self) {
        self.member.shared.members.announced.cancel();
    }

    /// Waits up to [`ANNOUNCE_TIMEOUT`] for this member's client URLs to be published.
    pub(crate) async fn announced(self) {
        let announced = &self.member.shared.members.announced;
        if !announced.is_cancelled() {
            drop(timeout(ANNOUNCE_TIMEOUT, announced.cancelled()).await);
        }
    }
}

/// Checks that a URL consists of only a scheme, a host and a port. The member's own configuration must use
/// the same form.
fn check_peer_url(url: &str) -> Result<(), MembershipError> {
    let Ok(uri) = url.parse::<http::Uri>() else { return Err(MembershipError::InvalidUrl) };
    let is_http = matches!(uri.scheme_str(), Some("http" | "https"));
    let is_valid = is_http
        && uri.port_u16().is_some()
        && uri.path() == "/"
        && !url.ends_with('/')
        && uri.query().is_none();
    if is_valid { Ok(()) } else { Err(MembershipError::InvalidUrl) }
}

/// Creates a member with a new ID. A member that lost its disk needs a new ID even at the same URL, because
/// Raft relies on members remembering their votes.
fn new_member(peer_url: String) -> (MemberId, Member) {
    let id = MemberId(rand::random_range(1..u64::MAX));
    (id, Member { name: String::new(), peer_url, client_urls: Vec::new() })
}

/// Runs a change to completion, even if the caller is canceled.
async fn in_task<T: Send + 'static>(
    change: impl Future<Output = Result<T, MembershipError>> + Send + 'static,
) -> Result<T, MembershipError> {
    tasks::run_to_completion("membership change", change)
        .await
        .map_err(|error| Error::Internal(error.to_string()))?
}

/// Adds a replacement for a damaged member, then removes the damaged one. Safe to retry after an
/// interruption.
async fn replace(handle: &Handle, damaged: MemberId, peer_url: String) -> Result<MemberId, MembershipError> {
    handle.read_index().await?;
    let status = handle.raft().status();
    let is_alive = damaged == handle.member_id() || status.responsive.contains(&damaged);
    // Only the leader can tell that the damaged member is down. If this member refuses, the damaged member
    // asks the next peer.
    if !handle.leadership_now().is_self || is_alive {
        return Err(MembershipError::NotReplaceable(damaged));
    }
    let mut members = status.members;
    let old = members.remove(&damaged);
    let there = members.iter().find(|(_, (member, _))| member.peer_url == peer_url);
    // A member that is a voter or has a name has already started, so it cannot be a replacement left by an
    // earlier attempt.
    if there.is_some_and(|(_, (member, votes))| *votes || !member.name.is_empty()) {
        return Err(MembershipError::UrlInUse(peer_url));
    }
    let there = there.map(|(id, _)| *id);
    let new = match (&old, there) {
        // The request comes from a copy of the member's disk. The member itself may be intact.
        (Some((member, _)), _) if member.peer_url != peer_url => {
            return Err(MembershipError::NoMemberAt(damaged, peer_url));
        }
        (_, Some(new)) => new,
        (Some(_), None) => {
            let (id, member) = new_member(peer_url);
            handle.raft().add_replacement(id, member, damaged).await?;
            id
        }
        // An operator has removed the damaged member, possibly permanently.
        (None, None) => return Err(MembershipError::NoMemberAt(damaged, peer_url)),
    };
    if let Some((_, votes)) = old {
        // The damaged member may have been a learner with a pending promotion.
        if votes || handle.members().requested_promotions().contains(&damaged) {
            handle.members().request_promotion(new, true).await?;
        }
        handle.raft().remove(damaged).await?;
    }
    tracing::info!(%damaged, %new, "replaced a damaged member");
    Ok(new)
}
