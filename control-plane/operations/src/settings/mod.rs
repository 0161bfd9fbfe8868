//! Cluster-wide settings, which servers and nodes must interpret in the same way.

mod cloud;
mod component;
pub mod http_proxy;
mod pod_encryption;
pub mod ranges;

pub use self::{cloud::CloudProvider, component::Component, pod_encryption::PodEncryption};

/// The default cluster domain.
pub const DEFAULT_DOMAIN: &str = "cluster.local";

/// A setting has an invalid value. The message gives the reason.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct InvalidSetting(String);
