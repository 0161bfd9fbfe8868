//! Pod network, the service proxy and network policies.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! [`pod`] assigns pod IPs and connects nodes. The `proxy` feature adds Service proxying, network policy
//! enforcement, and `clusterset`, which connects to pods in other clusters. All support IPv4, IPv6 and
//! dual-stack.

pub mod address;
pub mod announce;
#[cfg(feature = "proxy")]
pub mod clusterset;
mod conntrack;
pub mod dns_redirect;
pub mod firewall;
pub mod forwarding;
mod ingress_proxy;
mod limits;
#[cfg(feature = "proxy")]
pub mod load_balancer;
mod netlink;
mod nftables;
mod outages;
pub mod pod;
#[cfg(feature = "proxy")]
pub mod policy;
#[cfg(feature = "proxy")]
mod probes;
#[cfg(feature = "proxy")]
pub mod proxy;
#[cfg(test)]
#[cfg(feature = "proxy")]
mod tests;

pub use api::{Cidrs, CidrsError, Family};
pub use ingress_proxy::IngressProxy;
pub use outages::Outages;
