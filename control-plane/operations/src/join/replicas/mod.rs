//! Forms a cluster from replicas that share a list of peers and a secret.
//!
//! A replica with data starts like any other server. A replica without data listens on its peer port, which
//! its store does not use yet, and reports its status to callers that know the secret. It waits for one of
//! two events:
//!
//! - The leader finds this replica while polling the listed peers that do not respond to Raft. The leader
//!   removes the previous member at that URL, adds a new one, and sends the cluster keys.
//! - This replica is first in the peer list, and *every* replica reports an unused data directory and the
//!   same list. This replica then creates the cluster.
//!
//! A replica that has data or is down never reports an unused directory, so a single surviving disk prevents
//! the creation of a second cluster (invariant D2). Only the process listening at a member's URL can replace
//! that member.

mod channel;
mod formation;

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use async_recursion::async_recursion as boxed;

use self::formation::Formation;
use super::{Error, SERVER_PORT, membership::Members};
use crate::{
    Peer, ServerOptions,
    lineage::{self, Start},
    options::peer_host,
};

/// Minimum length of the shared secret. The TLS handshake lets an attacker test guesses offline, so an
/// ordinary password is too weak.
const SECRET_BYTES_MIN: usize = 32;

/// The configuration that all replicas of a service share.
///
/// ```
/// use kontiki::{ControlPlane, Peer, Replicas};
///
/// # let secret = "";
/// let peers = (0..3).map(|n| Peer { name: format!("app-{n}"), url: format!("https://app-{n}.app:2380") });
/// let builder = ControlPlane::builder().data_dir("/data").replicas(Replicas::new(peers, secret));
/// ```
#[derive(Clone)]
pub struct Replicas {
    peers: Vec<Peer>,
    secret: String,
    allows_creation: bool,
}

/// An error in a [`Replicas`] configuration.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidReplicas {
    /// Fewer than two peers. A single replica cannot distinguish a lost disk from its first start.
    #[error("at least two peers are required; use `create_cluster` for a single server")]
    TooFewPeers,
    /// The shared secret is too short to be secure.
    #[error("the shared secret must have at least 32 characters; generate one with `openssl rand -hex 32`")]
    ShortSecret,
    /// The peer with this name is malformed or repeated.
    #[error("peer {0:?} needs a unique lower-case DNS name and a unique URL of the form https://HOST:PORT")]
    Peer(String),
    /// No peer has this server's name.
    #[error("this server's name {0:?} is not in the list of peers")]
    NotListed(String),
    /// The host in this server's peer URL does not resolve to an address in the service CIDR's IP family.
    #[error("cannot resolve this server's host name {0}; correct its peer URL or set `advertise`")]
    Unresolved(String),
}

impl Replicas {
    /// Creates the configuration. `peers` must list all replicas, in the same order on every replica.
    /// `secret` is a random string of at least 32 characters, and is as sensitive as the cluster's keys.
    /// Whitespace around the secret is ignored.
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

    /// Validates the configuration, and returns the peer with this name. An empty name stands for the host
    /// name.
    #[doc(hidden)]
    pub fn peer(&self, name: &str) -> Result<&Peer, InvalidReplicas> {
        if self.peers.len() < 2 {
            return Err(InvalidReplicas::TooFewPeers);
        }
        if self.secret.len() < SECRET_BYTES_MIN {
            return Err(InvalidReplicas::ShortSecret);
        }
        let mut seen = BTreeSet::new();
        for Peer { name, url } in &self.peers {
            let is_valid = api::names::is_dns_subdomain(name) && peer_host(url).is_some();
            if !(is_valid && seen.insert(name) && seen.insert(url)) {
                return Err(InvalidReplicas::Peer(name.clone()));
            }
        }
        let name = if name.is_empty() { super::hostname() } else { name.to_owned() };
        let found = self.peers.iter().find(|peer| peer.name == name);
        found.ok_or(InvalidReplicas::NotListed(name))
    }

    /// Fills in a replica's startup options. A replica without data waits until it is admitted or may create
    /// the cluster; the caller must apply a timeout. Cancel-safe.
    #[boxed]
    #[doc(hidden)]
    pub async fn prepare(&self, options: ServerOptions) -> Result<ServerOptions, Error> {
        let own = self.peer(&options.name)?;
        let mut options = ServerOptions { name: own.name.clone(), peers: self.peers.clone(), ..options };
        let listen_peer = default_addresses(&mut options, own).await?;
        let has_member = lineage::store_layout(&options.data_dir).identity().exists();
        if !has_member && lineage::decide(&options.data_dir, true)? == Start::Found {
            // Discard the permission to create a cluster from an earlier start: other replicas may have data
            // by now.
            lineage::forget(&options.data_dir)?;
        }
        let has_log = lineage::store_layout(&options.data_dir).raft().exists();
        if !has_log && matches!(lineage::decide(&options.data_dir, true)?, Start::Join(_)) {
            Formation::new(self)?.wait(&options, listen_peer).await?;
        }
        if lineage::decide(&options.data_dir, true)? == Start::Found {
            options.peers = vec![own.clone()];
        }
        Ok(options)
    }

