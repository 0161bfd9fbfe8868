//! Replaces a corrupt member with a new one in the same directory, with the help of its peers.
//!
//! ```text
//! this member: records the damage ──► requests replacement ──► sets the corrupt data aside ──► starts with the new ID and receives a snapshot
//! the leader:                         adds a new member at this URL, removes the damaged one
//! ```
//!
//! The procedure is crash-safe: the damage marker is removed last, and the replacement request is idempotent.
//!
//! An in-memory member loses its data whenever it stops, and is replaced in the same way when it starts again.

use std::collections::BTreeSet;
use std::io;

use async_recursion::async_recursion as boxed;
use futures::future::join_all;
use proto::store::{LevelRequest, ReplaceRequest};
use raft::{Dial, MemberId};
use tokio::time::{Instant, timeout};

use super::super::Peers;
use super::{Stored, identify, list_members, resolved_entry, view};
use crate::Error;
use crate::data_dir::{self, Identity, damage, known_peers, set_aside};
use crate::limits::{CLUSTER_PROBE_TIMEOUT, REPLACE_PAUSE, REPLACE_RETRY_TIMEOUT, REPLACE_TIMEOUT};
use crate::options::Options;

/// The response metadata in which a member lists the members that it knows to have run.
pub const MET: &str = "kontiki-met";

/// The successor of an in-memory member.
pub struct Successor {
    /// The new IDs.
    pub identity: Identity,
    /// Whether it will be promoted, because its predecessor was a voter.
    pub will_vote: bool,
}

/// Requests a successor if a peer knows that the empty in-memory member `own` has run before.
#[boxed]
pub async fn replace_restarted(
    options: &Options,
    dial: Dial,
    own: Identity,
) -> Result<Option<Successor>, Error> {
    let (peers, others) = (Peers { options, dial }, other_urls(options));
    let asked = others.iter().map(|url| timeout(CLUSTER_PROBE_TIMEOUT, past_role(peers, url, own)));
    let Some(will_vote) = join_all(asked).await.into_iter().flatten().flatten().max() else {
        return Ok(None);
    };
    let id = request_replacement(peers, own, &others).await.map_err(|detail| Error::Join {
        detail: format!("this in-memory member has restarted, and its peers did not replace it: {detail}"),
    })?;
    tracing::info!(old = %own.id, new = %id, "this in-memory member has restarted and rejoins with a new ID");
    Ok(Some(Successor { identity: Identity { id, ..own }, will_vote }))
}

/// Returns whether `own` is a voter, if the peer at `url` knows that it has run.
pub(super) async fn past_role(peers: Peers<'_>, url: &str, own: Identity) -> Option<bool> {
    let mut peer = peers.members_client(url, CLUSTER_PROBE_TIMEOUT).ok()?;
    let response = peer.level(LevelRequest { cluster_id: own.cluster_id }).await.ok()?;
    response.metadata().get_all(MET).iter().find(|met| **met == own.id.0.to_string())?;
    let (_, members) = list_members(peers, url, false).await.ok()?;
    Some(members.iter().any(|member| member.id == own.id.0 && !member.is_learner))
}

/// Prepares the directory for a new member after startup has `failed` because of corruption. If there are no
/// peers or they reject the request, the data is left in place.
#[boxed]
pub async fn replace(options: &Options, dial: Dial, failed: Error) -> Result<(), Error> {
    let (directory, others) = (&options.data_dir, other_urls(options));
    if others.is_empty() {
        return Err(failed);
    }
    let found_at = damage::found_at(directory);
    // If the damage marker predates this member's last replacement, that replacement was interrupted and must
    // be completed.
    let replaced_at = set_aside::replaced_at(directory);
    let replaced_at = replaced_at.filter(|replaced| found_at.is_none_or(|found| found > *replaced));
    let ago = replaced_at.and_then(|replaced| replaced.elapsed().ok());
    if let Some(ago) = ago.filter(|ago| *ago < REPLACE_PAUSE) {
        let detail =
            format!("{failed}; it was replaced only {} minutes ago: check its disk", ago.as_secs() / 60);
        return Err(Error::Damaged { detail });
    }
    let _lock = data_dir::lock(directory)?;
    if found_at.is_none() {
        damage::record(directory, &failed);
    }
    let old = identify(options, dial, Stored::State).await?;
    tracing::warn!(error = %failed, "this member is damaged; requesting a replacement from its peers");
    let id =
        request_replacement(Peers { options, dial }, old, &others).await.map_err(|detail| Error::Join {
            detail: format!("this member is damaged ({failed}), and its peers did not replace it: {detail}"),
        })?;
    let new = Identity { id, ..old };
    let replaced = set_aside::replace_member(directory, new, &options.cluster_token);
    let done = replaced.and_then(|()| damage::clear(directory));
    done.map_err(|error: io::Error| Error::Directory { path: directory.clone(), detail: error.to_string() })?;
    tracing::warn!(old = %old.id, new = %new.id, "this member was damaged and is restarting with a new ID");
    Ok(())
}

/// Returns the peer URLs of the other initial members and of the members saved during the last run.
fn other_urls(options: &Options) -> BTreeSet<String> {
    let mut urls = known_peers::read(&options.data_dir);
    urls.extend(options.members.values().cloned());
    urls.remove(&options.peer_url);
    urls
}

/// Requests a replacement for this member from its peers, and returns the new ID.
async fn request_replacement(
    peers: Peers<'_>,
    old: Identity,
    urls: &BTreeSet<String>,
) -> Result<MemberId, String> {
    let peer_url = peers.options.peer_url.clone();
    let mut request = ReplaceRequest { cluster_id: old.cluster_id, member: old.id.0, peer_url };
    let mut last = "no peer was contacted".to_owned();
    let (begin, mut backoff) = (Instant::now(), retry::BRIEF.backoff());
    // Keep retrying, because the peers must first detect that this member is down and may have to elect a
    // leader.
    while begin.elapsed() < REPLACE_RETRY_TIMEOUT {
        for url in urls {
            let Ok(mut member) = peers.members_client(url, REPLACE_TIMEOUT) else { continue };
            match timeout(REPLACE_TIMEOUT, member.replace(request.clone())).await {
                Ok(Ok(response)) => return Ok(MemberId(response.into_inner().member)),
                Ok(Err(status)) => {
                    last = format!("{url}: {}", status.message());
                    // The cluster may know this member under another spelling of its URL.
                    if status.code() == tonic::Code::NotFound
                        && let Some(known) = view(peers, url, false).await
                        && let Some(own) = resolved_entry(peers.options, &known.members).await
                    {
                        request.peer_url = own.peer_ur_ls.concat();
                    }
                }
                Err(_elapsed) => last = format!("{url} did not respond"),
            }
        }
        backoff.wait().await;
    }
    Err(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn others_are_known_from_the_last_run_and_from_the_options() {
        let scratch = tempfile::tempdir().unwrap();
        let url = |name: &str| format!("http://{name}:1");
        let founders = ["a", "b"].map(|name| (name.to_owned(), url(name)));
        let options = Options::member("a", scratch.path(), founders.into());
        assert_eq!(other_urls(&options), [url("b")].into());
        known_peers::write(scratch.path(), &[url("a"), url("c")].into()).unwrap();
        assert_eq!(other_urls(&options), [url("b"), url("c")].into());
    }
}
