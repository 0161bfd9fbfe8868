//! Member startup: determines the IDs, starts Raft, and bootstraps or joins the cluster.
//!
//! | the data directory has | `cluster_state` | the member |
//! |---|---|---|
//! | an identity | | resumes with that identity |
//! | none | new | bootstraps the cluster or, if it already exists, adopts the ID registered for its peer URL |
//! | none | existing | requests the ID registered for its peer URL |
//!
//! A member with the state `new` whose peers run a different cluster joins it if it was added there, and
//! otherwise fails. It could never reach a quorum of its own. An initial member without data also fails if a
//! peer knows that it has run before.

pub mod replace_damaged;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;

use async_recursion::async_recursion as boxed;
use futures::future::join_all;
use proto::etcd::etcdserverpb::{self as pb, cluster_client::ClusterClient};
use raft::disk::Disk;
use raft::{Dial, Member, MemberId, Node, PeerTls};
use tokio::net::lookup_host;
use tokio::sync::watch;
use tokio::time::timeout;

use self::replace_damaged::past_role;
use super::{Dependencies, Handle, Peers, Sizes};
use crate::Error;
use crate::data_dir::{self, Identity, identity, set_aside};
use crate::limits::{
    CHECKPOINT_QUOTA_DIVISOR, CLUSTER_PROBE_TIMEOUT, ENGINE_RESERVE_BYTES, IN_MEMORY_LOG_BYTES_MAX,
    JOIN_ATTEMPTS, JOIN_REQUEST_TIMEOUT, JOIN_TIMEOUT, LEADER_WAIT_MARGIN_MS, RECORD_BYTES_MAX,
};
use crate::machine::Machine;
use crate::options::{ClusterState, Options};

/// How much data a starting member has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Stored {
    /// Neither a log nor a state.
    Nothing,
    /// A log, but an empty state. After a crash, the log may hold all of the cluster's data.
    Log,
    /// A state that has applied entries.
    State,
}

impl Stored {
    /// Classifies a member whose log is on `disk`. `is_new` is whether its state is empty.
    pub fn of(options: &Options, disk: &dyn Disk, is_new: bool) -> Self {
        match disk.list(&options.data_dir.join(data_dir::RAFT).join("log")) {
            _ if !is_new => Self::State,
            Ok(files) if files.is_empty() => Self::Nothing,
            Err(error) if error.kind() == ErrorKind::NotFound => Self::Nothing,
            Ok(_) | Err(_) => Self::Log,
        }
    }
}

/// Loads the member's identity from the data directory, or determines a new one.
#[boxed]
pub async fn identify(options: &Options, dial: Dial, stored: Stored) -> Result<Identity, Error> {
    let (peers, is_new) = (Peers { options, dial }, stored != Stored::State);
    if options.in_memory {
        options.validate_founding()?;
        return match options.cluster_state {
            ClusterState::New if is_new && options.replace_damaged => {
                first_identity(peers, &survey(peers).await).await
            }
            ClusterState::New => Ok(founder(options)),
            ClusterState::Existing => join(peers).await,
        };
    }
    let directory = &options.data_dir;
    let refuse = |detail: String| Error::Directory { path: directory.join("member.json"), detail };
    let Some(record) = identity::read(directory).map_err(|error| refuse(error.to_string()))? else {
        options.validate_founding()?;
        let new = match options.cluster_state {
            ClusterState::New => {
                let views = survey(peers).await;
                let new = first_identity(peers, &views).await?;
                if stored == Stored::Nothing && is_founder(options, &new) {
                    check_never_ran(peers, &views, new).await?;
                }
                new
            }
            ClusterState::Existing => join(peers).await?,
        };
        identity::write(directory, new, &options.cluster_token).map_err(|error| refuse(error.to_string()))?;
        return Ok(new);
    };
    if identity::canonical_token(&record.cluster_token) != identity::canonical_token(&options.cluster_token) {
        let (found, requested) = (&record.cluster_token, &options.cluster_token);
        return Err(refuse(format!("it belongs to cluster {found:?}, not {requested:?}")));
    }
    let own = record.identity();
    if !is_new || options.cluster_state != ClusterState::New || !is_founder(options, &own) {
        return Ok(own);
    }
    // This member started as an initial member but never heard from its peers. The cluster may already exist
    // and may have registered a replacement for this member.
    let views = survey(peers).await;
    match registered_identity(options, &views) {
        Some(known) if known != own && !has_moved(options, &views, own) => {
            tracing::warn!(old = %own.id, new = %known.id, "the cluster already exists and has a different ID for this member");
            let changed = set_aside::remove_content(&directory.join(data_dir::RAFT))
                .and_then(|()| identity::write(directory, known, &options.cluster_token));
            changed.map_err(|error| refuse(error.to_string()))?;
            Ok(known)
        }
        Some(_) | None if stored == Stored::Nothing => {
            check_never_ran(peers, &views, own).await.map(|()| own)
        }
        Some(_) | None => Ok(own),
    }
}

