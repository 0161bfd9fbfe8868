//! Pod network, the service proxy and network policies.
//!
//! [`pod`] gives every pod of a node an address and connects nodes. Behind the feature `proxy`, services are translated
//! to pods, and pods are closed to whom policies do not name, and `clusterset` leads to the pods of other clusters. All of it works with IPv4, with IPv6 and with both.

pub mod address;
pub mod announce;
#[cfg(feature = "proxy")]
pub mod clusterset;
mod conntrack;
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
