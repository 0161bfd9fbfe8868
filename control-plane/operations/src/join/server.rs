//! Joining and leaving a cluster as a server. The `membership` module handles these requests.

use std::{
    net::{IpAddr, SocketAddr},
    path::Path,
};

use apiserver::membership::{self, PATH};
use async_recursion::async_recursion as boxed;
use http::Method;
use serde::{Deserialize, Serialize};
use tracing::info;

use super::{
    Admin, Error, Invitation, JOINED,
    address::{Network, OwnAddress, is_local},
    cluster_info::Settings,
    membership::JoinResponse,
    peer_url::socket_address,
};
use crate::{
    Peer, ServerOptions,
    files::{read_json, read_optional, write_json},
    lineage,
};

/// Default Raft peer port, the same as etcd's.
pub const PEER_PORT: u16 = api::listeners::STORE_PEERS.port;
/// The flag that sets a server's address.
const FLAG: &str = "--advertise";

/// A server's persisted join state.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct JoinState {
    name: String,
    advertise: IpAddr,
    listen_peer: Option<SocketAddr>,
    peers: Vec<Peer>,
    cluster_token: String,
    cluster: Settings,
}

impl JoinState {
    /// Updates the addresses and returns whether they changed. Unless configured, the peer listener follows
    /// the advertised address.
    fn move_to(&mut self, advertise: IpAddr, listen_peer: Option<SocketAddr>) -> bool {
        let moved = |listen: SocketAddr| match listen.ip() == self.advertise {
            true => SocketAddr::new(advertise, listen.port()),
            false => listen,
        };
        let listen_peer = listen_peer.or(self.listen_peer.map(moved));
        if (advertise, listen_peer) == (self.advertise, self.listen_peer) {
            return false;
        }
        (self.advertise, self.listen_peer) = (advertise, listen_peer);
        let url = listen_peer.map(|listen| crate::options::peer_url(advertise, listen)).unwrap_or_default();
        for own in self.peers.iter_mut().filter(|peer| peer.name == self.name) {
            own.url.clone_from(&url);
        }
        true
    }
}

/// The servers of a cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Servers {
    /// All servers, including stopped ones.
    pub servers: Vec<ServerSummary>,
    /// Virtual IP of the API, if configured.
    pub virtual_ip: Option<IpAddr>,
}

/// A server in the member list.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct ServerSummary {
    /// Server name; empty until its first start.
    pub name: String,
    /// Peer URL of the server's store member.
    pub peer_url: String,
    /// Whether the member is a voter, which it becomes after catching up.
    pub votes: bool,
    /// Whether the member is the Raft leader.
    pub leads: bool,
}

/// The response to the removal of a server.
#[derive(Deserialize)]
pub(crate) struct RemoveResponse {
    pub(crate) name: String,
}

/// Resolves a server's startup options, joining the cluster first if necessary.
///
/// An empty name defaults to the host name when joining, and to the default server name otherwise. A loopback
/// address is replaced by the source address of the route to the cluster; an unspecified address can also
/// resolve through the default route.
#[boxed]
pub async fn prepare(
    mut options: ServerOptions,
    invitation: Option<Invitation>,
) -> Result<ServerOptions, Error> {
    let mut joined = match (read_json::<JoinState>(&options.data_dir.join(JOINED))?, invitation) {
        (Some(joined), _) => joined,
        (None, Some(invitation)) => join(options.clone(), &invitation).await?,
        (None, None)
            if options.join_address.is_some()
                && !options.data_dir.join("store").exists()
                && lineage::of(&options.data_dir).is_none() =>
        {
            return Err(Error::NoToken);
        }
        (None, None) => return prepare_founder(options),
    };
    if !options.name.is_empty() && options.name != joined.name {
        return Err(Error::OtherServer(options.data_dir, joined.name, joined.advertise));
    }
    joined.cluster.configure_server(&mut options);
    options.peers.clone_from(&joined.peers);
    let own = OwnAddress::settle(
        &options.data_dir,
        configured_address(&options),
        joined.advertise,
        network(&options),
        FLAG,
    )?;
    let has_moved = joined.move_to(own.get(), options.listen_peer);
    check_peer_listener(&own, joined.listen_peer)?;
    if has_moved {
        // Reject a non-local peer address before it is saved in the join state. Otherwise a mistyped address
        // would persist even after the setting is removed.
        let listener = joined.listen_peer.map(|listen| listen.ip());
        if let Some(ip) = listener.filter(|ip| !ip.is_unspecified() && !is_local(*ip)) {
            return Err(Error::NotLocal(ip));
        }
        write_json(&options.data_dir.join(JOINED), &joined)?;
    }
    if options.listen == SocketAddr::from(([127, 0, 0, 1], 0)) {
        // The default loopback address is unreachable from other machines.
        options.listen = SocketAddr::from(([0, 0, 0, 0], joined.cluster.port));
    } else if options.listen.port() == 0 {
        options.listen.set_port(joined.cluster.port);
    }
    Ok(ServerOptions {
        name: joined.name,
        advertise: joined.advertise,
        listen_peer: joined.listen_peer,
        peers: joined.peers,
        has_joined: true,
        cluster_token: joined.cluster_token,
        ..options
    })
}

