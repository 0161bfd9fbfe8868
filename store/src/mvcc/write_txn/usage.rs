//! How much one command may read, answer and delete, and what it has used of that.
//!
//! All members run a command while others wait, and again whenever the log is replayed. To find out afterwards that an
//! answer does not fit into a record would take any amount of memory (invariant S8).

use bytes::Bytes;
use store_client::{Error as Refusal, KeyValue};

use super::WriteTxn;
use crate::limits::{KEYS_EXAMINED_PER_TXN_MAX, RECORD_BYTES_MAX, TXN_READ_BYTES_MAX};
use crate::mvcc::Failure;
use crate::mvcc::error::answer_too_large;
use crate::mvcc::response_memory::Reservation;

/// What the command that runs has used of its limits.
pub(super) struct Usage<'a> {
    /// Bytes of keys and values that it answers.
    pub answered: usize,
    /// Keys that it found in ranges, answered or only counted or compared.
    pub examined: i64,
    /// Bytes of values that it writes again because they are to stay, though nobody sent them.
    pub rewritten: usize,
    /// Bytes of the keys that it deletes.
    pub deleted: usize,
    /// The most that one read may answer.
    pub read_bytes_max: usize,
    /// The most that the command may answer: as many bytes as a record may have.
    pub answer_bytes_max: usize,
    /// Whether the number of keys that it examines is bounded.
    is_examination_bounded: bool,
    /// The memory for the answer, where it is counted.
    pub reservation: Option<&'a Reservation>,
}

impl<'a> Usage<'a> {
    /// For commands, which all members run.
    pub(super) fn of_command() -> Self {
        Self {
            answered: 0,
            examined: 0,
            rewritten: 0,
            deleted: 0,
            read_bytes_max: TXN_READ_BYTES_MAX,
            answer_bytes_max: RECORD_BYTES_MAX,
            is_examination_bounded: true,
            reservation: None,
        }
    }

    /// For reads, which only this member runs and whose answers are not records.
    pub(super) fn of_read(reservation: &'a Reservation) -> Self {
        Self {
            read_bytes_max: reservation.bytes_max(),
            answer_bytes_max: reservation.bytes_max(),
            is_examination_bounded: false,
            reservation: Some(reservation),
            ..Self::of_command()
        }
    }

    /// Another command begins.
    pub(super) fn reset(&mut self) {
        (self.answered, self.examined, self.rewritten, self.deleted) = (0, 0, 0, 0);
    }
}

impl WriteTxn<'_> {
    /// Counts a key and its value as answered.
    pub fn count_answered(&mut self, kv: &KeyValue) -> Result<(), Refusal> {
        self.usage.answered += answered_bytes(kv);
        match self.usage.answered > self.usage.answer_bytes_max {
            true => Err(answer_too_large(self.usage.answer_bytes_max)),
            false => Ok(()),
        }
    }

    /// Counts a value that is written again because it is to stay.
    pub fn count_rewritten(&mut self, value: &Bytes) -> Result<(), Failure> {
        self.usage.rewritten += value.len();
        match self.usage.rewritten > RECORD_BYTES_MAX {
            true => Err(answer_too_large(RECORD_BYTES_MAX).into()),
            false => Ok(()),
        }
    }

    /// How many more keys of ranges the command may examine.
    pub(super) fn examinable(&self) -> i64 {
        let is_bounded = self.usage.is_examination_bounded;
        if is_bounded { KEYS_EXAMINED_PER_TXN_MAX - self.usage.examined } else { i64::MAX }
    }
}

pub(super) fn answered_bytes(kv: &KeyValue) -> usize {
    kv.key.len() + kv.value.len()
}
