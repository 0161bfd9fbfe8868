//! Puts and deletes. Each writes a version and a change log record, and updates the lease attachment.

use bytes::Bytes;
use store_client::limits::TXN_OPS_MAX;
use store_client::past::Author;
use store_client::{Change, ChangeKind, KeyValue, LeaseId, Revision};

use super::{Current, WriteTxn};
use crate::mvcc::layout::{self, ChangeLogRecord, LoggedOperation, PreviousVersion, Version};

impl WriteTxn<'_> {
    /// Writes a key. `before` is its current version.
    pub fn put(&mut self, key: &Bytes, value: &Bytes, lease: LeaseId, before: Option<&Current>) {
        let revision = self.next_revision();
        let before_kv = before.map(|current| &current.kv);
        let created = before_kv.map_or(revision, |kv| kv.create_revision.0);
        let version = before_kv.map_or(0, |kv| kv.version) + 1;
        let record = Version::Written { age: revision - created, version, lease: lease.0, value };
        self.write(key, record.encode(), LoggedOperation::Written, before);
        let lease_before = before_kv.map_or(LeaseId(0), |kv| kv.lease);
        if lease_before != lease {
            self.detach(lease_before, key);
            if lease.0 != 0 {
                self.overlay.put(layout::attachment_key(lease.0, key).freeze(), Bytes::new());
            }
        }
        let kv = KeyValue {
            key: key.clone(),
            value: value.clone(),
            create_revision: Revision(created),
            mod_revision: Revision(revision),
            version,
            lease,
        };
        self.changes.push(Change { kind: ChangeKind::Put, kv, prev_kv: None });
    }

    /// Deletes a key. `before` is its current version.
    pub fn delete(&mut self, before: &Current) {
        let KeyValue { key, lease, .. } = &before.kv;
        if before.kv.mod_revision.0 > self.revisions.current {
            self.log_overwritten_put(key);
        }
        self.write(key, Version::Deleted.encode(), LoggedOperation::Deleted, Some(before));
        self.detach(*lease, key);
        let mod_revision = Revision(self.next_revision());
        let kv = KeyValue { key: key.clone(), mod_revision, ..KeyValue::default() };
        self.changes.push(Change { kind: ChangeKind::Delete, kv, prev_kv: None });
    }

    fn write(&mut self, key: &Bytes, record: Bytes, done: LoggedOperation<'_>, before: Option<&Current>) {
        let revision = self.next_revision();
        let before = before.and_then(|before| {
            // Record no replaced version if this transaction already wrote the key. The change log record of
            // that earlier write already points to the version from before the transaction.
            let ago = Some(revision - before.kv.mod_revision.0).filter(|ago| *ago > 0)?;
            Some(PreviousVersion { ago, value_bytes: before.value_bytes.into() })
        });
        let logged = ChangeLogRecord { done, before, key }.encode_by(self.author_of(self.changes.len()));
        self.overlay.put(layout::version_key(key, revision).freeze(), record);
        self.overlay.put(log_key(revision, self.changes.len()), logged);
    }

    /// Returns the author to record for the n-th change. A range deletion can produce half a million changes,
    /// so only the first `TXN_OPS_MAX` get an author.
    fn author_of(&self, number: usize) -> Option<&Author> {
        self.author.as_ref().filter(|_| number < TXN_OPS_MAX)
    }

    /// Moves a put's value into its change log record when the same transaction then deletes the key, as
    /// nested transactions can. Watchers must still see the put, but the tombstone overwrites it in the
    /// versions table.
    fn log_overwritten_put(&mut self, key: &Bytes) {
        let revision = self.next_revision();
        let first_changes = &mut self.first_changes;
        for (number, change) in self.changes.iter().enumerate().skip(first_changes.indexed) {
            first_changes.numbers.entry(change.kv.key.clone()).or_insert(number);
        }
        first_changes.indexed = self.changes.len();
        let number = *first_changes.numbers.get(key).expect("this transaction has put it");
        let written = self.overlay.get(&layout::version_key(key, revision)).cloned().flatten();
        let written = written.expect("the put is pending");
        let version = Version::decode(&written).expect("it was encoded here");
        let at = log_key(revision, number);
        let logged = self.overlay.get(&at).cloned().flatten().expect("the put is logged");
        let logged = ChangeLogRecord::decode(&logged).expect("it was encoded here");
        let with_version = ChangeLogRecord { done: LoggedOperation::PutThenDeleted(version), ..logged }
            .encode_by(self.author_of(number));
        self.overlay.put(at, with_version);
    }

    fn detach(&mut self, lease: LeaseId, key: &Bytes) {
        if lease.0 != 0 {
            self.overlay.delete(layout::attachment_key(lease.0, key).freeze());
        }
    }
}

fn log_key(revision: i64, number: usize) -> Bytes {
    let number = u32::try_from(number).expect("a transaction has fewer than 2^32 changes");
    layout::log_key(revision, number).freeze()
}
