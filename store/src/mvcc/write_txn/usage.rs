//! Per-command limits on reads, response size and deletions.
//!
//! The limits matter because a command blocks other writes on all members and runs again at every log replay.
//! They are checked while the command runs, to keep memory use bounded (invariant S8).

use bytes::Bytes;
use store_client::{Error as Refusal, KeyValue};

use super::WriteTxn;
use crate::limits::{KEYS_EXAMINED_PER_TXN_MAX, RECORD_BYTES_MAX, TXN_READ_BYTES_MAX};
use crate::mvcc::Failure;
use crate::mvcc::error::response_too_large;
use crate::mvcc::response_memory::Reservation;

/// The current command's resource usage and limits.
pub(super) struct Usage<'a> {
    /// Bytes of keys and values in the response.
    pub returned: usize,
    /// Keys scanned in ranges, whether returned, counted or compared.
    pub examined: i64,
    /// Bytes of existing values rewritten by puts with `ignore_value`.
    pub rewritten: usize,
    /// Bytes of deleted keys.
    pub deleted: usize,
    /// Maximum response bytes for a single read.
    pub read_bytes_max: usize,
    /// Maximum response bytes for the whole command, so that the encoded response stays within
    /// `RECORD_BYTES_MAX`.
    pub response_bytes_max: usize,
    /// Whether the limit on scanned keys applies.
    is_examination_bounded: bool,
    /// The response's memory reservation, if it is tracked.
    pub reservation: Option<&'a Reservation>,
}

impl<'a> Usage<'a> {
    /// Returns the limits for replicated commands.
    pub(super) fn of_command() -> Self {
        Self {
            returned: 0,
            examined: 0,
            rewritten: 0,
            deleted: 0,
            read_bytes_max: TXN_READ_BYTES_MAX,
            response_bytes_max: RECORD_BYTES_MAX,
            is_examination_bounded: true,
            reservation: None,
        }
    }

    /// Returns the limits for local reads. Their responses do not pass through Raft, so they may exceed
    /// `RECORD_BYTES_MAX`.
    pub(super) fn of_read(reservation: &'a Reservation) -> Self {
        Self {
            read_bytes_max: reservation.bytes_max(),
            response_bytes_max: reservation.bytes_max(),
            is_examination_bounded: false,
            reservation: Some(reservation),
            ..Self::of_command()
        }
    }

    /// Resets the counters for the next command.
    pub(super) fn reset(&mut self) {
        (self.returned, self.examined, self.rewritten, self.deleted) = (0, 0, 0, 0);
    }
}

impl WriteTxn<'_> {
    /// Counts a key-value pair toward the response size limit.
    pub fn count_returned(&mut self, kv: &KeyValue) -> Result<(), Refusal> {
        self.usage.returned += returned_bytes(kv);
        match self.usage.returned > self.usage.response_bytes_max {
            true => Err(response_too_large(self.usage.response_bytes_max)),
            false => Ok(()),
        }
    }

    /// Counts a value that is rewritten by a put with `ignore_value`.
    pub fn count_rewritten(&mut self, value: &Bytes) -> Result<(), Failure> {
        self.usage.rewritten += value.len();
        match self.usage.rewritten > RECORD_BYTES_MAX {
            true => Err(response_too_large(RECORD_BYTES_MAX).into()),
            false => Ok(()),
        }
    }

    /// Returns how many more keys the command may scan.
    pub(super) fn examinable(&self) -> i64 {
        let is_bounded = self.usage.is_examination_bounded;
        if is_bounded { KEYS_EXAMINED_PER_TXN_MAX - self.usage.examined } else { i64::MAX }
    }
}

pub(super) fn returned_bytes(kv: &KeyValue) -> usize {
    kv.key.len() + kv.value.len()
}
