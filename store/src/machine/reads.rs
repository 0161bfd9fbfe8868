//! Local reads: ranges, read-only transactions and leases.
//!
//! Every read is authorized for its caller. Nothing here waits for other members: the [member](crate::member)
//! ensures that enough of the log has been applied.

use bytes::Bytes;
use store_client::{LeaseId, Range, RangeResult, Revision, Txn, TxnResult};

use super::Machine;
use super::storage::Reach;
use crate::auth::{Caller, authorization::Permissions};
use crate::engine::Blocking;
use crate::lease;
use crate::limits::RANGE_STREAM_BYTES;
use crate::mvcc::layout::LeaseRecord;
use crate::mvcc::overlay::Overlay;
use crate::mvcc::response_memory::Reservation;
use crate::mvcc::txn::oldest_read;
use crate::mvcc::{Error, Failure, Revisions, WriteTxn, check_readable, limit_exceeded, scan};

impl Machine {
    /// Reads a range.
    pub fn range(
        &self,
        caller: &Caller,
        range: &Range,
        blocking: Blocking,
        reservation: &Reservation,
    ) -> Result<RangeResult, Failure> {
        self.range_since(caller, range, blocking, reservation, Reach::Uncompacted)
    }

    /// Reads a range at a revision that `reach` allows.
    pub(super) fn range_since(
        &self,
        caller: &Caller,
        range: &Range,
        blocking: Blocking,
        reservation: &Reservation,
        reach: Reach<'_>,
    ) -> Result<RangeResult, Failure> {
        let run = |reader: &dyn crate::engine::Reader, revisions: Revisions| {
            check_readable(range.revision, self.storage.readable(reach, revisions))?;
            let at = if range.revision.0 > 0 { range.revision.0 } else { revisions.current };
            let bytes_max = reservation.bytes_max();
            let limits = scan::Limits { bytes_max, memory: (reservation, 0), keys_max: i64::MAX };
            let found = scan::range(reader, &Overlay::default(), range, at, limits)?;
            Ok((at, found.map_err(|exceeded| limit_exceeded(exceeded, bytes_max))?))
        };
        self.read_as(
            caller,
            |permissions| Ok(permissions.read(&range.keys)?),
            || {
                let (revisions, result) = self.storage.read_within(reach, blocking, run)?;
                self.metrics.ranges.inc();
                Ok(RangeResult { revision: Revision(revisions.current), ..result })
            },
        )
    }

    /// Reads the first keys of a range. See [`scan::page`].
    pub fn page(&self, caller: &Caller, range: &Range) -> Result<RangeResult, Failure> {
        self.page_since(caller, range, Reach::Uncompacted)
    }

    /// Reads the first page of a range at a revision that `reach` allows.
    pub(super) fn page_since(
        &self,
        caller: &Caller,
        range: &Range,
        reach: Reach<'_>,
    ) -> Result<RangeResult, Failure> {
        let read = || {
            let (revisions, result) =
                self.storage.read_within(reach, Blocking::Allowed, |reader, revisions| {
                    check_readable(range.revision, self.storage.readable(reach, revisions))?;
                    let at = if range.revision.0 > 0 { range.revision.0 } else { revisions.current };
                    Ok((at, scan::page(reader, range, at, RANGE_STREAM_BYTES)?))
                })?;
            self.metrics.ranges.inc();
            Ok(RangeResult { revision: Revision(revisions.current), ..result })
        };
        self.read_as(caller, |permissions| Ok(permissions.read(&range.keys)?), read)
    }

    /// Runs a read-only transaction.
    pub fn read_only_txn(
        &self,
        caller: &Caller,
        txn: &Txn,
        blocking: Blocking,
        reservation: &Reservation,
    ) -> Result<TxnResult, Failure> {
        let check = |permissions: &Permissions<'_>| {
            permissions.txn(txn, &mut |lease, check| self.check_lease_keys(lease, check))
        };
        let read = || {
            let (_, result) = self.storage.read(blocking, |reader, revisions| {
                let mut read_txn = WriteTxn::new(reader, revisions).read_only(reservation);
                let result = read_txn.command(|read_txn| read_txn.txn(txn))?;
                let at = oldest_read(txn, &result).map_or(revisions.current, |revision| revision.0);
                Ok((at, result))
            })?;
            self.metrics.read(&result);
            Ok(result)
        };
        self.read_as(caller, check, read)
    }

    /// Returns a lease's record and, if `keys` is set, its attached keys, which requires read permission on
    /// them.
    pub fn lease(
        &self,
        caller: &Caller,
        id: LeaseId,
        keys: bool,
    ) -> Result<Option<(LeaseRecord, Vec<Bytes>)>, Failure> {
        let check = |permissions: &Permissions<'_>| match keys {
            true => permissions.read_lease(id, &mut |lease, check| self.check_lease_keys(lease, check)),
            false => Ok(()),
        };
        let read = || {
            let reader = self.storage.reader();
            let read_txn = WriteTxn::new(reader.as_ref(), self.revisions());
            let Some(record) = read_txn.lease(id)? else { return Ok(None) };
            let attached = if keys { read_txn.attached(id)? } else { Vec::new() };
            // A reader is not a snapshot: the lease may have been removed while its keys were read.
            let is_complete = !keys || read_txn.lease(id)?.is_some();
            Ok(is_complete.then_some((record, attached)))
        };
        self.read_as(caller, check, read)
    }

    /// Returns how many of the first `leases` have at most `keys_max` attached keys in total. Blocks.
    pub(crate) fn leases_within(&self, leases: Vec<LeaseId>, keys_max: usize) -> Result<usize, Error> {
        WriteTxn::new(self.storage.reader().as_ref(), self.revisions()).leases_within(leases, keys_max)
    }

    /// Returns all lease IDs in expiration order. As in etcd, this requires read permission on all attached
    /// keys.
    pub fn leases(&self, caller: &Caller) -> Result<Vec<LeaseId>, Failure> {
        let all = || -> Result<Vec<LeaseId>, Failure> {
            let leases = lease::read_all(self.storage.reader().as_ref())?;
            let mut ids: Vec<_> = leases.into_iter().map(|(id, _)| id).collect();
            self.lease_deadlines.sort(&mut ids);
            Ok(ids)
        };
        let check = |permissions: &Permissions<'_>| {
            let leases = if let Permissions::All = permissions { Vec::new() } else { all()? };
            let mut keys = |lease, check: &mut dyn FnMut(Bytes) -> Result<(), store_client::Denial>| {
                self.check_lease_keys(lease, check)
            };
            leases.into_iter().try_for_each(|lease| permissions.read_lease(lease, &mut keys))
        };
        self.read_as(caller, check, all)
    }
}
