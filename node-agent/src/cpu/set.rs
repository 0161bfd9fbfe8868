//! CPU sets in the kernel's list format, such as `0-3,8`.

use std::collections::BTreeSet;

use crate::limits;

/// A set of logical CPU numbers.
pub type CpuSet = BTreeSet<u32>;

/// Parses a CPU list. Returns the empty set for empty input and `None` for malformed input.
pub fn parse(text: &str) -> Option<CpuSet> {
    let mut set = CpuSet::new();
    for range in text.split(',').map(str::trim).filter(|range| !range.is_empty()) {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        match (first.parse::<u32>(), last.parse::<u32>()) {
            (Ok(first), Ok(last)) if first <= last && last < limits::CPUS_MAX => set.extend(first..=last),
            _ => return None,
        }
    }
    Some(set)
}

/// Formats a set as a CPU list.
pub fn format(set: &CpuSet) -> String {
    let cpus: Vec<u32> = set.iter().copied().collect();
    let range = |run: &[u32]| match run {
        [first, .., last] => format!("{first}-{last}"),
        one => one.iter().map(u32::to_string).collect(),
    };
    cpus.chunk_by(|a, b| a + 1 == *b).map(range).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_read_and_written_as_the_kernel_does() {
        for (text, written) in [("", ""), ("0-3,8\n", "0-3,8"), ("5, 1,2,3-3", "1-3,5")] {
            assert_eq!(format(&parse(text).unwrap()), written);
        }
        for wrong in ["a", "3-1", "-1", "0-4000000000"] {
            assert!(parse(wrong).is_none(), "{wrong}");
        }
    }
}
