//! Tenant identities for usage accounting.

use std::{
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
};

/// The identity that usage is charged to. An attacker must not be able to obtain many such identities.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Tenant {
    /// A user or a namespace.
    Named(Arc<str>),
    /// A user who may also use the extra capacity reserved for administrators.
    Administrator(Arc<str>),
    /// An unauthenticated client. For clients outside the cluster, see [`subscriber`].
    Address(IpAddr),
}

/// Returns the address that identifies a client on the internet. An IPv6 address is truncated to its /64
/// prefix, because one subscriber usually controls the whole prefix.
pub fn subscriber(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() >> 64 << 64)),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ipv6_network_counts_as_one_address() {
        let parsed = |text: &str| subscriber(text.parse().unwrap());
        assert_eq!(parsed("2001:db8::1"), parsed("2001:db8::ffff:1:2"));
        assert_ne!(parsed("2001:db8::1"), parsed("2001:db8:0:1::1"));
        assert_eq!(parsed("::ffff:10.0.0.1"), IpAddr::from([10, 0, 0, 1]));
    }
}
