//! Machines join a cluster with an address and a token, and leave it again.
//!
//! ```text
//!   kontiki token create     a bootstrap token of Kubernetes, and the hash of the cluster's authority     tokens
//!   every machine            believes only a server of that authority, shows it the token,                token, pinning
//!                            and reads the ConfigMap kube-public/cluster-info                             cluster_info
//!   kontiki agent --join     makes its keys, and asks for certificates by CertificateSigningRequests      node, signing
//!   kontiki server --join    is added to the store and gets the cluster's keys, at /kontiki/servers       server, membership
//! ```
//!
//! What a machine has learned is kept in its data directory. It needs the token once, and the address only as long as
//! it knows no other.

pub(crate) mod cluster_info;
mod invitation;
pub(crate) mod membership;
pub mod node;
mod pinning;
pub mod server;
mod signing;
#[cfg(test)]
mod tests;
mod token;
pub mod tokens;
pub(crate) mod upkeep;

use std::path::Path;

pub use invitation::Invitation;
use serde::{Serialize, de::DeserializeOwned};
pub use token::Token;

use crate::local::{self, state::write_private};

/// The file in a data directory that says as what a machine has joined.
const JOINED: &str = "joined.json";

/// Why a machine cannot join or leave, or a token cannot be made.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// What was asked for contradicts what is there.
    #[error("{0}")]
    Refused(String),
    /// A server was not reached, or said no.
    #[error(transparent)]
    Server(#[from] crate::http::Error),
    /// A file of this machine.
    #[error(transparent)]
    File(#[from] local::Error),
    /// A key or a certificate.
    #[error(transparent)]
    Pki(#[from] apiserver::pki::Error),
    /// What a node has left in the kernel cannot be removed.
    #[error("cannot remove the containers and networks of the node")]
    CleanUp(#[source] Box<crate::agent::Error>),
}

/// The text of a file, or `None` if there is no such file.
fn read(path: &Path) -> Result<Option<String>, Error> {
    match std::fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(why) if why.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(local::Error::File { action: "read", path: path.to_owned(), source }.into()),
    }
}

fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, Error> {
    let parsed = read(path)?.map(|text| serde_json::from_str(&text)).transpose();
    Ok(parsed.map_err(|why| local::Error::State { path: path.to_owned(), why: why.to_string() })?)
}

fn write_json(path: &Path, value: &impl Serialize) -> Result<(), Error> {
    let text = serde_json::to_vec_pretty(value);
    let text = text.map_err(|why| local::Error::State { path: path.to_owned(), why: why.to_string() })?;
    Ok(write_private(path, &text)?)
}

/// Removes a file. That it is not there is success.
fn remove(path: &Path) -> Result<(), Error> {
    match std::fs::remove_file(path) {
        Err(source) if source.kind() != std::io::ErrorKind::NotFound => {
            Err(local::Error::File { action: "remove", path: path.to_owned(), source }.into())
        }
        Ok(()) | Err(_) => Ok(()),
    }
}
