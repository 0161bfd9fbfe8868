//! Errors from installing and uninstalling.

use std::{io, path::PathBuf};

use crate::{
    config::{self, FILE, Role},
    service::{self, BINARY, Unhealthy},
};

/// The last resort of several errors.
const UNINSTALL: &str =
    "first run `kontiki uninstall`, which removes this machine from its cluster and deletes its data";

/// An error from installing or uninstalling Kontiki on a machine.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error(transparent)]
    Config(#[from] config::Error),
    #[error(transparent)]
    File(#[from] kontiki::FileError),
    #[error(transparent)]
    Cluster(#[from] operations::join::Error),
    #[error(transparent)]
    Lineage(#[from] operations::lineage::Error),
    #[error(transparent)]
    Pki(#[from] operations::pki::Error),
    #[error(transparent)]
    Service(#[from] service::Error),
    #[error(transparent)]
    Agent(#[from] node::Error),
    #[error(transparent)]
    Uninstall(#[from] super::Refusal),
    #[error(transparent)]
    Unhealthy(#[from] Unhealthy),
    #[error("{}\n\nThe log ends with:\n{log}", client::error::chain(health))]
    StartTimeout { health: Unhealthy, log: String },
    #[error("{command} failed")]
    Spawn { command: String, source: io::Error },
    #[error("{command} failed: {stderr}")]
    Command { command: String, stderr: String },
    #[error("this needs root: run it with sudo")]
    NotRoot,
    #[error(
        "this machine does not run systemd: write {FILE}, copy the binary to /usr/local/bin, and have your service manager start `kontiki run`"
    )]
    NoSystemd,
    #[error("this machine is not ready, and nothing was changed:\n  {}", .0.iter().map(PreflightError::to_string).collect::<Vec<_>>().join("\n  "))]
    Preflight(Vec<PreflightError>),
    #[error("{file} also sets `{key}` and takes precedence: change it there")]
    Overridden { key: String, file: PathBuf },
    #[error(
        "this machine is the first server of a cluster: to rejoin it, run `kontiki reset-server`. To join another, {UNINSTALL}"
    )]
    FirstServer,
    #[error(
        "this machine has no service from `kontiki install`: stop the server, move its data directory away, and start it with --join and --token"
    )]
    ResetByHand,
    #[error(
        "the cluster does not respond without this server, so its data was left in place: set --join \
         to the address of another server"
    )]
    ServerNeeded(#[source] Box<operations::join::Error>),
    #[error("--{given} needs --{missing}; `kontiki token create` on a server prints the whole command")]
    MissingFlag { given: &'static str, missing: &'static str },
    #[error(
        "this machine belongs to a cluster whose CA does not match the token: check --token. To \
         join a different cluster, {UNINSTALL}"
    )]
    OtherCluster,
    #[error(
        "this binary differs from the installed binary: run `{BINARY} install`, or use `kontiki upgrade` \
     to replace it"
    )]
    OtherBinary,
    #[error("this machine is a server: add --server. To make it only a node, {UNINSTALL}")]
    IsServer,
    #[error(
        "this machine is a node: omit --no-node. To remove the node and stop its pods, first run `kontiki leave --node-only`"
    )]
    IsNode,
    #[error("this machine is a node in a cluster: specify one of its servers with --join")]
    NodeWithoutServer,
    #[error("the {0} has its data in {1}, which would be left behind")]
    DataDirChanged(Role, PathBuf),
    #[error("this machine is known as {name}: omit --name. To rename it, {UNINSTALL}")]
    Renamed { name: String },
    #[error(transparent)]
    DataDir(#[from] crate::data_dir::Error),
}

/// A failed preflight check.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum PreflightError {
    #[error(
        "the service would load {library} as root, and other users can write to {writable}: use a release binary, or build \
         against a library that only root can change"
    )]
    ReplaceableLibrary { library: PathBuf, writable: PathBuf },
    #[error("a node needs `{binary}`: install the package {package}")]
    MissingBinary { binary: &'static str, package: &'static str },
    #[error("port {port}, for {purpose}, is in use: `ss -tlnp sport = {port}` shows the process")]
    PortInUse { port: u16, purpose: &'static str },
    #[error(
        "{0} must be readable by the server's user, {user}: copy it to {dir} with mode 644",
        user = config::SERVER_USER,
        dir = config::DIR
    )]
    Unreadable(PathBuf),
}
