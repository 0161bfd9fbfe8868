//! Validates the cluster CIDR and the service CIDR.

use std::net::IpAddr;

use api::{Cidrs, Family};

use super::InvalidSetting;

/// Minimum number of host bits in a service CIDR. Cluster DNS uses the tenth address.
const SERVICE_BITS_MIN: u8 = 4;

/// Returns the default cluster CIDR and service CIDR.
pub fn defaults() -> [Cidrs; 2] {
    ["10.244.0.0/16", "10.96.0.0/16"].map(|cidr| cidr.parse().expect("the CIDR is valid"))
}

/// Checks that the pod and service CIDRs have matching families, are large enough and do not overlap.
pub fn check(pods: Cidrs, services: Cidrs) -> Result<(), InvalidSetting> {
    if pods.families() != services.families() {
        return Err(InvalidSetting(format!(
            "the cluster CIDR {pods} and the service CIDR {services} must have the same address families, in the same order"
        )));
    }
    for (pods, services) in pods.iter().zip(services.iter()) {
        let of_node = Family::of(pods.addr()).node_prefix();
        if pods.prefix_len() > of_node {
            return Err(InvalidSetting(format!(
                "the cluster CIDR {pods} is too small: every node gets a /{of_node} of it"
            )));
        }
        if services.max_prefix_len() - services.prefix_len() < SERVICE_BITS_MIN {
            return Err(InvalidSetting(format!(
                "the service CIDR {services} is too small: it needs 16 addresses at least"
            )));
        }
        if pods.contains(&services) || services.contains(&pods) {
            return Err(InvalidSetting(format!(
                "the cluster CIDR {pods} and the service CIDR {services} overlap"
            )));
        }
    }
    Ok(())
}

/// Returns the cluster DNS address: the tenth in the service CIDR, as with kubeadm.
pub fn dns_address(service_cidr: Cidrs) -> IpAddr {
    service_cidr.host(10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incompatible_ranges_are_rejected() {
        let check = |pods: &str, services: &str| check(pods.parse().unwrap(), services.parse().unwrap());
        check("10.244.0.0/16,fd01::/56", "10.96.0.0/16,fd02::/112").unwrap();
        for (pods, services, why) in [
            ("10.244.0.0/16,fd01::/56", "10.96.0.0/16", "same address families"),
            ("10.244.0.0/16,fd01::/56", "fd02::/112,10.96.0.0/16", "same order"),
            ("fd01::/112", "fd02::/112", "every node gets a /64"),
            ("10.244.0.0/16", "10.96.0.0/29", "16 addresses"),
            ("10.0.0.0/8", "10.96.0.0/16", "overlap"),
        ] {
            assert!(check(pods, services).unwrap_err().to_string().contains(why), "{pods} {services}");
        }
    }
}
