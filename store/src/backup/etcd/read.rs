//! Imports the database of an etcd snapshot into the store's own format.

use std::collections::{BTreeMap, HashMap};
use std::io::{Read, Seek};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use proto::etcd::mvccpb::KeyValue;

use super::super::Error;
use super::Database;
use super::records::{self, Change, is_bump};
use crate::auth::{record, state::State};
use crate::engine::{Batch, Engine, Reader};
use crate::limits::{
    CHANGES_PER_TXN_MAX, ETCD_REVISION_BYTES_MAX, RESTORE_BATCH_BYTES, ROLES_MAX, USERS_MAX,
};
use crate::mvcc::WriteTxn;
use crate::mvcc::layout::{self, ChangeLogRecord, LoggedOperation, PreviousVersion, Version};
use crate::mvcc::meta::{self, Revisions};

/// Imports an etcd database into an empty engine.
pub fn read<R: Read + Seek>(database: &mut Database<R>, engine: &dyn Engine) -> Result<(), Error> {
    let mut writer = BatchWriter { engine, batch: Batch::default(), bytes: 0 };
    let mut history = History::new(&mut writer);
    database.each(b"key", |key, value| match is_bump(&value) {
        true => Ok(()),
        false => history.change(Change::decode(&key, &value)?),
    })?;
    history.close()?;
    let newest = history.revision;
    let mut compacted = 0;
    database.each(b"meta", |key, value| {
        compacted = compacted.max(records::compacted_of(&key, &value)?);
        Ok(())
    })?;
    let revisions = Revisions { current: newest.max(compacted).max(1), compacted };
    writer.add(0, |batch| {
        meta::write(revisions, batch);
        meta::write_history_start(compacted, batch);
    })?;
    database.each(b"lease", |_, value| {
        let (lease, record) = records::lease(value)?;
        writer.add(0, |batch| batch.put(layout::lease_key(lease), record.encode())).map(drop)
    })?;
    accounts(database, &mut writer)?;
    writer.write()
}

/// Imports users, roles and the auth enabled flag.
fn accounts<R: Read + Seek>(database: &mut Database<R>, writer: &mut BatchWriter<'_>) -> Result<(), Error> {
    let mut auth = State::default();
    database.each(b"auth", |key, value| {
        match key.as_ref() {
            b"authEnabled" => auth.enabled = value.as_ref() == [1],
            b"authRevision" => auth.revision = records::auth_revision(&value)?,
            _ => {}
        }
        Ok(())
    })?;
    writer.add(0, |batch| record::write_metadata(&auth, batch))?;
    let (mut users, mut roles) = (0, 0);
    database.each(b"authUsers", |_, value| {
        users += 1;
        records::bounded(users, USERS_MAX, "users")?;
        let bytes = value.len();
        let (name, user) = records::user(value, auth.revision)?;
        writer.add(bytes, |batch| record::write_user(&name, Some(&user), batch)).map(drop)
    })?;
    database.each(b"authRoles", |_, value| {
        roles += 1;
        records::bounded(roles, ROLES_MAX, "roles")?;
        let bytes = value.len();
        let (name, role) = records::role(value)?;
        writer.add(bytes, |batch| record::write_role(&name, Some(&role), batch)).map(drop)
    })
}

/// Writes entries to an engine in batches.
struct BatchWriter<'e> {
    engine: &'e dyn Engine,
    batch: Batch,
    bytes: usize,
}

impl BatchWriter<'_> {
    /// Estimated memory overhead per entry.
    const ENTRY_BYTES: usize = 100;

    /// Adds an entry of approximately `bytes` bytes. Returns whether the batch was flushed.
    fn add(&mut self, bytes: usize, put: impl FnOnce(&mut Batch)) -> Result<bool, Error> {
        put(&mut self.batch);
        self.bytes += bytes + Self::ENTRY_BYTES;
        let is_full = self.bytes >= RESTORE_BATCH_BYTES;
        if is_full {
            self.write()?;
        }
        Ok(is_full)
    }

    fn write(&mut self) -> Result<(), Error> {
        self.bytes = 0;
        Ok(self.engine.write(&std::mem::take(&mut self.batch))?)
    }
}

/// The changes to one key within one revision.
struct Changes {
    last: Change,
    /// The put that preceded the key's deletion in the same revision. Two nested transactions can put and
    /// then delete a key.
    passed: Option<Change>,
}

