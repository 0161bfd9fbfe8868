//! The on-disk log format and the checksums that detect corruption.
//!
//! | file | contents |
//! |---|---|
//! | `lock` | nothing; locked while the log is open |
//! | `mark` | the log's owner and minimum length: see [`superblock`](super::superblock) |
//! | 16 hexadecimal digits, `.log` | a segment; segments are numbered consecutively from 1 |
//! | `spare-` and a number | a former segment or preallocated space; its contents are ignored |
//!
//! A segment is a sequence of records, followed by zeros or by stale data from the file's previous use. All
//! numbers are little-endian. Record layout:
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 4 | crc32c of the segment's number (8 bytes) and of everything after this field but the padding |
//! | 4 | 4 | n, the length of the body |
//! | 8 | 8 | sequence: starts at 1 and increments with each record, across segments |
//! | 16 | 8 | durable: all records below this sequence were synced before this one was written |
//! | 24 | 4 | epoch: starts at a random value and increments each time the log is opened |
//! | 28 | 4 | kind |
//! | 32 | n | body |
//! | 32 + n | 0..7 | zeros up to a multiple of 8 |
//!
//! | kind | body |
//! |---|---|
//! | 1 head | [`Head`], the first record of each segment: the log state after all earlier segments |
//! | 2 entries | a sequence of sealed entries, each with a 4-byte length prefix |
//! | 3 vote | [`Vote`](crate::record::Vote) |
//! | 4 truncation | [`Truncation`]: entries after this one are discarded |
//! | 5 purge | [`LogId`](crate::record::LogId): entries up to this one are discarded |
//! | 6 committed | [`LogId`](crate::record::LogId): a lower bound for the committed entries |
//! | 7 frame start | like 2, but [compressed](super::compression) |
//! | 8 frame continuation | like 7, but depends on the records since the last frame start |
//!
//! A frame stays within one segment, and ends at a truncation or when the log is closed.
//!
//! Layout of a sealed (checksummed) entry:
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 4 | crc32c of index (8 bytes big-endian) and record |
//! | 4 | 4 | chain: crc32c of the previous entry's chain and this entry's crc |
//! | 8 | n | the record, in the crate's codec |
//!
//! Rationale:
//!
//! - The CRC covers the segment number so that stale records in a recycled file are invalid.
//! - The epoch invalidates unacknowledged records that are left over from a crash. It starts at a random
//!   value so that a client cannot forge a record inside a command.
//! - `durable` distinguishes an unacknowledged torn tail from corruption. A record must exist if a later
//!   record reports it as durable.
//! - An entry's CRC covers its index to detect misplaced entries. Its chain checksum also covers the
//!   preceding entries, which detects an entry that was written after a different predecessor.

use bytes::Bytes;

use crate::codec::{self, Decode, Encode};
use crate::log::entry::Entry;
use crate::record::{LogId, Vote};

/// Size of a record header in bytes.
pub(super) const HEADER_BYTES: usize = 32;

/// Record alignment in bytes.
pub(super) const ALIGNMENT: u64 = 8;

const SEAL_BYTES: usize = 8;

/// Size of the length prefix of each entry in an entries record.
const LENGTH_BYTES: usize = 4;

/// The type of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub(super) enum Kind {
    Head = 1,
    Entries = 2,
    Vote = 3,
    Truncation = 4,
    Purge = 5,
    Committed = 6,
    FrameStart = 7,
    FrameContinuation = 8,
}

impl Kind {
    pub(super) fn from_number(number: u32) -> Option<Self> {
        use Kind::{Committed, Entries, FrameContinuation, FrameStart, Head, Purge, Truncation, Vote};
        let all = [Head, Entries, Vote, Truncation, Purge, Committed, FrameStart, FrameContinuation];
        all.into_iter().find(|kind| *kind as u32 == number)
    }
}

/// The state of the log at the beginning of a segment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct Head {
    pub(super) vote: Option<Vote>,
    pub(super) purged: Option<LogId>,
    pub(super) committed: Option<LogId>,
    /// The ID of the last entry. `chain` is the cumulative checksum of the log up to that entry.
    pub(super) last: Option<LogId>,
    pub(super) chain: u32,
}

/// A truncation record: the log now ends at `last`, whose chain checksum is `chain`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct Truncation {
    pub(super) last: Option<LogId>,
    pub(super) chain: u32,
}

/// A record header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    crc: u32,
    pub(super) length: u32,
    pub(super) sequence: u64,
    pub(super) durable: u64,
    pub(super) epoch: u32,
    pub(super) kind: Kind,
}

impl Header {
    /// Parses a header, or returns `None` if it is invalid.
    pub(super) fn parse(bytes: &[u8; HEADER_BYTES]) -> Option<Self> {
        let word = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"));
        let long = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
        let header = Self {
            crc: word(0),
            length: word(4),
            sequence: long(8),
            durable: long(16),
            epoch: word(24),
            kind: Kind::from_number(word(28))?,
        };
        let sane =
            header.length as usize <= crate::limits::RECORD_BYTES_MAX && header.durable <= header.sequence;
        (sane && header.sequence > 0).then_some(header)
    }

