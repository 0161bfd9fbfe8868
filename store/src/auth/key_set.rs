//! Key sets represented as unions of intervals, equivalent to etcd's range permissions.
//!
//! A request is allowed if its keys lie within the union of the ranges granted by the user's roles. Adjacent
//! grants count as one range, even across roles.

use bytes::{BufMut, Bytes, BytesMut};
use store_client::KeyRange;

/// The interval `start <= key < end`, unbounded above if there is no `end`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    /// The inclusive start. Never empty, because keys cannot be empty.
    pub start: Bytes,
    /// The exclusive end.
    pub end: Option<Bytes>,
}

/// The smallest possible key: one zero byte.
const LEAST: &[u8] = &[0];

impl Span {
    /// Converts a key range to a span. A range that ends before it starts is treated as its start key, so
    /// that an empty range cannot bypass authorization.
    pub fn of(keys: &KeyRange) -> Self {
        match keys {
            KeyRange::Key(key) => Self::point(key),
            KeyRange::Interval { start, end } if start < end && end.as_ref() != LEAST => {
                Self { start: least(start), end: Some(end.clone()) }
            }
            KeyRange::Interval { start, .. } => Self::point(start),
            KeyRange::From(start) => Self { start: least(start), end: None },
        }
    }

    fn point(key: &Bytes) -> Self {
        let start = least(key);
        let mut end = BytesMut::with_capacity(start.len() + 1);
        end.put_slice(&start);
        end.put_u8(0);
        Self { start, end: Some(end.freeze()) }
    }
}

fn least(key: &Bytes) -> Bytes {
    if key.is_empty() { Bytes::from_static(LEAST) } else { key.clone() }
}

/// A set of keys, stored as sorted spans that are neither overlapping nor adjacent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Set {
    spans: Vec<Span>,
}

impl Set {
    /// The union of spans.
    pub fn union(mut spans: Vec<Span>) -> Self {
        spans.sort_unstable_by(|a, b| a.start.cmp(&b.start));
        let mut merged: Vec<Span> = Vec::with_capacity(spans.len());
        for span in spans {
            match merged.last_mut() {
                Some(Span { end: None, .. }) => break,
                Some(last) if last.end.as_ref().is_some_and(|end| span.start <= *end) => {
                    if span.end.is_none() || span.end > last.end {
                        last.end = span.end;
                    }
                }
                Some(_) | None => merged.push(span),
            }
        }
        Self { spans: merged }
    }

    /// Returns the end of the span that contains `key`, or `None` if the key is not in the set.
    fn span_end(&self, key: &[u8]) -> Option<UpperBound<'_>> {
        let after = self.spans.partition_point(|span| span.start.as_ref() <= key);
        let span = self.spans.get(after.checked_sub(1)?)?;
        match &span.end {
            None => Some(UpperBound::End),
            Some(end) if key < end.as_ref() => Some(UpperBound::Until(end)),
            Some(_) => None,
        }
    }
}

/// The upper bound of a span.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum UpperBound<'a> {
    /// The span ends before this key.
    Until(&'a [u8]),
    /// The span is unbounded.
    End,
}

