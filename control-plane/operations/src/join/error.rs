//! Errors from joining and leaving a cluster.

use std::{net::IpAddr, path::PathBuf};

use super::address::AddressLost;
use crate::files::FileError;

/// An error joining or leaving a cluster, or creating a token.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A machine that has not joined yet has a join address but no token.
    #[error("joining requires --token: create one with `kontiki token create` on a server")]
    NoToken,
    /// The token is malformed.
    #[error("a token has the form ID.SECRET.HASH; `kontiki token create` prints one")]
    MalformedToken,
    /// The cluster rejected the token with this ID.
    #[error(
        "the cluster rejected the token {0}: it has expired or was deleted. Create a new one with \
         `kontiki token create`"
    )]
    TokenRejected(String),
    /// A server tried to join with a token for nodes.
    #[error("this token is for nodes; create a server token with `kontiki token create --server`")]
    NodeToken,
    /// No token has this ID.
    #[error("there is no token {0}; see `kontiki token list`")]
    UnknownToken(String),
    /// The name of the member to remove is empty.
    #[error("the member name is empty")]
    EmptyName,
    /// The expiry of a token is out of range.
    #[error("the token lifetime is too long: {0}")]
    #[doc(hidden)]
    Lifetime(jiff::Error),
    /// This is not the data directory of a server.
    #[error("{0} contains no cluster keys: specify a server's directory with --data-dir")]
    NoKeys(PathBuf),
    /// Joining would overwrite the keys in this directory.
    #[error("{0} contains the keys of another cluster")]
    ForeignKeys(PathBuf),
    /// The server was told to join a cluster, but its data directory holds a cluster that the server created
    /// itself.
    #[error("{0} contains the data of a server that has not joined: omit --join, or use another directory")]
    HasData(PathBuf),
    /// A server with another name has joined from this directory.
    #[error("{0} belongs to the server {1} at {2}")]
    OtherServer(PathBuf, String, IpAddr),
    /// A node with another name has joined from this directory.
    #[error("{0} belongs to the node {1}, not to {2}")]
    OtherNode(PathBuf, String, String),
    /// The data directory belongs to another machine or cluster.
    #[error(transparent)]
    #[doc(hidden)]
    Identity(#[from] crate::identity::Mismatch),
    /// The list of peers or the shared secret is invalid.
    #[error(transparent)]
    Replicas(#[from] store::InvalidReplicas),
    /// This replica name is not a valid server name.
    #[error("the replica name {0:?} is not a lower-case DNS name")]
    ReplicaName(String),
    /// The host in this server's peer URL does not resolve to an address in the service CIDR's IP family.
    #[error("cannot resolve this server's host name {0}; correct its peer URL or set `advertise`")]
    Unresolved(String),
    /// A replica cannot wait for its peers, usually because it cannot bind its peer port.
    #[error(transparent)]
    Formation(store::Error),
    /// The leader admitted a replica with a malformed message.
    #[error("cannot parse the leader's response: {0}")]
    #[doc(hidden)]
    Welcome(serde_json::Error),
    /// A replica cannot read or record which cluster its data directory belongs to.
    #[error(transparent)]
    Lineage(#[from] crate::lineage::Error),
    /// This data directory is locked.
    #[error("{0} is in use by another process")]
    InUse(PathBuf),
    /// The configured port differs from the port that all servers in the cluster must use. Contains the
    /// required port.
    #[error("the servers of this cluster listen on port {0}: set it with --listen")]
    Port(u16),
    /// The joining server lacks the encryption configuration needed to decrypt the cluster's Secrets.
    #[error("the servers of this cluster have an --encryption-provider-config: this one needs it too")]
    NoEncryptionConfig,
    /// The settings of the cluster are malformed.
    #[error("cannot parse the ConfigMap kube-public/cluster-info: {0}")]
    #[doc(hidden)]
    ClusterInfo(serde_json::Error),
    /// There is no route to the cluster, and no address is configured. Contains the flag that sets the
    /// address.
    #[error("cannot detect the address of this machine: specify it with {0}")]
    NoAddress(&'static str),
    /// There is no default route, and no address is configured. Contains the flag that sets the address.
    #[error("this machine has no default route: specify its address with {0}")]
    NoDefaultRoute(&'static str),
    /// The peer listen address is not assigned to any local interface.
    #[error("this machine has no address {0}: correct --advertise or --listen-peer")]
    NotLocal(IpAddr),
    /// The machine's address is no longer assigned to any interface.
    #[error(transparent)]
    #[doc(hidden)]
    AddressLost(#[from] AddressLost),
    /// The CertificateSigningRequest with this name timed out.
    #[error("the certificate signing request timed out: see `kubectl describe csr {0}`")]
    CertificatePending(String),
    /// A CertificateSigningRequest was denied or failed, with this message in its condition.
    #[error("cannot obtain a node certificate: {0}")]
    CertificateDenied(String),
    /// The new CA announced during a CA rotation is not cross-signed by a CA that this node trusts.
    #[error("the announced CA is not signed by a CA that this node trusts")]
    UnendorsedCa,
    /// A certificate renewed during a rotation was issued by the wrong CA.
    #[error("the node's new certificate was not issued by the announced CA")]
    WrongIssuer,
    /// The data directory does not belong to a joined node.
    #[error("the node has not joined")]
    NotJoined,
    /// The node has left the cluster. Contains the path of the marker file.
    #[error("this node has left its cluster; to join again, delete {0}")]
    Left(PathBuf),
    /// The agent of a leaving node did not exit in time.
    #[error("the agent did not exit")]
    AgentRunning,
    /// The Node with this name could not be deleted.
    #[error("the cluster still has the node ({1}): try again, or run `kubectl delete node {0}`")]
    NodeRemains(String, Box<Self>),
    /// The controllers did not delete the Node in time.
    #[error("it was not deleted in time")]
    DeletionTimeout,
    /// The server addresses or the node's certificate are unusable.
    #[error(transparent)]
    #[doc(hidden)]
    Connect(#[from] client::grpc::ConnectError),
    /// The clock was set to a time at which the node has no valid certificate.
    #[error(
        "the clock has changed, and the node's certificate is not valid at the new time: restart to \
         renew it"
    )]
    ClockSet,
    /// The cluster was restored, so the agent must discard its state and start again.
    #[error("the cluster was restored")]
    Restored,
    /// The machine's address has changed.
    #[error("the address of this machine has changed from {old} to {new}: restart to use it")]
    Moved {
        /// The address that the process was started with.
        old: IpAddr,
        /// The newly detected address.
        new: IpAddr,
    },
    /// A server was unreachable or rejected the request.
    #[error(transparent)]
    #[doc(hidden)]
    Server(#[from] crate::http::Error),
    /// A local file operation failed.
    #[error(transparent)]
    File(#[from] FileError),
    /// A key or certificate operation failed.
    #[error(transparent)]
    #[doc(hidden)]
    Pki(#[from] apiserver::pki::Error),
    /// The cluster CA cannot be read, or cannot issue a certificate.
    #[error(transparent)]
    Keys(#[from] crate::pki::Error),
    /// The node's containers and networks cannot be removed.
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
