//! Pending writes, and a cursor that merges them with the engine's entries. RocksDB calls this a write batch
//! with index.

use std::collections::BTreeMap;
use std::collections::btree_map;
use std::ops::Bound;

use bytes::Bytes;

use crate::engine::{Batch, Cursor, Error};

/// Pending writes in key order. Writes since the last [`mark`](Overlay::mark) can be rolled back.
#[derive(Debug, Default)]
pub struct Overlay {
    writes: BTreeMap<Bytes, Option<Bytes>>,
    /// Total bytes written so far, including writes that were rolled back.
    bytes: usize,
    /// The undo log: the previous pending value for each write since the savepoint. The outer `None` means
    /// that the key had no pending write.
    undo: Vec<(Bytes, Option<Option<Bytes>>)>,
}

impl Overlay {
    /// Writes a key.
    pub fn put(&mut self, key: Bytes, value: Bytes) {
        self.write(key, Some(value));
    }

    /// Removes a key.
    pub fn delete(&mut self, key: Bytes) {
        self.write(key, None);
    }

    fn write(&mut self, key: Bytes, value: Option<Bytes>) {
        self.bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
        let before = self.writes.insert(key.clone(), value);
        self.undo.push((key, before));
    }

    /// Returns the pending write for a key. `Some(None)` is a pending deletion.
    pub fn get(&self, key: &[u8]) -> Option<&Option<Bytes>> {
        self.writes.get(key)
    }

    /// The first pending write in `start <= key < end`.
    pub fn first(&self, start: &[u8], end: &[u8]) -> Option<(&Bytes, &Option<Bytes>)> {
        self.range(start, end).next()
    }

    fn range(&self, start: &[u8], end: &[u8]) -> btree_map::Range<'_, Bytes, Option<Bytes>> {
        if start >= end {
            return self.writes.range::<[u8], _>((Bound::Included(&b""[..]), Bound::Excluded(&b""[..])));
        }
        self.writes.range::<[u8], _>((Bound::Included(start), Bound::Excluded(end)))
    }

    /// Returns the total size of all writes so far, an upper bound on the pending bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether nothing is pending.
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Sets the savepoint for [`rollback`](Self::rollback).
    pub fn mark(&mut self) {
        self.undo.clear();
    }

    /// Undoes every write since the last savepoint.
    pub fn rollback(&mut self) {
        while let Some((key, before)) = self.undo.pop() {
            match before {
                Some(value) => self.writes.insert(key, value),
                None => self.writes.remove(&key),
            };
        }
    }

    /// Moves the writes into a batch.
    pub fn into_batch(self, batch: &mut Batch) {
        for (key, value) in self.writes {
            match value {
                Some(value) => batch.put(key, value),
                None => batch.delete(key),
            }
        }
    }

    /// Wraps an engine cursor so that it includes the pending writes below `upper`.
    pub fn over<'a>(&'a self, below: Box<dyn Cursor + 'a>, upper: &[u8]) -> Box<dyn Cursor + 'a> {
        if self.is_empty() {
            return below;
        }
        let pending = self.range(upper, upper).peekable();
        Box::new(Merged { overlay: self, upper: Bytes::copy_from_slice(upper), below, pending })
    }
}

struct Merged<'a> {
    overlay: &'a Overlay,
    upper: Bytes,
    below: Box<dyn Cursor + 'a>,
    pending: std::iter::Peekable<btree_map::Range<'a, Bytes, Option<Bytes>>>,
}

/// Which input of the merge holds the next key.
enum Side {
    Below,
    Pending,
    Both,
    Neither,
}

