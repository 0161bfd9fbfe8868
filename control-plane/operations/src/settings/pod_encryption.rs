//! Encryption of the traffic between pods on different nodes.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// How the traffic between pods on different nodes is encrypted. All nodes of a cluster must agree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum PodEncryption {
    /// No encryption.
    None,
    /// WireGuard, with one key per node.
    WireGuard,
}

impl FromStr for PodEncryption {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "none" => Ok(Self::None),
            "wireguard" => Ok(Self::WireGuard),
            _ => Err("expected wireguard or none"),
        }
    }
}
