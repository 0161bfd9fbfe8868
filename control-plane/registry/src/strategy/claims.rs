//! Cluster-wide exclusive allocations (claims): the cluster IPs and node ports of Services.
//!
//! Each allocated cluster IP or node port is a key in the store. The key is created and deleted in the
//! transaction that writes the Service, so servers cannot allocate a value twice, and a crash can neither
//! leak nor lose it.

use std::collections::BTreeSet;

use api::Status;
use ipnet::IpNet;
use serde_json::Value;

use crate::{Options, Snapshot};

/// A cluster IP or node port that only one Service can hold.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Claim {
    /// A cluster IP, reserved by an `IPAddress` object named after the address.
    Address(std::net::IpAddr),
    /// A node port.
    Port(u16),
}

impl Claim {
    /// Returns the name under which the allocation is stored.
    pub fn name(&self) -> String {
        match self {
            Self::Address(ip) => ip.to_string(),
            Self::Port(number) => number.to_string(),
        }
    }
}

/// The allocated cluster IPs and node ports, according to the watch caches. This is only a hint: the write
/// transaction decides whether a value is free.
pub struct Allocations {
    pub(crate) addresses: Snapshot,
    pub(crate) ports: Snapshot,
    /// The CIDRs to allocate from, in order of preference.
    pub(crate) ranges: Vec<IpNet>,
    /// All CIDRs, including those that no longer allocate addresses.
    pub(crate) known: Vec<IpNet>,
}

impl Allocations {
    /// Whether the value is already allocated.
    pub fn has(&self, claim: &Claim) -> bool {
        let holders = match claim {
            Claim::Address(_) => &self.addresses,
            Claim::Port(_) => &self.ports,
        };
        holders.get("", &claim.name()).is_some()
    }
}

/// Defines how objects of a kind allocate cluster IPs and node ports.
pub trait Claims: Send + Sync {
    /// Returns the values allocated to an object.
    fn of(&self, object: &Value) -> BTreeSet<Claim>;

    /// Picks free cluster IPs and node ports where the object needs them but does not specify them. `old` is
    /// the previous object in an update.
    fn choose(
        &self,
        options: &Options,
        allocations: &Allocations,
        old: Option<&Value>,
        object: &mut Value,
    ) -> Result<(), Status>;

    /// Returns the error for an explicitly requested value that is already allocated.
    fn taken(&self, object: &Value, claim: &Claim) -> Status;
}