/// Derives the identity that this member would have as an initial member.
fn founder(options: &Options) -> Identity {
    let urls = options.members.values().map(String::as_str);
    Identity {
        id: identity::founder_id(&options.cluster_token, &options.peer_url),
        cluster_id: identity::initial_cluster_id(&options.cluster_token, urls),
    }
}

/// Whether `identity` is that of an initial member with these options.
pub fn is_founder(options: &Options, identity: &Identity) -> bool {
    founder(options) == *identity
}

/// Whether the member is starting for the first time and is configured to bootstrap a cluster.
pub fn is_bootstrap_start(options: &Options) -> bool {
    options.cluster_state == ClusterState::New && !identity::exists(&options.data_dir)
}

/// Requests the ID registered for this member's peer URL from a running cluster.
async fn join(peers: Peers<'_>) -> Result<Identity, Error> {
    let own_url = &peers.options.peer_url;
    let mut last = "no other member is configured".to_owned();
    for _ in 0..JOIN_ATTEMPTS {
        for url in peers.options.members.values().filter(|url| *url != own_url) {
            match timeout(JOIN_REQUEST_TIMEOUT, fetch_identity(peers, url)).await {
                Ok(Ok(Some(identity))) => return Ok(identity),
                Ok(Ok(None)) => last = format!("{url} has no member with peer URL {own_url}; add it first"),
                Ok(Err(detail)) => last = format!("{url}: {detail}"),
                Err(_elapsed) => last = format!("{url} did not respond"),
            }
        }
    }
    Err(Error::Join { detail: last })
}

/// A peer's view of its cluster.
struct View<'a> {
    url: &'a str,
    cluster_id: u64,
    members: Vec<pb::Member>,
}

/// Returns the views of the other initial members that respond.
async fn survey(peers: Peers<'_>) -> Vec<View<'_>> {
    let others = peers.options.members.values().filter(|url| **url != peers.options.peer_url);
    // Use serializable reads, because there may be no quorum or leader yet.
    let views = others.map(|url| view(peers, url, false));
    join_all(views).await.into_iter().flatten().collect()
}

async fn view<'a>(peers: Peers<'_>, url: &'a str, linearizable: bool) -> Option<View<'a>> {
    let listed = timeout(CLUSTER_PROBE_TIMEOUT, list_members(peers, url, linearizable)).await;
    let (cluster_id, members) = listed.ok()?.ok()?;
    Some(View { url, cluster_id, members })
}

/// Determines the identity of a member without data whose cluster state is `new`.
async fn first_identity(peers: Peers<'_>, views: &[View<'_>]) -> Result<Identity, Error> {
    let options = peers.options;
    let Some(other) = other_cluster(peers, views).await else {
        return Ok(registered_identity(options, views).unwrap_or_else(|| founder(options)));
    };
    // A member has no name until it starts.
    match own_entry(options, &other.members).filter(|member| member.name.is_empty()) {
        Some(added) => Ok(Identity { id: MemberId(added.id), cluster_id: other.cluster_id }),
        None => Err(cannot_bootstrap(&other)),
    }
}

