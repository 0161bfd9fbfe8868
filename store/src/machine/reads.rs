//! Reads of this member's state: ranges, transactions that only read, and leases.
//!
//! Each is done on behalf of a caller and refuses what the caller may not see. Nothing here waits for other members:
//! whether this one has applied enough is decided by the [member](crate::member).

use bytes::Bytes;
use store_client::{LeaseId, Range, RangeResult, Revision, Txn, TxnResult};

use super::Machine;
use super::storage::Reach;
use crate::auth::{Caller, authorization::Rights};
use crate::engine::Blocking;
use crate::lease;
use crate::limits::RANGE_STREAM_BYTES;
use crate::mvcc::layout::LeaseRecord;
use crate::mvcc::overlay::Overlay;
use crate::mvcc::response_memory::Reservation;
use crate::mvcc::txn::oldest_read;
use crate::mvcc::{Failure, Revisions, WriteTxn, check_readable, limit_exceeded, scan};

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

    /// Reads a range at a revision that is within reach.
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
            |rights| Ok(rights.read(&range.keys)?),
            || {
                let (revisions, result) = self.storage.read_within(reach, blocking, run)?;
                self.metrics.ranges.one();
                Ok(RangeResult { revision: Revision(revisions.current), ..result })
            },
        )
    }

    /// Reads the first keys of a range. See [`scan::page`].
    pub fn page(&self, caller: &Caller, range: &Range) -> Result<RangeResult, Failure> {
        self.page_since(caller, range, Reach::Uncompacted)
    }

    /// The same at a revision that is within reach.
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
            self.metrics.ranges.one();
            Ok(RangeResult { revision: Revision(revisions.current), ..result })
        };
        self.read_as(caller, |rights| Ok(rights.read(&range.keys)?), read)
    }

    /// Runs a transaction that writes nothing.
    pub fn read_only_txn(
        &self,
        caller: &Caller,
        txn: &Txn,
        blocking: Blocking,
        reservation: &Reservation,
    ) -> Result<TxnResult, Failure> {
        let check =
            |rights: &Rights<'_>| rights.txn(txn, &mut |lease, check| self.check_lease_keys(lease, check));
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

    /// What is recorded of a lease, with the keys attached to it if they are wanted. To see the keys, a caller must be
    /// allowed to read them.
    pub fn lease(
        &self,
        caller: &Caller,
        id: LeaseId,
        keys: bool,
    ) -> Result<Option<(LeaseRecord, Vec<Bytes>)>, Failure> {
        let check = |rights: &Rights<'_>| match keys {
            true => rights.read_lease(id, &mut |lease, check| self.check_lease_keys(lease, check)),
            false => Ok(()),
        };
        let read = || {
            let reader = self.storage.reader();
            let read_txn = WriteTxn::new(reader.as_ref(), self.revisions());
            let Some(record) = read_txn.lease(id)? else { return Ok(None) };
            let attached = if keys { read_txn.attached(id)? } else { Vec::new() };
            // A reader is no snapshot: the lease may have ended before all its keys were read.
            let is_complete = !keys || read_txn.lease(id)?.is_some();
            Ok(is_complete.then_some((record, attached)))
        };
        self.read_as(caller, check, read)
    }

    /// Ids of all leases, in the order in which they end. As in etcd, a caller must be allowed to read all their keys.
    pub fn leases(&self, caller: &Caller) -> Result<Vec<LeaseId>, Failure> {
        let all = || -> Result<Vec<LeaseId>, Failure> {
            let leases = lease::read_all(self.storage.reader().as_ref())?;
            let mut ids: Vec<_> = leases.into_iter().map(|(id, _)| id).collect();
            self.lease_deadlines.sort(&mut ids);
            Ok(ids)
        };
        let check = |rights: &Rights<'_>| {
            let leases = if let Rights::All = rights { Vec::new() } else { all()? };
            let mut keys = |lease, check: &mut dyn FnMut(Bytes) -> Result<(), store_client::Denial>| {
                self.check_lease_keys(lease, check)
            };
            leases.into_iter().try_for_each(|lease| rights.read_lease(lease, &mut keys))
        };
        self.read_as(caller, check, all)
    }
}
