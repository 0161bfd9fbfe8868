//! Forms a cluster from replicas that share a list of peers and a secret.
//!
//! A replica with data starts like any other member. A replica without data listens on its peer port, which
//! Raft does not use yet, and reports its status to callers that know the secret. It waits for one of two
//! events:
//!
//! - The leader finds this replica while polling the listed peers that do not respond to Raft. The leader
//!   removes the previous member at that URL and adds a new one. Both changes need a quorum.
//! - This replica is first in the peer list, and *every* replica reports an unused data directory and the
//!   same list. This replica then creates a cluster with itself as the only member, and admits the others.
//!
//! A replica that has data or is down never reports an unused directory, so a single surviving disk prevents
//! the creation of a second cluster (invariant D2). Only the process listening at a member's URL can replace
//! that member. Every cluster that is created or restored gets a random ID, so it rejects a disk from an
//! earlier cluster with the same peers.

mod channel;
mod formation;
mod keys;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};

use async_recursion::async_recursion as boxed;
use futures::FutureExt as _;
use serde::{Deserialize, Serialize};
use store_client::Revision;
use tracing::warn;

use crate::data_dir::replica::{self, Content};
use crate::data_dir::{check_format, damage, identity};
use crate::limits::{REPLICA_SECRET_BYTES_MIN, REPLICA_WARNING_INTERVAL};
use crate::member::Handle;
use crate::options::{ClusterState, Options};
use crate::server::Server;
use crate::{BackupError, Error, Restore};
use formation::Formation;
pub use formation::{Arrival, Welcome};

/// The configuration that all replicas of a service share: a list of peers and a secret.
///
/// ```no_run
/// # async fn replica(name: String, secret: String) -> Result<(), Box<dyn std::error::Error>> {
/// use kontiki_store::{CancellationToken, Options, Peer, Replicas};
///
/// let peers = (0..3).map(|n| Peer::new(format!("app-{n}"), format!("https://app-{n}.app:2380")));
/// let server = Replicas::new(peers, secret).start(Options::replica(&name, "/data/store")).await?;
/// // Returns when the member stops, on request or after a disk failure. The process should then exit.
/// server.run(CancellationToken::new()).await?;
/// # Ok(()) }
/// ```
///
/// | a replica starts | result |
/// |---|---|
/// | with its data | It resumes. |
/// | with damaged data or none, and the others have a quorum | A new member replaces its previous one. |
/// | without data, and *all* replicas are running without data | The first in the list creates the cluster. |
/// | without data, in any other case | It waits, and logs why. |
/// | with the data of another replica | It fails. |
///
/// If half of the replicas or more have lost their data, [`restore`](Self::restore) the cluster.
#[derive(Clone)]
pub struct Replicas {
    peers: Vec<Peer>,
    secret: String,
    allows_creation: bool,
}

/// The name and address of a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Peer {
    /// Member name.
    pub name: String,
    /// Peer URL, `https://host:port`.
    pub url: String,
}

/// An error in a [`Replicas`] configuration.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidReplicas {
    /// Fewer than two peers. A single replica cannot distinguish a lost disk from its first start.
    #[error("at least two peers are required; a single server does not use `Replicas`")]
    TooFewPeers,
    /// The shared secret is too short to be secure.
    #[error("the shared secret must have at least 32 characters; generate one with `openssl rand -hex 32`")]
    ShortSecret,
    /// The peer with this name is malformed or repeated.
    #[error("peer {0:?} needs a unique name and a unique URL of the form https://HOST:PORT")]
    Peer(String),
    /// No peer has this server's name.
    #[error("this server's name {0:?} is not in the list of peers")]
    NotListed(String),
}

impl Peer {
    /// Creates a peer. `url` has the form `https://HOST:PORT`, with a DNS name or an IP address.
    pub fn new(name: impl Into<String>, url: impl Into<String>) -> Self {
        Self { name: name.into(), url: url.into() }
    }

    /// Returns the host and port of a well-formed URL. An IPv6 address is returned without brackets.
    fn address(&self) -> Option<(&str, u16)> {
        let (host, port) = self.url.strip_prefix("https://")?.rsplit_once(':')?;
        let is_plain = self.url.parse::<http::Uri>().is_ok_and(|uri| uri.host() == Some(host));
        is_plain.then_some((host.trim_matches(['[', ']']), port.parse().ok()?))
    }
}