/// Fails if a peer knows that the initial member `own`, which has no data, has run before. Raft detects this
/// only when that peer calls, and until then a majority of such members could serve an empty store.
async fn check_never_ran(peers: Peers<'_>, views: &[View<'_>], own: Identity) -> Result<(), Error> {
    let asked = views.iter().map(|view| timeout(CLUSTER_PROBE_TIMEOUT, past_role(peers, view.url, own)));
    if join_all(asked).await.into_iter().flatten().any(|role| role.is_some()) {
        return Err(Error::Damaged {
            detail: format!("member {} came back without the data it had", own.id),
        });
    }
    // A restored cluster has IDs that the options do not determine, and its survivors may lack a quorum.
    for other in views.iter().filter(|view| view.cluster_id != own.cluster_id) {
        let Some(member) = own_entry(peers.options, &other.members) else { continue };
        let past = Identity { id: MemberId(member.id), cluster_id: other.cluster_id };
        if let Ok(Some(_)) = timeout(CLUSTER_PROBE_TIMEOUT, past_role(peers, other.url, past)).await {
            return Err(cannot_bootstrap(other));
        }
    }
    Ok(())
}

/// Returns the cluster that the peers run with a quorum, unless one of them shares this member's initial
/// cluster.
async fn other_cluster<'a>(peers: Peers<'_>, views: &[View<'a>]) -> Option<View<'a>> {
    let own = founder(peers.options).cluster_id;
    if views.iter().any(|view| view.cluster_id == own) {
        return None;
    }
    join_all(views.iter().map(|other| view(peers, other.url, true))).await.into_iter().flatten().next()
}

fn cannot_bootstrap(other: &View<'_>) -> Error {
    let View { url, cluster_id, .. } = other;
    let detail = format!(
        "this member is configured to create a cluster, but {url} already runs cluster {cluster_id:x}. To join \
         it, add this member there, and start it with an empty data directory and the cluster state `existing`"
    );
    Error::Join { detail }
}

/// Fails if this member is still waiting for its first election, while its peers run another cluster. They
/// may have been unreachable when it started.
pub async fn check_can_bootstrap(member: &Handle) -> Result<(), Error> {
    let options = member.options();
    let is_waiting = options.cluster_state == ClusterState::New
        && is_founder(options, &member.identity())
        && member.raft().status().last_index.0 == 0;
    if !is_waiting {
        return Ok(());
    }
    let other = other_cluster(member.peers(), &survey(member.peers()).await).await;
    other.map_or(Ok(()), |other| Err(cannot_bootstrap(&other)))
}

/// Returns the identity registered for this member's peer URL, as reported by the other initial members, if
/// the cluster already exists. If this member lost its disk and was replaced, the result is the replacement's
/// identity, and the original ID is no longer valid.
fn registered_identity(options: &Options, views: &[View<'_>]) -> Option<Identity> {
    let founder = founder(options);
    let ours = views.iter().filter(|view| view.cluster_id == founder.cluster_id);
    let ids = ours.filter_map(|view| Some(MemberId(own_entry(options, &view.members)?.id)));
    // Prefer the identity of a replacement member, because a lagging peer may still list the initial member.
    ids.max_by_key(|id| *id != founder.id).map(|id| Identity { id, ..founder })
}

/// Whether a peer lists the member `own` at a URL other than the configured one, which may then belong to
/// another member.
fn has_moved(options: &Options, views: &[View<'_>], own: Identity) -> bool {
    let mut members = views.iter().flat_map(|view| &view.members);
    members.any(|member| member.id == own.id.0 && !member.peer_ur_ls.contains(&options.peer_url))
}

/// Queries a quorum for the ID registered for this member's peer URL.
async fn fetch_identity(peers: Peers<'_>, url: &str) -> Result<Option<Identity>, String> {
    let (cluster_id, members) = list_members(peers, url, true).await?;
    let own = match own_entry(peers.options, &members) {
        None => resolved_entry(peers.options, &members).await,
        found => found,
    };
    Ok(own.map(|member| Identity { id: MemberId(member.id), cluster_id }))
}

/// Returns the member whose peer URL is another spelling of this member's, such as its IP address. Members
/// that have started under another name are skipped, because a stale DNS record may point to them.
async fn resolved_entry<'a>(options: &Options, members: &'a [pb::Member]) -> Option<&'a pb::Member> {
    let (scheme, own) = options.peer_url.split_once("://")?;
    for member in members {
        let url = member.peer_ur_ls.concat();
        let Some((other_scheme, other)) = url.split_once("://") else { continue };
        if (member.name.is_empty() || member.name == options.name) && other_scheme == scheme {
            let (ours, theirs) = (resolve(own).await, resolve(other).await);
            if ours.iter().any(|address| theirs.contains(address)) {
                return Some(member);
            }
        }
    }
    None
}

async fn resolve(authority: &str) -> Vec<SocketAddr> {
    lookup_host(authority).await.map(Iterator::collect).unwrap_or_default()
}

/// Returns the member that has this member's peer URL.
fn own_entry<'a>(options: &Options, members: &'a [pb::Member]) -> Option<&'a pb::Member> {
    let ours = members.iter().filter(|member| member.peer_ur_ls.contains(&options.peer_url));
    // While a damaged member is being replaced, the old and the new one are both listed, and the old one
    // still votes.
    let founder = identity::founder_id(&options.cluster_token, &options.peer_url);
    ours.max_by_key(|member| member.id == founder.0)
}

