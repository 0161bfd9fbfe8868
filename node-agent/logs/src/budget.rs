//! Selects the files to remove when the retention budget is exceeded (invariant L4).

use std::{
    collections::{BTreeMap, BinaryHeap},
    time::Duration,
};

use jiff::Timestamp;

/// Retention limits for archived logs whose original files the node agent has removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    /// Maximum bytes on disk, after compression.
    pub bytes: u64,
    /// Maximum age of a file, measured from its last line.
    pub age: Duration,
}

/// A file that is eligible for removal.
pub(crate) struct Candidate<'a> {
    pub namespace: &'a str,
    pub last: Timestamp,
    pub bytes: u64,
}

/// Returns the indexes of the files to remove so that none is older than `oldest` and the rest fit in
/// `bytes_max`. In a namespace that uses at most `floor_bytes`, only expired files are removed.
pub(crate) fn excess(
    files: &[Candidate<'_>],
    bytes_max: u64,
    floor_bytes: u64,
    oldest: Timestamp,
) -> Vec<usize> {
    let (mut gone, mut kept): (Vec<usize>, Vec<usize>) =
        (0..files.len()).partition(|at| files[*at].last < oldest);
    kept.sort_by_key(|at| std::cmp::Reverse(files[*at].last));
    let mut namespaces: BTreeMap<&str, (u64, Vec<usize>)> = BTreeMap::new();
    for at in kept {
        let (bytes, newest_first) = namespaces.entry(files[at].namespace).or_default();
        *bytes += files[at].bytes;
        newest_first.push(at);
    }
    let mut total: u64 = namespaces.values().map(|(bytes, _)| bytes).sum();
    let mut largest: BinaryHeap<(u64, Vec<usize>)> = namespaces.into_values().collect();
    while total > bytes_max
        && let Some((bytes, mut newest_first)) = largest.pop()
        && bytes > floor_bytes
    {
        if let Some(at) = newest_first.pop() {
            total -= files[at].bytes;
            gone.push(at);
            largest.push((bytes - files[at].bytes, newest_first));
        }
    }
    gone
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_files_are_removed_before_the_largest_namespace_is_trimmed() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let files = [("quiet", 1, 10), ("noisy", 4, 40), ("noisy", 3, 40), ("noisy", 5, 5), ("quiet", 2, 10)]
            .map(|(namespace, last, bytes)| Candidate { namespace, last: at(last), bytes });
        assert!(excess(&files, 105, 0, at(0)).is_empty());
        assert_eq!(excess(&files, 105, 0, at(2)), [0]);
        assert_eq!(excess(&files, 104, 0, at(0)), [2]);
        assert_eq!(excess(&files, 20, 0, at(0)), [2, 1, 0]);
        assert_eq!(excess(&files, 0, 0, at(0)).len(), 5);
        assert_eq!(excess(&files, 0, 20, at(0)), [2, 1]);
    }
}
