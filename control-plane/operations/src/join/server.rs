//! A server joins and leaves. `membership` is the other end.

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
    membership::Admitted,
    peer_url::socket_address,
    read, read_json,
};
use crate::{Peer, ServerOptions, files::write_json, lineage};

/// Port at which the members of the store reach each other unless they are given another, as etcd's.
pub const PEER_PORT: u16 = api::listeners::STORE_PEERS.port;
/// The flag that gives the address of a server.
const FLAG: &str = "--advertise";

/// What a server remembers of joining.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Joined {
    name: String,
    advertise: IpAddr,
    listen_peer: Option<SocketAddr>,
    peers: Vec<Peer>,
    cluster_token: String,
    cluster: Settings,
}

impl Joined {
    /// Takes the addresses of this start, and says whether they are new. Unless it is given, the peer listener moves along.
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
pub struct Servers {
    /// All of them, also those that do not run.
    pub servers: Vec<Listed>,
    /// The address at which the one that leads answers.
    pub virtual_ip: Option<IpAddr>,
}

/// One of them.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Listed {
    /// Its name; empty until it has started once.
    pub name: String,
    /// Where the others reach its member of the store.
    pub peer_url: String,
    /// Whether it has caught up since it joined, and counts for the majority.
    pub votes: bool,
    /// Whether it leads the store.
    pub leads: bool,
}

/// The response to the removal of a server.
#[derive(Deserialize)]
pub(crate) struct Removed {
    pub(crate) name: String,
}