/// Fetches the cluster ID and member list from a peer.
async fn list_members(
    peers: Peers<'_>,
    url: &str,
    linearizable: bool,
) -> Result<(u64, Vec<pb::Member>), String> {
    let channel = peers.channel(url).map_err(|error| error.to_string())?;
    let request = pb::MemberListRequest { linearizable };
    let response = ClusterClient::new(channel).member_list(request).await;
    let response = response.map_err(|status| status.to_string())?.into_inner();
    Ok((response.header.map_or(0, |header| header.cluster_id), response.members))
}

/// Whether a peer's linearizable member list shows that this member was removed.
pub async fn is_removed(member: &Handle) -> bool {
    let (id, members) = (member.member_id(), member.raft().status().members);
    let others = members.iter().filter(|(other, _)| **other != id).map(|(_, (other, _))| &other.peer_url);
    // A member that the leader has never reached knows only the configured peers.
    let Options { members: configured, peer_url, .. } = member.options();
    let configured = configured.values().filter(|url| members.is_empty() && *url != peer_url);
    for url in others.chain(configured).collect::<Vec<_>>() {
        let listed = timeout(JOIN_TIMEOUT, list_members(member.peers(), url, true)).await;
        if let Ok(Ok((cluster_id, members))) = listed
            && cluster_id == member.cluster_id()
        {
            return !members.iter().any(|member| member.id == id.0);
        }
    }
    false
}

