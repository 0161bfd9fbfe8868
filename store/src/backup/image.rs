//! The image format, used for snapshot and backup files.
//!
//! | offset | bytes | header |
//! |---|---|---|
//! | 0 | 8 | `KNTKIMG` and a line feed |
//! | 8 | 4 | version of this format: 1, or 2 if the chunks are compressed |
//! | 12 | 4 | version of the layout of the entries, [`meta::FORMAT`] |
//! | 16 | 8 | cluster id |
//! | 24 | 8 | source member id |
//! | 32 | 8 | revision |
//! | 40 | 8 | compacted revision |
//! | 48 | 8 | creation time, milliseconds since the Unix epoch |
//! | 56 | 8 | number of entries |
//! | 64 | 8 | number of keys that exist at the revision |
//! | 72 | 8 | total image size, as stored |
//! | 80 | 4 | content hash at the revision, as returned by HashKV |
//! | 84 | 4 | CRC-32C of bytes 0 to 84 |
//!
//! | offset | bytes | each chunk, from byte 88 on |
//! |---|---|---|
//! | 0 | 4 | payload length; 0 marks the last chunk |
//! | 4 | 4 | CRC-32C of the chunk number (u64) and the payload |
//! | 8 | n | payload of whole entries: key length u32, value length u32, key, value; in key order throughout the image |
//!
//! In version 2, each payload but the empty last one is a single zstd frame that declares its content size.
//! Frames are independent, so a reader needs memory for one chunk, whatever window a frame asks for.
//!
//! | bytes | trailer |
//! |---|---|
//! | 0 to 511 | zeros up to a multiple of 512 |
//! | 32 | SHA-256 of everything before |
//!
//! Numbers are little endian. An image contains all [`mvcc`](crate::mvcc) tables except the Raft position,
//! which refers to a log that is not included. etcdctl recognizes a checksummed snapshot by a length of 32
//! modulo 512, so `etcdctl snapshot save` can also save images.

use std::io::Read;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use sha2::{Digest, Sha256};
use zstd::bulk::Compressor;
use zstd::zstd_safe;

use super::Error;
use crate::level::Level;
use crate::limits::{IMAGE_CHUNK_BYTES, IMAGE_CHUNK_BYTES_MAX, IMAGE_COMPRESSION_LEVEL};
use crate::mvcc::meta;

/// The magic number at the start of an image.
pub const MAGIC: &[u8; 8] = b"KNTKIMG\n";

/// The header size in bytes.
pub const HEADER_BYTES: usize = 88;
const CHUNK_HEADER_BYTES: usize = 8;
const ENTRY_HEADER_BYTES: usize = 8;
const ALIGNMENT: u64 = 512;
const DIGEST_BYTES: u64 = 32;

/// A version of the image format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Uncompressed chunks, which every release can read.
    Plain = 1,
    /// Compressed chunks.
    Compressed = 2,
}

impl Format {
    /// Returns the most compact format that every binary that can run a cluster at `level` can read.
    pub fn at(level: Level) -> Self {
        if level >= Level::COMPRESSION { Self::Compressed } else { Self::Plain }
    }
}

/// The metadata at the start of an image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// The ID of the source cluster.
    pub cluster_id: u64,
    /// The ID of the source member.
    pub member_id: u64,
    /// The newest revision in the snapshot file.
    pub revision: i64,
    /// The oldest revision that can be restored.
    pub compacted: i64,
    /// Creation time, in milliseconds since the Unix epoch.
    pub made_unix_ms: u64,
    /// Number of entries.
    pub entries: u64,
    /// The number of keys at `revision`.
    pub keys: u64,
    /// The total image size in bytes.
    pub bytes: u64,
    /// Hash of the contents at the snapshot's revision.
    pub hash: u32,
}

