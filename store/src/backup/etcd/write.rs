//! Exports the state as an etcd snapshot that `etcdutl snapshot restore` accepts.

use std::collections::BinaryHeap;
use std::ops::ControlFlow;

use bytes::{Bytes, BytesMut};
use prost::Message;
use proto::etcd::mvccpb::KeyValue;
use sha2::{Digest, Sha256};

use super::DIGEST_BYTES;
use super::records::{self, Lease};
use crate::auth::{record, state::State};
use crate::backup::Error;
use crate::backup::bolt::write::{Layout, Sink as Pages, Writer};
use crate::backup::export::{self, Sink};
use crate::engine::{self, Cursor, Reader};
use crate::limits::{ETCD_PIECE_BYTES, ETCD_SORT_BYTES, WATCH_HISTORY_BYTES};
use crate::mvcc::entry::Entry;
use crate::mvcc::layout::{self, ChangeLogRecord, Head, LeaseRecord, LoggedOperation, Version};
use crate::mvcc::{Revisions, meta, scan};

/// Streams a point-in-time etcd snapshot of `reader` to `sink`. Reads the state twice, because the meta pages
/// at the start depend on the final layout. Blocks.
pub fn write(reader: &dyn Reader, sink: &mut Sink<'_>) -> Result<(), Error> {
    meta::check_format(reader)?;
    let mut source = Source::new(reader, ETCD_SORT_BYTES)?;
    let layout = source.write_database(Layout::default(), &mut |_| Ok(()))?;
    source.with_values = true;
    let mut left = layout.bytes() + DIGEST_BYTES;
    let mut send = |piece: Bytes| {
        left -= piece.len() as u64;
        match sink(piece, left) {
            ControlFlow::Continue(()) => Ok(()),
            ControlFlow::Break(()) => Err(Error::Refused("the snapshot receiver is closed".to_owned())),
        }
    };
    let mut digest = Sha256::new();
    source.write_database(layout, &mut |pages| {
        digest.update(&pages);
        let mut pages = Bytes::from(pages);
        while !pages.is_empty() {
            send(pages.split_to(pages.len().min(ETCD_PIECE_BYTES)))?;
        }
        Ok(())
    })?;
    send(Bytes::copy_from_slice(&digest.finalize()))
}

/// A (mod revision, key) pair, which sorts by revision.
type WrittenKey = (i64, Bytes);

/// A point-in-time view of the state.
struct Source<'r> {
    /// One cursor over all tables, because separate cursors could see different states.
    cursor: Box<dyn Cursor + 'r>,
    revisions: Revisions,
    accounts: State,
    /// Whether to read the values rather than only their lengths.
    with_values: bool,
    /// Memory budget in bytes for one sorting pass over the keys.
    sort_bytes: usize,
    /// The revision and sub-revision of the last change written.
    last: (i64, u32),
}

impl<'r> Source<'r> {
    fn new(reader: &'r dyn Reader, sort_bytes: usize) -> Result<Self, Error> {
        let mut cursor = reader.scan_cursor(b"", &engine::KEYS_END);
        let revisions = export::current_revisions(cursor.as_mut())?;
        let accounts = record::read(&mut Table::of(cursor.as_mut(), layout::AUTH))?;
        let others = accounts.users.values().filter_map(|user| user.password.as_ref());
        let others = others.filter(|password| !password.is_bcrypt()).count();
        if others > 0 {
            tracing::warn!(
                users = others,
                "the etcd snapshot contains users with password hashes that etcd cannot verify"
            );
        }
        Ok(Self { cursor, revisions, accounts, with_values: false, sort_bytes, last: (0, 0) })
    }

