//! Divides the cluster CIDR into numbered node subnets.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use ipnet::IpNet;

use crate::limits;

pub(super) struct Subnets {
    cluster: IpNet,
    prefix: u8,
    count: u64,
    /// The index at which the next search starts.
    next: u64,
}

impl Subnets {
    /// `prefix` must be between the cluster's prefix length and the family's maximum. Option validation
    /// ensures this.
    pub(super) fn new(cluster: IpNet, prefix: u8) -> Self {
        let bits = u32::from(prefix.saturating_sub(cluster.prefix_len()));
        let count = 1u128.checked_shl(bits).unwrap_or(u128::MAX).min(limits::NODE_CIDRS_MAX);
        Self { cluster: cluster.trunc(), prefix, count: u64::try_from(count).unwrap_or(u64::MAX), next: 0 }
    }

    /// Returns the next subnet that overlaps none of `taken`. Manually assigned CIDRs can have any size. Subnets
    /// are used in rotation, because the routes and pods of a deleted node can outlast it.
    pub(super) fn next_free(&mut self, taken: impl Iterator<Item = IpNet>) -> Option<IpNet> {
        let taken: BTreeSet<(u64, u64)> =
            taken.filter_map(|network| self.overlapping_range(network)).collect();
        let skip = |free: u64, &(first, last): &(u64, u64)| {
            if first <= free { free.max(last.saturating_add(1)) } else { free }
        };
        let free = [self.next, 0]
            .into_iter()
            .map(|from| taken.iter().fold(from, skip))
            .find(|free| *free < self.count)?;
        self.next = free + 1;
        Some(self.cidr(free))
    }

    /// Returns the subnet with this index.
    fn cidr(&self, part: u64) -> IpNet {
        let host_bits = u32::from(self.cluster.max_prefix_len() - self.prefix);
        let offset = u128::from(part) << host_bits;
        let address = match self.cluster.network() {
            IpAddr::V4(ip) => IpAddr::V4(Ipv4Addr::from(u32::from(ip) | u32::try_from(offset).unwrap_or(0))),
            IpAddr::V6(ip) => IpAddr::V6(Ipv6Addr::from(u128::from(ip) | offset)),
        };
        IpNet::new(address, self.prefix).expect("the prefix was validated against the family")
    }

    /// Returns the indexes of the first and last subnet that a network overlaps, if any.
    fn overlapping_range(&self, network: IpNet) -> Option<(u64, u64)> {
        if network.contains(&self.cluster) {
            return Some((0, u64::MAX));
        }
        self.index(network.network()).zip(self.index(network.broadcast()))
    }

    /// Returns the index of an address's subnet, or `None` if it is outside the cluster CIDR.
    fn index(&self, address: IpAddr) -> Option<u64> {
        if !self.cluster.contains(&address) {
            return None;
        }
        let number = |ip| match ip {
            IpAddr::V4(ip) => u128::from(u32::from(ip)),
            IpAddr::V6(ip) => u128::from(ip),
        };
        let offset = number(address) - number(self.cluster.network());
        u64::try_from(offset >> u32::from(self.cluster.max_prefix_len() - self.prefix)).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subnets_are_indexed_and_a_free_one_is_found() {
        let parts = Subnets::new("10.244.0.0/16".parse().unwrap(), 24);
        assert_eq!(parts.cidr(0).to_string(), "10.244.0.0/24");
        assert_eq!(parts.cidr(255).to_string(), "10.244.255.0/24");
        let free = |taken: &[&str]| {
            Subnets::new(parts.cluster, 24)
                .next_free(taken.iter().map(|cidr| cidr.parse().unwrap()))
                .map(|cidr| cidr.to_string())
        };
        assert_eq!(free(&["10.244.0.0/24", "10.244.2.0/24", "192.168.1.0/24"]).unwrap(), "10.244.1.0/24");
        assert_eq!(free(&["10.244.0.0/22", "10.244.1.0/24", "10.244.4.128/25"]).unwrap(), "10.244.5.0/24");
        assert_eq!((free(&["10.0.0.0/8"]), free(&["10.244.0.0/17", "10.244.128.0/17"])), (None, None));
        let six = Subnets::new("fd00::/48".parse().unwrap(), 64);
        assert_eq!(six.cidr(258).to_string(), "fd00:0:0:102::/64");
        assert_eq!(six.index("fd00:0:0:102::".parse().unwrap()), Some(258));
    }

    #[test]
    fn a_freed_subnet_is_reused_last() {
        let mut parts = Subnets::new("10.0.0.0/23".parse().unwrap(), 24);
        for expect in ["10.0.0.0/24", "10.0.1.0/24", "10.0.0.0/24"] {
            assert_eq!(parts.next_free(std::iter::empty()).unwrap().to_string(), expect);
        }
    }
}