    /// The total record size in bytes, including header and padding.
    pub(super) fn record_bytes(&self) -> u64 {
        record_bytes(self.length as usize)
    }

    /// Verifies the checksum of `bytes` (header and body) for segment `number`.
    pub(super) fn matches(&self, number: u64, bytes: &[u8]) -> bool {
        self.crc == checksum_of_record(number, bytes)
    }
}

/// The total size of a record with a body of `body` bytes.
pub(super) fn record_bytes(body: usize) -> u64 {
    ((HEADER_BYTES + body) as u64).next_multiple_of(ALIGNMENT)
}

fn checksum_of_record(number: u64, bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&number.to_le_bytes()), &bytes[4..])
}

/// The header inputs that are not derived from the body.
#[derive(Clone, Copy)]
pub(super) struct Stamp {
    pub(super) number: u64,
    pub(super) sequence: u64,
    pub(super) durable: u64,
    pub(super) epoch: u32,
}

/// Appends a record to `out`; `body` writes the body.
pub(super) fn write_record(out: &mut Vec<u8>, stamp: Stamp, kind: Kind, body: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend([0; HEADER_BYTES]);
    body(out);
    let length = out.len() - start - HEADER_BYTES;
    let length = u32::try_from(length).expect("records are smaller than the largest message");
    let record = &mut out[start..];
    record[4..8].copy_from_slice(&length.to_le_bytes());
    record[8..16].copy_from_slice(&stamp.sequence.to_le_bytes());
    record[16..24].copy_from_slice(&stamp.durable.to_le_bytes());
    record[24..28].copy_from_slice(&stamp.epoch.to_le_bytes());
    record[28..32].copy_from_slice(&(kind as u32).to_le_bytes());
    let crc = checksum_of_record(stamp.number, record);
    record[..4].copy_from_slice(&crc.to_le_bytes());
    let padded = start + record_bytes(length as usize) as usize;
    out.resize(padded, 0);
}

/// Returns the file name of segment `number`.
pub(super) fn segment_name(number: u64) -> String {
    format!("{number:016x}.log")
}

/// Parses the number from a segment's file name.
pub(super) fn segment_number(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".log").filter(|digits| digits.len() == 16)?;
    u64::from_str_radix(digits, 16).ok()
}

fn link(previous: u32, crc: u32) -> u32 {
    let mut both = [0; 8];
    both[..4].copy_from_slice(&previous.to_le_bytes());
    both[4..].copy_from_slice(&crc.to_le_bytes());
    crc32c::crc32c(&both)
}

fn checksum(index: u64, record: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&index.to_be_bytes()), record)
}

/// Appends the entry and its checksums to `out`, and returns its chain checksum.
pub(super) fn seal(entry: &Entry, previous_chain: u32, out: &mut Vec<u8>) -> u32 {
    let start = out.len();
    out.extend([0; SEAL_BYTES]);
    codec::encode_into(&entry.as_record(), out);
    let sealed = &mut out[start..];
    let crc = checksum(entry.id.index, &sealed[SEAL_BYTES..]);
    let chain = link(previous_chain, crc);
    sealed[..4].copy_from_slice(&crc.to_le_bytes());
    sealed[4..8].copy_from_slice(&chain.to_le_bytes());
    chain
}

/// Appends an entry with its length prefix and checksums to a record body, and returns the entry's chain
/// checksum.
pub(super) fn seal_with_length(entry: &Entry, previous_chain: u32, body: &mut Vec<u8>) -> u32 {
    let start = body.len();
    body.extend([0; LENGTH_BYTES]);
    let chain = seal(entry, previous_chain, body);
    let length = body.len() - start - LENGTH_BYTES;
    let length = u32::try_from(length).expect("entries are smaller than the largest message");
    body[start..start + LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
    chain
}

/// An entry whose CRC has been verified.
#[derive(Debug)]
pub(super) struct Sealed {
    pub(super) entry: Entry,
    crc: u32,
    pub(super) chain: u32,
}

impl Sealed {
    /// Whether this entry directly follows the entry with checksum `previous_chain`.
    pub(super) fn follows(&self, previous_chain: u32) -> bool {
        self.chain == link(previous_chain, self.crc)
    }
}

/// Decodes and verifies the uncompressed entries of a record.
pub(super) fn entries(mut rest: Bytes) -> impl Iterator<Item = Result<Sealed, String>> {
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        Some(split_first(&mut rest).and_then(|sealed| open(&sealed)))
    })
}

/// Splits the first length-prefixed entry, including its checksums, off `rest`.
fn split_first(rest: &mut Bytes) -> Result<Bytes, String> {
    let length = rest.first_chunk().map(|bytes| LENGTH_BYTES + u32::from_le_bytes(*bytes) as usize);
    match length.filter(|length| *length <= rest.len()) {
        Some(length) => Ok(rest.split_to(length).split_off(LENGTH_BYTES)),
        None => Err(format!("truncated entry of {} bytes", std::mem::take(rest).len())),
    }
}

