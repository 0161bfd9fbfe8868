//! Converts IP blocks with exceptions into a minimal list of disjoint address ranges.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use k8s_openapi::api::networking::v1::IPBlock;

use super::rules::Family;

/// An inclusive range of addresses as integers.
type Range = (u128, u128);

/// The addresses covered by a list of IP blocks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ranges {
    v4: Vec<Range>,
    v6: Vec<Range>,
}

impl Ranges {
    /// Computes the union of the blocks. An exception applies only to its own block.
    pub fn of<'a>(blocks: impl Iterator<Item = &'a IPBlock>) -> Self {
        let mut ranges = Self::default();
        for block in blocks {
            let Ok(cidr) = block.cidr.parse::<IpNet>() else { continue };
            let family = Family::of(cidr.addr());
            // Skip the whole `ipBlock` if an `except` entry is invalid. Skipping only that entry would allow
            // more traffic than intended.
            let except = block.except.iter().flatten().map(|except| except.parse::<IpNet>());
            let Ok(except) = except.collect::<Result<Vec<_>, _>>() else { continue };
            let except =
                except.into_iter().filter(|except| Family::of(except.addr()) == family).map(range).collect();
            ranges.family_mut(family).extend(without(range(cidr), except));
        }
        for family in [Family::V4, Family::V6] {
            let all = std::mem::take(ranges.family_mut(family));
            *ranges.family_mut(family) = merged(all);
        }
        ranges
    }

    /// Whether any range contains `address`.
    pub fn contains(&self, address: IpAddr) -> bool {
        let ranges = if address.is_ipv4() { &self.v4 } else { &self.v6 };
        let number = number(address);
        let after = ranges.partition_point(|(first, _)| *first <= number);
        after > 0 && ranges[after - 1].1 >= number
    }

    /// Iterates over the first and last address of each range.
    pub fn iter(&self) -> impl Iterator<Item = (IpAddr, IpAddr)> {
        let v4 = |number: u128| {
            IpAddr::V4(Ipv4Addr::from(u32::try_from(number).expect("it was made from an IPv4 address")))
        };
        let v6 = |number: u128| IpAddr::V6(Ipv6Addr::from(number));
        let fours = self.v4.iter().map(move |(first, last)| (v4(*first), v4(*last)));
        fours.chain(self.v6.iter().map(move |(first, last)| (v6(*first), v6(*last))))
    }

    fn family_mut(&mut self, family: Family) -> &mut Vec<Range> {
        match family {
            Family::V4 => &mut self.v4,
            Family::V6 => &mut self.v6,
        }
    }
}

fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => u32::from(address).into(),
        IpAddr::V6(address) => address.into(),
    }
}

fn range(cidr: IpNet) -> Range {
    (number(cidr.network()), number(cidr.broadcast()))
}

/// Sorts ranges and merges those that overlap or are adjacent.
pub fn merged<T: Copy + Ord + Into<u128>>(mut ranges: Vec<(T, T)>) -> Vec<(T, T)> {
    ranges.sort_unstable();
    let mut merged: Vec<(T, T)> = Vec::with_capacity(ranges.len());
    for (first, last) in ranges {
        match merged.last_mut() {
            Some((_, end)) if first.into() <= (*end).into().saturating_add(1) => *end = last.max(*end),
            _ => merged.push((first, last)),
        }
    }
    merged
}

/// Subtracts `except` from a range.
fn without((first, last): Range, except: Vec<Range>) -> Vec<Range> {
    let mut left = Vec::new();
    let mut from = first;
    for (begin, end) in merged(except) {
        if end < from {
            continue;
        }
        if begin > last {
            break;
        }
        if begin > from {
            left.push((from, begin - 1));
        }
        match end.checked_add(1) {
            Some(next) if next <= last => from = next,
            _ => return left,
        }
    }
    left.push((from, last));
    left
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(cidr: &str, except: &[&str]) -> IPBlock {
        let except = except.iter().map(|except| (*except).to_owned()).collect();
        IPBlock { cidr: cidr.to_owned(), except: Some(except) }
    }

    #[test]
    fn exceptions_cut_holes_into_their_own_block_only() {
        let table = [
            (vec![block("10.0.0.0/24", &[])], vec!["10.0.0.0-10.0.0.255"]),
            (vec![block("10.0.0.7/32", &[])], vec!["10.0.0.7-10.0.0.7"]),
            (
                vec![block("10.0.0.0/24", &["10.0.0.64/26", "10.0.0.5/32"])],
                vec!["10.0.0.0-10.0.0.4", "10.0.0.6-10.0.0.63", "10.0.0.128-10.0.0.255"],
            ),
            (vec![block("10.0.0.0/24", &["10.0.0.0/24"])], vec![]),
            (vec![block("10.0.0.0/24", &["unreadable"])], vec![]),
            (vec![block("10.0.0.0/24", &["10.0.0.0/25"])], vec!["10.0.0.128-10.0.0.255"]),
            (vec![block("10.0.0.0/24", &["10.0.0.128/25"])], vec!["10.0.0.0-10.0.0.127"]),
            (
                vec![block("10.0.0.0/30", &["10.0.0.1/32"]), block("10.0.0.1/32", &[])],
                vec!["10.0.0.0-10.0.0.3"],
            ),
            (
                vec![block("0.0.0.0/0", &["255.255.255.255/32"]), block("::/0", &[])],
                vec!["0.0.0.0-255.255.255.254", "::-ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff"],
            ),
        ];
        for (blocks, expect) in table {
            let ranges = Ranges::of(blocks.iter());
            let rendered: Vec<_> = ranges.iter().map(|(first, last)| format!("{first}-{last}")).collect();
            assert_eq!(rendered, expect, "{blocks:?}");
        }
        let ranges = Ranges::of([block("10.0.0.0/24", &["10.0.0.5/32"])].iter());
        for (address, expect) in
            [("10.0.0.4", true), ("10.0.0.5", false), ("10.0.1.0", false), ("::a00:4", false)]
        {
            assert_eq!(ranges.contains(address.parse().unwrap()), expect, "{address}");
        }
    }
}