    /// Writes the database. The member, alarm and cluster version buckets are left empty for the new cluster.
    fn write_database(&mut self, layout: Layout, pages: &mut Pages<'_>) -> Result<Layout, Error> {
        let mut writer = Writer::new(layout, pages)?;
        writer.bucket("alarm")?;
        self.accounts(&mut writer)?;
        writer.bucket("cluster")?;
        self.last = (0, 0);
        self.write_compacted(&mut writer)?;
        self.changes(&mut writer)?;
        if self.last.0 < self.revisions.current && self.revisions.current > 1 {
            // etcd's tools take the store revision from the last entry of the `key` bucket, so add an empty
            // entry if the newest revision has no changes.
            writer.entry(&records::revision_key(self.revisions.current, 0, false), &[])?;
        }
        writer.bucket("key")?;
        self.leases(&mut writer)?;
        writer.bucket("lease")?;
        writer.bucket("members")?;
        writer.bucket("members_removed")?;
        // Placeholders: the restore tool sets the log position of the new cluster.
        writer.entry(b"confState", br#"{"voters":[1],"auto_leave":false}"#)?;
        writer.entry(b"consistent_index", &1_u64.to_be_bytes())?;
        if self.revisions.compacted > 0 {
            let compacted = records::revision_key(self.revisions.compacted, 0, false);
            writer.entry(b"finishedCompactRev", &compacted)?;
            writer.entry(b"scheduledCompactRev", &compacted)?;
        }
        writer.entry(b"term", &1_u64.to_be_bytes())?;
        writer.bucket("meta")?;
        writer.finish()
    }

    fn accounts(&self, writer: &mut Writer<'_>) -> Result<(), Error> {
        let State { enabled, revision, users, roles, tokens: _ } = &self.accounts;
        writer.entry(b"authEnabled", &[u8::from(*enabled)])?;
        writer.entry(b"authRevision", &revision.to_be_bytes())?;
        writer.bucket("auth")?;
        for (name, role) in roles {
            writer.entry(name.as_bytes(), &records::role_value(name, role))?;
        }
        writer.bucket("authRoles")?;
        for (name, user) in users {
            writer.entry(name.as_bytes(), &records::user_value(name, user))?;
        }
        writer.bucket("authUsers")
    }

    fn leases(&mut self, writer: &mut Writer<'_>) -> Result<(), Error> {
        let mut leases = Table::of(self.cursor.as_mut(), layout::LEASES);
        leases.seek(&[layout::LEASES])?;
        while let Some((entry, record)) = leases.entry() {
            let (id, record) = (layout::lease_of(entry)?, LeaseRecord::decode(record)?);
            writer.entry(&id.to_be_bytes(), &Lease { id, ttl: record.granted_ttl_s }.encode_to_vec())?;
            leases.next()?;
        }
        Ok(())
    }

    /// Writes the versions from before the compacted revision that survived compaction, ordered by mod
    /// revision.
    fn write_compacted(&mut self, writer: &mut Writer<'_>) -> Result<(), Error> {
        let mut after = Some((0, Bytes::new()));
        while let Some(last) = after.filter(|_| self.revisions.compacted > 0) {
            let (places, are_all) = self.next_sorted_keys(&last)?;
            after = places.last().filter(|_| !are_all).cloned();
            for (revision, key) in places {
                self.version(key, revision, writer)?;
            }
        }
        Ok(())
    }

    /// Returns the next sorted batch of keys that survived compaction, up to `sort_bytes` in size, and
    /// whether it is the last batch.
    fn next_sorted_keys(&mut self, after: &WrittenKey) -> Result<(Vec<WrittenKey>, bool), Error> {
        let (mut places, mut bytes) = (BinaryHeap::<WrittenKey>::new(), 0);
        let mut end = None;
        let (sort_bytes, to) = (self.sort_bytes, self.revisions.compacted);
        let mut versions = Table::of(self.cursor.as_mut(), layout::VERSIONS);
        scan::visit_with(&mut versions, &[layout::VERSIONS], to, &mut |written| {
            let place = (written.revision(), written.key());
            // Changes at the compacted revision itself, including deletions, are in the change log.
            let is_logged = place.0 == to;
            if is_logged || place <= *after || end.as_ref().is_some_and(|end| place >= *end) {
                return Ok(ControlFlow::Continue(()));
            }
            bytes += size_of::<WrittenKey>() + place.1.len();
            places.push(place);
            while bytes > sort_bytes && places.len() > 1 {
                end = places.pop();
                bytes -= end.as_ref().map_or(0, |(_, key)| size_of::<WrittenKey>() + key.len());
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok((places.into_sorted_vec(), end.is_none()))
    }

    /// Writes all changes from the compacted revision onward.
    fn changes(&mut self, writer: &mut Writer<'_>) -> Result<(), Error> {
        let mut next = layout::log_start(self.revisions.compacted);
        loop {
            let logged = self.read_change_log(&next)?;
            let Some((last, _)) = logged.last() else { return Ok(()) };
            next = BytesMut::from(&last[..]);
            next.extend_from_slice(&[0]);
            for (entry, record) in logged {
                let (revision, ChangeLogRecord { done, key, before: _ }) =
                    (layout::log_revision(&entry)?, ChangeLogRecord::decode(&record)?);
                let key = Bytes::copy_from_slice(key);
                match done {
                    LoggedOperation::Written => self.version(key, revision, writer)?,
                    LoggedOperation::PutThenDeleted(Version::Written { age, version, lease, value }) => {
                        let head = Head { age, version, lease, bytes: 0 };
                        let kv = head.key_value(key, revision, Bytes::copy_from_slice(value));
                        self.change(revision, false, &kv.into(), writer)?;
                    }
                    LoggedOperation::Deleted | LoggedOperation::PutThenDeleted(Version::Deleted) => {
                        self.change(revision, true, &KeyValue { key, ..KeyValue::default() }, writer)?;
                    }
                }
            }
        }
    }

    /// Reads a batch of change log entries starting at `start`.
    fn read_change_log(&mut self, start: &[u8]) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let mut log = Table::of(self.cursor.as_mut(), layout::LOG);
        let (mut logged, mut bytes) = (Vec::new(), 0);
        log.seek(start)?;
        while let Some((entry, record)) = log.entry().filter(|_| bytes < WATCH_HISTORY_BYTES) {
            bytes += size_of::<(Bytes, Bytes)>() + entry.len() + record.len();
            logged.push((Bytes::copy_from_slice(entry), Bytes::copy_from_slice(record)));
            log.next()?;
        }
        Ok(logged)
    }

    /// Writes the version of `key` at `revision`.
    fn version(&mut self, key: Bytes, revision: i64, writer: &mut Writer<'_>) -> Result<(), Error> {
        let missing = || Error::Refused(format!("a version written at revision {revision} is missing"));
        let place = layout::version_key(&key, revision);
        self.cursor.seek(&place)?;
        if self.cursor.entry().is_none_or(|(entry, _)| entry != place) {
            return Err(missing());
        }
        let kv = {
            let entry = Entry::at(self.cursor.as_ref())?.ok_or_else(missing)?;
            let written = entry.written()?.ok_or_else(missing)?;
            let mut kv = written.key_value(key, self.with_values)?;
            if !self.with_values {
                kv.value = vec![0; written.value_bytes()].into();
            }
            kv.into()
        };
        self.change(revision, false, &kv, writer)
    }

    fn change(
        &mut self,
        revision: i64,
        deleted: bool,
        kv: &KeyValue,
        writer: &mut Writer<'_>,
    ) -> Result<(), Error> {
        let number = if self.last.0 == revision { self.last.1 + 1 } else { 0 };
        self.last = (revision, number);
        writer.entry(&records::revision_key(revision, number, deleted), &kv.encode_to_vec())
    }
}

/// A cursor restricted to one table.
struct Table<'c> {
    cursor: &'c mut dyn Cursor,
    tag: u8,
}

impl<'c> Table<'c> {
    fn of(cursor: &'c mut (dyn Cursor + 'c), tag: u8) -> Self {
        Self { cursor, tag }
    }
}

impl Cursor for Table<'_> {
    fn seek(&mut self, key: &[u8]) -> Result<(), engine::Error> {
        self.cursor.seek(key)
    }

