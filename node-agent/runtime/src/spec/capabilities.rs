//! Computes a container's Linux capabilities.

use libcontainer::oci_spec::runtime::{Capabilities, LinuxCapabilities};
use proto::cri::LinuxContainerSecurityContext;
use rustix::thread::CapabilitySet;

use crate::error::{Error, Result};

/// Returns all known capabilities.
pub fn all() -> CapabilitySet {
    CapabilitySet::all().iter_names().map(|(_, capability)| capability).collect()
}

/// Converts a capability list of an OCI spec to a bit set.
pub fn from_oci(list: &Option<Capabilities>) -> CapabilitySet {
    list.iter().flatten().filter_map(|capability| CapabilitySet::from_name(&capability.to_string())).collect()
}

/// The default capabilities, as in other Kubernetes runtimes.
const DEFAULT: &[&str] = &[
    "CHOWN",
    "DAC_OVERRIDE",
    "FSETID",
    "FOWNER",
    "MKNOD",
    "NET_RAW",
    "SETGID",
    "SETUID",
    "SETFCAP",
    "SETPCAP",
    "NET_BIND_SERVICE",
    "SYS_CHROOT",
    "KILL",
    "AUDIT_WRITE",
];

/// The capabilities that the runtime can grant. On some hosts, root does not have all of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Available(CapabilitySet);

impl Available {
    /// Returns all known capabilities.
    #[cfg(test)]
    pub fn all() -> Self {
        Self(all())
    }

    /// Returns the capabilities in this process's bounding and effective sets.
    pub fn of_this_process() -> Self {
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let mask = |field: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(field));
            line.and_then(|text| u64::from_str_radix(text.trim(), 16).ok()).unwrap_or(u64::MAX)
        };
        Self(CapabilitySet::from_bits_retain(mask("CapBnd:") & mask("CapEff:")))
    }
}

/// Returns the `capabilities` section of the OCI process spec.
pub fn decide(security: &LinuxContainerSecurityContext, available: &Available) -> Result<LinuxCapabilities> {
    let mut chosen = DEFAULT.iter().map(|name| parse(name)).collect::<Result<CapabilitySet>>()?;
    let mut ambient = CapabilitySet::empty();
    if security.privileged {
        chosen = all();
    } else if let Some(requested) = &security.capabilities {
        if requested.add_capabilities.iter().any(|name| is_all(name)) {
            chosen = all();
        }
        if requested.drop_capabilities.iter().any(|name| is_all(name)) {
            chosen = CapabilitySet::empty();
        }
        // Adding an unknown capability has no effect, as in runc. Dropping an unknown capability is an error,
        // because a misspelled name would silently leave the intended capability enabled.
        chosen.extend(requested.add_capabilities.iter().filter_map(|name| parse(name).ok()));
        for name in requested.drop_capabilities.iter().filter(|name| !is_all(name)) {
            chosen.remove(parse(name)?);
        }
        for name in &requested.add_ambient_capabilities {
            ambient.insert(parse(name)?);
        }
    }
    let to_oci = |set: CapabilitySet| -> Option<Capabilities> {
        Some((set & available.0).iter_names().filter_map(|(name, _)| name.parse().ok()).collect())
    };
    let mut sets = LinuxCapabilities::default();
    sets.set_bounding(to_oci(chosen)).set_effective(to_oci(chosen)).set_permitted(to_oci(chosen));
    sets.set_inheritable(to_oci(ambient & chosen)).set_ambient(to_oci(ambient & chosen));
    Ok(sets)
}

fn is_all(name: &str) -> bool {
    name.eq_ignore_ascii_case("ALL") || name.eq_ignore_ascii_case("CAP_ALL")
}

fn parse(name: &str) -> Result<CapabilitySet> {
    let upper = name.to_ascii_uppercase();
    let bare = upper.strip_prefix("CAP_").unwrap_or(&upper);
    CapabilitySet::from_name(bare).ok_or_else(|| Error::Invalid(format!("unknown capability {name:?}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::cri::Capability;

    fn effective(add: &[&str], drop: &[&str]) -> Vec<String> {
        let strings = |list: &[&str]| list.iter().map(ToString::to_string).collect();
        let security = LinuxContainerSecurityContext {
            capabilities: Some(Capability {
                add_capabilities: strings(add),
                drop_capabilities: strings(drop),
                add_ambient_capabilities: vec![],
            }),
            ..Default::default()
        };
        let sets = decide(&security, &Available::all()).unwrap();
        sets.effective().iter().flatten().map(|capability| format!("CAP_{capability}")).collect()
    }

    #[test]
    fn all_and_single_capabilities_are_added_and_dropped() {
        assert_eq!(effective(&[], &[]).len(), DEFAULT.len());
        assert_eq!(effective(&["NET_ADMIN"], &["ALL"]), ["CAP_NET_ADMIN"]);
        assert_eq!(effective(&["ALL"], &["SYS_ADMIN"]).len(), 40);
        assert!(effective(&["ALL"], &["ALL"]).is_empty());
        assert_eq!(effective(&["UNKNOWN"], &[]).len(), DEFAULT.len());
        assert!(effective(&["cap_sys_time"], &[]).contains(&"CAP_SYS_TIME".to_string()));
    }

    #[test]
    fn only_available_capabilities_are_granted() {
        let security = LinuxContainerSecurityContext { privileged: true, ..Default::default() };
        let available = Available(CapabilitySet::KILL);
        assert_eq!(from_oci(decide(&security, &available).unwrap().bounding()), CapabilitySet::KILL);
    }

    #[test]
    fn every_capability_has_the_same_name_in_the_spec_and_the_kernel() {
        let security = LinuxContainerSecurityContext { privileged: true, ..Default::default() };
        assert_eq!(from_oci(decide(&security, &Available::all()).unwrap().bounding()).bits(), (1 << 41) - 1);
    }
}
