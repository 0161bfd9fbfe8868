//! An entry of the versions table. Its value is read lazily, because large values are stored separately.

use bytes::Bytes;
use store_client::KeyValue;

use super::Error;
use super::layout::{self, Head};
use crate::engine::Cursor;

/// The key version at a cursor's position.
pub struct Entry<'c> {
    /// The prefix shared by all versions of the key; see [`layout::group_key`].
    pub group: &'c [u8],
    /// The revision that wrote or deleted the key.
    pub revision: i64,
    front: &'c [u8],
    cursor: &'c dyn Cursor,
}

impl<'c> Entry<'c> {
    /// The entry at a cursor in the versions table; `None` past the end.
    pub fn at(cursor: &'c dyn Cursor) -> Result<Option<Self>, Error> {
        let Some((entry, front)) = cursor.entry() else { return Ok(None) };
        let (group, revision) = layout::split_version_key(entry)?;
        Ok(Some(Self { group, revision, front, cursor }))
    }

    /// Returns the metadata of a put without reading the value, or `None` for a deletion.
    pub fn written(&self) -> Result<Option<Written<'_>>, Error> {
        Ok(Head::decode(self.front)?.map(|head| Written { entry: self, head }))
    }
}

/// A version created by a put.
pub struct Written<'e> {
    entry: &'e Entry<'e>,
    head: Head,
}

impl Written<'_> {
    /// The key.
    pub fn key(&self) -> Bytes {
        layout::group_key(self.entry.group)
    }

    /// Returns the mod revision.
    pub fn revision(&self) -> i64 {
        self.entry.revision
    }

    /// Returns the value's length in bytes.
    pub fn value_bytes(&self) -> usize {
        self.entry.cursor.value_len() - self.head.bytes
    }

    /// Converts the version to a key-value pair. The value is read only if `value` is set.
    pub fn key_value(&self, key: Bytes, value: bool) -> Result<KeyValue, Error> {
        let value = if value { self.entry.cursor.value_from(self.head.bytes)? } else { Bytes::new() };
        Ok(self.head.key_value(key, self.entry.revision, value))
    }
}