    fn next(&mut self) -> Result<(), engine::Error> {
        self.cursor.next()
    }

    fn entry(&self) -> Option<(&[u8], &[u8])> {
        self.cursor.entry().filter(|(key, _)| key.first() == Some(&self.tag))
    }

    fn value_len(&self) -> usize {
        self.cursor.value_len()
    }

    fn value_from(&self, start: usize) -> Result<Bytes, engine::Error> {
        self.cursor.value_from(start)
    }

    fn value_crc(&self) -> Result<u32, engine::Error> {
        self.cursor.value_crc()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor as File;

    use super::super::{Database, read::read};
    use super::*;
    use crate::engine::{Engine, memory::MemoryEngine};
    use crate::fuzzing::etcd::{buckets, change, database};

    /// Returns a state imported from etcd.
    fn state() -> MemoryEngine {
        let engine = MemoryEngine::new();
        read(&mut Database::open(File::new(database(buckets()))).unwrap(), &engine).unwrap();
        engine
    }

    fn written(engine: &dyn Engine) -> Vec<u8> {
        let (mut file, mut last) = (Vec::new(), None);
        let reader = engine.reader();
        let mut sink = |piece: Bytes, left| {
            file.extend(piece);
            last = Some(left);
            ControlFlow::Continue(())
        };
        write(reader.as_ref(), &mut sink).unwrap();
        assert_eq!((last, file.len() % 512), (Some(0), 32), "as etcd sends it");
        file
    }

    fn bucket(file: &[u8], name: &str) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut found = Vec::new();
        let mut take = |key: Bytes, value: Bytes| {
            found.push((key.to_vec(), value.to_vec()));
            Ok(())
        };
        Database::open(File::new(file)).unwrap().each(name.as_bytes(), &mut take).unwrap();
        found
    }

