//! The protocol between a replica without data and either the leader or the first replica of a new cluster.
//!
//! The waiting replica sends its [`Status`] as JSON. A leader that has added a member for it responds with a
//! welcome message, whose content is up to the application. Any other caller closes the connection.

use std::io;
use std::net::SocketAddr;

use futures::StreamExt as _;
use futures::future::{BoxFuture, join_all};
use futures::stream::{self, FuturesUnordered};
use http_client::BoxError;
use listener::{Connection, Limits, Listener};
use raft::MemberId;
use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

use super::channel::{Channel, Credentials};
use super::{Peer, Replicas};
use crate::Error;
use crate::limits::{
    REPLICA_ADMISSION_TIMEOUT, REPLICA_CONNECTIONS_MAX, REPLICA_POLL_INTERVAL, REPLICA_PROBE_TIMEOUT,
};
use crate::member::Handle;

/// The event that ends the wait of a replica without data.
pub enum Arrival {
    /// No replica has data, and this one must create the cluster.
    Create,
    /// The leader has added a member for this replica, and sent this message.
    Admitted(Vec<u8>),
}

/// Creates the leader's message to a replica that it has admitted.
pub type Welcome = Box<dyn Fn(Peer) -> BoxFuture<'static, Result<Vec<u8>, BoxError>> + Send + Sync>;

pub(super) struct Formation<'a> {
    replicas: &'a Replicas,
    credentials: Credentials,
}

/// The first message of a replica without data.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Status {
    name: String,
    peers: Vec<Peer>,
    /// Whether the data directory is unused and the configuration allows creating a cluster.
    allows_creation: bool,
}

/// Why a peer prevents the creation of a cluster.
#[derive(Debug, thiserror::Error)]
enum BootstrapBlocker {
    #[error("is unreachable: {0}")]
    Unreachable(io::Error),
    #[error("is a member of a cluster, or has a different secret")]
    Handshake,
    #[error("has a different name or list of peers")]
    Configuration,
    #[error("expects an existing cluster")]
    ExpectsCluster,
}

impl Status {
    /// Returns whether this status was sent by `peer`. Comparing names is not enough, because a stale DNS
    /// record can point to a replica with the same name and secret in another deployment.
    fn is_from(&self, peer: &Peer) -> bool {
        self.name == peer.name && self.peers.contains(peer)
    }

    fn check_creation(&self, peers: &[Peer]) -> Result<(), BootstrapBlocker> {
        if self.peers != peers {
            return Err(BootstrapBlocker::Configuration);
        }
        self.allows_creation.then_some(()).ok_or(BootstrapBlocker::ExpectsCluster)
    }
}

impl<'a> Formation<'a> {
    pub(super) fn new(replicas: &'a Replicas) -> Result<Self, Error> {
        let credentials = Credentials::derive(&replicas.secret);
        Ok(Self { replicas, credentials: credentials.map_err(|why| Error::Tls { detail: why.to_string() })? })
    }

    /// Listens on `addresses` until this replica is admitted or may create the cluster.
    pub(super) async fn wait(
        &self,
        name: &str,
        addresses: &[SocketAddr],
        is_unused: bool,
    ) -> Result<Arrival, Error> {
        let mut sockets = Vec::new();
        for &address in addresses {
            sockets
                .push(TcpListener::bind(address).await.map_err(|source| Error::Listen { address, source })?);
        }
        let status = Status {
            name: name.to_owned(),
            peers: self.replicas.peers.clone(),
            allows_creation: self.replicas.allows_creation && is_unused,
        };
        info!(?addresses, "this replica has no data; waiting for the leader to admit it");
        tokio::select! {
            biased;
            welcome = self.serve(sockets, &status) => Ok(Arrival::Admitted(welcome)),
            () = self.wait_for_unanimity(&status) => {
                info!("no replica has data; creating the cluster");
                Ok(Arrival::Create)
            }
        }
    }

    /// Polls all peers, and adds the replicas that have no data and are waiting to join. Never returns.
    pub(super) async fn admit_all(&self, member: &Handle, welcome: &Welcome) {
        loop {
            for peer in &self.replicas.peers {
                if let Err(why) = self.admit(peer, member, welcome).await {
                    warn!(replica = peer.name, error = %why, "cannot admit a replica yet");
                }
            }
            sleep(REPLICA_POLL_INTERVAL).await;
        }
    }

    async fn admit(&self, peer: &Peer, member: &Handle, welcome: &Welcome) -> Result<(), BoxError> {
        if !member.leadership_now().is_self || peer.name == member.options().name {
            return Ok(());
        }
        // Read the membership before probing, so that a delayed call cannot remove a member that a later
        // leader has admitted.
        let raft = member.raft().status();
        let at_url = raft.members.iter().filter(|(_, (other, _))| other.peer_url == peer.url);
        let previous: Vec<MemberId> = at_url.map(|(id, _)| *id).collect();
        if previous.iter().any(|id| *id == raft.id || raft.responsive.contains(id)) {
            return Ok(());
        }
        let mut channel = match self.probe(peer).await {
            Ok((channel, _)) => channel,
            Err(obstacle) => {
                debug!("replica {} {obstacle}", peer.name);
                return Ok(());
            }
        };
        timeout(REPLICA_ADMISSION_TIMEOUT, replace(member, &previous, peer)).await??;
        let message = timeout(REPLICA_ADMISSION_TIMEOUT, welcome(peer.clone())).await??;
        timeout(REPLICA_PROBE_TIMEOUT, channel.send(&message)).await??;
        info!(replica = peer.name, is_replacement = !previous.is_empty(), "admitted a replica");
        Ok(())
    }