impl Replicas {
    /// Creates the configuration. `peers` must list all replicas, in the same order on every replica.
    /// `secret` is a random string of at least 32 characters, which gives full access to the cluster. Use a
    /// different one for each cluster. Whitespace around the secret is ignored.
    pub fn new(peers: impl IntoIterator<Item = Peer>, secret: impl AsRef<str>) -> Self {
        Self {
            peers: peers.into_iter().collect(),
            secret: secret.as_ref().trim().to_owned(),
            allows_creation: true,
        }
    }

    /// Sets whether to create a cluster when no replica has data. Enabled by default. Disable this once the
    /// cluster exists, so that replicas wait instead of starting empty if all disks are lost.
    #[must_use]
    pub fn allow_creation(self, allows_creation: bool) -> Self {
        Self { allows_creation, ..self }
    }

    /// Returns the list of peers.
    pub fn peers(&self) -> &[Peer] {
        &self.peers
    }

    /// Starts the replica `options.name`. Returns once it has caught up, and it and a majority of the replicas
    /// are voters. The next replica can then be restarted, even if the members are in memory.
    ///
    /// This sets `members`, `peer_url` and `cluster_state`. Unless they are configured, `peer_tls` is derived
    /// from the secret, and `listen_peer` is the peer URL's port on all interfaces, or on loopback if the host
    /// is `localhost` or a loopback address.
    ///
    /// The wait has no time limit, so start the replicas of one process concurrently. Dropping the future
    /// stops the replica as a crash would.
    ///
    /// # Errors
    ///
    /// Fails like [`Server::start`], and if the directory belongs to another replica or its member was removed.
    #[boxed]
    pub async fn start(&self, options: Options) -> Result<Server, Error> {
        let options = self.complete(options)?;
        loop {
            let server = self.start_member(options.clone()).await?;
            let (member, url) = (server.handle(), options.peer_url.clone());
            let welcome: Welcome =
                Box::new(move |_| std::future::ready(Ok(url.clone().into_bytes())).boxed());
            server.spawn("replica admission", self.clone().admit(member.clone(), welcome));
            let error = tokio::select! {
                started = server.until_voter(self.voters_min()) => match started {
                    Ok(server) => return Ok(server),
                    Err(error) => error,
                },
                never = warn_while_waiting() => match never {},
            };
            match error {
                // Two leaders can admit a replica in turn. The first member has received nothing.
                Error::Removed if !member.raft().is_initialized() => on_disk(&options, replica::vacate)?,
                // The next start replaces the member, or fails if it was replaced recently.
                _ if options.replace_damaged && !options.in_memory && damage::of_error(&error).is_some() => {}
                _ => return Err(error),
            }
            warn!(%error, "this replica's member has stopped; starting over");
        }
    }

    /// Restores a backup into the empty data directory of the replica `options.name`, and returns the revision
    /// at which the new cluster starts.
    ///
    /// First stop all replicas and move their data directories aside. Restore on *one* replica, and then
    /// [`start`](Self::start) all of them in any order. See [`Restore::run`] for the errors.
    #[boxed]
    pub async fn restore(&self, restore: &Restore, options: Options) -> Result<Revision, BackupError> {
        let own = self.peer(&options.name).map_err(|why| BackupError::Refused(why.to_string()))?;
        let members = [(own.name.clone(), own.url.clone())].into();
        let cluster_token = unique_token(&options);
        restore.run(&Options { members, cluster_token, ..options }).await
    }

    /// Validates the configuration, and returns the peer with this name.
    #[doc(hidden)]
    pub fn peer(&self, name: &str) -> Result<&Peer, InvalidReplicas> {
        if self.peers.len() < 2 {
            return Err(InvalidReplicas::TooFewPeers);
        }
        if self.secret.len() < REPLICA_SECRET_BYTES_MIN {
            return Err(InvalidReplicas::ShortSecret);
        }
        let mut seen = BTreeSet::new();
        for peer in &self.peers {
            let is_valid = !peer.name.is_empty() && peer.address().is_some();
            if !(is_valid && seen.insert(&peer.name) && seen.insert(&peer.url)) {
                return Err(InvalidReplicas::Peer(peer.name.clone()));
            }
        }
        let found = self.peers.iter().find(|peer| peer.name == name);
        found.ok_or_else(|| InvalidReplicas::NotListed(name.to_owned()))
    }

