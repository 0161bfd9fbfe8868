//! Address families, and the CIDRs that a cluster has in one of them or in both.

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
    /// That of an address.
    pub fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// As the API writes it.
    pub fn name(self) -> &'static str {
        match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        }
    }

    /// What nft calls its tables and its header.
    pub fn nft(self) -> &'static str {
        match self {
            Self::V4 => "ip",
            Self::V6 => "ip6",
        }
    }

    /// What nft calls the type of its addresses.
    pub fn nft_address(self) -> &'static str {
        match self {
            Self::V4 => "ipv4_addr",
            Self::V6 => "ipv6_addr",
        }
    }
}

/// One CIDR, or one of each family. Written as in Kubernetes' flags: `10.96.0.0/16,fd00:10:96::/112`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Cidrs {
    primary: IpNet,
    secondary: Option<IpNet>,
}

/// Why a text names no [`Cidrs`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum CidrsError {
    /// One part is not a CIDR.
    #[error("{0:?} is not a CIDR, such as 10.244.0.0/16 or fd00:10:244::/56")]
    Syntax(String),
    /// The parts do not go together.
    #[error("expected one CIDR, or one of IPv4 and one of IPv6 with a comma between them")]
    Families,
}

impl Cidrs {
    /// The first range. Its family is that of whatever has only one address.
    pub fn primary(self) -> IpNet {
        self.primary
    }

    /// All ranges, the primary one first.
    pub fn iter(self) -> impl Iterator<Item = IpNet> {
        std::iter::once(self.primary).chain(self.secondary)
    }

    /// Their families, in the same order.
    pub fn families(self) -> Vec<Family> {
        self.iter().map(|range| Family::of(range.addr())).collect()
    }

    /// The range of a family.
    pub fn of(self, family: Family) -> Option<IpNet> {
        self.iter().find(|range| Family::of(range.addr()) == family)
    }

    /// The `n`th address of the primary range.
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