/// Decodes an entry that is stored with its checksums, and verifies its CRC.
fn open(value: &Bytes) -> Result<Sealed, String> {
    if value.len() <= SEAL_BYTES {
        return Err(format!("entry of {} bytes is too short", value.len()));
    }
    let word = |at: usize| u32::from_le_bytes(value[at..at + 4].try_into().expect("four bytes"));
    let (crc, chain) = (word(0), word(4));
    let record = value.slice(SEAL_BYTES..);
    let entry = Entry::decode(&record).map_err(|error| format!("cannot decode entry: {error}"))?;
    if checksum(entry.id.index, &record) != crc {
        return Err(format!("entry {} does not match its checksum", entry.id.index));
    }
    Ok(Sealed { entry, crc, chain })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::entry::Payload;

    fn entry(index: u64) -> Entry {
        let payload = Payload::Command(Bytes::from(format!("command {index}")));
        Entry { id: LogId { term: 1, index }, payload }
    }

    const STAMP: Stamp = Stamp { number: 3, sequence: 9, durable: 8, epoch: 2 };

    fn read(number: u64, bytes: &[u8]) -> Option<Header> {
        let header = Header::parse(bytes[..HEADER_BYTES].try_into().unwrap())?;
        let whole = bytes.get(..HEADER_BYTES + header.length as usize)?;
        header.matches(number, whole).then_some(header)
    }

    #[test]
    fn the_layout_of_a_record_never_changes() {
        let mut bytes = Vec::new();
        write_record(&mut bytes, STAMP, Kind::Vote, |body| body.extend(b"abc"));
        let mut golden =
            vec![3, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 3, 0, 0, 0];
        golden.extend(b"abc");
        let mut seeded = vec![3, 0, 0, 0, 0, 0, 0, 0];
        seeded.extend(&golden);
        golden.splice(0..0, crc32c::crc32c(&seeded).to_le_bytes());
        golden.extend([0; 5]);
        assert_eq!(bytes, golden);
        assert_eq!(read(3, &bytes).unwrap().record_bytes(), 40);
    }

    #[test]
    fn a_record_is_valid_in_its_own_segment_and_unchanged() {
        let mut bytes = Vec::new();
        write_record(&mut bytes, STAMP, Kind::Entries, |body| {
            seal(&entry(7), 99, body);
        });
        let header = read(3, &bytes).unwrap();
        assert_eq!((header.sequence, header.durable, header.epoch, header.kind), (9, 8, 2, Kind::Entries));
        assert!(read(4, &bytes).is_none(), "as if recycled");
        for bit in 0..(HEADER_BYTES + header.length as usize) * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(read(3, &damaged).is_none(), "bit {bit}");
        }
    }

    #[test]
    fn a_sealed_entry_opens_and_continues_its_chain() {
        let (mut first, mut second) = (Vec::new(), Vec::new());
        let chain = seal(&entry(7), 0, &mut first);
        seal(&entry(8), chain, &mut second);
        let first = open(&first.into()).unwrap();
        let second = open(&second.into()).unwrap();
        assert_eq!(first.entry, entry(7));
        assert!(first.follows(0));
        assert!(second.follows(first.chain));
        assert!(!second.follows(0));
    }

    #[test]
    fn entries_in_one_record_are_read_one_after_the_other() {
        let mut body = Vec::new();
        let chain = seal_with_length(&entry(7), 99, &mut body);
        let first = body.len();
        assert_eq!(body[..LENGTH_BYTES], u32::try_from(first - LENGTH_BYTES).unwrap().to_le_bytes());
        seal_with_length(&entry(8), chain, &mut body);
        let read = |bytes: &[u8]| entries(Bytes::copy_from_slice(bytes)).collect::<Vec<_>>();
        let found: Vec<_> = read(&body).into_iter().map(Result::unwrap).collect();
        assert!(found[0].follows(99) && found[1].follows(chain));
        assert_eq!(found.into_iter().map(|sealed| sealed.entry).collect::<Vec<_>>(), [entry(7), entry(8)]);

        for end in first + 1..body.len() {
            let cut = read(&body[..end]);
            assert!(cut.len() == 2 && cut[0].is_ok() && cut[1].is_err(), "{end}");
        }
    }

    #[test]
    fn every_flipped_bit_of_an_entry_is_noticed() {
        let mut value = Vec::new();
        seal(&entry(7), 99, &mut value);
        for bit in 0..value.len() * 8 {
            let mut damaged = value.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let noticed = match open(&damaged.into()) {
                Ok(sealed) => !sealed.follows(99),
                Err(_) => true,
            };
            assert!(noticed, "bit {bit}");
        }
    }

    #[test]
    fn only_names_of_segments_have_a_number() {
        assert_eq!(segment_number(&segment_name(0xabc)), Some(0xabc));
        for name in ["mark", "lock", "spare-1", "1.log", "00000000000000zz.log"] {
            assert_eq!(segment_number(name), None, "{name}");
        }
    }
}
