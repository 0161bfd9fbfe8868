//! A sparse index of entry positions on disk. Readers scan forward from the nearest indexed entry.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::disk::File;

/// Minimum number of entries between two anchors (indexed file offsets). A compressed frame has an anchor only at
/// its start. Each anchor uses 24 bytes of memory.
const ENTRIES_PER_ANCHOR: u64 = 64;

/// The disk position of an entry in the sparse index. The entries between this one and the next indexed entry
/// are in the same segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Anchor {
    pub(super) index: u64,
    /// The number of the segment.
    pub(super) number: u64,
    pub(super) offset: u64,
}

/// A live segment file.
#[derive(Clone)]
pub(super) struct Segment {
    pub(super) number: u64,
    pub(super) file: Arc<dyn File>,
}

/// A run of consecutive entries on disk, starting at an entry whose file offset is indexed.
pub(super) struct Run {
    pub(super) anchor: Anchor,
    pub(super) file: Arc<dyn File>,
    /// The exclusive end index of this contiguous run of entries.
    pub(super) end: u64,
}

/// The segments and the positions of entries within them.
#[derive(Default)]
pub(super) struct Index {
    segments: VecDeque<Segment>,
    anchors: VecDeque<Anchor>,
    /// Whether the next entry needs its own anchor (a recorded file offset), because it is not contiguous
    /// with the previous entry on disk.
    apart: bool,
}

impl Index {
    /// Adds the newest segment.
    pub(super) fn add(&mut self, segment: Segment) {
        self.segments.push_back(segment);
        self.apart = true;
    }

    /// Whether readers must be able to start at the next entry, so that its record cannot continue a frame.
    pub(super) fn needs_anchor(&self) -> bool {
        self.apart
    }

    /// Records the offset of a new entry in the newest segment. Its record must not depend on earlier ones.
    pub(super) fn record_offset(&mut self, index: u64, offset: u64) {
        let near = self.anchors.back().is_some_and(|anchor| index < anchor.index + ENTRIES_PER_ANCHOR);
        let Some(segment) = self.segments.back() else { return };
        if self.apart || !near {
            self.anchors.push_back(Anchor { index, number: segment.number, offset });
            self.apart = false;
        }
    }

    /// Removes all entries at or after index `next`.
    pub(super) fn truncate(&mut self, next: u64) {
        while self.anchors.pop_back_if(|anchor| anchor.index >= next).is_some() {}
        self.apart = true;
    }

    /// Removes the entries before `first`. `next` is the index after the last entry.
    pub(super) fn purge(&mut self, first: u64, next: u64) {
        if first >= next {
            self.anchors.clear();
            self.apart = true;
        }
        while self.anchors.get(1).is_some_and(|second| second.index <= first) {
            self.anchors.pop_front();
        }
    }

    /// Removes and returns the oldest segment if it has no entry in `first..next`. The newest segment is
    /// never removed.
    pub(super) fn take_obsolete(&mut self, first: u64, next: u64) -> Option<Segment> {
        let needed = match self.anchors.front() {
            Some(anchor) if first < next => anchor.number,
            Some(_) | None => self.segments.back()?.number,
        };
        self.segments.pop_front_if(|segment| segment.number < needed)
    }

    /// Returns the first log index stored in the newest `segments` segment files.
    /// Returns `None` if there are no older segments.
    pub(super) fn first_of_newest(&self, segments: usize) -> Option<u64> {
        let oldest = self.segments.len().checked_sub(segments).filter(|older| *older > 0)?;
        let number = self.segments.get(oldest)?.number;
        let at = self.anchors.partition_point(|anchor| anchor.number < number);
        self.anchors.get(at).map(|anchor| anchor.index)
    }

    /// Finds the contiguous run of entries that contains `index`.
    pub(super) fn find(&self, index: u64) -> Option<Run> {
        let after = self.anchors.partition_point(|anchor| anchor.index <= index);
        let anchor = *self.anchors.get(after.checked_sub(1)?)?;
        let file = Arc::clone(&self.segments.iter().find(|segment| segment.number == anchor.number)?.file);
        let end = self.anchors.get(after).map_or(u64::MAX, |next| next.index);
        Some(Run { anchor, file, end })
    }

    /// The number of segments.
    #[cfg(test)]
    pub(super) fn segments(&self) -> usize {
        self.segments.len()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::disk::{Disk, SimDisk};

    fn index(segments: u64) -> Index {
        let disk = SimDisk::default();
        disk.create_dir(Path::new("/")).unwrap();
        let mut index = Index::default();
        for number in 1..=segments {
            index.add(Segment { number, file: disk.create(Path::new("/f")).unwrap() });
            for entry in 0..100 {
                let entry = (number - 1) * 100 + entry;
                index.record_offset(entry, entry * 10);
            }
        }
        index
    }

    fn place(index: &Index, entry: u64) -> Option<(u64, u64, u64)> {
        index.find(entry).map(|run| (run.anchor.index, run.anchor.number, run.end))
    }

    #[test]
    fn an_entry_is_found_from_the_anchor_before_it() {
        let index = index(3);
        assert_eq!(place(&index, 0), Some((0, 1, 64)));
        assert_eq!(place(&index, 99), Some((64, 1, 100)));
        assert_eq!(place(&index, 100), Some((100, 2, 164)));
        assert_eq!(place(&index, 299), Some((264, 3, u64::MAX)));
        assert_eq!(place(&Index::default(), 0), None);
    }

    #[test]
    fn entry_positions_change_after_truncation() {
        let mut index = index(1);
        index.truncate(70);
        index.record_offset(70, 9999);
        assert_eq!(place(&index, 69), Some((64, 1, 70)));
        assert_eq!(index.find(71).unwrap().anchor.offset, 9999);
    }

    #[test]
    fn the_newest_segments_begin_with_an_entry() {
        let mut index = index(3);
        assert_eq!(index.first_of_newest(1), Some(200));
        assert_eq!(index.first_of_newest(2), Some(100));
        assert_eq!(index.first_of_newest(3), None, "there are no older ones");
        assert_eq!(index.first_of_newest(4), None);
        index.purge(200, 300);
        assert_eq!(index.first_of_newest(2), Some(200), "nothing that counts is in the second");
        assert_eq!(Index::default().first_of_newest(1), None);
    }

    #[test]
    fn segments_without_live_entries_are_released() {
        let mut index = index(3);
        index.purge(120, 300);
        assert_eq!(place(&index, 120), Some((100, 2, 164)));
        assert_eq!(index.take_obsolete(120, 300).map(|segment| segment.number), Some(1));
        assert!(index.take_obsolete(120, 300).is_none());
        index.purge(300, 300);
        assert_eq!(index.take_obsolete(300, 300).map(|segment| segment.number), Some(2));
        assert!(index.take_obsolete(300, 300).is_none(), "the newest stays");
        assert_eq!(index.segments(), 1);
    }
}
