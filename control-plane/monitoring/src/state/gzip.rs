//! Joins separately compressed texts into one gzip stream (RFC 1952). Multiple gzip members would be simpler,
//! but curl reads only the first.

use std::io::{self, Cursor, Read as _};

use api::Status;
use bytes::Bytes;
use flate2::{Compress, Compression, Crc, FlushCompress, read::DeflateDecoder};
use futures::{Stream, StreamExt as _, stream};

use super::limits::PIECE_BYTES;

/// The gzip header: magic number, deflate method, and no file name or timestamp.
const HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];

/// An empty final deflate block.
const LAST_BLOCK: [u8; 2] = [3, 0];

/// Compresses one text.
pub(super) struct Writer {
    deflate: Compress,
    bytes: Vec<u8>,
    crc: Crc,
}

/// Deflate blocks that end on a byte boundary, so that more can be appended.
#[derive(Default)]
pub(super) struct Blocks {
    bytes: Vec<u8>,
    crc: Crc,
}

impl Writer {
    pub(super) fn new() -> Self {
        Self { deflate: Compress::new(Compression::fast(), false), bytes: Vec::new(), crc: Crc::new() }
    }

    pub(super) fn write(&mut self, text: &str) -> io::Result<()> {
        self.crc.update(text.as_bytes());
        self.compress(text.as_bytes(), FlushCompress::None)
    }

    /// Compresses `input`. A flush is complete only when a call to the compressor leaves space in the output
    /// buffer. flate2's writers are not used because they can stop before that point.
    fn compress(&mut self, mut input: &[u8], flush: FlushCompress) -> io::Result<()> {
        let mut output = [0; 8192];
        loop {
            let (read, written) = (self.deflate.total_in(), self.deflate.total_out());
            self.deflate.compress(input, &mut output, flush).map_err(io::Error::other)?;
            input = &input[(self.deflate.total_in() - read) as usize..];
            let written = (self.deflate.total_out() - written) as usize;
            self.bytes.extend_from_slice(&output[..written]);
            if input.is_empty() && written < output.len() {
                return Ok(());
            }
        }
    }
}

impl Blocks {
    pub(super) fn append(&mut self, mut writer: Writer) -> io::Result<()> {
        writer.compress(&[], FlushCompress::Sync)?;
        self.bytes.extend_from_slice(&writer.bytes);
        self.crc.combine(&writer.crc);
        Ok(())
    }

    /// Returns the decompressed text in chunks.
    pub(super) fn decompress(mut self) -> impl Iterator<Item = Result<Bytes, Status>> + Send {
        self.bytes.extend(LAST_BLOCK);
        let mut text = DeflateDecoder::new(Cursor::new(self.bytes));
        std::iter::from_fn(move || {
            let mut piece = Vec::new();
            match (&mut text).take(PIECE_BYTES).read_to_end(&mut piece) {
                Ok(0) => None,
                Ok(_) => Some(Ok(Bytes::from(piece))),
                Err(why) => Some(Err(Status::internal(why))),
            }
        })
    }
}

/// Concatenates all parts into one gzip stream.
pub(super) fn concatenate(
    parts: impl Stream<Item = Result<Blocks, Status>> + Send,
) -> impl Stream<Item = Result<Bytes, Status>> + Send {
    let mut crc = Crc::new();
    let rest = parts.map(Some).chain(stream::iter([None])).map(
        move |part: Option<Result<Blocks, Status>>| match part {
            Some(part) => part.map(|blocks| {
                crc.combine(&blocks.crc);
                Bytes::from(blocks.bytes)
            }),
            None => {
                let (sum, length) = (crc.sum().to_le_bytes(), crc.amount().to_le_bytes());
                Ok(Bytes::from([LAST_BLOCK.as_slice(), sum.as_slice(), length.as_slice()].concat()))
            }
        },
    );
    stream::iter([Ok(Bytes::from_static(&HEADER))]).chain(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_of_one_member_gets_all_parts() {
        let part = |texts: [&str; 2]| {
            let mut blocks = Blocks::default();
            for text in texts {
                let mut writer = Writer::new();
                writer.write(text).unwrap();
                blocks.append(writer).unwrap();
            }
            Ok(blocks)
        };
        // This text compresses poorly, so flushing it takes several calls.
        let noise: String =
            (0..30_000_u64).map(|n| n.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_string()).collect();
        let parts = stream::iter([part(["one ", &noise]), part(["", "three"])]);
        let pieces = futures::FutureExt::now_or_never(concatenate(parts).collect::<Vec<_>>()).unwrap();
        let (gzip, mut text) =
            (pieces.into_iter().flat_map(Result::unwrap).collect::<Vec<u8>>(), String::new());
        flate2::read::GzDecoder::new(gzip.as_slice()).read_to_string(&mut text).unwrap();
        assert!(text == format!("one {noise}three"));
    }
}
