//! The in-memory log state: its bounds, the vote and a cache of the newest entries.

use std::collections::VecDeque;

use crate::log::entry::Entry;
use crate::record::{LogId, Vote};

/// Committed entries are evicted once the cache exceeds its size limit divided by this value. They get only
/// this fraction of the cache because only lagging members still need them.
const COMMITTED_DIVISOR: usize = 16;

/// The in-memory log state. Cached entries are contiguous and end at `last`, because the log has no gaps
/// (invariant S6).
#[derive(Default)]
pub(super) struct Memory {
    entries: VecDeque<Entry>,
    bytes: usize,
    bytes_max: usize,
    /// Entries below this index are durable and may be evicted.
    written: u64,
    /// The index of the very first entry. Zero except in openraft's test suite.
    origin: u64,
    /// The number of truncations. A read restarts if this changes while it runs.
    pub(super) truncations: u64,
    pub(super) last: Option<LogId>,
    pub(super) purged: Option<LogId>,
    pub(super) vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
}

impl Memory {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, ..Self::default() }
    }

    /// The first index the log may hold.
    pub(super) fn first_index(&self) -> u64 {
        self.purged.map_or(self.origin, |id| id.index + 1)
    }

    /// The index after the last entry.
    pub(super) fn next_index(&self) -> u64 {
        self.last.map_or(0, |id| id.index + 1)
    }

    /// Returns the first cached index, or [`next_index`](Self::next_index) if the cache is empty.
    pub(super) fn cached_from(&self) -> u64 {
        self.entries.front().map_or_else(|| self.next_index(), |entry| entry.id.index)
    }

    /// Whether an entry at `index` can be appended without a gap or overlap.
    pub(super) fn continues_with(&self, index: u64) -> bool {
        match self.last.or(self.purged) {
            Some(last) => index == last.index + 1,
            None => true,
        }
    }

    /// Returns the first of `entries` that would leave a gap in the log.
    pub(super) fn first_gap<'e>(&self, entries: &'e [Entry]) -> Option<&'e Entry> {
        let first = entries.first().filter(|first| !self.continues_with(first.id.index));
        let later = || entries.windows(2).find(|pair| pair[1].id.index != pair[0].id.index + 1);
        first.or_else(|| later().map(|pair| &pair[1]))
    }

    /// Adds the next entry.
    pub(super) fn push(&mut self, entry: Entry) {
        assert!(self.continues_with(entry.id.index), "the log has no gap (S6)");
        if self.last.or(self.purged).is_none() {
            self.origin = entry.id.index;
        }
        self.last = Some(entry.id);
        self.bytes += entry.bytes();
        self.entries.push_back(entry);
    }

    /// Marks all entries below `next` as durable, and evicts the oldest ones to keep the cache within its
    /// limit (invariant S8).
    pub(super) fn written_below(&mut self, next: u64) {
        self.written = next.min(self.next_index());
        self.evict();
    }

    fn evict(&mut self) {
        while let Some(index) = self.entries.front().map(|entry| entry.id.index) {
            let is_committed = self.committed.is_some_and(|committed| index <= committed.index);
            let bytes_max = if is_committed { self.bytes_max / COMMITTED_DIVISOR } else { self.bytes_max };
            if index >= self.written || self.bytes <= bytes_max {
                break;
            }
            self.pop_front();
        }
    }

    fn pop_front(&mut self) {
        if let Some(entry) = self.entries.pop_front() {
            self.bytes -= entry.bytes();
        }
    }

    /// Removes all entries after `last`. Returns whether there were any.
    pub(super) fn truncate(&mut self, last: Option<LogId>) -> bool {
        let next = last.map_or(0, |id| id.index + 1);
        if next >= self.next_index() {
            return false;
        }
        self.truncations += 1;
        while let Some(entry) = self.entries.pop_back_if(|entry| entry.id.index >= next) {
            self.bytes -= entry.bytes();
        }
        self.last = last;
        self.written = self.written.min(next);
        true
    }

    /// Removes all entries up to and including `upto`. If the log is shorter, it resumes after `upto`.
    pub(super) fn purge(&mut self, upto: LogId) {
        while self.entries.front().is_some_and(|entry| entry.id.index <= upto.index) {
            self.pop_front();
        }
        self.purged = self.purged.max(Some(upto));
        if self.last.is_none_or(|last| last.index <= upto.index) {
            self.last = Some(upto);
        }
    }

    /// Appends the entries in `from..to`, which must be cached, to `out`. Stops at `bytes_max`, but yields at
    /// least one entry.
    pub(super) fn read(&self, from: u64, to: u64, bytes_max: usize, out: &mut Vec<Entry>) {
        let Some(start) = from.checked_sub(self.cached_from()) else { return };
        let mut bytes: usize = out.iter().map(Entry::bytes).sum();
        for entry in self.entries.iter().skip(start as usize).take(to.saturating_sub(from) as usize) {
            bytes += entry.bytes();
            if bytes > bytes_max && !out.is_empty() {
                return;
            }
            out.push(entry.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::entry::Payload;
    use bytes::Bytes;

    fn log(bytes_max: usize, indexes: std::ops::Range<u64>) -> Memory {
        let mut memory = Memory::new(bytes_max);
        for index in indexes {
            let payload = Payload::Command(Bytes::from(vec![0; 100]));
            memory.push(Entry { id: LogId { term: 1, index }, payload });
        }
        memory
    }

    fn read(memory: &Memory, from: u64, to: u64, bytes_max: usize) -> Vec<u64> {
        let mut out = Vec::new();
        memory.read(from, to, bytes_max, &mut out);
        out.iter().map(|entry| entry.id.index).collect()
    }

    #[test]
    fn only_durable_entries_are_evicted() {
        let mut memory = log(0, 0..5);
        assert_eq!(memory.cached_from(), 0);
        memory.written_below(3);
        assert_eq!(memory.cached_from(), 3);
        memory.written_below(5);
        assert_eq!(memory.cached_from(), 5);
        assert_eq!(memory.next_index(), 5);
    }

    #[test]
    fn a_read_returns_at_least_one_entry_and_stays_within_its_bytes() {
        let memory = log(1 << 20, 0..5);
        assert_eq!(read(&memory, 1, 4, 1 << 20), [1, 2, 3]);
        assert_eq!(read(&memory, 1, 4, 1), [1]);
        assert_eq!(read(&memory, 1, 4, 400), [1, 2]);
        assert!(read(&memory, 9, 12, 400).is_empty());
    }

    #[test]
    fn truncation_and_purge_maintain_log_bounds() {
        let mut memory = log(1 << 20, 0..5);
        assert!(!memory.truncate(Some(LogId { term: 1, index: 4 })));
        assert!(memory.truncate(Some(LogId { term: 1, index: 2 })));
        assert_eq!((memory.next_index(), memory.truncations), (3, 1));
        memory.purge(LogId { term: 1, index: 1 });
        assert_eq!((memory.first_index(), memory.cached_from()), (2, 2));
        memory.purge(LogId { term: 4, index: 9 });
        assert_eq!((memory.first_index(), memory.next_index()), (10, 10));
        assert!(memory.continues_with(10));
        assert!(!memory.continues_with(11));
    }

    #[test]
    #[should_panic(expected = "(S6)")]
    fn the_entries_in_memory_have_no_gap() {
        log(1 << 20, 0..5).push(Entry { id: LogId { term: 1, index: 6 }, payload: Payload::Blank });
    }

    #[test]
    fn a_gap_is_found_before_anything_is_appended() {
        let entries = |indexes: &[u64]| -> Vec<Entry> {
            let entry = |index| Entry { id: LogId { term: 1, index }, payload: Payload::Blank };
            indexes.iter().copied().map(entry).collect()
        };
        let memory = log(1 << 20, 0..5);
        let gap = |indexes: &[u64]| memory.first_gap(&entries(indexes)).map(|entry| entry.id.index);
        assert_eq!([gap(&[]), gap(&[5, 6]), gap(&[6, 7]), gap(&[5, 7])], [None, None, Some(6), Some(7)]);
    }

    #[test]
    fn committed_entries_take_a_fraction_of_the_cache() {
        let mut memory = log(log(0, 0..2).bytes * COMMITTED_DIVISOR, 0..10);
        for (committed, written, cached_from) in [(3, 2, 2), (3, 10, 4), (9, 10, 8)] {
            memory.committed = Some(LogId { term: 1, index: committed });
            memory.written_below(written);
            assert_eq!(memory.cached_from(), cached_from);
        }
    }
}