    /// Waits until a replica without data is admitted or may create the cluster. `is_unused` is whether it has
    /// no trace of a cluster. Cancel-safe.
    ///
    /// This, [`admit`](Self::admit) and [`majority`](Self::majority) are the steps of [`start`](Self::start),
    /// for an application that must receive its own keys before its member can start.
    #[boxed]
    #[doc(hidden)]
    pub async fn wait(
        &self,
        name: &str,
        addresses: &[SocketAddr],
        is_unused: bool,
    ) -> Result<Arrival, Error> {
        Formation::new(self)?.wait(name, addresses, is_unused).await
    }

    /// While `member` is the leader, adds the replicas that are waiting to join the cluster. Runs until the
    /// future is dropped.
    #[boxed]
    #[doc(hidden)]
    pub async fn admit(self, member: Handle, welcome: Welcome) -> Result<(), Error> {
        Formation::new(&self)?.admit_all(&member, &welcome).await;
        Ok(())
    }

    /// Waits until a majority of the replicas, including `member`, are voters.
    ///
    /// A replica must not report readiness earlier, for two reasons. A new cluster might exist on only one
    /// disk, and losing that disk would cause the cluster to be created again. A rolling update might also stop
    /// the next replica while the quorum still depends on that replica.
    #[boxed]
    #[doc(hidden)]
    pub async fn majority(self, member: Handle) {
        member.members().until_voter(self.voters_min()).await;
    }

    fn voters_min(&self) -> usize {
        self.peers.len() / 2 + 1
    }

    /// Fills in the options of a member that belongs to an existing cluster.
    fn complete(&self, mut options: Options) -> Result<Options, Error> {
        let own = self.peer(&options.name)?;
        let (host, port) = own.address().ok_or_else(|| InvalidReplicas::Peer(own.name.clone()))?;
        options.members = self.peers.iter().map(|peer| (peer.name.clone(), peer.url.clone())).collect();
        options.peer_url.clone_from(&own.url);
        options.cluster_state = ClusterState::Existing;
        if options.listen_peer.is_empty() {
            options.listen_peer.push(SocketAddr::new(listen_ip(host), port));
        }
        if options.peer_tls.is_none() {
            let derived = keys::peer_tls(&self.secret, host);
            options.peer_tls = Some(derived.map_err(|why| Error::Tls { detail: why.to_string() })?);
        }
        options.validate()?;
        Ok(options)
    }

    /// Resumes the member in the data directory, or waits until a new one can start.
    async fn start_member(&self, options: Options) -> Result<Server, Error> {
        on_disk(&options, |directory| Ok(check_format(directory).err()))?.map_or(Ok(()), Err)?;
        loop {
            let classify = || on_disk(&options, |directory| replica::content(directory).map(Some));
            let content = classify()?;
            let mut options = options.clone();
            let name = options.name.clone();
            if content == Some(Content::Member) {
                // Check before Raft starts, because a copy of a leader would act as that leader at once.
                check_owner(&options, on_disk(&options, replica::owner)?)?;
                options.cluster_token = stored_token(&options)?.unwrap_or(options.cluster_token);
                return claim(Server::start(options).await?).await;
            }
            let arrival = self.wait(&name, &options.listen_peer, content != Some(Content::Remains)).await?;
            // Meanwhile, a volume may have been mounted, or another process may have begun to use the directory.
            if classify()? != content {
                continue;
            }
            match arrival {
                Arrival::Create => {
                    on_disk(&options, replica::begin_creation)?;
                    options.cluster_token = stored_token(&options)?.unwrap_or_else(|| unique_token(&options));
                    options.cluster_state = ClusterState::New;
                    options.members.retain(|other, _| *other == name);
                }
                Arrival::Admitted(leader_url) => {
                    on_disk(&options, replica::vacate)?;
                    // Ask only this leader for the new IDs. Other peers may still run an earlier cluster.
                    options.members =
                        [(String::new(), String::from_utf8_lossy(&leader_url).into_owned())].into();
                }
            }
            match Server::start(options).await {
                Err(error @ Error::Join { .. }) => warn!(%error, "waiting for another admission"),
                started => return claim(started?).await,
            }
        }
    }
}

