//! Promotes learners, and keeps member URLs up to date in the cluster and the data directory.

use std::collections::BTreeSet;

use futures::future::join_all;
use raft::{Member, MemberId};
use tokio::time::timeout;

use super::super::Handle;
use super::ticks;
use crate::Error;
use crate::data_dir::known_peers;
use crate::limits::{ANNOUNCE_INTERVAL, PEER_URLS_RETRY_INTERVAL, RETRY_INTERVAL};

/// On the leader, promotes each learner with a [promotion request](super::super::Members::request_promotion)
/// once it has caught up. A learner that never starts does not block the others.
pub async fn promote(member: Handle) -> Result<(), Error> {
    let mut ticks = ticks(RETRY_INTERVAL);
    loop {
        ticks.tick().await;
        if member.leadership_now().is_self {
            let requested = member.members().requested_promotions();
            join_all(requested.into_iter().map(|id| promote_one(&member, id))).await;
        }
    }
}

async fn promote_one(member: &Handle, id: MemberId) {
    let outcome = match member.raft().status().members.remove(&id) {
        Some((_, false)) => member.raft().promote(id).await.map_err(|error| error.to_string()),
        // The learner has become a voter or was removed, so clear its promotion request.
        Some((_, true)) | None => {
            let done = member.members().request_promotion(id, false).await;
            done.map_err(|error| error.to_string())
        }
    };
    if let Err(error) = outcome {
        tracing::debug!(member = %id, %error, "a learner is not ready to vote yet");
    }
}

/// Writes the peer URLs of the other members into the data directory whenever they change.
pub async fn remember_peers(member: Handle) -> Result<(), Error> {
    let mut written = None;
    loop {
        let status = member.raft().status();
        let others = status.members.iter().filter(|(id, _)| **id != status.id);
        let urls: BTreeSet<String> = others.map(|(_, (other, _))| other.peer_url.clone()).collect();
        // A new member has no membership until it hears from the leader, which does not mean that it is alone.
        if !status.members.is_empty() && written.as_ref() != Some(&urls) {
            let (directory, new) = (member.options().data_dir.clone(), urls.clone());
            match member.machine().work().run(move || known_peers::write(&directory, &new)).await {
                Ok(Ok(())) => written = Some(urls),
                Ok(Err(error)) => tracing::debug!(%error, "failed to save the peer URLs"),
                Err(_stopped) => {}
            }
        }
        if let Ok(Err(_stopped)) =
            timeout(PEER_URLS_RETRY_INTERVAL, member.raft().members_changed(&status)).await
        {
            return std::future::pending().await;
        }
    }
}

/// Publishes this member's name and client URLs. At bootstrap, members know only each other's peer URLs.
pub async fn publish_attributes(member: Handle) -> Result<(), Error> {
    let id = member.member_id();
    let mut leadership = member.leadership();
    let known = || member.raft().status().members.get(&id).map(|(known, _)| known.clone());
    let wanted = |known: &Member| Member {
        name: member.options().name.clone(),
        client_urls: member.options().client_urls.clone(),
        peer_url: known.peer_url.clone(),
    };
    loop {
        if let Some(before) = known() {
            if before == wanted(&before) {
                member.members().set_announced();
                return std::future::pending().await;
            }
            let announced = async {
                // Start with a linearizable read, which waits until the initial membership is committed.
                // Before that, the leader rejects membership changes and openraft logs an error.
                member.raft().read_index().await?;
                let Member { name, client_urls, .. } = wanted(&before);
                member.raft().set_attributes(id, name, client_urls).await
            };
            match announced.await {
                Ok(()) => continue,
                Err(error) => {
                    tracing::debug!(%error, "failed to publish this member's attributes; will retry")
                }
            }
        }
        // Retry early when a newly started member discovers the leader.
        if let Ok(Err(_stopped)) = timeout(ANNOUNCE_INTERVAL, leadership.changed()).await {
            return std::future::pending().await;
        }
    }
}
