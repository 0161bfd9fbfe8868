//! An in-memory log entry. The command references the receive buffer without copying.

use bytes::Bytes;

use crate::codec;
use crate::limits::ENTRY_OVERHEAD_BYTES;
use crate::record::{self, LogId, Membership};

/// The payload of a log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Payload {
    Blank,
    Command(Bytes),
    Membership(Membership),
}

/// A log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) id: LogId,
    pub(crate) payload: Payload,
}

impl Entry {
    /// Estimated memory usage in bytes, for queue and cache limits.
    pub(crate) fn bytes(&self) -> usize {
        let payload = match &self.payload {
            Payload::Blank => 0,
            Payload::Command(command) => command.len(),
            Payload::Membership(membership) => 256 * membership.members.len(),
        };
        ENTRY_OVERHEAD_BYTES + payload
    }

    /// Copies the command so that the entry does not keep a larger source buffer alive.
    pub(crate) fn compact(self) -> Self {
        let payload = match self.payload {
            Payload::Command(command) => Payload::Command(Bytes::copy_from_slice(&command)),
            other @ (Payload::Blank | Payload::Membership(_)) => other,
        };
        Self { payload, ..self }
    }

    /// A checksum of the payload.
    pub(crate) fn digest(&self) -> u32 {
        match &self.payload {
            Payload::Blank => 0,
            Payload::Command(command) => crc32c::crc32c(command),
            Payload::Membership(membership) => crc32c::crc32c(&codec::encode(membership)),
        }
    }

    /// Returns the entry's disk and wire representation.
    pub(crate) fn as_record(&self) -> record::Entry<'_> {
        let payload = match &self.payload {
            Payload::Blank => record::Payload::Blank,
            Payload::Command(command) => record::Payload::Command(command),
            Payload::Membership(membership) => record::Payload::Membership(membership.clone()),
        };
        record::Entry { id: self.id, payload }
    }

    /// Creates an entry from a record that borrows from `buffer`, without copying.
    pub(crate) fn from_record(record: record::Entry<'_>, buffer: &Bytes) -> Self {
        let payload = match record.payload {
            record::Payload::Blank => Payload::Blank,
            record::Payload::Command(command) => Payload::Command(buffer.slice_ref(command)),
            record::Payload::Membership(membership) => Payload::Membership(membership),
        };
        Self { id: record.id, payload }
    }

    /// Decodes an entry from the bytes of one record.
    pub(crate) fn decode(buffer: &Bytes) -> Result<Self, codec::DecodeError> {
        Ok(Self::from_record(codec::decode(buffer)?, buffer))
    }
}