/// Resolves the options of a server that created its cluster or is about to.
fn prepare_founder(mut options: ServerOptions) -> Result<ServerOptions, Error> {
    if options.name.is_empty() {
        options.name = crate::DEFAULT_SERVER_NAME.to_owned();
    }
    if options.advertise.is_loopback() {
        return Ok(options);
    }
    let own = OwnAddress::settle(
        &options.data_dir,
        configured_address(&options),
        options.advertise,
        network(&options),
        FLAG,
    )?;
    options.advertise = own.get();
    if options.peers.is_empty() && options.has_embedded_store {
        options.listen_peer.get_or_insert(SocketAddr::new(options.advertise, PEER_PORT));
    }
    check_peer_listener(&own, options.listen_peer)?;
    Ok(options)
}

/// Returns the address to monitor for changes, if the server advertises one to other machines. `options` must
/// be the result of `prepare`.
pub fn own_address(options: &ServerOptions) -> Result<Option<OwnAddress>, Error> {
    OwnAddress::read(&options.data_dir, options.advertise, network(options), FLAG)
}

fn configured_address(options: &ServerOptions) -> Option<IpAddr> {
    Some(options.advertise).filter(|address| !address.is_loopback() && !address.is_unspecified())
}

fn network(options: &ServerOptions) -> Network {
    let peers = options.peers.iter().filter_map(|peer| Some(socket_address(&peer.url)?.ip()));
    Network::new(peers.collect(), [options.cluster_cidr, options.service_cidr], options.virtual_ip)
}

/// Fails if the machine no longer has the peer listen address. Without this check, the store would fail with
/// a bind error that does not explain how to fix the problem.
fn check_peer_listener(own: &OwnAddress, listen_peer: Option<SocketAddr>) -> Result<(), Error> {
    let fault = own.fault().filter(|_| listen_peer.is_some_and(|listen| listen.ip() == own.get()));
    fault.map_or(Ok(()), |fault| Err(Error::AddressLost(fault)))
}

async fn join(mut options: ServerOptions, invitation: &Invitation) -> Result<JoinState, Error> {
    if options.data_dir.join("store").exists() {
        return Err(Error::HasData(options.data_dir));
    }
    let (session, cluster) = invitation.accept().await?;
    if options.name.is_empty() {
        options.name = super::hostname();
    }
    if configured_address(&options).is_none() {
        options.advertise = invitation.own_address(&cluster, FLAG).await?;
    }
    options.listen_peer.get_or_insert(SocketAddr::new(options.advertise, PEER_PORT));
    // All servers must listen on the same port, because the `kubernetes` Service uses one port for all its
    // endpoints.
    if ![0, cluster.port].contains(&options.listen.port()) {
        return Err(Error::Port(cluster.port));
    }
    let keys = options.pki_dir.clone();
    if read_optional(&keys.join("ca.crt"))?.is_some_and(|ca| !invitation.token.is_of(&ca)) {
        return Err(Error::ForeignKeys(keys));
    }
    let peer_url = options.peer_url().unwrap_or_default();
    let path = membership::path(&options.name, Some(&peer_url));
    let admitted: JoinResponse = match session.request_json(Method::POST, &path).await {
        Err(why) if why.is(403) => {
            return Err(Error::NodeToken);
        }
        response => response?,
    };
    admitted.install_keys(&options)?;
    let ServerOptions { name, advertise, listen_peer, data_dir, .. } = options;
    let JoinResponse { peers, cluster_token, .. } = admitted;
    let joined = JoinState { name, advertise, listen_peer, peers, cluster_token, cluster };
    lineage::forget(&data_dir)?;
    write_json(&data_dir.join(JOINED), &joined)?;
    info!(server = joined.name, %advertise, "joined the cluster");
    Ok(joined)
}

/// Checks that the cluster is serving requests and that the token allows joining as a server. Has no side
/// effects.
#[boxed]
pub async fn check_invitation(invitation: &Invitation) -> Result<(), Error> {
    let (session, _) = invitation.accept().await?;
    // Test the token with a request that has no server name. The server authorizes such a request first, and
    // then rejects it as invalid.
    match session.request_json::<serde_json::Value>(Method::POST, PATH).await {
        Err(why) if why.is(403) => Err(Error::NodeToken),
        Err(why) if !why.is(400) => Err(why.into()),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Removes this machine's old store member through another server, so that the name can be reused. Returns
/// whether a member was removed.
///
/// A join token cannot remove members. If the keys in `data_dir` are missing or outdated, the join error
/// explains how to remove the member manually.
#[boxed]
pub async fn remove_own_member(data_dir: &Path, name: &str, invitation: &Invitation) -> Result<bool, Error> {
    let Ok(admin) = Admin::at(&data_dir.join("pki"), invitation.server(), "kontiki-reset-server") else {
        return Ok(false);
    };
    let Ok(Servers { servers, .. }) = admin.request_json::<Servers>(Method::GET, PATH).await else {
        return Ok(false);
    };
    // Remove the member only if its peer URL points to this machine. After a restore or on a cloned disk, the
    // same name may belong to another machine.
    let is_here =
        |server: &ServerSummary| socket_address(&server.peer_url).is_some_and(|peer| is_local(peer.ip()));
    let is_member = servers.iter().any(|server| server.name == name && is_here(server));
    if is_member {
        admin.request_json::<RemoveResponse>(Method::DELETE, &membership::path(name, None)).await?;
    }
    Ok(is_member)
}
