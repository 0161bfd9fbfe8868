//! Reads of keys and ranges that include pending writes.

use std::ops::ControlFlow;

use bytes::Bytes;
use store_client::{Compare, Error as Refusal, KeyRange, KeyValue, Range, RangeResult, Revision, Target};

use super::WriteTxn;
use super::usage::returned_bytes;
use crate::engine::SEQUENCE_BYTES;
use crate::limits::{BYTES_PER_KEY_EXAMINED, CHANGES_PER_TXN_MAX, DELETED_KEY_BYTES_PER_TXN_MAX};
use crate::mvcc::entry::{Entry, Written};
use crate::mvcc::error::{limit_exceeded, response_too_large, too_many_keys_examined};
use crate::mvcc::layout::{self, Head};
use crate::mvcc::response_memory::Reservation;
use crate::mvcc::{Error, Failure, scan};

/// The current version of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Current {
    /// The key-value pair. The value is empty unless it was requested.
    pub kv: KeyValue,
    /// The length of the value, even if it was not requested.
    pub value_bytes: u32,
}

impl Current {
    fn of(written: &Written<'_>, key: Bytes, value: bool) -> Result<Self, Error> {
        Ok(Self { kv: written.key_value(key, value)?, value_bytes: value_length(written.value_bytes()) })
    }

    /// Decodes a version from a pending write.
    fn of_pending(record: &Bytes, key: &Bytes, revision: i64, value: bool) -> Result<Option<Self>, Error> {
        let Some(head) = Head::decode(record)? else { return Ok(None) };
        let value_bytes = value_length(record.len() - head.bytes);
        let value = if value { record.slice(head.bytes..) } else { Bytes::new() };
        Ok(Some(Self { kv: head.key_value(key.clone(), revision, value), value_bytes }))
    }
}

/// Converts a value length for [`Current`].
pub fn value_length(length: usize) -> u32 {
    u32::try_from(length).expect("RECORD_BYTES_MAX fits in a u32")
}

impl WriteTxn<'_> {
    /// Reads a range.
    pub fn range(&mut self, range: &Range) -> Result<RangeResult, Failure> {
        let newest = self.read_revision();
        let at = if range.revision.0 > 0 { range.revision.0 } else { newest };
        let usage = &self.usage;
        let bytes_max = usage.read_bytes_max.min(usage.response_bytes_max.saturating_sub(usage.returned));
        let keys_max = self.examinable();
        let unlimited = Reservation::unlimited();
        let memory = (usage.reservation.unwrap_or(&unlimited), usage.returned);
        let limits = scan::Limits { bytes_max, memory, keys_max };
        match scan::range(self.reader, &self.overlay, range, at, limits)? {
            Ok(result) => {
                self.usage.returned += result.kvs.iter().map(returned_bytes).sum::<usize>();
                self.usage.examined += result.count;
                Ok(RangeResult { revision: Revision(newest), ..result })
            }
            Err(exceeded) => Err(limit_exceeded(exceeded, bytes_max).into()),
        }
    }

    /// Collects the keys of a range for deletion, with their values if the response includes them.
    pub fn keys_to_delete(&mut self, keys: &KeyRange, returned: bool) -> Result<Vec<Current>, Failure> {
        if let KeyRange::Key(key) = keys {
            let current = self.current(key, returned)?;
            current.iter().filter(|_| returned).try_for_each(|current| self.count_returned(&current.kv))?;
            return Ok(current.into_iter().collect());
        }
        let (mut found, mut bytes) = (Vec::new(), self.usage.returned);
        let (mut too_many, bytes_max, mut deleted) =
            (false, self.usage.response_bytes_max, self.usage.deleted);
        scan::visit(self.reader, &self.overlay, keys, self.read_revision(), &mut |written| {
            let is_much = deleted > DELETED_KEY_BYTES_PER_TXN_MAX;
            too_many = is_much || self.changes.len() + found.len() >= CHANGES_PER_TXN_MAX;
            if too_many || bytes > bytes_max {
                return Ok(ControlFlow::Break(()));
            }
            let current = Current::of(written, written.key(), returned)?;
            bytes += if returned { returned_bytes(&current.kv) } else { 0 };
            deleted += current.kv.key.len();
            found.push(current);
            Ok(ControlFlow::Continue(()))
        })?;
        if too_many {
            let text = format!(
                "more than {CHANGES_PER_TXN_MAX} keys or {DELETED_KEY_BYTES_PER_TXN_MAX} bytes of keys \
                 would change; delete them in parts"
            );
            return Err(Refusal::TooLarge(text).into());
        }
        if bytes > bytes_max {
            return Err(response_too_large(bytes_max).into());
        }
        (self.usage.returned, self.usage.deleted) = (bytes, deleted);
        Ok(found)
    }

    /// Evaluates a comparison one key at a time, because the range may contain many large values.
    pub fn holds(&mut self, compare: &Compare) -> Result<bool, Failure> {
        let value = matches!(compare.target, Target::Value(_));
        if let KeyRange::Key(key) = &compare.keys {
            let current = self.current(key, value)?;
            return Ok(compare.holds(current.iter().map(|current| &current.kv)));
        }
        let (mut all, mut examined, keys_max) = (None, 0, self.examinable());
        scan::visit(self.reader, &self.overlay, &compare.keys, self.read_revision(), &mut |written| {
            let current = Current::of(written, written.key(), value)?;
            let holds = compare.holds([&current.kv]);
            all = Some(holds);
            examined += 1 + if value { i64::from(current.value_bytes / BYTES_PER_KEY_EXAMINED) } else { 0 };
            Ok(if holds && examined <= keys_max { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
        if examined > keys_max {
            return Err(too_many_keys_examined().into());
        }
        self.usage.examined += examined;
        Ok(all.unwrap_or_else(|| compare.holds([])))
    }

    /// Returns the current version of a key. The value is read only if `value` is set.
    pub fn current(&mut self, key: &Bytes, value: bool) -> Result<Option<Current>, Error> {
        let start = layout::version_key(key, self.read_revision());
        let end = layout::key_end(key);
        if let Some((entry, Some(record))) = self.overlay.first(&start, &end) {
            let (_, revision) = layout::split_version_key(entry)?;
            return Current::of_pending(record, key, revision, value);
        }
        // The key cache does not store values.
        let cached = self.key_cache.as_mut().filter(|_| !value).and_then(|key_cache| key_cache.get(key));
        if let Some(cached) = cached {
            let current = self.revisions.current;
            assert!(
                cached.as_ref().is_none_or(|cached| cached.kv.mod_revision.0 <= current),
                "S5: the key cache matches the engine"
            );
            return Ok(cached);
        }
        let found = self.current_in_engine(key, &start, value)?;
        if let Some(key_cache) = &mut self.key_cache {
            key_cache.insert(key, found.as_ref());
        }
        Ok(found)
    }

    fn current_in_engine(
        &mut self,
        key: &Bytes,
        start: &[u8],
        value: bool,
    ) -> Result<Option<Current>, Error> {
        let reader = self.reader;
        let cursor = self.key_cursor.get_or_insert_with(|| {
            let (lower, upper) = layout::table(layout::VERSIONS);
            reader.group_cursor(&lower, &upper)
        });
        cursor.seek(start)?;
        let Some(entry) = Entry::at(cursor.as_ref())? else { return Ok(None) };
        if entry.group != &start[..start.len() - SEQUENCE_BYTES] {
            return Ok(None);
        }
        entry.written()?.map(|written| Current::of(&written, key.clone(), value)).transpose()
    }
}