impl Header {
    /// Encodes the header, including its checksum.
    pub fn encode(&self, format: Format) -> Bytes {
        let mut out = BytesMut::with_capacity(HEADER_BYTES);
        out.put_slice(MAGIC);
        out.put_u32_le(format as u32);
        out.put_u32_le(u32::from(meta::FORMAT));
        out.put_u64_le(self.cluster_id);
        out.put_u64_le(self.member_id);
        out.put_i64_le(self.revision);
        out.put_i64_le(self.compacted);
        out.put_u64_le(self.made_unix_ms);
        out.put_u64_le(self.entries);
        out.put_u64_le(self.keys);
        out.put_u64_le(self.bytes);
        out.put_u32_le(self.hash);
        let crc = crc32c::crc32c(&out);
        out.put_u32_le(crc);
        out.freeze()
    }

    fn decode(bytes: &[u8; HEADER_BYTES]) -> Result<(Self, Format), Error> {
        let damaged = |offset, detail: String| Err(Error::Damaged { offset, detail });
        let mut fields = &bytes[..];
        if !bytes.starts_with(MAGIC) {
            return damaged(0, "not an image of a kontiki store".to_owned());
        }
        fields.advance(MAGIC.len());
        let (format, layout) = (fields.get_u32_le(), fields.get_u32_le());
        let header = Self {
            cluster_id: fields.get_u64_le(),
            member_id: fields.get_u64_le(),
            revision: fields.get_i64_le(),
            compacted: fields.get_i64_le(),
            made_unix_ms: fields.get_u64_le(),
            entries: fields.get_u64_le(),
            keys: fields.get_u64_le(),
            bytes: fields.get_u64_le(),
            hash: fields.get_u32_le(),
        };
        if fields.get_u32_le() != crc32c::crc32c(&bytes[..HEADER_BYTES - 4]) {
            return damaged(0, "the header does not match its checksum".to_owned());
        }
        let known = [Format::Plain, Format::Compressed].into_iter().find(|known| *known as u32 == format);
        let Some(format) = known.filter(|_| layout == u32::from(meta::FORMAT)) else {
            return Err(Error::Refused(format!(
                "the image has format {format} and layout {layout}; this version reads formats 1 and 2, and layout {}",
                meta::FORMAT
            )));
        };
        if header.revision < header.compacted || header.compacted < 0 {
            return damaged(32, format!("revision {} before {}", header.revision, header.compacted));
        }
        Ok((header, format))
    }
}

/// Encodes entries as the chunks between an image's header and its trailer. The same entries always give the
/// same chunks.
pub struct Encoder {
    compressor: Option<Compressor<'static>>,
    payload: Vec<u8>,
    chunks: u64,
}

impl Encoder {
    /// Creates an encoder for the first chunk of an image.
    pub fn new(format: Format) -> Self {
        let compressor = (format == Format::Compressed).then(|| {
            let mut compressor = Compressor::new(IMAGE_COMPRESSION_LEVEL).expect("the level is valid");
            // A chunk's CRC covers only the compressed bytes. This checksum covers the entries.
            compressor.include_checksum(true).expect("the parameter is valid");
            compressor
        });
        Self { compressor, payload: Vec::new(), chunks: 0 }
    }

    /// Adds an entry. Returns the previous chunk if it is full.
    pub fn entry(&mut self, key: &[u8], value: &[u8]) -> Option<Bytes> {
        let length = |bytes: &[u8]| u32::try_from(bytes.len()).expect("keys and values are below 4 GiB");
        let filled = self.payload.len() + ENTRY_HEADER_BYTES + key.len() + value.len();
        let full = (!self.payload.is_empty() && filled > IMAGE_CHUNK_BYTES).then(|| self.chunk());
        self.payload.put_u32_le(length(key));
        self.payload.put_u32_le(length(value));
        self.payload.put_slice(key);
        self.payload.put_slice(value);
        full
    }

    /// Returns the remaining chunks.
    pub fn finish(mut self) -> Bytes {
        let partial = if self.payload.is_empty() { Bytes::new() } else { self.chunk() };
        [partial, self.chunk()].concat().into()
    }