/// Whether every key of a range is in one of the sets.
pub fn cover<'a>(sets: impl Iterator<Item = &'a Set> + Clone, keys: &KeyRange) -> bool {
    if let KeyRange::Key(key) = keys {
        return sets.into_iter().any(|set| set.span_end(key).is_some());
    }
    let span = Span::of(keys);
    let mut at = span.start.as_ref();
    loop {
        let farthest = sets.clone().filter_map(|set| set.span_end(at)).max();
        match (farthest, &span.end) {
            (None, _) => return false,
            (Some(UpperBound::End), _) => return true,
            (Some(UpperBound::Until(reached)), Some(end)) if reached >= end.as_ref() => return true,
            // `reached` is greater than `at`, so the loop visits each span at most once.
            (Some(UpperBound::Until(reached)), _) => at = reached,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    use super::*;

    fn interval(start: &str, end: &str) -> KeyRange {
        KeyRange::Interval { start: start.to_owned().into(), end: end.to_owned().into() }
    }

    fn from(start: &str) -> KeyRange {
        KeyRange::From(start.to_owned().into())
    }

    fn key(key: &str) -> KeyRange {
        KeyRange::Key(key.to_owned().into())
    }

    #[test]
    fn a_range_is_covered_by_the_union_of_grants() {
        type Case = (&'static [fn() -> KeyRange], fn() -> KeyRange, bool);
        let table: &[Case] = &[
            (&[], || key("a"), false),
            (&[|| key("a")], || key("a"), true),
            (&[|| key("a")], || key("a\0"), false),
            (&[|| key("a")], || interval("a", "a\0"), true),
            (&[|| key("a")], || interval("a", "b"), false),
            (&[|| key("a"), || key("a\0")], || interval("a", "a\0\0"), true),
            (&[|| interval("a", "c")], || interval("a", "c"), true),
            (&[|| interval("a", "c")], || interval("b", "c"), true),
            (&[|| interval("a", "c")], || key("c"), false),
            (&[|| interval("a", "c")], || interval("a", "c\0"), false),
            (&[|| interval("a", "c")], || from("a"), false),
            (&[|| interval("a", "b"), || interval("b", "c")], || interval("a", "c"), true),
            (&[|| interval("a", "b"), || interval("b\0", "c")], || interval("a", "c"), false),
            (&[|| interval("a", "d"), || interval("b", "c")], || interval("a", "d"), true),
            (&[|| interval("a", "c"), || from("b")], || from("a"), true),
            (&[|| from("b")], || from("a"), false),
            (&[|| from("b")], || interval("b", "zzz"), true),
            (&[|| from("\0")], || from(""), true),
            (&[|| from("\0")], || interval("", "z"), true),
            (&[|| interval("\0", "z")], || from("\0"), false),
            // An inverted range is treated as its start key.
            (&[|| key("b")], || interval("b", "a"), true),
            (&[|| key("a")], || interval("b", "a"), false),
            (&[|| key("a")], || interval("b", "b"), false),
        ];
        for (number, (granted, requested, expect)) in table.iter().enumerate() {
            let one = [Set::union(granted.iter().map(|range| Span::of(&range())).collect())];
            let each: Vec<Set> = granted.iter().map(|range| Set::union(vec![Span::of(&range())])).collect();
            assert_eq!(cover(one.iter(), &requested()), *expect, "case {number} as one set");
            assert_eq!(cover(each.iter(), &requested()), *expect, "case {number} as a set each");
        }
    }

    /// All keys of up to two bytes over a small alphabet that includes 0x00 and 0xff.
    fn universe() -> Vec<Bytes> {
        const LETTERS: [u8; 4] = [0x00, b'a', b'b', 0xff];
        let mut keys: Vec<Bytes> = LETTERS.iter().map(|letter| Bytes::copy_from_slice(&[*letter])).collect();
        for first in LETTERS {
            keys.extend(LETTERS.iter().map(|second| Bytes::copy_from_slice(&[first, *second])));
        }
        keys.sort_unstable();
        keys
    }

    fn random_range(random: &mut StdRng, universe: &[Bytes]) -> KeyRange {
        let mut pick = || universe[random.random_range(0..universe.len())].clone();
        let (start, end) = (pick(), pick());
        match random.random_range(0..4) {
            0 => KeyRange::Key(start),
            1 => KeyRange::From(start),
            _ => KeyRange::Interval { start, end },
        }
    }

    /// Models a range as a finite set. Each key in `universe` represents both itself and the longer keys that
    /// sort between it and the next key.
    fn stands_for(range: &KeyRange, universe: &[Bytes]) -> BTreeSet<(Bytes, bool)> {
        let mut found = BTreeSet::new();
        for key in universe {
            let between = Bytes::from([key.as_ref(), &[0, 0, 0]].concat());
            found.extend(range.contains(key).then(|| (key.clone(), false)));
            found.extend(range.contains(&between).then(|| (key.clone(), true)));
        }
        found
    }

    /// Checks that range authorization agrees with a simple set-of-keys model, regardless of how the grants
    /// are split into ranges.
    #[test]
    fn covering_agrees_with_sets_of_keys() {
        let universe = universe();
        let (mut allowed, mut refused) = (0, 0);
        for seed in 0..200 {
            let mut random = StdRng::seed_from_u64(seed);
            let granted: Vec<KeyRange> =
                (0..random.random_range(0..6)).map(|_| random_range(&mut random, &universe)).collect();
            // Empty ranges cannot be granted.
            let granted: Vec<KeyRange> =
                granted.into_iter().filter(|range| !stands_for(range, &universe).is_empty()).collect();
            let model: BTreeSet<_> = granted.iter().flat_map(|range| stands_for(range, &universe)).collect();
            let roles: Vec<Set> =
                granted.chunks(2).map(|role| Set::union(role.iter().map(Span::of).collect())).collect();
            for _ in 0..50 {
                let requested = random_range(&mut random, &universe);
                let keys = stands_for(&requested, &universe);
                let got = cover(roles.iter(), &requested);
                if keys.is_empty() {
                    continue;
                }
                let expect = keys.is_subset(&model);
                assert_eq!(got, expect, "seed {seed}: {requested:?} with {granted:?}");
                *(if expect { &mut allowed } else { &mut refused }) += 1;
            }
        }
        assert!(allowed > 1000 && refused > 1000, "{allowed} allowed, {refused} refused");
    }
}
