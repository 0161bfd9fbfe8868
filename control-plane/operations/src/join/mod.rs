//! Joining a cluster with an address and a token, and leaving a cluster.
//!
//! ```text
//!   kontiki token create     a bootstrap token of Kubernetes, and the hash of the cluster CA              tokens
//!   every machine            trusts only a server of that CA, sends it the token,                         token, pinning
//!                            and reads the ConfigMap kube-public/cluster-info                             cluster_info
//!   kontiki agent --join     generates keys and requests certificates via CertificateSigningRequests      node, signing
//!   kontiki server --join    is added to the store and gets the cluster's keys, at /kontiki/servers       server, membership
//! ```
//!
//! A machine persists the cluster settings in its data directory. It needs the token only once, and the join
//! address only until it knows other servers. For changes of its own address, see [`address`].

pub mod address;
mod admin;
pub(crate) mod cluster_ca;
pub(crate) mod cluster_info;
#[cfg(feature = "multicluster")]
pub mod clusterset;
mod error;
pub mod identity;
mod invitation;
mod local_server;
pub mod maintenance;
pub mod membership;
pub mod node;
pub mod peer_url;
mod pinning;
mod previous_certificate;
pub mod replicas;
pub mod revocation;
pub mod server;
mod signing;
#[cfg(test)]
pub(crate) mod tests;
mod token;
pub mod tokens;

pub use admin::Admin;
pub use cluster_info::Settings;
pub use error::Error;
pub use invitation::Invitation;
pub use local_server::LocalServer;
pub use token::Token;

/// Default API port of `kontiki server`.
pub const SERVER_PORT: u16 = api::listeners::API_SERVER.port;

/// File in the data directory that records the result of joining.
const JOINED: &str = "joined.json";

/// Returns the host name as a valid node name: lowercase, with only DNS characters.
pub fn hostname() -> String {
    let name = rustix::system::uname().nodename().to_string_lossy().trim().to_ascii_lowercase();
    let name: String =
        name.chars().map(|c| if c.is_ascii_alphanumeric() || c == '.' { c } else { '-' }).collect();
    let name = name.trim_matches(['-', '.']).to_owned();
    if name.is_empty() { "node".to_owned() } else { name }
}
