//! IP families and single-stack or dual-stack CIDRs.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr},
    str::FromStr,
};

use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};

/// Address family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Family {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl Family {
    /// Returns the family of `address`.
    pub fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// Returns the default prefix length of a node's pod CIDR.
    pub fn node_prefix(self) -> u8 {
        if self == Self::V4 { 24 } else { 64 }
    }

    /// The family's name in the Kubernetes API.
    pub fn name(self) -> &'static str {
        match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        }
    }

    /// The nftables keyword for the table family and the IP header.
    pub fn nft(self) -> &'static str {
        match self {
            Self::V4 => "ip",
            Self::V6 => "ip6",
        }
    }

    /// The nftables address type.
    pub fn nft_address(self) -> &'static str {
        match self {
            Self::V4 => "ipv4_addr",
            Self::V6 => "ipv6_addr",
        }
    }
}

/// A single CIDR, or one per IP family. Uses the Kubernetes flag syntax: `10.96.0.0/16,fd00:10:96::/112`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Cidrs {
    primary: IpNet,
    secondary: Option<IpNet>,
}

/// An error parsing [`Cidrs`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum CidrsError {
    /// A list element is not a valid CIDR.
    #[error("{0:?} is not a CIDR, such as 10.244.0.0/16 or fd00:10:244::/56")]
    Syntax(String),
    /// The list is neither a single CIDR nor one CIDR per family.
    #[error("expected one CIDR, or a comma-separated pair of one IPv4 and one IPv6 CIDR")]
    Families,
}

impl Cidrs {
    /// The first CIDR. Its family is the default for single-stack objects.
    pub fn primary(self) -> IpNet {
        self.primary
    }

    /// Iterates over the CIDRs, primary first.
    pub fn iter(self) -> impl Iterator<Item = IpNet> {
        std::iter::once(self.primary).chain(self.secondary)
    }

    /// The IP families, primary first.
    #[doc(hidden)]
    pub fn families(self) -> Vec<Family> {
        self.iter().map(|range| Family::of(range.addr())).collect()
    }

    /// The CIDR of `family`, if configured.
    #[doc(hidden)]
    pub fn of(self, family: Family) -> Option<IpNet> {
        self.iter().find(|range| Family::of(range.addr()) == family)
    }

    /// The `n`th address of the primary CIDR.
    #[doc(hidden)]
    pub fn host(self, n: u32) -> IpAddr {
        match self.primary.network() {
            IpAddr::V4(network) => Ipv4Addr::from(u32::from(network).saturating_add(n)).into(),
            IpAddr::V6(network) => IpAddr::V6(u128::from(network).saturating_add(n.into()).into()),
        }
    }
}

impl From<Ipv4Net> for Cidrs {
    fn from(range: Ipv4Net) -> Self {
        Self { primary: range.trunc().into(), secondary: None }
    }
}

impl TryFrom<&[IpNet]> for Cidrs {
    type Error = CidrsError;

    fn try_from(ranges: &[IpNet]) -> Result<Self, CidrsError> {
        match ranges {
            [one] => Ok(Self { primary: one.trunc(), secondary: None }),
            [first, second] if first.addr().is_ipv4() != second.addr().is_ipv4() => {
                Ok(Self { primary: first.trunc(), secondary: Some(second.trunc()) })
            }
            _ => Err(CidrsError::Families),
        }
    }
}

impl FromStr for Cidrs {
    type Err = CidrsError;

    fn from_str(text: &str) -> Result<Self, CidrsError> {
        let range = |part: &str| part.trim().parse().map_err(|_| CidrsError::Syntax(part.to_owned()));
        text.split(',').map(range).collect::<Result<Vec<IpNet>, _>>()?.as_slice().try_into()
    }
}

impl TryFrom<String> for Cidrs {
    type Error = CidrsError;

    fn try_from(text: String) -> Result<Self, CidrsError> {
        text.parse()
    }
}

impl From<Cidrs> for String {
    fn from(cidrs: Cidrs) -> Self {
        cidrs.to_string()
    }
}

impl fmt::Display for Cidrs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.secondary {
            Some(secondary) => write!(f, "{},{secondary}", self.primary),
            None => self.primary.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_one_of_each_family_at_most() {
        let dual: Cidrs = "fd00:96::1/112, 10.96.0.0/16".parse().unwrap();
        assert_eq!(dual.families(), [Family::V6, Family::V4]);
        assert_eq!(dual.host(10).to_string(), "fd00:96::a");
        assert_eq!(serde_json::to_string(&dual).unwrap(), r#""fd00:96::/112,10.96.0.0/16""#);
        let single: Cidrs = serde_json::from_str(r#""10.96.0.0/16""#).unwrap();
        assert_eq!((single.host(1).to_string().as_str(), single.of(Family::V6)), ("10.96.0.1", None));
        assert_eq!("10.0.0.0/8,11.0.0.0/8".parse::<Cidrs>(), Err(CidrsError::Families));
        assert_eq!("10.0.0.0/8,".parse::<Cidrs>(), Err(CidrsError::Syntax(String::new())));
    }
}