/// Starts the Raft member.
#[boxed]
pub async fn start_raft(
    options: &Options,
    identity: &Identity,
    machine: Arc<Machine>,
    tls: Option<watch::Receiver<PeerTls>>,
    dependencies: Dependencies,
) -> Result<Node, Error> {
    let defaults = raft::Options::default();
    let sizes = dependencies.sizes.unwrap_or(Sizes {
        log_segment_bytes: defaults.log_segment_bytes,
        log_keep_bytes: defaults.log_keep_bytes,
        log_keep_absent_ms: defaults.log_keep_absent_ms,
        snapshot_bytes: match options.has_memory_engine() {
            true => defaults.snapshot_bytes.max(options.in_memory_quota_bytes / CHECKPOINT_QUOTA_DIVISOR),
            false => defaults.snapshot_bytes,
        },
    });
    let raft_options = raft::Options {
        id: identity.id,
        cluster_id: identity.cluster_id,
        data_dir: options.data_dir.join(data_dir::RAFT),
        heartbeat_interval_ms: options.heartbeat_interval_ms,
        election_timeout_min_ms: options.election_timeout_ms,
        election_timeout_max_ms: options.election_timeout_ms * 5 / 4,
        snapshot_entries: options.snapshot_entries,
        log_keep_entries: defaults.log_keep_entries.min(options.snapshot_entries),
        log_segment_bytes: sizes.log_segment_bytes,
        log_keep_bytes: sizes.log_keep_bytes,
        log_keep_absent_ms: sizes.log_keep_absent_ms,
        log_keep_lagging_bytes: match options.in_memory {
            true => IN_MEMORY_LOG_BYTES_MAX,
            false => defaults.log_keep_lagging_bytes,
        },
        snapshot_bytes: sizes.snapshot_bytes,
        log_reserve_bytes: ENGINE_RESERVE_BYTES.min(options.free_bytes_min / 2),
        command_bytes_max: RECORD_BYTES_MAX,
        propose_timeout_ms: options.request_timeout_ms(),
        read_timeout_ms: options.request_timeout_ms(),
        leader_wait_ms: options.request_timeout_ms() - LEADER_WAIT_MARGIN_MS,
        ..defaults
    };
    Ok(Node::start_on(raft_options, machine, tls, dependencies.raft).await?)
}

/// Bootstraps the cluster if this is an initial member that has not done so yet. All initial members use the
/// same membership, so the order does not matter.
#[boxed]
pub async fn bootstrap_cluster(member: &Handle) -> Result<(), Error> {
    let (options, raft) = (member.options(), member.raft());
    // A database with a Raft position already belongs to a cluster, even if the log is empty, as it is after
    // a restore from a backup.
    let has_cluster = member.machine().has_position()?;
    if options.cluster_state == ClusterState::Existing || has_cluster || raft.is_initialized() {
        return Ok(());
    }
    let founder = |(name, url): (&String, &String)| {
        (identity::founder_id(&options.cluster_token, url), identity::founder(name, url))
    };
    let mut members: BTreeMap<MemberId, Member> = options.members.iter().map(founder).collect();
    if let [only] = members.values_mut().collect::<Vec<_>>().as_mut_slice() {
        // A single member can set its client URLs immediately.
        only.client_urls.clone_from(&options.client_urls);
    }
    if !members.contains_key(&member.member_id()) {
        // The member has joined, or replaces a damaged one, and has not heard from the others yet.
        return Ok(());
    }
    match raft.initialize(members).await {
        Ok(()) | Err(raft::Error::AlreadyInitialized) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_joining_member_is_found_by_the_address_of_its_peer_url() {
        let options = Options::member("own", "/d", [("own".into(), "http://localhost:1".into())].into());
        for (name, url, expected) in [
            ("", "http://127.0.0.1:1", true),
            ("own", "http://127.0.0.1:1", true),
            ("", "http://127.0.0.1:2", false),
            ("", "https://127.0.0.1:1", false),
            ("started", "http://127.0.0.1:1", false),
        ] {
            let members =
                [pb::Member { name: name.into(), peer_ur_ls: vec![url.into()], ..Default::default() }];
            assert_eq!(resolved_entry(&options, &members).await.is_some(), expected, "{name} {url}");
        }
    }

    #[test]
    fn initial_members_derive_consistent_ids() {
        let members: BTreeMap<String, String> =
            ["a", "b", "c"].map(|name| (name.to_owned(), format!("http://{name}:1"))).into();
        let of = |name: &str| founder(&Options::member(name, "/d", members.clone()));
        assert_eq!(of("a").cluster_id, of("b").cluster_id);
        assert_ne!(of("a").id, of("b").id);
        let other = Options { cluster_token: "x".into(), ..Options::member("a", "/d", members.clone()) };
        assert_ne!(founder(&other).cluster_id, of("a").cluster_id);
    }
}
