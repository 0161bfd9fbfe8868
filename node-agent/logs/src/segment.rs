//! Naming, compression and reading of a single archived log file (a segment).
//!
//! A compressed file is a sequence of independent blocks, which allows random access. `zstd -d` can read it,
//! because it skips the headers.
//!
//! | offset | bytes | content, little-endian |
//! |---|---|---|
//! | 0 | 4 | `0x184D2A50`: a skippable frame |
//! | 4 | 4 | 4: the length of that frame |
//! | 8 | 4 | N |
//! | 12 | N | a Zstandard frame with 256 KiB of the log (less in the last block) |

use std::{
    fmt,
    fs::File,
    io::{self, Read, Write},
    os::unix::fs::FileExt,
    path::Path,
};

use jiff::Timestamp;
use sha2::{Digest, Sha256};
use tokio_util::sync::CancellationToken;

use crate::limits::{BLOCK_BYTES, COMPRESSION_LEVEL};

const SKIPPABLE: [u8; 8] = [0x50, 0x2A, 0x4D, 0x18, 4, 0, 0, 0];
const HEADER_BYTES: u64 = 12;

/// Identifies an archived log file within its pod. Stable across rotation.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    /// The timestamp of the first line.
    pub first: Timestamp,
    pub container: String,
    pub restart: u32,
}

impl Name {
    /// Parses the format written by `Display`.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.rsplitn(3, '_');
        let first = Timestamp::from_nanosecond(parts.next()?.parse::<i64>().ok()?.into()).ok()?;
        let restart = parts.next()?.parse().ok()?;
        Some(Self { first, restart, container: parts.next()?.to_owned() })
    }

    /// Returns the prefix of this segment's line IDs. `pod` is the pod's directory name.
    pub fn id(&self, pod: &str) -> String {
        Sha256::digest(format!("{pod}/{self}")).iter().take(10).map(|byte| format!("{byte:02x}")).collect()
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}_{}_{}", self.container, self.restart, self.first.as_nanosecond())
    }
}

/// Compresses a log into `target`, copies its mtime and fsyncs. Returns the uncompressed and compressed
/// sizes.
pub fn compress(from: &Path, mut target: &File, stop: &CancellationToken) -> io::Result<(u64, u64)> {
    let source = File::open(from)?;
    let mut compressor = zstd::bulk::Compressor::new(COMPRESSION_LEVEL)?;
    compressor.include_checksum(true)?;
    let (mut block, mut bytes) = (Vec::new(), 0);
    while (&source).take(BLOCK_BYTES).read_to_end(&mut block)? > 0 {
        if stop.is_cancelled() {
            return Err(io::ErrorKind::Interrupted.into());
        }
        let frame = compressor.compress(&block)?;
        let length = u32::try_from(frame.len()).map_err(io::Error::other)?;
        target.write_all(&[&SKIPPABLE[..], &length.to_le_bytes()[..], &frame[..]].concat())?;
        bytes += block.len() as u64;
        block.clear();
    }
    target.set_modified(source.metadata()?.modified()?)?;
    target.sync_all()?;
    Ok((bytes, target.metadata()?.len()))
}

/// An open log. It stays readable when the archive compresses or removes the file.
pub struct Source {
    file: File,
    /// The length of the log when it was opened.
    bytes: u64,
    /// The block offsets discovered so far, or `None` if the file is not compressed.
    starts: Option<Vec<u64>>,
}

impl Source {
    pub fn new(file: File, bytes: u64, is_compressed: bool) -> Self {
        Self { file, bytes, starts: is_compressed.then(|| vec![0]) }
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Reads from `offset` to the end of its block. Returns an empty buffer at the end of the log, and
    /// `InvalidData` or `UnexpectedEof` on corruption.
    pub fn read(&mut self, offset: u64) -> io::Result<Vec<u8>> {
        if offset >= self.bytes {
            return Ok(Vec::new());
        }
        let (index, within) = ((offset / BLOCK_BYTES) as usize, offset % BLOCK_BYTES);
        let Some(starts) = &mut self.starts else {
            return read_at(&self.file, offset, (BLOCK_BYTES - within).min(self.bytes - offset));
        };
        while starts.len() < index + 2 {
            let start = starts[starts.len() - 1];
            let mut length = [0; 4];
            self.file.read_exact_at(&mut length, start + SKIPPABLE.len() as u64)?;
            starts.push(start + HEADER_BYTES + u64::from(u32::from_le_bytes(length)).min(2 * BLOCK_BYTES));
        }
        let start = starts[index] + HEADER_BYTES;
        let frame = read_at(&self.file, start, starts[index + 1] - start)?;
        let mut block = zstd::bulk::decompress(&frame, BLOCK_BYTES as usize)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        if block.len() <= within as usize {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        block.drain(..within as usize);
        Ok(block)
    }
}

fn read_at(file: &File, offset: u64, bytes: u64) -> io::Result<Vec<u8>> {
    let mut read = vec![0; bytes as usize];
    file.read_exact_at(&mut read, offset)?;
    Ok(read)
}