    fn chunk(&mut self) -> Bytes {
        let compressor = self.compressor.as_mut().filter(|_| !self.payload.is_empty());
        let compressed =
            compressor.map(|it| it.compress(&self.payload).expect("any input can be compressed"));
        let payload = compressed.as_ref().unwrap_or(&self.payload);
        let mut out = BytesMut::with_capacity(CHUNK_HEADER_BYTES + payload.len());
        out.put_u32_le(u32::try_from(payload.len()).expect("a chunk is below 4 GiB"));
        out.put_u32_le(chunk_crc(self.chunks, payload));
        out.put_slice(payload);
        self.payload.clear();
        self.chunks += 1;
        out.freeze()
    }
}

/// Computes the trailer of an image from its header and chunks.
#[derive(Debug, Default)]
pub struct Trailer {
    offset: u64,
    digest: Sha256,
}

impl Trailer {
    /// Adds the next bytes of the image.
    pub fn update(&mut self, bytes: &[u8]) {
        self.offset += bytes.len() as u64;
        self.digest.update(bytes);
    }

    /// Encodes the trailer.
    pub fn finish(self) -> Bytes {
        let zeros = padding(self.offset);
        [&zeros[..], &self.digest.chain_update(&zeros).finalize()].concat().into()
    }
}

/// Returns the size of an image whose encoded chunks have `chunk_bytes` in total.
pub fn total_bytes(chunk_bytes: u64) -> u64 {
    (HEADER_BYTES as u64 + chunk_bytes).next_multiple_of(ALIGNMENT) + DIGEST_BYTES
}

fn padding(offset: u64) -> Vec<u8> {
    vec![0; usize::try_from(offset.next_multiple_of(ALIGNMENT) - offset).expect("below the alignment")]
}

fn chunk_crc(number: u64, payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&number.to_le_bytes()), payload)
}

/// Reads an image sequentially, verifying each checksum before using the data. The image as a whole is
/// verified only once [`Decoder::chunk`] returns `None`.
pub struct Decoder<R> {
    input: R,
    header: Header,
    format: Format,
    offset: u64,
    chunks: u64,
    digest: Sha256,
}

impl<R: Read> Decoder<R> {
    /// Reads the header.
    pub fn new(input: R) -> Result<Self, Error> {
        let (header, format) = (Header::default(), Format::Plain);
        let mut decoder = Self { input, header, format, offset: 0, chunks: 0, digest: Sha256::new() };
        let mut bytes = [0; HEADER_BYTES];
        decoder.fill(&mut bytes)?;
        (decoder.header, decoder.format) = Header::decode(&bytes)?;
        Ok(decoder)
    }

    /// Returns the image header.
    pub fn header(&self) -> Header {
        self.header
    }

    /// Returns the offset of the next byte to read.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns the entries of the next chunk, or `None` at the end, after verifying the image's SHA-256.
    pub fn chunk(&mut self) -> Result<Option<Vec<(Bytes, Bytes)>>, Error> {
        let start = self.offset;
        let damaged = |detail: String| Error::Damaged { offset: start, detail };
        let mut fields = [0; CHUNK_HEADER_BYTES];
        self.fill(&mut fields)?;
        let mut fields = &fields[..];
        let (length, crc) = (fields.get_u32_le() as usize, fields.get_u32_le());
        // Compression slightly enlarges random data.
        if length > zstd_safe::compress_bound(IMAGE_CHUNK_BYTES_MAX) {
            return Err(damaged(format!("chunk {} claims {length} bytes", self.chunks)));
        }
        let mut payload = vec![0; length];
        self.fill(&mut payload)?;
        if crc != chunk_crc(self.chunks, &payload) {
            return Err(damaged(format!("chunk {} does not match its checksum", self.chunks)));
        }
        self.chunks += 1;
        if length == 0 {
            self.finish()?;
            return Ok(None);
        }
        if self.format == Format::Compressed {
            payload =
                decompress(&payload).map_err(|why| damaged(format!("cannot decompress a chunk: {why}")))?;
        }
        let entries = entries(payload.into());
        entries.map(Some).ok_or_else(|| damaged("a chunk ends in the middle of an entry".to_owned()))
    }

