//! The front door of Kontiki: a Kubernetes-compatible control plane, or a whole cluster, as a library call.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let server = kontiki::ControlPlane::start(kontiki::Options::in_dir("/tmp/cluster")).await?;
//! server.ready().await?;
//! println!("{}", server.kubeconfig()?);
//! # Ok(()) }
//! ```
//!
//! ```text
//!   ControlPlane  = store member + registry + API server + scheduler + controllers    (`kontiki server`)
//!   agent::Agent  = CRI runtime + node agent + service proxy + cluster DNS + routes   (`kontiki agent`)
//!   local         = several of both as processes of one machine                       (`kontiki up`, `down`, `status`)
//!   simulated     = the node agent on machines in memory, thousands in a process      (`kontiki simulate`)
//!   join          = both on machines that know only an address and a token           (`--join`, `kontiki token`, `leave`)
//! ```
//!
//! The parts meet here and nowhere else. Scheduler and controllers reach the API server over an in-memory channel with
//! identities of their own; they are authenticated, authorized and audited as if they came by network (C1), and
//! every write they make carries the fence of their election (C4).

#[cfg(feature = "node")]
pub mod agent;
#[cfg(feature = "node")]
mod agent_options;
mod certificates;
mod cloud;
pub mod control_plane;
#[cfg(feature = "node")]
mod dns_process;
#[doc(hidden)]
pub mod files;
mod host;
#[doc(hidden)]
pub mod http;
#[cfg(feature = "node")]
mod image_import;
#[cfg(feature = "node")]
mod ingress_proxy;
pub mod join;
#[cfg(feature = "node")]
mod peers;
pub mod pki;
mod plugins;
mod presence;
#[doc(hidden)]
pub mod ranges;
#[cfg(feature = "node")]
mod resolver;
pub mod roles;
mod scheduling;
#[cfg(feature = "node")]
mod subprocess;
#[cfg(feature = "virtual-ip")]
mod virtual_ip;

#[cfg(feature = "node")]
pub use agent::Agent;
pub use api::Cidrs;
pub use cloud::CloudProvider;
pub use control_plane::{ControlPlane, Error, Options, Peer};
pub use files::FileError;
pub use host::Host;
pub use store;

/// Chooses the process's cryptography. TLS stacks that find no choice, or two, panic at first use; so this is the first
/// thing every entry point does. Doing it twice is harmless.
pub fn install_crypto() {
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
}
