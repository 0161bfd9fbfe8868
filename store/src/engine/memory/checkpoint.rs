//! The checkpoint file, which holds all entries of the memory engine.
//!
//! | bytes | content |
//! |---|---|
//! | 8 | [`MAGIC`] |
//! | 8 | number of entries, u64 LE |
//! | per entry | key length u32 LE, value length u32 LE, key, value |
//! | 4 | CRC-32C of all preceding bytes, u32 LE |

use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::Path;

use bytes::Bytes;
use crc32c::{Crc32cReader, Crc32cWriter};
use raft::disk::{Disk, File};

use super::Content;
use crate::engine::Error;
use crate::limits::{CHECKPOINT_BUFFER_BYTES, CHECKPOINT_SYNC_BYTES};

/// The name of the file, in a data directory as well as in a snapshot or a backup.
pub(in crate::engine) const FILE: &str = "content";

/// Identifies the format. Only `member.json` can announce another format, because a checkpoint that starts
/// differently counts as damaged.
const MAGIC: [u8; 8] = *b"KONTMEM1";

const ENTRY_HEADER_BYTES: u64 = 8;

/// A checkpoint is missing, truncated or altered.
#[derive(Debug, thiserror::Error)]
#[error("the checkpoint is damaged: {0}")]
pub(in crate::engine) struct Damaged(pub(super) &'static str);

/// Writes and syncs a checkpoint. Fails with [`io::ErrorKind::StorageFull`] if it does not fit. A failure may
/// leave a partial file.
pub(super) fn write(disk: &dyn Disk, path: &Path, content: &Content) -> io::Result<()> {
    let entry_bytes = |(key, value): (&Bytes, &Bytes)| ENTRY_HEADER_BYTES + (key.len() + value.len()) as u64;
    // Check first, because a futile attempt would take the space that the Raft log needs.
    if disk.free_bytes(path.parent().unwrap_or(path))? < content.iter().map(entry_bytes).sum() {
        return Err(io::ErrorKind::StorageFull.into());
    }
    let file = disk.create(path)?;
    let stream = Crc32cWriter::new(Stream { file: file.as_ref(), offset: 0 });
    let mut output = BufWriter::with_capacity(CHECKPOINT_BUFFER_BYTES, stream);
    if let Err(error) = write_entries(&mut output, content) {
        // Dropping the writer would retry the failed write (invariant S7).
        drop(output.into_parts());
        return Err(error);
    }
    let (mut stream, _empty) = output.into_parts();
    stream.write_all(&stream.crc32c().to_le_bytes())?;
    file.sync()
}

fn write_entries(output: &mut impl Write, content: &Content) -> io::Result<()> {
    output.write_all(&MAGIC)?;
    output.write_all(&(content.len() as u64).to_le_bytes())?;
    for (key, value) in content {
        for bytes in [key, value] {
            let length = u32::try_from(bytes.len()).expect("keys and values are below 4 GiB");
            output.write_all(&length.to_le_bytes())?;
        }
        output.write_all(key)?;
        output.write_all(value)?;
    }
    output.flush()
}

/// Calls `take` for each entry of a checkpoint. The checksum is verified last, so the caller must discard the
/// entries if this fails.
pub(in crate::engine) fn read(
    disk: &dyn Disk,
    path: &Path,
    take: &mut dyn FnMut(Bytes, Bytes) -> Result<(), Error>,
) -> Result<(), Error> {
    let file = disk.open(path).map_err(read_failed)?;
    let stream = BufReader::with_capacity(CHECKPOINT_BUFFER_BYTES, Stream { file: file.as_ref(), offset: 0 });
    let mut input = Input { stream: Crc32cReader::new(stream), left: file.size().map_err(read_failed)? };
    if input.array()? != MAGIC {
        return Err(damaged("it has an unknown header"));
    }
    for _ in 0..u64::from_le_bytes(input.array()?) {
        let (key_length, value_length) = (input.array()?, input.array()?);
        take(input.bytes(u32::from_le_bytes(key_length))?, input.bytes(u32::from_le_bytes(value_length))?)?;
    }
    let crc = input.stream.crc32c();
    if u32::from_le_bytes(input.array()?) != crc || input.left > 0 {
        return Err(damaged("it does not match its checksum"));
    }
    Ok(())
}

fn read_failed(source: io::Error) -> Error {
    match source.kind() {
        io::ErrorKind::NotFound => damaged("the file is missing"),
        _ => Error::new("read a checkpoint", source),
    }
}

fn damaged(detail: &'static str) -> Error {
    Error::new("read a checkpoint", Damaged(detail))
}

/// Reads fields, and checks their lengths against the file size before it allocates memory for them.
struct Input<'a> {
    stream: Crc32cReader<BufReader<Stream<'a>>>,
    left: u64,
}

impl Input<'_> {
    fn array<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        self.reserve(N as u64)?;
        let mut field = [0; N];
        self.stream.read_exact(&mut field).map_err(read_failed)?;
        Ok(field)
    }

    fn bytes(&mut self, length: u32) -> Result<Bytes, Error> {
        self.reserve(length.into())?;
        let mut field = vec![0; length as usize];
        self.stream.read_exact(&mut field).map_err(read_failed)?;
        Ok(field.into())
    }

    fn reserve(&mut self, bytes: u64) -> Result<(), Error> {
        self.left = self.left.checked_sub(bytes).ok_or_else(|| damaged("it ends early"))?;
        Ok(())
    }
}

/// Sequential access to a file.
struct Stream<'a> {
    file: &'a dyn File,
    offset: u64,
}

impl Read for Stream<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(self.offset, buffer)?;
        self.offset += read as u64;
        Ok(read)
    }
}

impl Write for Stream<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let start = self.offset;
        self.file.write_at(start, bytes)?;
        self.offset += bytes.len() as u64;
        if self.offset / CHECKPOINT_SYNC_BYTES > start / CHECKPOINT_SYNC_BYTES {
            self.file.sync()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