    fn finish(&mut self) -> Result<(), Error> {
        self.fill(&mut padding(self.offset))?;
        let digest = self.digest.finalize_reset();
        let mut expected = [0; DIGEST_BYTES as usize];
        self.fill(&mut expected)?;
        let damaged = |detail: &str| Error::Damaged { offset: self.offset, detail: detail.to_owned() };
        if digest.as_slice() != expected {
            return Err(damaged("the image does not match its SHA-256"));
        }
        if self.offset != self.header.bytes {
            return Err(damaged(&format!("expected the image to end at byte {}", self.header.bytes)));
        }
        match self.input.read(&mut [0]) {
            Ok(0) => Ok(()),
            Ok(_) => Err(damaged("unexpected trailing data")),
            Err(error) => Err(damaged(&format!("reading failed: {error}"))),
        }
    }

    fn fill(&mut self, buffer: &mut [u8]) -> Result<(), Error> {
        let mut filled = 0;
        while filled < buffer.len() {
            let offset = self.offset + filled as u64;
            match self.input.read(&mut buffer[filled..]) {
                Ok(0) => return Err(Error::Damaged { offset, detail: "file is truncated".to_owned() }),
                Ok(count) => filled += count,
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                Err(error) => {
                    return Err(Error::Damaged { offset, detail: format!("reading failed: {error}") });
                }
            }
        }
        self.offset += filled as u64;
        self.digest.update(&*buffer);
        Ok(())
    }
}

/// Decompresses a payload into a buffer of the size that it declares. No other memory depends on the frame.
fn decompress(frame: &[u8]) -> Result<Vec<u8>, String> {
    // Keep untrusted input away from the library's decoders for obsolete formats.
    if !frame.starts_with(&zstd_safe::MAGICNUMBER.to_le_bytes())
        || zstd_safe::find_frame_compressed_size(frame) != Ok(frame.len())
    {
        return Err("it is not a single zstd frame".to_owned());
    }
    let declared = zstd_safe::get_frame_content_size(frame).ok().flatten();
    let bytes = declared.and_then(|bytes| usize::try_from(bytes).ok());
    let bytes =
        bytes.filter(|bytes| *bytes <= IMAGE_CHUNK_BYTES_MAX).ok_or("its size is unknown or too large")?;
    zstd::bulk::decompress(frame, bytes).map_err(|error| error.to_string())
}

