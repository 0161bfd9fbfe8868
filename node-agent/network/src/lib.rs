//! Pod network, the service proxy and network policies.
//!
//! [`pod`] gives every pod of a node an address and connects nodes. Behind the feature `proxy`, services are translated
//! to pods, and pods are closed to whom policies do not name.

pub mod address;
pub mod announce;
#[cfg(feature = "proxy")]
mod limits;
#[cfg(feature = "proxy")]
pub mod load_balancer;
pub mod pod;
#[cfg(feature = "proxy")]
pub mod policy;
#[cfg(feature = "proxy")]
pub mod proxy;