/// The options with which a server is to start: one that joins, one that has joined, or one that others may join.
///
/// A name that is empty stands for the machine's in a server that joins, and for the default in others. A loopback
/// address stands for the one from which it reaches the cluster; an unspecified one also for that of the default route.
#[boxed]
pub async fn prepare(
    mut options: ServerOptions,
    invitation: Option<Invitation>,
) -> Result<ServerOptions, Error> {
    let mut joined = match (read_json::<Joined>(&options.data_dir.join(JOINED))?, invitation) {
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
    let own =
        OwnAddress::settle(&options.data_dir, given(&options), joined.advertise, network(&options), FLAG)?;
    let has_moved = joined.move_to(own.get(), options.listen_peer);
    check_peer_listener(&own, joined.listen_peer)?;
    if has_moved {
        // A mistyped address would otherwise stay after the setting is removed.
        let listener = joined.listen_peer.map(|listen| listen.ip());
        if let Some(ip) = listener.filter(|ip| !ip.is_unspecified() && !is_local(*ip)) {
            return Err(Error::NotLocal(ip));
        }
        write_json(&options.data_dir.join(JOINED), &joined)?;
    }
    if options.listen == SocketAddr::from(([127, 0, 0, 1], 0)) {
        // No other machine could reach that.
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

/// The options of a server that has not joined: it has founded its cluster, or is to.
fn prepare_founder(mut options: ServerOptions) -> Result<ServerOptions, Error> {
    if options.name.is_empty() {
        options.name = crate::DEFAULT_SERVER_NAME.to_owned();
    }
    if options.advertise.is_loopback() {
        return Ok(options);
    }
    let own =
        OwnAddress::settle(&options.data_dir, given(&options), options.advertise, network(&options), FLAG)?;
    options.advertise = own.get();
    if options.peers.is_empty() && options.has_embedded_store {
        options.listen_peer.get_or_insert(SocketAddr::new(options.advertise, PEER_PORT));
    }
    check_peer_listener(&own, options.listen_peer)?;
    Ok(options)
}

/// The address that a server with these prepared options watches, if other machines reach it at one.
pub fn own_address(options: &ServerOptions) -> Result<Option<OwnAddress>, Error> {
    OwnAddress::read(&options.data_dir, options.advertise, network(options), FLAG)
}

fn given(options: &ServerOptions) -> Option<IpAddr> {
    Some(options.advertise).filter(|address| !address.is_loopback() && !address.is_unspecified())
}

fn network(options: &ServerOptions) -> Network {
    let peers = options.peers.iter().filter_map(|peer| Some(socket_address(&peer.url)?.ip()));
    Network::new(peers.collect(), [options.cluster_cidr, options.service_cidr], options.virtual_ip)
}

/// The store would fail to listen, with an error that does not say what to do.
fn check_peer_listener(own: &OwnAddress, listen_peer: Option<SocketAddr>) -> Result<(), Error> {
    let fault = own.fault().filter(|_| listen_peer.is_some_and(|listen| listen.ip() == own.get()));
    fault.map_or(Ok(()), |fault| Err(Error::AddressLost(fault)))
}

async fn join(mut options: ServerOptions, invitation: &Invitation) -> Result<Joined, Error> {
    if options.data_dir.join("store").exists() {
        return Err(Error::HasData(options.data_dir));
    }
    let (session, cluster) = invitation.accept().await?;
    if options.name.is_empty() {
        options.name = super::hostname();
    }
    if given(&options).is_none() {
        options.advertise = invitation.own_address(&cluster, FLAG).await?;
    }
    options.listen_peer.get_or_insert(SocketAddr::new(options.advertise, PEER_PORT));
    // The service `kubernetes` has one port for all its addresses.
    if ![0, cluster.port].contains(&options.listen.port()) {
        return Err(Error::Port(cluster.port));
    }
    let keys = options.pki_dir.clone();
    if read(&keys.join("ca.crt"))?.is_some_and(|ca| !invitation.token.is_of(&ca)) {
        return Err(Error::ForeignKeys(keys));
    }
    let peer_url = options.peer_url().unwrap_or_default();
    let path = membership::path(&options.name, Some(&peer_url));
    let admitted: Admitted = match session.ask(Method::POST, &path).await {
        Err(why) if why.is(403) => {
            return Err(Error::NodeToken);
        }
        answer => answer?,
    };
    admitted.install_keys(&options)?;
    let ServerOptions { name, advertise, listen_peer, data_dir, .. } = options;
    let Admitted { peers, cluster_token, .. } = admitted;
    let joined = Joined { name, advertise, listen_peer, peers, cluster_token, cluster };
    lineage::forget(&data_dir)?;
    write_json(&data_dir.join(JOINED), &joined)?;
    info!(server = joined.name, %advertise, "joined the cluster");
    Ok(joined)
}

/// Checks that the cluster serves requests, and that the token admits a server. Changes nothing.
#[boxed]
pub async fn check_invitation(invitation: &Invitation) -> Result<(), Error> {
    let (session, _) = invitation.accept().await?;
    // A request without a name is authorized first, and then rejected as invalid.
    match session.ask::<serde_json::Value>(Method::POST, PATH).await {
        Err(why) if why.is(403) => Err(Error::NodeToken),
        Err(why) if !why.is(400) => Err(why.into()),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Removes this machine's old member through another server, so that its name is free. Returns whether it did.
///
/// A token cannot remove members. If the keys in `data_dir` are lost or outdated, the join explains how to remove the member by hand.
#[boxed]
pub async fn remove_own_member(data_dir: &Path, name: &str, invitation: &Invitation) -> Result<bool, Error> {
    let Ok(admin) = Admin::at(&data_dir.join("pki"), invitation.server(), "kontiki-reset-server") else {
        return Ok(false);
    };
    let Ok(Servers { servers, .. }) = admin.ask::<Servers>(Method::GET, PATH).await else { return Ok(false) };
    // After a restore or on a cloned disk, the name may belong to another machine.
    let is_here = |server: &Listed| socket_address(&server.peer_url).is_some_and(|peer| is_local(peer.ip()));
    let is_member = servers.iter().any(|server| server.name == name && is_here(server));
    if is_member {
        admin.ask::<Removed>(Method::DELETE, &membership::path(name, None)).await?;
    }
    Ok(is_member)
}
