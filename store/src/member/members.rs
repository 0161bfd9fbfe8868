//! Changes of the cluster's members: adding, removing, moving, promoting and replacing them.
//!
//! A new member is always added as a learner first, also if it is to vote. It gets a vote as soon as it has caught up:
//! a voter that has not even started would make the quorum larger and the cluster weaker.

use raft::{Member, MemberId};
use store_client::Error;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::Handle;
use crate::auth::Caller;
use crate::limits::{ANNOUNCE_PATIENCE, PROMOTION_REQUEST_ATTEMPTS, RETRY_INTERVAL};
use crate::machine::command::Command;
use crate::mvcc::alarms::{Alarm, TO_VOTE};

/// Why the members could not be changed.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// The store refused or failed.
    #[error(transparent)]
    Store(#[from] Error),
    /// Raft refused or failed.
    #[error(transparent)]
    Raft(#[from] raft::Error),
    /// No member has this id.
    #[error("member not found")]
    NotFound,
    /// The peer URL is malformed.
    #[error("a peer URL must have the form http://HOST:PORT or https://HOST:PORT")]
    InvalidUrl,
    /// Another member has this peer URL.
    #[error("Peer URLs already exists")]
    UrlExists,
    /// The member to be promoted votes already.
    #[error("can only promote a learner member")]
    NotLearner,
    /// A member can only be replaced by the leader, and only while it does not answer.
    #[error("{0} answers, or this member does not lead")]
    NotReplaceable(MemberId),
    /// Another member serves where the damaged one is to be replaced.
    #[error("another member serves at {0}")]
    UrlInUse(String),
    /// The damaged member was removed before it could be replaced.
    #[error("{0} at {1} is no member")]
    NoMemberAt(MemberId, String),
}

/// An entry of the [member list](Members::list).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberStatus {
    /// The member's ID, which is never reused.
    pub id: MemberId,
    /// The member's name. Empty until an added member has started.
    pub name: String,
    /// The URL at which other members reach it.
    pub peer_url: String,
    /// The URLs at which it serves the etcd API.
    pub client_urls: Vec<String>,
    /// Whether it counts towards the quorum. Learners do not.
    pub is_voter: bool,
}

/// What a member has for this part.
#[derive(Default)]
pub(super) struct State {
    /// Cancelled once the cluster knows the name and the client URLs of this member.
    announced: CancellationToken,
}

