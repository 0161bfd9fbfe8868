//! The oldest revision at which each key can be read.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

use super::Oldest;
use crate::{KeyRange, Revision};

/// The floor (oldest readable revision) of each key group. A key belongs to the group with the longest
/// matching prefix, and the empty prefix always has a group. A key's floor never decreases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Floors(BTreeMap<Bytes, i64>);

impl Floors {
    /// Uses `floor` as the oldest readable revision for all keys.
    pub fn uniform(floor: i64) -> Self {
        Self(BTreeMap::from([(Bytes::new(), floor)]))
    }

    /// Returns each group's key prefix and oldest readable revision, in key order.
    pub fn groups(&self) -> impl ExactSizeIterator<Item = (&Bytes, i64)> {
        self.0.iter().map(|(prefix, floor)| (prefix, *floor))
    }

    /// Returns the prefix and oldest readable revision of the group that contains `key`.
    pub fn group_of(&self, mut key: &[u8]) -> (&Bytes, i64) {
        loop {
            let mut before = self.0.range::<[u8], _>((Bound::Unbounded, Bound::Included(key)));
            let (prefix, floor) = before.next_back().expect("the empty prefix is before every key");
            if key.starts_with(prefix) {
                return (prefix, *floor);
            }
            // This group's prefix does not match the key. An earlier group can match only if it is a prefix
            // of both the key and this group's prefix, so continue the search with their common prefix.
            key = &key[..prefix.iter().zip(key).take_while(|(one, other)| one == other).count()];
        }
    }

    /// Creates a key group for `prefix` if there is none, without changing any key's oldest readable
    /// revision.
    pub fn split(&mut self, prefix: &[u8]) {
        let (group, floor) = self.group_of(prefix);
        if group.len() < prefix.len() {
            self.0.insert(Bytes::copy_from_slice(prefix), floor);
        }
    }

    /// Raises each key group's oldest readable revision to at least `to(prefix)`.
    pub fn raise(&mut self, to: impl Fn(&Bytes) -> i64) {
        self.0.iter_mut().for_each(|(prefix, floor)| *floor = to(prefix).max(*floor));
    }

    /// Returns the root group and all groups whose floor (oldest readable revision) differs from their
    /// parent's. [Collecting](FromIterator) these groups into a new `Floors` gives every key the same floor
    /// as before.
    pub fn distinct(&self) -> impl Iterator<Item = (&Bytes, i64)> {
        self.groups().filter(|(prefix, floor)| {
            prefix.split_last().is_none_or(|(_, shorter)| self.group_of(shorter).1 != *floor)
        })
    }

    /// Removes groups that are not [distinct](Self::distinct), without changing any key's oldest readable
    /// revision.
    pub fn merge(&mut self) {
        *self = self.distinct().map(|(prefix, floor)| (prefix.clone(), floor)).collect();
    }

    /// The oldest revision at which at least one key group is readable.
    pub fn lowest(&self) -> i64 {
        self.0.values().copied().min().unwrap_or(0)
    }

    /// The oldest revision at which all key groups are readable.
    pub fn highest(&self) -> i64 {
        self.0.values().copied().max().unwrap_or(0)
    }

    /// Returns two revisions for a key range: the oldest at which the whole range can be read, and the oldest
    /// at which at least part of it can.
    pub fn of_range(&self, keys: &KeyRange) -> Oldest {
        let start = match keys {
            KeyRange::Key(start) | KeyRange::Interval { start, .. } | KeyRange::From(start) => start,
        };
        let (around, floor) = self.group_of(start);
        let mut floors = vec![floor];
        // The oldest readable revision changes only at prefix boundaries.
        for prefix in self.0.keys().filter(|prefix| *prefix > start || around.starts_with(prefix)) {
            let end = match KeyRange::prefix(prefix.clone()) {
                KeyRange::Interval { end, .. } => Some(end),
                KeyRange::Key(_) | KeyRange::From(_) => None,
            };
            let edges = std::iter::once(prefix).chain(&end).filter(|edge| keys.contains(edge));
            floors.extend(edges.map(|edge| self.group_of(edge).1));
        }
        let revision = |floor: Option<&i64>| Revision(floor.copied().unwrap_or(0).max(1));
        Oldest { all: revision(floors.iter().max()), any: revision(floors.iter().min()) }
    }
}

impl FromIterator<(Bytes, i64)> for Floors {
    fn from_iter<I: IntoIterator<Item = (Bytes, i64)>>(groups: I) -> Self {
        let mut floors = Self::uniform(0);
        floors.0.extend(groups);
        floors
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_has_the_floors_of_the_keys_in_it() {
        let groups: [(&[u8], i64); 7] =
            [(b"", 5), (b"a", 2), (b"ab", 9), (b"aba", 3), (b"ac", 2), (b"b\xff", 7), (b"\xff", 4)];
        let floors: Floors =
            groups.iter().map(|(prefix, floor)| (Bytes::from_static(prefix), *floor)).collect();
        let letters = [b'a', b'b', b'c', b'd', 0xff];
        let mut keys = vec![Bytes::new()];
        for _ in 0..3 {
            let longer =
                keys.iter().flat_map(|key| letters.map(|letter| Bytes::from([&key[..], &[letter]].concat())));
            keys = longer.chain([Bytes::new()]).collect();
        }
        keys.sort();
        let of_key = |key: &Bytes| {
            let applying = groups.iter().filter(|(prefix, _)| key.starts_with(prefix));
            applying.max_by_key(|(prefix, _)| prefix.len()).unwrap().1
        };
        let mut fewer = floors.clone();
        fewer.merge();
        assert_eq!(fewer.groups().len(), groups.len() - 1);
        for (at, start) in keys.iter().enumerate() {
            let ends = keys[at + 1..].iter().step_by(3);
            let intervals = ends.map(|end| KeyRange::Interval { start: start.clone(), end: end.clone() });
            let others = [
                KeyRange::Key(start.clone()),
                KeyRange::From(start.clone()),
                KeyRange::prefix(start.clone()),
            ];
            for range in intervals.chain(others) {
                let within = || keys.iter().filter(|key| range.contains(key)).map(of_key);
                let expected =
                    Oldest { all: Revision(within().max().unwrap()), any: Revision(within().min().unwrap()) };
                assert_eq!(
                    (floors.of_range(&range), fewer.of_range(&range)),
                    (expected, expected),
                    "{range:?}"
                );
            }
        }
    }
}
