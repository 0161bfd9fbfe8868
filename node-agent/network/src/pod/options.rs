//! Pod network configuration.

use std::hash::Hasher as _;
use std::net::IpAddr;
use std::path::PathBuf;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::error::{Error, Result};
use super::ipam::Ipam;
use super::peers::Encapsulation;
use super::wireguard::WireGuard;

/// Maximum length of a network interface name.
pub(super) const INTERFACE_NAME_BYTES_MAX: usize = 15;

/// Configuration of [`super::PodNetwork`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Options {
    /// Distinguishes this network from others on the same machine.
    pub name: String,
    /// The node's pod CIDRs, if already known. Otherwise, call [`super::BuiltIn::set_pod_cidrs`] later.
    #[serde(default)]
    pub pod_cidrs: Vec<IpNet>,
    /// Addresses by which other nodes reach this one, at most one of each family.
    #[serde(default)]
    pub node_addresses: Vec<IpAddr>,
    /// When to tunnel traffic to other nodes.
    #[serde(default)]
    pub encapsulation: Encapsulation,
    /// If set, all traffic to pods on other nodes uses WireGuard, regardless of `encapsulation`.
    #[serde(default)]
    pub wireguard: Option<WireGuard>,
    /// The pod MTU in bytes. Defaults to the MTU of the interface with the node's address.
    #[serde(default)]
    pub mtu: Option<u32>,
    /// Directory of address reservations.
    pub state_dir: PathBuf,
    /// Destinations exempt from masquerading, in addition to the pod CIDRs of this node and its peers.
    #[serde(default)]
    pub no_masquerade: Vec<IpNet>,
    /// Host ports do not apply to these ranges, even where an address is local, as cluster DNS is.
    #[serde(default)]
    pub service_cidrs: Vec<IpNet>,
    /// If set, the ingress proxy's connections to pods use a dedicated source address.
    #[serde(default)]
    pub ingress_proxy: Option<crate::IngressProxy>,
    /// CNI plugin settings.
    #[serde(default)]
    pub cni: Cni,
}

/// The locations of CNI configurations and plugins.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cni {
    /// The CNI configuration directory, whose first `*.conflist` or `*.conf` is used. `None`, the default,
    /// selects the built-in network.
    pub conf_dir: Option<PathBuf>,
    /// Directories of CNI plugin binaries.
    pub bin_dirs: Vec<PathBuf>,
    /// Whether to detach pods even if a plugin fails. Set it to remove the node, because plugins may depend
    /// on pods or credentials that are already gone.
    #[serde(default)]
    pub force_detach: bool,
}

impl Default for Cni {
    fn default() -> Self {
        Self {
            conf_dir: None,
            bin_dirs: vec!["/opt/cni/bin".into(), "/usr/lib/cni".into()],
            force_detach: false,
        }
    }
}

impl Options {
    /// Returns the default options for a node. Long names are hashed to fit an interface name.
    pub fn new(name: &str, state_dir: PathBuf) -> Self {
        Self {
            name: interface_name("kt-", name),
            pod_cidrs: Vec::new(),
            node_addresses: Vec::new(),
            encapsulation: Encapsulation::default(),
            wireguard: None,
            mtu: None,
            state_dir,
            no_masquerade: Vec::new(),
            service_cidrs: Vec::new(),
            ingress_proxy: None,
            cni: Cni::default(),
        }
    }

    /// Validates the name and the pod CIDRs.
    pub fn validate(&self) -> Result<()> {
        let good = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if self.name.is_empty()
            || self.name.len() > INTERFACE_NAME_BYTES_MAX
            || !self.name.bytes().all(good)
            || self.name.starts_with('.')
        {
            return Err(Error::Invalid(format!("{:?} is not a valid network interface name", self.name)));
        }
        check_cidrs(&self.pod_cidrs)
    }

    /// Returns the interface group that rules use to match host-side veths.
    pub fn interface_group(&self) -> u32 {
        let [.., a, b, c] = fnv1a(self.name.as_bytes()).to_be_bytes();
        // Set a high byte, to avoid the small interface group numbers that administrators typically use.
        u32::from_be_bytes([0x4b, a, b, c])
    }

    pub(super) fn ipam(&self) -> Ipam {
        Ipam::new(self.state_dir.join("addresses"))
    }

    /// Name of the nftables table.
    pub(super) fn table(&self) -> String {
        format!("kontiki-pods-{}", self.name)
    }
}

/// Checks that there is at most one CIDR per IP family, each with room for the gateway and at least one pod.
pub(super) fn check_cidrs(cidrs: &[IpNet]) -> Result<()> {
    for (position, cidr) in cidrs.iter().enumerate() {
        if cidrs[..position].iter().any(|other| other.addr().is_ipv4() == cidr.addr().is_ipv4()) {
            return Err(Error::Invalid("a node has at most one pod CIDR of each family".into()));
        }
        if cidr.max_prefix_len() - cidr.prefix_len() < 2 {
            return Err(Error::Invalid(format!("pod CIDR {cidr} is too small")));
        }
    }
    Ok(())
}

/// Builds a valid interface name from `prefix` and `name`, hashing `name` if it does not fit.
fn interface_name(prefix: &str, name: &str) -> String {
    let clean = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if clean && prefix.len() + name.len() <= INTERFACE_NAME_BYTES_MAX {
        return format!("{prefix}{name}");
    }
    format!("{prefix}{:010x}", fnv1a(name.as_bytes()) & 0xff_ffff_ffff)
}

/// The FNV-1a hash. Unlike the standard library's hasher, it is stable across versions.
pub(super) fn fnv1a(bytes: &[u8]) -> u64 {
    let mut hasher = fnv::FnvHasher::default();
    hasher.write(bytes);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_name_gives_a_valid_network_name() {
        for name in ["a", "agent-1", "a-very-long-node-name.example.com", "", "Ümlaut"] {
            let options = Options::new(name, "/state".into());
            options.validate().unwrap_or_else(|error| panic!("{name:?} became {:?}: {error}", options.name));
        }
        assert_eq!(Options::new("agent-1", "/s".into()).name, "kt-agent-1");
    }

    #[test]
    fn unusable_cidrs_are_refused() {
        let parse = |list: &[&str]| list.iter().map(|cidr| cidr.parse().unwrap()).collect::<Vec<IpNet>>();
        assert!(check_cidrs(&parse(&["10.0.0.0/24", "fd00::/64"])).is_ok());
        assert!(check_cidrs(&parse(&["10.0.0.0/24", "10.0.1.0/24"])).is_err());
        assert!(check_cidrs(&parse(&["10.0.0.0/31"])).is_err());
    }
}