impl std::fmt::Debug for Replicas {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Replicas").field("peers", &self.peers).finish_non_exhaustive()
    }
}

/// Records this replica as the owner of its directory. A directory that was restored, or used without
/// [`Replicas`], has no owner yet, but its membership must agree.
async fn claim(server: Server) -> Result<Server, Error> {
    let member = server.handle();
    let options = member.options();
    let registered = member.raft().status().members.remove(&member.member_id());
    let claimed = check_owner(options, registered.map(|(own, _)| own.peer_url))
        .and_then(|()| on_disk(options, |directory| replica::claim(directory, &options.peer_url)));
    match claimed {
        Ok(()) => Ok(server),
        Err(error) => server.stop().await.and(Err(error)),
    }
}

fn check_owner(options: &Options, owner: Option<String>) -> Result<(), Error> {
    let Some(owner) = owner.filter(|owner| *owner != options.peer_url) else { return Ok(()) };
    let detail = format!(
        "it belongs to the replica at {owner}, not at {}: start this replica with an empty directory",
        options.peer_url
    );
    Err(Error::Directory { path: options.data_dir.clone(), detail })
}

/// Accesses the data directory. Returns the default value for an in-memory member.
fn on_disk<T: Default>(
    options: &Options,
    access: impl FnOnce(&std::path::Path) -> io::Result<T>,
) -> Result<T, Error> {
    let result = if options.in_memory { Ok(T::default()) } else { access(&options.data_dir) };
    result.map_err(|error| Error::Directory { path: options.data_dir.clone(), detail: error.to_string() })
}

/// Returns a cluster token from which no earlier cluster derived its IDs.
fn unique_token(options: &Options) -> String {
    format!("{}-{:016x}", options.cluster_token, rand::random::<u64>())
}

fn stored_token(options: &Options) -> Result<Option<String>, Error> {
    Ok(on_disk(options, identity::read)?.map(|record| record.cluster_token))
}

/// Chooses the listen address for a peer URL's host. A DNS name is not resolved, because its record may be
/// missing or stale while a pod starts, and `/etc/hosts` may map a machine's own name to loopback.
fn listen_ip(host: &str) -> IpAddr {
    match host.parse::<IpAddr>() {
        Ok(ip) if ip.is_loopback() => ip,
        Err(_) if host == "localhost" => Ipv4Addr::LOCALHOST.into(),
        // An IPv6 socket also accepts IPv4.
        Ok(IpAddr::V6(_)) | Err(_) if TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok() => {
            Ipv6Addr::UNSPECIFIED.into()
        }
        Ok(_) | Err(_) => Ipv4Addr::UNSPECIFIED.into(),
    }
}

async fn warn_while_waiting() -> std::convert::Infallible {
    loop {
        tokio::time::sleep(REPLICA_WARNING_INTERVAL).await;
        warn!(
            "waiting to catch up with a majority of the replicas; they must run with the same secret and cluster"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configuration_mistakes_are_named() {
        let (a, secret) = (Peer::new("a", "https://a:1"), "s".repeat(REPLICA_SECRET_BYTES_MIN));
        let check = |url: &str, secret: &str, name: &str| {
            Replicas::new([a.clone(), Peer::new("b", url)], secret).peer(name).err()
        };
        assert_eq!(check("https://[::1]:1", &secret, "a"), None);
        assert_eq!(check("https://b:1", &secret[1..], "a"), Some(InvalidReplicas::ShortSecret));
        assert_eq!(check("https://b:1", &secret, "c"), Some(InvalidReplicas::NotListed("c".into())));
        for url in
            ["https://a:1", "https://b", "http://b:1", "https://b:1/", "https://b/c:1", "https://::1:1"]
        {
            assert_eq!(check(url, &secret, "a"), Some(InvalidReplicas::Peer("b".into())), "{url}");
        }
        assert_eq!(Replicas::new([a], secret).peer("a"), Err(InvalidReplicas::TooFewPeers));
    }

    #[test]
    fn only_a_loopback_url_listens_on_loopback() {
        for (host, is_loopback) in
            [("127.0.0.2", true), ("localhost", true), ("192.0.2.1", false), ("a", false)]
        {
            let ip = listen_ip(host);
            assert_eq!((ip.is_loopback(), ip.is_unspecified()), (is_loopback, !is_loopback), "{host}");
        }
    }
}
