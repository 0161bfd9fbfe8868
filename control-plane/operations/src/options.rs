//! The part of the configuration of a server or a node that operations read, and that joining fills in.

use std::{
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
};

use api::Cidrs;
use client::grpc::ClientTls;
use serde::{Deserialize, Serialize};

use crate::{
    PodEncryption,
    files::{FileError, failed},
};

/// The name of a server that founds a cluster and is given none.
pub const DEFAULT_SERVER_NAME: &str = "server-1";

/// An initial member of the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Peer {
    /// Its name.
    pub name: String,
    /// Where the other members reach it, `https://host:port`.
    pub url: String,
}

/// A server. `kontiki::Options` describes the fields of the same names in full.
#[derive(Clone, Debug)]
pub struct ServerOptions {
    /// Name of the server.
    pub name: String,
    /// Its data directory.
    pub data_dir: PathBuf,
    /// Directory of the CAs and keys that all servers share.
    pub pki_dir: PathBuf,
    /// Listen address of the Kubernetes API.
    pub listen: SocketAddr,
    /// Listen address for Raft peers.
    pub listen_peer: Option<SocketAddr>,
    /// Listen address of the etcd API.
    pub listen_etcd: Option<SocketAddr>,
    /// Address at which other machines reach the server.
    pub advertise: IpAddr,
    /// Virtual IP of the API.
    pub virtual_ip: Option<IpAddr>,
    /// Further names and addresses for the serving certificate.
    pub tls_san: Vec<String>,
    /// The initial members of the store.
    pub peers: Vec<Peer>,
    /// Whether the server was added to an existing cluster.
    pub has_joined: bool,
    /// The server that `--join` names.
    pub join_address: Option<String>,
    /// Cluster token of the store.
    pub cluster_token: String,
    /// Whether the server is a member of the store, rather than a client of an external one.
    pub has_embedded_store: bool,
    /// Whether the keys for encryption at rest are in a file of the operator's instead of `pki_dir`.
    pub has_own_encryption: bool,
    /// The APIs that are served.
    pub apis: registry::Apis,
    /// Pod CIDRs.
    pub cluster_cidr: Cidrs,
    /// Service CIDRs.
    pub service_cidr: Cidrs,
    /// DNS suffix of the cluster.
    pub domain: String,
    /// Encryption of the traffic between pods.
    pub pod_encryption: Option<PodEncryption>,
}

impl ServerOptions {
    /// Where the other members of the store reach this one, if it listens to them.
    pub fn peer_url(&self) -> Option<String> {
        let derived = peer_url(self.advertise, self.listen_peer?);
        Some(self.peers.iter().find(|peer| peer.name == self.name).map_or(derived, |peer| peer.url.clone()))
    }
}

pub(crate) fn peer_url(advertise: IpAddr, listen: SocketAddr) -> String {
    let ip = if listen.ip().is_unspecified() { advertise } else { listen.ip() };
    format!("https://{}", SocketAddr::new(ip, listen.port()))
}

/// The host and port of a URL of the form `https://HOST:PORT`. An IPv6 address is returned without brackets.
pub(crate) fn peer_host(url: &str) -> Option<(&str, u16)> {
    let (host, port) = url.strip_prefix("https://")?.rsplit_once(':')?;
    Some((host.trim_matches(['[', ']']), port.parse().ok()?))
}

/// A node. `kontiki::agent::Options` describes the fields of the same names in full.
#[derive(Clone, Debug)]
pub struct NodeOptions {
    /// Name of the node.
    pub name: String,
    /// Address at which other machines reach it.
    pub address: IpAddr,
    /// Its data directory.
    pub data_dir: PathBuf,
    /// URLs of the API servers.
    pub servers: Vec<String>,
    /// The server that `--join` names.
    pub join_address: Option<String>,
    /// Certificate of the cluster CA.
    pub ca: PathBuf,
    /// Certificate with which the node authenticates to the API.
    pub client_certificate: PathBuf,
    /// The key of that certificate.
    pub client_key: PathBuf,
    /// Serving certificate of the node agent.
    pub server_certificate: PathBuf,
    /// The key of that certificate.
    pub server_key: PathBuf,
}

impl NodeOptions {
    /// A node that knows no server yet, with its certificates in the directory `pki` of `data_dir`.
    pub fn new(name: &str, address: IpAddr, data_dir: &Path) -> Self {
        let pki = data_dir.join("pki");
        Self {
            name: name.to_owned(),
            address,
            data_dir: data_dir.to_owned(),
            servers: Vec::new(),
            join_address: None,
            ca: pki.join("ca.crt"),
            client_certificate: pki.join("client.crt"),
            client_key: pki.join("client.key"),
            server_certificate: pki.join("server.crt"),
            server_key: pki.join("server.key"),
        }
    }

    /// Reads the CA and the client certificate.
    pub fn tls(&self) -> Result<ClientTls, FileError> {
        let read = |path: &Path| std::fs::read(path).map_err(failed("use", path));
        Ok(ClientTls {
            ca: read(&self.ca)?,
            cert: read(&self.client_certificate)?,
            key: read(&self.client_key)?,
        })
    }
}

#[cfg(test)]
impl ServerOptions {
    pub(crate) fn in_dir(data_dir: &Path) -> Self {
        let kontiki::Options {
            name,
            listen,
            advertise,
            cluster_token,
            apis,
            cluster_cidr,
            service_cidr,
            domain,
            ..
        } = Default::default();
        Self {
            name,
            data_dir: data_dir.to_owned(),
            pki_dir: data_dir.join("pki"),
            listen,
            listen_peer: None,
            listen_etcd: None,
            advertise,
            virtual_ip: None,
            tls_san: Vec::new(),
            peers: Vec::new(),
            has_joined: false,
            join_address: None,
            cluster_token,
            has_embedded_store: true,
            has_own_encryption: false,
            apis,
            cluster_cidr,
            service_cidr,
            domain,
            pod_encryption: None,
        }
    }
}