fn entries(mut payload: Bytes) -> Option<Vec<(Bytes, Bytes)>> {
    let mut entries = Vec::new();
    while !payload.is_empty() {
        if payload.len() < ENTRY_HEADER_BYTES {
            return None;
        }
        let (key, value) = (payload.get_u32_le() as usize, payload.get_u32_le() as usize);
        if payload.len() < key.checked_add(value)? {
            return None;
        }
        entries.push((payload.split_to(key), payload.split_to(value)));
    }
    Some(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORMATS: [Format; 2] = [Format::Plain, Format::Compressed];

    fn image(format: Format, count: usize) -> (Header, Vec<u8>) {
        let (mut encoder, mut chunks) = (Encoder::new(format), Vec::new());
        for number in 0..count {
            chunks.extend(encoder.entry(format!("{number:06}").as_bytes(), &[7; 1000]).unwrap_or_default());
        }
        chunks.extend(encoder.finish());
        around(format, &chunks)
    }

    /// Adds a header and a trailer to encoded chunks.
    fn around(format: Format, chunks: &[u8]) -> (Header, Vec<u8>) {
        let header = Header {
            cluster_id: 1,
            member_id: 2,
            revision: 9,
            compacted: 3,
            made_unix_ms: 5,
            entries: 8,
            keys: 4,
            bytes: total_bytes(chunks.len() as u64),
            hash: 6,
        };
        let (mut out, mut trailer) = ([&header.encode(format), chunks].concat(), Trailer::default());
        trailer.update(&out);
        out.extend(trailer.finish());
        (header, out)
    }

    fn read(bytes: &[u8]) -> Result<(Header, usize), Error> {
        let mut decoder = Decoder::new(bytes)?;
        let mut count = 0;
        while let Some(entries) = decoder.chunk()? {
            count += entries.len();
        }
        Ok((decoder.header(), count))
    }

    #[test]
    fn an_image_has_its_declared_length_and_round_trips() {
        for (format, count) in FORMATS.into_iter().flat_map(|it| [0, 1, 3000].map(|count| (it, count))) {
            let (header, bytes) = image(format, count);
            assert_eq!(bytes.len() as u64, header.bytes);
            assert_eq!(bytes.len() % 512, 32, "etcdctl expects a checksum behind whole sectors");
            assert_eq!(read(&bytes).unwrap(), (header, count));
        }
        let golden = b"KNTKIMG\n\x01\0\0\0\x03\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0";
        assert!(image(Format::Plain, 0).1.starts_with(golden));
        assert!(image(Format::Compressed, 0).1.starts_with(b"KNTKIMG\n\x02\0\0\0"));
    }

    #[test]
    fn bit_flips_and_truncation_are_detected() {
        for (_, bytes) in FORMATS.map(|format| image(format, 3)) {
            for at in 0..bytes.len() {
                let mut flipped = bytes.clone();
                flipped[at] ^= 1 << (at % 8);
                assert!(read(&flipped).is_err(), "a bit of byte {at} was flipped");
                assert!(read(&bytes[..at]).is_err(), "cut at {at}");
            }
            let mut longer = bytes;
            longer.push(0);
            assert!(read(&longer).is_err());
        }
    }

    #[test]
    fn hostile_frames_are_rejected_although_the_checksums_match() {
        // A frame (RFC 8878) with a window of 2 GiB, whose blocks each expand to 128 KiB of zeros.
        let frame = |declared: Option<u64>, blocks: usize| {
            let size =
                declared.map_or(vec![0, 21 << 3], |it| [&[0xc0, 21 << 3][..], &it.to_le_bytes()].concat());
            let magic = zstd_safe::MAGICNUMBER.to_le_bytes();
            [&magic[..], &size, &[2, 0, 16, 0].repeat(blocks - 1), &[3, 0, 16, 0]].concat()
        };
        let read_frame = |payload: Vec<u8>| {
            let chunks = Encoder { compressor: None, payload, chunks: 0 }.finish();
            read(&around(Format::Compressed, &chunks).1)
        };
        let good = frame(Some(128 << 10), 1);
        assert_eq!(read_frame(good.clone()).unwrap().1, (128 << 10) / ENTRY_HEADER_BYTES);
        let mut wrong_checksum =
            Encoder::new(Format::Compressed).compressor.unwrap().compress(&[0; 8]).unwrap();
        *wrong_checksum.last_mut().unwrap() ^= 1;
        for (frame, expected) in [
            (frame(Some(8 << 30), 1 << 16), "too large"),
            (frame(None, 1 << 16), "unknown"),
            (frame(Some(128 << 10), 1 << 16), "too small"),
            (frame(Some(256 << 10), 1), "corruption"),
            (wrong_checksum, "checksum"),
            (good.repeat(2), "single zstd frame"),
            (good[..good.len() - 1].to_vec(), "single zstd frame"),
            ([&[0x27], &good[1..]].concat(), "single zstd frame"),
        ] {
            let error = read_frame(frame).unwrap_err();
            assert!(matches!(&error, Error::Damaged { detail, .. } if detail.contains(expected)), "{error}");
        }
    }
}
