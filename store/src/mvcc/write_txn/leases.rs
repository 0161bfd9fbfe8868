//! Leases and their attached keys, which are deleted when the lease expires or is revoked.

use std::ops::ControlFlow;

use bytes::Bytes;
use store_client::{Denial, LeaseId};

use super::WriteTxn;
use crate::limits::{CHANGES_PER_TXN_MAX, DELETED_KEY_BYTES_PER_TXN_MAX};
use crate::mvcc::layout::{self, LeaseRecord};
use crate::mvcc::{Error, Failure};

impl WriteTxn<'_> {
    /// Returns a lease's record, if it exists.
    pub fn lease(&self, id: LeaseId) -> Result<Option<LeaseRecord>, Error> {
        let key = layout::lease_key(id.0);
        let record = match self.overlay.get(&key) {
            Some(pending) => pending.clone(),
            None => self.reader.get(&key)?,
        };
        record.map(|record| LeaseRecord::decode(&record)).transpose()
    }

    /// Records a lease.
    pub fn put_lease(&mut self, id: LeaseId, record: LeaseRecord) {
        self.overlay.put(layout::lease_key(id.0).freeze(), record.encode());
    }

    /// Deletes a lease's keys, up to the per-command limit, and then the lease. Returns `false` if keys
    /// remain and another command must continue.
    pub fn revoke_lease(&mut self, id: LeaseId) -> Result<bool, Error> {
        let keys_max = CHANGES_PER_TXN_MAX.saturating_sub(self.changes.len());
        let bytes_max = DELETED_KEY_BYTES_PER_TXN_MAX.saturating_sub(self.usage.deleted);
        let (keys, is_all) = self.first_attached(id, keys_max, bytes_max)?;
        self.usage.deleted += keys.iter().map(Bytes::len).sum::<usize>();
        for key in keys {
            // The same command may have already deleted the key.
            if let Some(before) = self.current(&key, false)? {
                self.delete(&before);
            }
        }
        if is_all {
            self.overlay.delete(layout::lease_key(id.0).freeze());
        }
        Ok(is_all)
    }

    /// The keys attached to a lease, in key order.
    pub fn attached(&self, id: LeaseId) -> Result<Vec<Bytes>, Error> {
        Ok(self.first_attached(id, usize::MAX, usize::MAX)?.0)
    }

    /// Returns how many of the first `leases` have at most `keys_max` attached keys in total.
    pub fn leases_within(
        &self,
        leases: impl IntoIterator<Item = LeaseId>,
        mut keys_max: usize,
    ) -> Result<usize, Error> {
        let mut count = 0;
        for id in leases {
            let (keys, true) = self.first_attached(id, keys_max, usize::MAX)? else { break };
            keys_max -= keys.len();
            count += 1;
        }
        Ok(count)
    }

    /// Calls `check` for each key attached to a lease, stopping at the first denial. The keys are streamed,
    /// because a lease may have millions.
    pub fn check_attached(
        &self,
        id: LeaseId,
        check: &mut dyn FnMut(Bytes) -> Result<(), Denial>,
    ) -> Result<(), Failure> {
        let mut checked = Ok(());
        self.visit_attached(id, |key| {
            checked = check(key);
            if checked.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        Ok(checked?)
    }

    /// Returns a lease's first attached keys up to the limits, and whether the list is complete.
    fn first_attached(
        &self,
        id: LeaseId,
        keys_max: usize,
        bytes_max: usize,
    ) -> Result<(Vec<Bytes>, bool), Error> {
        let (mut keys, mut bytes) = (Vec::new(), 0);
        let is_all = self.visit_attached(id, |key| {
            if keys.len() >= keys_max || bytes >= bytes_max {
                return ControlFlow::Break(());
            }
            bytes += key.len();
            keys.push(key);
            ControlFlow::Continue(())
        })?;
        Ok((keys, is_all))
    }

    /// Visits a lease's attached keys in order. Returns whether all were visited.
    fn visit_attached(
        &self,
        id: LeaseId,
        mut visit: impl FnMut(Bytes) -> ControlFlow<()>,
    ) -> Result<bool, Error> {
        let (lower, upper) = (layout::attachment_key(id.0, b""), layout::attachments_end(id.0));
        let mut cursor = self.overlay.over(self.reader.cursor(&lower, &upper), &upper);
        cursor.seek(&lower)?;
        while let Some((entry, _)) = cursor.entry() {
            if visit(Bytes::copy_from_slice(layout::attached_key(entry))).is_break() {
                return Ok(false);
            }
            cursor.next()?;
        }
        Ok(true)
    }
}