    /// While this server is the leader, adds the replicas that are waiting to join the cluster. Runs until
    /// the future is dropped.
    #[boxed]
    #[doc(hidden)]
    pub async fn admit(self, members: Members) -> Result<(), Error> {
        Formation::new(&self)?.admit_all(&members).await;
        Ok(())
    }

    /// Waits until a majority of the replicas, including this one, are voters.
    ///
    /// A replica that started without data must not report readiness until this future completes, for two
    /// reasons. A new cluster might exist on only one disk, and losing that disk would cause the cluster to
    /// be created again. A rolling update might also stop the next replica while the quorum still depends on
    /// that replica.
    #[boxed]
    #[doc(hidden)]
    pub async fn majority(self, member: store::Handle) {
        let voters = || member.raft().status().members.values().filter(|(_, votes)| *votes).count();
        let is_voter = || matches!(member.raft().status().members.get(&member.member_id()), Some((_, true)));
        while !is_voter() || voters() <= self.peers.len() / 2 {
            tokio::time::sleep(formation::POLL_INTERVAL).await;
        }
    }
}

/// Derives unset addresses from the replica's peer URL, and returns the peer listen address.
async fn default_addresses(options: &mut ServerOptions, own: &Peer) -> Result<SocketAddr, InvalidReplicas> {
    let (host, port) = peer_host(&own.url).ok_or_else(|| InvalidReplicas::Peer(own.name.clone()))?;
    let is_ipv4 = options.service_cidr.primary().addr().is_ipv4();
    if options.advertise.is_loopback() {
        let resolved = tokio::net::lookup_host((host.to_owned(), port)).await;
        let address = resolved.into_iter().flatten().find(|address| address.is_ipv4() == is_ipv4);
        options.advertise = address.ok_or_else(|| InvalidReplicas::Unresolved(host.to_owned()))?.ip();
    }
    let ip: IpAddr = match options.advertise {
        loopback if loopback.is_loopback() => loopback,
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    if options.listen == SocketAddr::from((Ipv4Addr::LOCALHOST, 0)) {
        // Replicas on loopback share a machine, so they cannot all use the same port.
        options.listen = SocketAddr::new(ip, if ip.is_loopback() { 0 } else { SERVER_PORT });
    }
    Ok(*options.listen_peer.get_or_insert(SocketAddr::new(ip, port)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_earlier_permission_does_not_create_a_cluster() {
        let dir = tempfile::tempdir().unwrap();
        lineage::create(dir.path()).unwrap();
        let peers = [("a", "https://127.0.0.1:0"), ("b", "https://127.0.0.2:0")];
        let peers = peers.map(|(name, url)| Peer { name: name.into(), url: url.into() });
        let replicas = Replicas::new(peers, "s".repeat(SECRET_BYTES_MIN));
        let options = ServerOptions { name: "a".into(), ..ServerOptions::in_dir(dir.path()) };
        tokio::time::timeout(formation::POLL_INTERVAL, replicas.prepare(options)).await.unwrap_err();
    }

    #[test]
    fn configuration_mistakes_are_named() {
        let peer = |name: &str, url: &str| Peer { name: name.into(), url: url.into() };
        let (a, secret) = (peer("a", "https://a:1"), "s".repeat(SECRET_BYTES_MIN));
        let check = |url: &str, secret: &str, name: &str| {
            Replicas::new([a.clone(), peer("b", url)], secret).peer(name).err()
        };
        assert_eq!(check("https://[::1]:1", &secret, "a"), None);
        assert_eq!(check("https://b:1", &secret[1..], "a"), Some(InvalidReplicas::ShortSecret));
        assert_eq!(check("https://b:1", &secret, "c"), Some(InvalidReplicas::NotListed("c".into())));
        for url in ["https://a:1", "https://b", "http://b:1", "https://b:1/"] {
            assert_eq!(check(url, &secret, "a"), Some(InvalidReplicas::Peer("b".into())), "{url}");
        }
        assert_eq!(Replicas::new([a], secret).peer("a"), Err(InvalidReplicas::TooFewPeers));
    }
}