    #[test]
    fn an_imported_snapshot_round_trips() {
        let file = written(&state());
        let expected = |name: &str| buckets().into_iter().find(|(other, _)| *other == name).unwrap().1;
        // Compacted at revision 4: of the earlier versions, only the last of each key remains.
        let left: Vec<_> = [change(3, 0, "b", Some((3, 1, 0, "1")))]
            .into_iter()
            .chain(expected("key").into_iter().filter(|(key, _)| key[7] >= 4))
            .collect();
        assert_eq!(bucket(&file, "key"), left);
        assert_eq!(bucket(&file, "lease"), expected("lease"));
        assert_eq!(bucket(&file, "auth"), expected("auth"));
        let compacted = expected("meta").into_iter().find(|(key, _)| key == b"finishedCompactRev").unwrap();
        assert!(bucket(&file, "meta").contains(&compacted));
        let again = MemoryEngine::new();
        read(&mut Database::open(File::new(&file)).unwrap(), &again).unwrap();
        let accounts = |engine: &MemoryEngine| record::read_all(engine.reader().as_ref()).unwrap();
        assert_eq!(accounts(&again), accounts(&state()));
        assert_eq!(written(&again), file);
    }

    fn at(revision: i64, compacted: i64) -> MemoryEngine {
        let engine = state();
        let mut batch = crate::engine::Batch::default();
        meta::write(Revisions { current: revision, compacted }, &mut batch);
        engine.write(&batch).unwrap();
        engine
    }

    #[test]
    fn deletions_at_the_compacted_revision_are_exported() {
        let mut keys = bucket(&written(&at(9, 6)), "key").into_iter();
        assert_eq!(keys.next(), Some(change(5, 0, "a", Some((2, 3, 0, "3")))));
        assert_eq!(keys.next(), Some(change(5, 1, "c", Some((5, 1, 77, "leased")))));
        assert_eq!(keys.next(), Some(change(6, 0, "b", None)));
        // The newest revision has no changes.
        assert_eq!(keys.last(), Some((records::revision_key(9, 0, false), Vec::new())));
    }

    #[test]
    fn keys_are_sorted_in_batches() {
        // Nearly all versions predate the compacted revision, so the export has to sort them by revision.
        let engine = at(8, 8);
        let reader = engine.reader();
        let written = |sort_bytes| {
            let mut file = Vec::new();
            let mut source = Source::new(reader.as_ref(), sort_bytes).unwrap();
            source.with_values = true;
            let mut sink = |page: Vec<u8>| {
                file.extend(page);
                Ok(())
            };
            source.write_database(Layout::default(), &mut sink).unwrap();
            file
        };
        let whole = written(1 << 20);
        for sort_bytes in [1, 2 * size_of::<WrittenKey>(), 3 * size_of::<WrittenKey>()] {
            assert_eq!(written(sort_bytes), whole, "{sort_bytes}");
        }
    }
}
