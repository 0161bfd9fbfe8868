//! The errors of joining and leaving.

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
};

use super::address::AddressLost;
use crate::files::FileError;

/// Why a machine cannot join or leave, or a token cannot be made.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A machine that has not joined was given an address only.
    #[error("joining needs --token too: `kontiki token create` on a server makes one")]
    NoToken,
    /// The text is not a token.
    #[error("a token has the form ID.SECRET.HASH; `kontiki token create` prints one")]
    MalformedToken,
    /// The token with this ID did not authenticate.
    #[error(
        "the cluster does not take the token {0}: it has expired or was deleted. `kontiki token create` makes a new one"
    )]
    TokenRejected(String),
    /// A server tried to join with a token for nodes.
    #[error("this token is for nodes; `kontiki token create --server` makes one for servers")]
    NodeToken,
    /// No token has this ID.
    #[error("there is no token {0}; `kontiki token list` shows those there are")]
    UnknownToken(String),
    /// The member to remove was not named.
    #[error("the member name is empty")]
    EmptyName,
    /// The expiry of a token is out of range.
    #[error("a token cannot live that long: {0}")]
    Lifetime(jiff::Error),
    /// This is not the data directory of a server.
    #[error("{0} holds no keys of a cluster: name a server's directory with --data-dir")]
    NoKeys(PathBuf),
    /// Joining would overwrite the keys in this directory.
    #[error("{0} holds the keys of another cluster")]
    ForeignKeys(PathBuf),
    /// A server has founded a cluster in this directory.
    #[error(
        "{0} holds the data of a server that has not joined: leave out --join, or name another directory"
    )]
    HasData(PathBuf),
    /// A server with another name has joined from this directory.
    #[error("{0} belongs to the server {1} at {2}")]
    OtherServer(PathBuf, String, IpAddr),
    /// A node with another name has joined from this directory.
    #[error("{0} belongs to the node {1}, not to {2}")]
    OtherNode(PathBuf, String, String),
    /// The data directory belongs to another machine or cluster.
    #[error(transparent)]
    Identity(#[from] crate::identity::Mismatch),
    /// The list of peers or the shared secret is invalid.
    #[error(transparent)]
    Replicas(#[from] super::replicas::InvalidReplicas),
    /// A replica cannot bind its peer port.
    #[error("cannot listen for peers at {0}")]
    Listen(SocketAddr, #[source] std::io::Error),
    /// A replica cannot read or record which cluster its data directory belongs to.
    #[error(transparent)]
    Lineage(#[from] crate::lineage::Error),
    /// This data directory is locked.
    #[error("another process uses {0}")]
    InUse(PathBuf),
    /// All servers must use this port.
    #[error("the servers of this cluster listen on port {0}: say so with --listen")]
    Port(u16),
    /// The server could not decrypt the cluster's Secrets.
    #[error("the servers of this cluster have an --encryption-provider-config: this one needs it too")]
    NoEncryptionConfig,
    /// The settings of the cluster are malformed.
    #[error("the ConfigMap kube-public/cluster-info cannot be understood: {0}")]
    ClusterInfo(serde_json::Error),
    /// No route leads to the cluster, and this flag was not given.
    #[error("cannot find the address of this machine: give it with {0}")]
    NoAddress(&'static str),
    /// There is no default route, and this flag was not given.
    #[error("this machine has no default route: give its address with {0}")]
    NoDefaultRoute(&'static str),
    /// No interface has the address of the peer listener.
    #[error("this machine has no address {0}: correct --advertise or --listen-peer")]
    NotLocal(IpAddr),
    /// No interface has the machine's address any more.
    #[error(transparent)]
    AddressLost(#[from] AddressLost),
    /// The CertificateSigningRequest with this name timed out.
    #[error("the request for a certificate was not answered: see `kubectl describe csr {0}`")]
    CertificatePending(String),
    /// A CertificateSigningRequest was denied or failed, with this message in its condition.
    #[error("the node gets no certificate: {0}")]
    CertificateDenied(String),
    /// A rotation announces a CA without a cross certificate.
    #[error("the announced CA is not signed by a CA that this node trusts")]
    UnendorsedCa,
    /// A certificate that was renewed for a rotation is of another CA.
    #[error("the node's new certificate is not of the announced CA")]
    WrongIssuer,
    /// The data directory is not that of a node that has joined.
    #[error("the node has not joined")]
    NotJoined,
    /// This file marks a node that has left.
    #[error("this node has left its cluster; to join again, delete {0}")]
    Left(PathBuf),
    /// The agent of a leaving node did not exit in time.
    #[error("the agent does not end")]
    AgentRunning,
    /// The Node with this name could not be deleted.
    #[error("the cluster still has the node ({1}): try again, or run `kubectl delete node {0}`")]
    NodeRemains(String, Box<Self>),
    /// The controllers did not delete the Node in time.
    #[error("it was not deleted in time")]
    DeletionTimeout,
    /// The addresses of the servers or the node's certificate cannot be used.
    #[error(transparent)]
    Connect(#[from] client::grpc::ConnectError),
    /// The clock was set to a time at which the node has no valid certificate.
    #[error(
        "the clock was set, and the node's certificate is not valid at the new time: start again to renew it"
    )]
    ClockSet,
    /// The machine has another address now.
    #[error("the address of this machine has changed from {old} to {new}: start again to use it")]
    Moved {
        /// The address that the process was started with.
        old: IpAddr,
        /// The one that was detected.
        new: IpAddr,
    },
    /// A server was not reached, or said no.
    #[error(transparent)]
    Server(#[from] crate::http::Error),
    /// A file of this machine.
    #[error(transparent)]
    File(#[from] FileError),
    /// A key or a certificate.
    #[error(transparent)]
    Pki(#[from] apiserver::pki::Error),
    /// The cluster CA cannot be read, or cannot issue a certificate.
    #[error(transparent)]
    Keys(#[from] crate::pki::Error),
    /// What a node has left in the kernel cannot be removed.
    #[error("cannot remove the containers and networks of the node")]
    CleanUp(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The options of the node are not valid in this cluster.
    #[error(transparent)]
    Options(Box<dyn std::error::Error + Send + Sync>),
}

impl From<client::Error> for Error {
    fn from(error: client::Error) -> Self {
        Self::Server(error.into())
    }
}
