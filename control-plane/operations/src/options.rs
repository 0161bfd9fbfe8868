//! The server and node options that cluster operations read and that joining fills in.

use std::{
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
};

use api::Cidrs;
use client::grpc::ClientTls;
pub use store::Peer;

use crate::{
    PodEncryption,
    files::{FileError, failed},
};

/// Default name of the server that creates a cluster.
pub const DEFAULT_SERVER_NAME: &str = "server-1";

/// Server configuration. See the same-named fields of `kontiki::Options` for details.
#[derive(Clone, Debug)]
pub struct ServerOptions {
    /// Name of the server.
    pub name: String,
    /// Data directory.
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
    /// Additional DNS names and IP addresses for the serving certificate.
    pub tls_san: Vec<String>,
    /// The initial members of the store.
    pub peers: Vec<Peer>,
    /// Whether the server was added to an existing cluster.
    pub has_joined: bool,
    /// The `--join` address.
    pub join_address: Option<String>,
    /// Cluster token of the store.
    pub cluster_token: String,
    /// Whether the server is a member of the store, rather than a client of an external one.
    pub has_embedded_store: bool,
    /// Whether the encryption-at-rest keys are in an operator-supplied file instead of `pki_dir`.
    pub has_own_encryption: bool,
    /// The APIs that are served.
    pub apis: registry::Apis,
    /// Pod CIDRs.
    pub cluster_cidr: Cidrs,
    /// Service CIDRs.
    pub service_cidr: Cidrs,
    /// DNS suffix of the cluster.
    pub domain: String,
    /// The encryption mode for pod-to-pod traffic.
    pub pod_encryption: Option<PodEncryption>,
}

impl ServerOptions {
    /// Returns this member's peer URL, or `None` if it has no peer listener.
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

/// Node configuration. See the same-named fields of `kontiki::agent::Options` for details.
#[derive(Clone, Debug)]
pub struct NodeOptions {
    /// Name of the node.
    pub name: String,
    /// Address at which other machines reach the node.
    pub address: IpAddr,
    /// Data directory.
    pub data_dir: PathBuf,
    /// URLs of the API servers.
    pub servers: Vec<String>,
    /// The `--join` address.
    pub join_address: Option<String>,
    /// Certificate of the cluster CA.
    pub ca: PathBuf,
    /// Certificate with which the node authenticates to the API.
    pub client_certificate: PathBuf,
    /// Private key of the client certificate.
    pub client_key: PathBuf,
    /// Serving certificate of the node agent.
    pub server_certificate: PathBuf,
    /// Private key of the serving certificate.
    pub server_key: PathBuf,
}

impl NodeOptions {
    /// Creates options with an empty server list and certificate paths under `data_dir/pki`.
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
        Ok(ClientTls::new(read(&self.ca)?, read(&self.client_certificate)?, read(&self.client_key)?))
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
