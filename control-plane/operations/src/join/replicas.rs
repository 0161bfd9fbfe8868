//! Adds the control plane's keys and lineage to the store's [`Replicas`], which forms the cluster.
//!
//! A server's store member uses certificates from the cluster's own CA. The leader therefore sends the cluster
//! keys to each replica that it admits, and the replica installs them before its member starts.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use async_recursion::async_recursion as boxed;
use futures::FutureExt as _;
use store::{Arrival, InvalidReplicas, Replicas, Welcome};
use tracing::info;

use super::{
    Error, SERVER_PORT,
    membership::{JoinResponse, Members},
};
use crate::{
    Peer, ServerOptions, files,
    lineage::{self, Start},
    options::peer_host,
};

/// Validates the configuration, and returns the peer with this name. An empty name stands for the host name.
pub fn peer<'a>(replicas: &'a Replicas, name: &str) -> Result<&'a Peer, Error> {
    if let Some(peer) = replicas.peers().iter().find(|peer| !api::names::is_dns_subdomain(&peer.name)) {
        return Err(Error::ReplicaName(peer.name.clone()));
    }
    Ok(replicas.peer(&if name.is_empty() { super::hostname() } else { name.to_owned() })?)
}

/// Fills in a replica's startup options. A replica without data waits until it is admitted or may create the
/// cluster; the caller must apply a timeout. Cancel-safe.
#[boxed]
pub async fn prepare(replicas: &Replicas, options: ServerOptions) -> Result<ServerOptions, Error> {
    let own = peer(replicas, &options.name)?;
    let mut options = ServerOptions { name: own.name.clone(), peers: replicas.peers().to_vec(), ..options };
    let listen_peer = default_addresses(&mut options, own).await?;
    let (data_dir, store) = (&options.data_dir, lineage::store_layout(&options.data_dir));
    if !store.identity().exists() && lineage::decide(data_dir, true)? == Start::Found {
        // Discard the permission to create a cluster from an earlier start: other replicas may have data by now.
        lineage::forget(data_dir)?;
    }
    if !store.raft().exists() && matches!(lineage::decide(data_dir, true)?, Start::Join(_)) {
        let is_unused = lineage::is_unused(data_dir, Some(options.pki_dir.as_path()));
        match replicas.wait(&own.name, &[listen_peer], is_unused).await.map_err(Error::Formation)? {
            Arrival::Create => lineage::create(data_dir)?,
            Arrival::Admitted(welcome) => install(&welcome, &options)?,
        }
    }
    if lineage::decide(data_dir, true)? == Start::Found {
        options.peers = vec![own.clone()];
    }
    Ok(options)
}

/// While this server is the leader, admits waiting replicas and sends them the cluster's keys. Runs until the
/// future is dropped.
#[boxed]
pub async fn admit(replicas: Replicas, members: Members) -> Result<(), store::Error> {
    let member = members.member.clone();
    let welcome: Welcome = Box::new(move |peer| {
        let members = members.clone();
        async move { Ok(serde_json::to_vec(&members.admission(&peer.name, &peer.url).await?)?) }.boxed()
    });
    replicas.admit(member, welcome).await
}

/// Installs the cluster's keys. If the process crashes before its store is created, the replica is admitted
/// again.
fn install(welcome: &[u8], options: &ServerOptions) -> Result<(), Error> {
    let admitted: JoinResponse = api::json::from_slice(welcome).map_err(Error::Welcome)?;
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

/// Derives unset addresses from the replica's peer URL, and returns the peer listen address.
async fn default_addresses(options: &mut ServerOptions, own: &Peer) -> Result<SocketAddr, Error> {
    let (host, port) = peer_host(&own.url).ok_or_else(|| InvalidReplicas::Peer(own.name.clone()))?;
    let is_ipv4 = options.service_cidr.primary().addr().is_ipv4();
    if options.advertise.is_loopback() {
        let resolved = tokio::net::lookup_host((host.to_owned(), port)).await;
        let address = resolved.into_iter().flatten().find(|address| address.is_ipv4() == is_ipv4);
        options.advertise = address.ok_or_else(|| Error::Unresolved(host.to_owned()))?.ip();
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
        let replicas = Replicas::new(peers, "s".repeat(32));
        let options = ServerOptions { name: "a".into(), ..ServerOptions::in_dir(dir.path()) };
        tokio::time::timeout(store::limits::REPLICA_POLL_INTERVAL, prepare(&replicas, options))
            .await
            .unwrap_err();
    }

    #[test]
    fn every_name_must_be_a_dns_name() {
        let peers = [Peer::new("a", "https://a:1"), Peer::new("B", "https://b:1")];
        let refused = peer(&Replicas::new(peers, "s".repeat(32)), "a").err();
        assert!(matches!(refused, Some(Error::ReplicaName(name)) if name == "B"));
    }
}
