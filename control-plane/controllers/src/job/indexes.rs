//! Sets of completion indexes and their text format.

use std::{collections::BTreeMap, fmt};

use crate::pods::Pod;

pub(super) const INDEX: &str = "batch.kubernetes.io/job-completion-index";

/// Returns a pod's completion index.
pub(super) fn index(pod: &Pod) -> Option<i32> {
    pod.annotation(INDEX)?.parse().ok().filter(|index| *index >= 0)
}

/// A set of indexes, kept as ranges, because a Job may have millions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Indexes {
    /// Maps the first index of each range to its last. Ranges are neither overlapping nor adjacent.
    ranges: BTreeMap<i32, i32>,
}

impl Indexes {
    /// Parses text such as `0-2,5`, skipping malformed parts and indexes at or above `limit`.
    pub(super) fn parse(text: &str, limit: i32) -> Self {
        let mut indexes = Self::default();
        for part in text.split(',') {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            if let (Ok(first), Ok(last)) = (first.parse::<i32>(), last.parse::<i32>()) {
                indexes.insert_range(first, last.min(limit - 1));
            }
        }
        indexes
    }

    pub(super) fn insert(&mut self, index: i32) {
        self.insert_range(index, index);
    }

    /// Adds all indexes from another set.
    pub(super) fn extend(&mut self, others: &Self) {
        others.ranges.iter().for_each(|(first, last)| self.insert_range(*first, *last));
    }

    fn insert_range(&mut self, mut first: i32, mut last: i32) {
        if first > last {
            return;
        }
        // Merge overlapping and adjacent ranges.
        while let Some((other_first, other_last)) =
            self.ranges.range(..=last.saturating_add(1)).next_back().map(|(f, l)| (*f, *l))
            && other_last >= first.saturating_sub(1)
        {
            self.ranges.remove(&other_first);
            (first, last) = (first.min(other_first), last.max(other_last));
        }
        self.ranges.insert(first, last);
    }

    pub(super) fn contains(&self, index: i32) -> bool {
        self.ranges.range(..=index).next_back().is_some_and(|(_, last)| *last >= index)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Returns the number of indexes. They are all below an `i32` limit, so the sum cannot overflow.
    pub(super) fn len(&self) -> i32 {
        self.ranges.iter().map(|(first, last)| last - first + 1).sum()
    }

    /// Returns the size of the intersection.
    pub(super) fn common(&self, others: &Self) -> i32 {
        let shared = |(first, last): (&i32, &i32)| -> i32 {
            let before = self.ranges.range(..first).next_back();
            let within = self.ranges.range(first..=last);
            before.into_iter().chain(within).map(|(f, l)| (l.min(last) - f.max(first) + 1).max(0)).sum()
        };
        others.ranges.iter().map(shared).sum()
    }

    /// Returns up to `count` of the lowest indexes below `limit` that are not in the set.
    pub(super) fn free(&self, limit: i32, count: usize) -> Vec<i32> {
        let (mut found, mut next) = (Vec::new(), 0);
        for (first, last) in &self.ranges {
            found.extend((next..limit.min(*first)).take(count - found.len()));
            next = last.saturating_add(1);
            if found.len() == count {
                return found;
            }
        }
        found.extend((next..limit).take(count - found.len()));
        found
    }
}

/// Formats the set like `0-2,5`.
impl fmt::Display for Indexes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (first, last)) in self.ranges.iter().enumerate() {
            let comma = if at > 0 { "," } else { "" };
            match last - first {
                0 => write!(f, "{comma}{first}")?,
                1 => write!(f, "{comma}{first},{last}")?,
                _ => write!(f, "{comma}{first}-{last}")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indexes_are_written_as_ranges_and_read_back() {
        let cases = [
            ("", "", 0),
            ("0-2,5", "0-2,5", 4),
            ("3,1,2", "1-3", 3),
            ("1,0", "0,1", 2),
            ("x,7,90", "7", 1),
            ("0-9,4-12,14", "0-12,14", 14),
            ("5-3", "", 0),
            ("0-2000000000", "0-49", 50),
        ];
        for (text, expect, len) in cases {
            let indexes = Indexes::parse(text, 50);
            assert_eq!((indexes.to_string().as_str(), indexes.len()), (expect, len), "{text}");
            assert_eq!(Indexes::parse(expect, 50), indexes);
        }
    }

    #[test]
    fn sets_are_joined_compared_and_searched_for_gaps() {
        let some = Indexes::parse("0,2,6-8", 50);
        assert!(some.contains(7) && !some.contains(1) && !some.contains(9));
        for (others, expect) in [("0-50", 5), ("1,3-5", 0), ("7", 1), ("2-6,8", 3)] {
            assert_eq!(some.common(&Indexes::parse(others, 50)), expect, "{others}");
        }
        assert_eq!(some.free(5, 2), [1, 3]);
        assert_eq!(some.free(5, 9), [1, 3, 4]);
        assert_eq!(some.free(12, 9), [1, 3, 4, 5, 9, 10, 11]);
        let mut all = some.clone();
        all.extend(&Indexes::parse("1,3-5", 50));
        assert_eq!(all.to_string(), "0-8");
    }
}
