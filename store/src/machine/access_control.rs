//! Authorization of reads.
//!
//! Auth changes and key changes are applied in the same batches, but a read checks permissions and fetches
//! keys in separate steps. A read therefore first takes a ticket that identifies the current auth state, and
//! its result is discarded if users or roles change before it finishes. Writes need no ticket, because they
//! are authorized [when they are applied](super::execute).

use bytes::Bytes;
use store_client::{Denial, LeaseId};

use super::Machine;
use crate::auth::{Caller, authorization::Permissions};
use crate::mvcc::{Failure, WriteTxn};

impl Machine {
    /// Runs a read for a caller if `check` allows it. Fails with the retryable [`Denial::OldRevision`] if
    /// users or roles change concurrently.
    pub fn read_as<T>(
        &self,
        caller: &Caller,
        check: impl FnOnce(&Permissions<'_>) -> Result<(), Failure>,
        read: impl FnOnce() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        if matches!(caller, Caller::Trusted) {
            return read();
        }
        if !self.auth.enabled() {
            let result = read();
            // Check again after the read, because the batch that wrote this data may also have enabled auth.
            return if self.auth.enabled() { Err(Denial::UserEmpty.into()) } else { result };
        }
        let ticket = self.auth.ticket().ok_or(Denial::OldRevision)?;
        check(&ticket.state.permissions(caller)?)?;
        let result = read()?;
        if !self.auth.is_current(&ticket) {
            return Err(Denial::OldRevision.into());
        }
        Ok(result)
    }

    /// Checks that the caller may renew a lease.
    pub fn check_renewal(&self, caller: &Caller, id: LeaseId) -> Result<(), Failure> {
        let check = |permissions: &Permissions<'_>| {
            permissions.write_lease(id, &mut |lease, check| self.check_lease_keys(lease, check))
        };
        self.read_as(caller, check, || Ok(()))
    }

    /// Calls `check` for each key attached to a lease, stopping at the first denial.
    pub(super) fn check_lease_keys(
        &self,
        id: LeaseId,
        check: &mut dyn FnMut(Bytes) -> Result<(), Denial>,
    ) -> Result<(), Failure> {
        let reader = self.storage.reader();
        WriteTxn::new(reader.as_ref(), self.revisions()).check_attached(id, check)
    }
}