/// Converts an ordered stream of etcd changes into versions and change log entries.
struct History<'f, 'e> {
    writer: &'f mut BatchWriter<'e>,
    reader: Arc<dyn Reader>,
    /// The revision and value size of each key's latest unflushed version, or `None` for a deletion.
    pending: HashMap<Bytes, Option<(i64, u64)>>,
    /// The revision being imported. `changes` holds its changes by key.
    revision: i64,
    changes: BTreeMap<Bytes, Changes>,
    changes_bytes: usize,
}

impl<'f, 'e> History<'f, 'e> {
    fn new(writer: &'f mut BatchWriter<'e>) -> Self {
        Self {
            reader: writer.engine.reader(),
            writer,
            pending: HashMap::new(),
            revision: 0,
            changes: BTreeMap::new(),
            changes_bytes: 0,
        }
    }

    fn change(&mut self, change: Change) -> Result<(), Error> {
        if change.revision != self.revision {
            self.close()?;
            self.revision = change.revision;
        }
        self.changes_bytes += change.key.len() + change.written.as_ref().map_or(0, |kv| kv.value.len());
        let key = change.key.clone();
        let before = self.changes.remove(&key).map(|changes| changes.last);
        let passed = before.filter(|before| before.written.is_some() && change.written.is_none());
        self.changes.insert(key, Changes { last: change, passed });
        if self.changes.len() > CHANGES_PER_TXN_MAX || self.changes_bytes > ETCD_REVISION_BYTES_MAX {
            return Err(Error::Refused(format!(
                "etcd revision {} exceeds the per-revision limit ({CHANGES_PER_TXN_MAX} keys or \
                 {ETCD_REVISION_BYTES_MAX} bytes): compact etcd past that revision and take another \
                 snapshot",
                self.revision
            )));
        }
        Ok(())
    }

    /// Writes the changes of a revision.
    fn close(&mut self) -> Result<(), Error> {
        for (key, Changes { last, passed }) in std::mem::take(&mut self.changes) {
            let mut before = self.before(&key)?;
            if let Some((number, kv)) = passed.and_then(|change| Some((change.number, change.written?))) {
                self.log(
                    number,
                    &ChangeLogRecord {
                        done: LoggedOperation::PutThenDeleted(version(&kv)),
                        before,
                        key: &key,
                    },
                )?;
                before = None;
            }
            let (record, done, now) = match &last.written {
                None => (Version::Deleted.encode(), LoggedOperation::Deleted, None),
                Some(kv) => (
                    version(kv).encode(),
                    LoggedOperation::Written,
                    Some((self.revision, kv.value.len() as u64)),
                ),
            };
            self.log(last.number, &ChangeLogRecord { done, before, key: &key })?;
            let entry = layout::version_key(&key, self.revision);
            self.pending.insert(key, now);
            self.put(entry, record)?;
        }
        self.changes_bytes = 0;
        Ok(())
    }

    fn log(&mut self, number: u32, logged: &ChangeLogRecord<'_>) -> Result<(), Error> {
        self.put(layout::log_key(self.revision, number), logged.encode())
    }

    fn put(&mut self, key: BytesMut, value: Bytes) -> Result<(), Error> {
        if self.writer.add(key.len() + value.len(), |batch| batch.put(key, value))? {
            self.pending.clear();
        }
        Ok(())
    }

    /// Returns the version that a change to `key` supersedes.
    fn before(&self, key: &Bytes) -> Result<Option<PreviousVersion>, Error> {
        let known = match self.pending.get(key) {
            Some(known) => *known,
            None => {
                let revisions = Revisions { current: self.revision - 1, compacted: 0 };
                let current = WriteTxn::new(self.reader.as_ref(), revisions).current(key, false)?;
                current.map(|current| (current.kv.mod_revision.0, current.value_bytes.into()))
            }
        };
        Ok(known
            .map(|(revision, value_bytes)| PreviousVersion { ago: self.revision - revision, value_bytes }))
    }
}

