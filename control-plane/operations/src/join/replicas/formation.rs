//! The protocol between a replica without data and either the leader or the first replica of a new cluster.

use std::{io, net::SocketAddr, time::Duration};

use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use listener::{Connection, Limits, Listener};
use serde::{Deserialize, Serialize};
use tokio::{
    net::{TcpListener, TcpStream},
    time::{sleep, timeout},
};
use tracing::{debug, info, warn};

use super::{
    Replicas,
    channel::{Channel, Credentials},
};
use crate::{
    Peer, ServerOptions, files,
    http::Cause,
    join::{
        Error,
        membership::{JoinResponse, Members},
    },
    lineage,
};

/// Interval between probe rounds.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for probing a replica, long enough for a DNS lookup and a TLS handshake.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for admitting a replica, long enough for two membership changes on slow disks.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum concurrent connections to a waiting replica. Additional ones evict unauthenticated ones.
const CONNECTIONS_MAX: usize = 64;

pub(super) struct Formation {
    replicas: Replicas,
    credentials: Credentials,
}

/// The first message of a replica without data. The leader responds with [`JoinResponse`].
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

impl Formation {
    pub(super) fn new(replicas: &Replicas) -> Result<Self, Error> {
        let credentials = Credentials::derive(&replicas.secret).map_err(crate::http::Error::Tls)?;
        Ok(Self { replicas: replicas.clone(), credentials })
    }

    /// Waits until the data directory holds either the cluster's keys or a record that permits creating the
    /// cluster.
    pub(super) async fn wait(&self, options: &ServerOptions, address: SocketAddr) -> Result<(), Error> {
        let socket = TcpListener::bind(address).await.map_err(|why| Error::Listen(address, why))?;
        let is_unused = lineage::is_unused(&options.data_dir, Some(options.pki_dir.as_path()));
        let status = Status {
            name: options.name.clone(),
            peers: self.replicas.peers.clone(),
            allows_creation: self.replicas.allows_creation && is_unused,
        };
        let may_create = status.allows_creation && status.peers[0].name == status.name;
        info!(%address, "this replica has no data; waiting for the leader to admit it");
        tokio::select! {
            admitted = self.serve(socket, &status) => install(&admitted, options),
            () = self.wait_for_unanimity(), if may_create => {
                info!("no replica has data; creating the cluster");
                lineage::create(&options.data_dir).map_err(Error::from)
            }
        }
    }

    /// Polls all peers, and adds the replicas that have no data and are waiting to join. Never returns.
    pub(super) async fn admit_all(&self, members: &Members) {
        loop {
            for peer in &self.replicas.peers {
                if let Err(why) = self.admit(peer, members).await {
                    warn!(replica = peer.name, error = %why, "cannot admit a replica yet");
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn admit(&self, peer: &Peer, members: &Members) -> Result<(), Cause> {
        // Read the membership before probing, so that a delayed call cannot remove a member that a later
        // leader has admitted.
        let raft = members.member.raft().status();
        let previous =
            raft.members.iter().find(|(_, (member, _))| member.peer_url == peer.url).map(|(id, _)| *id);
        let is_up =
            peer.name == members.options.name || previous.is_some_and(|id| raft.responsive.contains(&id));
        if raft.leader != Some(raft.id) || is_up {
            return Ok(());
        }
        let mut channel = match self.probe(peer).await {
            Ok((channel, _)) => channel,
            Err(obstacle) => {
                debug!("replica {} {obstacle}", peer.name);
                return Ok(());
            }
        };
        let admitted = timeout(ADMISSION_TIMEOUT, members.replace(previous.map(|id| id.0), peer)).await??;
        timeout(PROBE_TIMEOUT, channel.send(&admitted)).await??;
        Ok(())
    }

    async fn serve(&self, socket: TcpListener, status: &Status) -> JoinResponse {
        let mut listener = Listener::new(socket, Limits::evicting(CONNECTIONS_MAX));
        let mut connections = FuturesUnordered::new();
        loop {
            tokio::select! {
                // Handle a received join response before accepting new connections. If this replica reported
                // again that it has no data, the leader would replace its member a second time.
                biased;
                Some(result) = connections.next() => match result {
                    Ok(admitted) => return admitted,
                    Err(why) => log_closed(&why),
                },
                accepted = listener.next() => connections.push(self.respond(accepted, status)),
            }
        }
    }

    async fn respond(&self, accepted: Connection<TcpStream>, status: &Status) -> io::Result<JoinResponse> {
        let Connection { stream, permit, .. } = accepted;
        let mut channel = tokio::select! {
            channel = timeout(PROBE_TIMEOUT, self.credentials.accept(stream)) => channel??,
            () = permit.evicted() => return Err(io::ErrorKind::ConnectionAborted.into()),
        };
        permit.establish();
        timeout(PROBE_TIMEOUT, channel.send(status)).await??;
        timeout(ADMISSION_TIMEOUT, channel.receive()).await?
    }

    /// Waits until all other replicas agree to create a cluster within a single round of probes.
    async fn wait_for_unanimity(&self) {
        let mut logged = Vec::new();
        loop {
            let mut probes = Vec::new();
            for peer in &self.replicas.peers[1..] {
                probes.push(self.blocking_reason(peer));
            }
            let objections: Vec<String> = join_all(probes).await.into_iter().flatten().collect();
            if objections.is_empty() {
                return;
            }
            if objections != logged {
                info!("not creating a cluster: {}", objections.join("; "));
                logged = objections;
            }
            sleep(POLL_INTERVAL).await;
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
            let status: Status = channel.receive().await?;
            Ok::<_, io::Error>((channel, status))
        };
        match timeout(PROBE_TIMEOUT, exchange).await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok((channel, status)) if status.is_from(peer) => Ok((channel, status)),
            Ok(_) => Err(BootstrapBlocker::Configuration),
            Err(why) if why.kind() == io::ErrorKind::InvalidData => Err(BootstrapBlocker::Handshake),
            Err(why) => Err(BootstrapBlocker::Unreachable(why)),
        }
    }
}

/// Logs a closed connection at debug level. Such connections are expected: the first replica disconnects
/// after reading this replica's status, and Raft peers keep dialing the member that previously used this
/// port.
fn log_closed(why: &io::Error) {
    debug!(error = %why, "a connection closed without an admission");
}

/// Installs the cluster's keys from a join response. If the process crashes before its store is created, the
/// replica is admitted again.
fn install(admitted: &JoinResponse, options: &ServerOptions) -> Result<(), Error> {
    // Rotations never change the backup key, so it identifies the cluster.
    let own_key = files::read_optional(&options.pki_dir.join("backup.key"))?;
    if own_key.is_some_and(|key| admitted.keys.get("backup.key") != Some(&key)) {
        return Err(Error::ForeignKeys(options.pki_dir.clone()));
    }
    admitted.install_keys(options)?;
    // Partial data loss may have left the previous member ID behind.
    files::remove(&lineage::store_layout(&options.data_dir).identity())?;
    info!(server = options.name, "joined the cluster");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namesake_in_another_deployment_is_not_a_peer() {
        let peer = |url: &str| Peer { name: "a".into(), url: url.into() };
        let status =
            Status { name: "a".into(), peers: vec![peer("https://a.test:1")], allows_creation: true };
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