/// Changes of the members.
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

    /// Adds a member that serves at a peer URL. Unless it `is_learner` for good, it gets a vote once it has caught up.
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
        // In a task, because the client may give up in between: that would leave a learner that never gets a vote.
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
        Ok(self.member.raft().update(id, Member { peer_url, ..member }).await?)
    }

    /// Gives a learner a vote.
    pub async fn promote(self, id: MemberId) -> Result<(), MembershipError> {
        self.member.read_index().await?;
        match self.find(id)? {
            (_, true) => Err(MembershipError::NotLearner),
            (_, false) => Ok(self.member.raft().promote(id).await?),
        }
    }

    /// Replaces a damaged member by a new one at the same peer URL, and returns the id of the new one.
    pub(crate) async fn replace(
        self,
        damaged: MemberId,
        peer_url: String,
    ) -> Result<MemberId, MembershipError> {
        let handle = self.member.clone();
        // In a task, because the member that asks may give up in between.
        in_task(async move { replace(&handle, damaged, peer_url).await }).await
    }

    fn find(self, id: MemberId) -> Result<(Member, bool), MembershipError> {
        self.member.raft().status().members.remove(&id).ok_or(MembershipError::NotFound)
    }

    fn check_new_url(self, url: &str) -> Result<(), MembershipError> {
        let members = self.member.raft().status().members;
        match members.values().any(|(member, _)| member.peer_url == url) {
            true => Err(MembershipError::UrlExists),
            false => Ok(()),
        }
    }

    /// Records in the replicated state that a learner is to get a vote once it has caught up, or that this is done. The
    /// leader acts on it.
    pub(crate) async fn request_promotion(self, id: MemberId, requested: bool) -> Result<(), Error> {
        // Whether the caller may change members was checked before.
        let trusted = self.member.acting_for(Caller::Trusted);
        let request =
            Command::Alarm { alarm: Alarm { member: id.0, kind: TO_VOTE, by_hand: true }, on: requested };
        // Nobody else would record it, and to record it twice changes nothing.
        for _ in 1..PROMOTION_REQUEST_ATTEMPTS {
            match trusted.propose(&request).await {
                Err(error) if error.is_retryable() => tokio::time::sleep(RETRY_INTERVAL).await,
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
            .filter(|raised| raised.kind == TO_VOTE)
            .map(|raised| MemberId(raised.member))
            .collect()
    }

    /// The cluster knows the name and the client URLs of this member.
    pub(super) fn set_announced(self) {
        self.member.shared.members.announced.cancel();
    }

    /// Waits until the cluster knows the client URLs of this member, but at most [`ANNOUNCE_PATIENCE`].
    pub(crate) async fn announced(self) {
        let announced = &self.member.shared.members.announced;
        if !announced.is_cancelled() {
            drop(timeout(ANNOUNCE_PATIENCE, announced.cancelled()).await);
        }
    }
}

/// Checks that a URL has a scheme, a host and a port, and nothing else. The member itself must write its URL in the same
/// way.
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

/// A member with an id that was never used before. A member that lost its disk and comes back at the same URL is a new
/// one, too: the old one has voted, and Raft relies on it.
fn new_member(peer_url: String) -> (MemberId, Member) {
    let id = MemberId(rand::random_range(1..u64::MAX));
    (id, Member { name: String::new(), peer_url, client_urls: Vec::new() })
}

/// Runs a change to its end, even if nobody waits for it any more.
async fn in_task<T: Send + 'static>(
    change: impl Future<Output = Result<T, MembershipError>> + Send + 'static,
) -> Result<T, MembershipError> {
    tokio::spawn(change).await.map_err(|error| Error::Internal(error.to_string()))?
}

/// Adds a member in the place of a damaged one, and removes the damaged one. If this is interrupted, it can be done
/// again from the beginning.
async fn replace(handle: &Handle, damaged: MemberId, peer_url: String) -> Result<MemberId, MembershipError> {
    handle.read_index().await?;
    let status = handle.raft().status();
    let is_alive = damaged == handle.member_id() || status.answering.contains(&damaged);
    // Only the leader knows who answers. The damaged member goes on to ask the others.
    if !handle.leadership_now().is_self || is_alive {
        return Err(MembershipError::NotReplaceable(damaged));
    }
    let mut members = status.members;
    let old = members.remove(&damaged);
    let there = members.iter().find(|(_, (member, _))| member.peer_url == peer_url);
    // A member that votes or has told its name has been started. So it is not one that was added here before.
    if there.is_some_and(|(_, (member, votes))| *votes || !member.name.is_empty()) {
        return Err(MembershipError::UrlInUse(peer_url));
    }
    let there = there.map(|(id, _)| *id);
    let new = match (&old, there) {
        (_, Some(new)) => new,
        (Some((member, _)), None) if member.peer_url == peer_url => {
            let (id, member) = new_member(peer_url);
            handle.raft().add_learner(id, member).await?;
            id
        }
        // An operator has removed the damaged member, perhaps for good.
        _ => return Err(MembershipError::NoMemberAt(damaged, peer_url)),
    };
    if let Some((_, votes)) = old {
        // The damaged member may have been a learner that was about to get a vote.
        if votes || handle.members().requested_promotions().contains(&damaged) {
            handle.members().request_promotion(new, true).await?;
        }
        handle.raft().remove(damaged).await?;
    }
    tracing::info!(%damaged, %new, "a damaged member is replaced");
    Ok(new)
}