/// Converts an etcd key-value pair to a stored version.
fn version(kv: &KeyValue) -> Version<'_> {
    let age = kv.mod_revision - kv.create_revision;
    Version::Written { age, version: kv.version, lease: kv.lease, value: &kv.value }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use store_client::{ChangeKind, KeyRange, LeaseId, Range, Revision};

    use super::*;
    use crate::engine::memory::MemoryEngine;
    use crate::fuzzing::etcd::{buckets, database};
    use crate::mvcc::{gc, history};
    use crate::{auth, lease};

    fn taken() -> MemoryEngine {
        let engine = MemoryEngine::new();
        super::read(&mut Database::open(Cursor::new(database(buckets()))).unwrap(), &engine).unwrap();
        engine
    }

    /// Each key with create revision, mod revision, version, lease and value.
    fn read(engine: &MemoryEngine, revision: i64) -> Vec<(String, i64, i64, i64, i64, String)> {
        let reader = engine.reader();
        let mut write_txn = WriteTxn::new(reader.as_ref(), meta::read(reader.as_ref()).unwrap());
        let range = Range::new(KeyRange::From(Bytes::new())).configure(|it| it.revision = Revision(revision));
        let found = write_txn.range(&range).unwrap().kvs.into_iter().map(|kv| {
            let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
            let (created, written) = (kv.create_revision.0, kv.mod_revision.0);
            (text(&kv.key), created, written, kv.version, kv.lease.0, text(&kv.value))
        });
        found.collect()
    }

    fn of(
        key: &str,
        created: i64,
        written: i64,
        version: i64,
        lease: i64,
        value: &str,
    ) -> (String, i64, i64, i64, i64, String) {
        (key.to_owned(), created, written, version, lease, value.to_owned())
    }

    #[test]
    fn keys_have_their_revisions_and_history() {
        let engine = taken();
        let newest = [
            of("a", 2, 5, 3, 0, "3"),
            of("c", 5, 5, 1, 77, "leased"),
            of("long", 7, 7, 1, 0, &"x".repeat(1024)),
        ];
        assert_eq!(read(&engine, 0), newest);
        assert_eq!(read(&engine, 4), [of("a", 2, 4, 2, 0, "2"), of("b", 3, 3, 1, 0, "1")]);
        let reader = engine.reader();
        let revisions = meta::read(reader.as_ref()).unwrap();
        assert_eq!(revisions, Revisions { current: 8, compacted: 4 });
        let seen = history::read(reader.as_ref(), &KeyRange::From(Bytes::new()), 5, 8).unwrap().change_sets;
        let changes = seen.iter().flat_map(|revised| &revised.changes);
        let changes: Vec<_> = changes
            .map(|change| (change.kv.mod_revision.0, change.kv.key.as_ref(), change.kind == ChangeKind::Put))
            .collect();
        let expected: [(i64, &[u8], bool); 6] = [
            (5, b"a", true),
            (5, b"c", true),
            (6, b"b", false),
            (7, b"long", true),
            (8, b"d", true),
            (8, b"d", false),
        ];
        assert_eq!(changes, expected);
        // A later compaction removes the imported history.
        while gc::step(&engine, 8).unwrap().more {}
        assert_eq!(read(&engine, 0), newest);
        let (first, last) = layout::table(layout::VERSIONS);
        let mut versions = reader.cursor(&first, &last);
        let mut left = 0;
        versions.seek(&first).unwrap();
        while versions.entry().is_some() {
            left += 1;
            versions.next().unwrap();
        }
        assert_eq!(left, newest.len() + 1, "and the deletion of the newest revision");
    }

    #[test]
    fn leases_users_and_roles_are_imported() {
        let reader = taken().reader();
        let leases = lease::read_all(reader.as_ref()).unwrap();
        let leases: Vec<_> = leases.iter().map(|(id, record)| (*id, record.granted_ttl_s)).collect();
        assert_eq!(leases, [(LeaseId(77), 600)]);
        let auth = auth::record::read_all(reader.as_ref()).unwrap();
        assert_eq!((auth.enabled, auth.revision), (true, 7));
        let ann = &auth.users["ann"];
        assert!(ann.password.as_ref().unwrap().is_of("secret"));
        assert!(auth.may_read(ann, &KeyRange::Key("b".into())));
        assert!(!auth.may_read(ann, &KeyRange::Key("c".into())));
        assert!(!auth.may_write(ann, &KeyRange::Key("b".into())), "a range from the empty key holds nothing");
        assert_eq!(auth.users["bob"].password, None);
        assert!(!auth.users["cat"].password.as_ref().unwrap().is_of(""));
    }
}