    async fn serve(&self, sockets: Vec<TcpListener>, status: &Status) -> Vec<u8> {
        let mut incoming = stream::select_all(sockets.into_iter().map(connections));
        let mut open = FuturesUnordered::new();
        loop {
            tokio::select! {
                // Handle a received welcome before accepting new connections. If this replica reported again
                // that it has no data, the leader would replace its member a second time.
                biased;
                Some(result) = open.next() => match result {
                    Ok(welcome) => return welcome,
                    Err(why) => log_closed(&why),
                },
                accepted = incoming.select_next_some() => open.push(self.respond(accepted, status)),
            }
        }
    }

    async fn respond(&self, accepted: Connection<TcpStream>, status: &Status) -> io::Result<Vec<u8>> {
        let Connection { stream, permit, .. } = accepted;
        let mut channel = tokio::select! {
            channel = timeout(REPLICA_PROBE_TIMEOUT, self.credentials.accept(stream)) => channel??,
            () = permit.evicted() => return Err(io::ErrorKind::ConnectionAborted.into()),
        };
        permit.establish();
        timeout(REPLICA_PROBE_TIMEOUT, channel.send(&serde_json::to_vec(status)?)).await??;
        timeout(REPLICA_ADMISSION_TIMEOUT, channel.receive()).await?
    }

    /// On the first replica, waits until all replicas agree to create a cluster within a single round of
    /// probes. On the others, only logs the objections, which reveal a wrong secret or list.
    async fn wait_for_unanimity(&self, own: &Status) {
        let is_first = own.peers.first().is_some_and(|first| first.name == own.name);
        let mut logged = Vec::new();
        loop {
            let mut probes = Vec::new();
            for peer in own.peers.iter().filter(|peer| peer.name != own.name) {
                probes.push(self.blocking_reason(peer));
            }
            let mut objections: Vec<String> = join_all(probes).await.into_iter().flatten().collect();
            if !own.allows_creation {
                objections.push(format!("{} {}", own.name, BootstrapBlocker::ExpectsCluster));
            }
            if objections.is_empty() && is_first {
                return;
            }
            if !objections.is_empty() && objections != logged {
                info!("not creating a cluster: {}", objections.join("; "));
                logged = objections;
            }
            sleep(REPLICA_POLL_INTERVAL).await;
        }
    }

    async fn blocking_reason(&self, peer: &Peer) -> Option<String> {
        let checked =
            self.probe(peer).await.and_then(|(_, status)| status.check_creation(&self.replicas.peers));
        checked.err().map(|obstacle| format!("{} {obstacle}", peer.name))
    }

    async fn probe(&self, peer: &Peer) -> Result<(Channel, Status), BootstrapBlocker> {
        let exchange = async {
            let mut channel = self.credentials.connect(&peer.url).await?;
            let status: Status = serde_json::from_slice(&channel.receive().await?)?;
            Ok::<_, io::Error>((channel, status))
        };
        match timeout(REPLICA_PROBE_TIMEOUT, exchange).await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok((channel, status)) if status.is_from(peer) => Ok((channel, status)),
            Ok(_) => Err(BootstrapBlocker::Configuration),
            Err(why) if why.kind() == io::ErrorKind::InvalidData => Err(BootstrapBlocker::Handshake),
            Err(why) => Err(BootstrapBlocker::Unreachable(why)),
        }
    }
}

/// Adds a member for `peer`, after removing the `previous` ones, whose votes were lost with the data. If this
/// is interrupted, the replica is still waiting, and the next round of any leader starts over.
async fn replace(member: &Handle, previous: &[MemberId], peer: &Peer) -> Result<(), BoxError> {
    let members = member.members();
    let listed = members.list().await?;
    if let Some(namesake) = listed.iter().find(|other| other.name == peer.name && other.peer_url != peer.url)
    {
        return Err(
            format!("a member with this name exists at {}; remove it first", namesake.peer_url).into()
        );
    }
    for id in previous {
        members.remove(*id).await?;
    }
    members.add(peer.url.clone(), false).await?;
    Ok(())
}

fn connections(socket: TcpListener) -> stream::BoxStream<'static, Connection<TcpStream>> {
    let listener = Listener::new(socket, Limits::evicting(REPLICA_CONNECTIONS_MAX));
    stream::unfold(listener, |mut listener| async { Some((listener.next().await, listener)) }).boxed()
}

/// Logs a closed connection at debug level. Such connections are expected: other waiting replicas disconnect
/// after reading this replica's status, and Raft peers keep dialing the member that previously used this
/// port.
fn log_closed(why: &io::Error) {
    debug!(error = %why, "a connection closed without an admission");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namesake_in_another_deployment_is_not_a_peer() {
        let peer = |url: &str| Peer::new("a", url);
        // Every version sends this format.
        let status = r#"{"name":"a","peers":[{"name":"a","url":"https://a.test:1"}],"allowsCreation":true}"#;
        let status: Status = serde_json::from_str(status).unwrap();
        assert!(status.is_from(&peer("https://a.test:1")));
        assert!(!status.is_from(&peer("https://a.production:1")));
    }

    #[test]
    fn creation_needs_consent_and_the_same_first_peer() {
        let peers = |names: [&str; 2]| names.map(|name| Peer { name: name.into(), url: name.into() });
        let check = |names, allows_creation| {
            Status { name: "b".into(), peers: peers(names).into(), allows_creation }
                .check_creation(&peers(["a", "b"]))
        };
        check(["a", "b"], true).unwrap();
        assert!(matches!(check(["a", "b"], false), Err(BootstrapBlocker::ExpectsCluster)));
        assert!(matches!(check(["b", "a"], true), Err(BootstrapBlocker::Configuration)));
    }
}