impl Merged<'_> {
    fn side(&mut self) -> Side {
        match (self.below.entry(), self.pending.peek()) {
            (None, None) => Side::Neither,
            (Some(_), None) => Side::Below,
            (None, Some(_)) => Side::Pending,
            (Some((below, _)), Some((pending, _))) => match below.cmp(pending.as_ref()) {
                std::cmp::Ordering::Less => Side::Below,
                std::cmp::Ordering::Greater => Side::Pending,
                std::cmp::Ordering::Equal => Side::Both,
            },
        }
    }

    /// Advances past the current entry.
    fn step(&mut self) -> Result<(), Error> {
        match self.side() {
            Side::Neither => {}
            Side::Below => self.below.next()?,
            Side::Pending => {
                self.pending.next();
            }
            Side::Both => {
                self.below.next()?;
                self.pending.next();
            }
        }
        Ok(())
    }

    /// Returns the current entry if it is a pending write.
    fn pending_entry(&self) -> Option<(&Bytes, &Bytes)> {
        let (key, value) = self.pending.clone().next()?;
        let value = value.as_ref()?;
        match self.below.entry() {
            Some((below, _)) if below < key.as_ref() => None,
            Some(_) | None => Some((key, value)),
        }
    }

    /// Moves on to the next entry that is not deleted.
    fn settle(&mut self) -> Result<(), Error> {
        while let Side::Pending | Side::Both = self.side()
            && matches!(self.pending.peek(), Some((_, None)))
        {
            self.step()?;
        }
        // A pending entry shadows the engine's entry with the same key. Skip the latter here, because `entry`
        // cannot advance the cursor.
        if matches!(self.side(), Side::Both) {
            self.below.next()?;
        }
        Ok(())
    }
}

impl Cursor for Merged<'_> {
    fn seek(&mut self, key: &[u8]) -> Result<(), Error> {
        self.below.seek(key)?;
        self.pending = self.overlay.range(key, &self.upper).peekable();
        self.settle()
    }

    fn next(&mut self) -> Result<(), Error> {
        self.step()?;
        self.settle()
    }

    fn entry(&self) -> Option<(&[u8], &[u8])> {
        match self.pending_entry() {
            Some((key, value)) => Some((key, value)),
            None => self.below.entry(),
        }
    }

    fn value_len(&self) -> usize {
        self.pending_entry().map_or_else(|| self.below.value_len(), |(_, value)| value.len())
    }

    fn value_from(&self, start: usize) -> Result<Bytes, Error> {
        match self.pending_entry() {
            Some((_, value)) => Ok(value.slice(start..)),
            None => self.below.value_from(start),
        }
    }

    fn value_crc(&self) -> Result<u32, Error> {
        match self.pending_entry() {
            Some((_, value)) => Ok(crc32c::crc32c(value)),
            None => self.below.value_crc(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{Engine, memory::MemoryEngine};

    fn bytes(text: &str) -> Bytes {
        Bytes::copy_from_slice(text.as_bytes())
    }

    fn scan(engine: &MemoryEngine, overlay: &Overlay) -> Vec<String> {
        let reader = engine.reader();
        let mut cursor = overlay.over(reader.cursor(b"a", b"z"), b"z");
        cursor.seek(b"a").unwrap();
        let mut found = Vec::new();
        while let Some((key, value)) = cursor.entry() {
            found.push(format!("{}={}", String::from_utf8_lossy(key), String::from_utf8_lossy(value)));
            cursor.next().unwrap();
        }
        found
    }

    #[test]
    fn pending_writes_are_visible_and_can_be_rolled_back() {
        let engine = MemoryEngine::new();
        let mut batch = Batch::default();
        for key in ["b", "d", "f"] {
            batch.put(key, "old");
        }
        engine.write(&batch).unwrap();
        let mut overlay = Overlay::default();
        overlay.put(bytes("a"), bytes("new"));
        overlay.delete(bytes("b"));
        overlay.put(bytes("d"), bytes("new"));
        assert_eq!(scan(&engine, &overlay), ["a=new", "d=new", "f=old"]);
        overlay.mark();
        overlay.put(bytes("b"), bytes("again"));
        overlay.delete(bytes("a"));
        overlay.delete(bytes("f"));
        overlay.put(bytes("zz"), bytes("out of bounds"));
        assert_eq!(scan(&engine, &overlay), ["b=again", "d=new"]);
        overlay.rollback();
        assert_eq!(scan(&engine, &overlay), ["a=new", "d=new", "f=old"]);
    }
}
