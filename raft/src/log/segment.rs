//! Reads a segment's records in order, up to the first invalid one.
//!
//! This module handles only record framing and must not interpret record bodies.

use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use super::layout::{ALIGNMENT, HEADER_BYTES, Header, Kind};
use crate::disk::File;

/// Read size in bytes. Larger records are read in full.
const CHUNK_BYTES: usize = 128 << 10;

/// A record with a valid checksum.
#[derive(Debug)]
pub(super) struct Record {
    pub(super) kind: Kind,
    pub(super) sequence: u64,
    pub(super) epoch: u32,
    pub(super) body: Bytes,
    /// The record's offset in the segment.
    pub(super) offset: u64,
}

/// Reads the records of one segment in order.
pub(super) struct Reader {
    file: Arc<dyn File>,
    number: u64,
    offset: u64,
    buffer: Bytes,
    buffer_at: u64,
}

impl Reader {
    pub(super) fn new(file: Arc<dyn File>, number: u64, offset: u64) -> Self {
        Self { file, number, offset, buffer: Bytes::new(), buffer_at: offset }
    }

    /// The offset of the next record.
    pub(super) fn offset(&self) -> u64 {
        self.offset
    }

    /// Reads the next record, or returns `None` if it is missing or invalid.
    pub(super) fn next(&mut self) -> io::Result<Option<Record>> {
        let Some((header, bytes)) = self.record_at(self.offset)? else { return Ok(None) };
        let offset = self.offset;
        self.offset += header.record_bytes();
        let body = bytes.slice(HEADER_BYTES..);
        Ok(Some(Record { kind: header.kind, sequence: header.sequence, epoch: header.epoch, body, offset }))
    }

    /// Scans the rest of the segment for evidence that the record numbered `sequence` was durable: a valid
    /// record, with an epoch in `epochs`, whose header says so.
    pub(super) fn proves_durable_beyond(
        mut self,
        sequence: u64,
        epochs: RangeInclusive<u32>,
    ) -> io::Result<bool> {
        let size = self.file.size()?;
        let mut at = self.offset;
        while at + HEADER_BYTES as u64 <= size {
            let chunk = self.bytes(at, (size - at).min(CHUNK_BYTES as u64) as usize)?.unwrap_or_default();
            let last = chunk.len().saturating_sub(HEADER_BYTES);
            for start in (0..=last).step_by(ALIGNMENT as usize) {
                // Most of the data is zeros or stale, so read the body only if the header is plausible.
                let header = chunk[start..].first_chunk().and_then(Header::parse);
                if header.is_some_and(|header| header.durable > sequence && epochs.contains(&header.epoch))
                    && self.record_at(at + start as u64)?.is_some()
                {
                    return Ok(true);
                }
            }
            at += (last as u64 + 1).next_multiple_of(ALIGNMENT);
        }
        Ok(false)
    }

    fn header_at(&mut self, at: u64) -> io::Result<Option<Header>> {
        let bytes = self.bytes(at, HEADER_BYTES)?;
        Ok(bytes.and_then(|bytes| bytes.first_chunk().and_then(Header::parse)))
    }

    fn record_at(&mut self, at: u64) -> io::Result<Option<(Header, Bytes)>> {
        let Some(header) = self.header_at(at)? else { return Ok(None) };
        let bytes = self.bytes(at, HEADER_BYTES + header.length as usize)?;
        Ok(bytes.filter(|bytes| header.matches(self.number, bytes)).map(|bytes| (header, bytes)))
    }

    /// Reads `length` bytes at offset `at`, or returns `None` if the file is too short.
    fn bytes(&mut self, at: u64, length: usize) -> io::Result<Option<Bytes>> {
        let buffered = self.buffer_at..=self.buffer_at + self.buffer.len() as u64;
        if !buffered.contains(&at) || !buffered.contains(&(at + length as u64)) {
            if at.saturating_add(length as u64) > self.file.size()? {
                return Ok(None);
            }
            let mut chunk = BytesMut::zeroed(length.max(CHUNK_BYTES));
            let read = self.file.read_at(at, &mut chunk)?;
            chunk.truncate(read);
            (self.buffer, self.buffer_at) = (chunk.freeze(), at);
        }
        let start = (at - self.buffer_at) as usize;
        Ok((start + length <= self.buffer.len()).then(|| self.buffer.slice(start..start + length)))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::disk::{Disk, SimDisk};
    use crate::log::layout::{Stamp, write_record};

    fn file(bytes: &[u8]) -> Arc<dyn File> {
        let disk = SimDisk::default();
        disk.create_dir(Path::new("/d")).unwrap();
        let file = disk.create(Path::new("/d/f")).unwrap();
        file.write_at(0, bytes).unwrap();
        file
    }

    fn records(count: u64) -> Vec<u8> {
        let mut bytes = Vec::new();
        for sequence in 1..=count {
            let stamp = Stamp { number: 5, sequence, durable: sequence, epoch: 1 };
            write_record(&mut bytes, stamp, Kind::Vote, |body| body.extend(vec![7; sequence as usize * 100]));
        }
        bytes
    }

    fn count(bytes: &[u8]) -> u64 {
        let mut reader = Reader::new(file(bytes), 5, 0);
        let mut count = 0;
        while let Some(record) = reader.next().unwrap() {
            count += 1;
            assert_eq!((record.sequence, record.body.len() as u64), (count, count * 100));
        }
        count
    }

    #[test]
    fn reading_stops_at_the_first_incomplete_record() {
        let bytes = records(100);
        assert_eq!(count(&bytes), 100);
        assert_eq!(count(&bytes[..bytes.len() - 8]), 99);
        assert_eq!(count(&[]), 0);
        let mut damaged = bytes.clone();
        damaged[bytes.len() / 2] ^= 1;
        assert!(count(&damaged) < 100);
    }

    #[test]
    fn later_records_reveal_lost_durable_records() {
        let mut bytes = records(10);
        assert!(!Reader::new(file(&bytes), 5, 0).proves_durable_beyond(10, 1..=1).unwrap());
        bytes[40] ^= 1;
        assert_eq!(count(&bytes), 0);
        let proves =
            |number, epochs| Reader::new(file(&bytes), number, 0).proves_durable_beyond(1, epochs).unwrap();
        assert!(proves(5, 0..=2));
        assert!(!proves(6, 0..=2), "of another segment");
        assert!(
            !proves(5, 2..=9),
            "of an epoch that never was: somebody has written what looks like a record"
        );
    }

    /// Simulates disk corruption with random bytes and with mutated valid records.
    #[test]
    fn arbitrary_bytes_are_rejected_without_panic() {
        let mut seed = 1_u64;
        let mut random = || {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (seed >> 33) as usize
        };
        for round in 0..300 {
            let mut bytes = if round % 2 == 0 { records(6) } else { vec![0; random() % 4000] };
            let whole = bytes.clone();
            for _ in 0..random() % 20 + 1 {
                if !bytes.is_empty() {
                    let at = random() % bytes.len();
                    bytes[at] = random() as u8;
                }
            }
            bytes.truncate(bytes.len() - random() % (bytes.len() + 1) / 4);
            let mut reader = Reader::new(file(&bytes), 5, 0);
            while let Some(record) = reader.next().unwrap() {
                let (start, end) =
                    (record.offset as usize, record.offset as usize + HEADER_BYTES + record.body.len());
                assert_eq!(bytes[start..end], whole[start..end], "round {round}");
                crate::log::layout::entries(record.body.clone()).for_each(drop);
            }
            Reader::new(file(&bytes), 5, 0).proves_durable_beyond(0, 0..=u32::MAX).unwrap();
        }
    }
}
