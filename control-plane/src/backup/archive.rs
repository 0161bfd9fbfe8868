//! The layout and the encryption of an archive.
//!
//! | offset | bytes | what |
//! |---|---|---|
//! | 0 | 8 | `KNTKBAK1`; the digit is the version of this layout |
//! | 8 | 8 | the id of the backup key: the beginning of HMAC-SHA-256(backup key, `id`) |
//! | 16 | 32 | a random salt |
//! | 48 | | chunks: 4 bytes of length (big-endian), then that many bytes of ciphertext and tag |
//!
//! Chunks are sealed with AES-256-GCM under HMAC-SHA-256(backup key, the 48 bytes of the header), so each archive has a key of its own. The
//! nonce is the number of the chunk, from 0, as 12 big-endian bytes: a chunk that is moved, repeated or left out does not open. The first
//! chunk is the [`Manifest`] as JSON, and the following ones are the snapshot of the store. The last chunk, and no other, is empty:
//! an archive without it was cut off.

use std::{
    collections::BTreeMap,
    io::{self, Read},
    path::PathBuf,
};

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::{Buf as _, Bytes};
use client::error::chain;
use serde::{Deserialize, Serialize};
use store::backup::{Header, image::Decoder};

use super::{Error, Key, Source, hex};

const MAGIC: &[u8; 8] = b"KNTKBAK1";
const HEADER_BYTES: usize = 48;
const TAG_BYTES: usize = 16;
/// Largest content of a chunk. It bounds the manifest; the pieces of a snapshot are much smaller.
const CHUNK_BYTES_MAX: usize = 32 << 20;

/// Everything in an archive but the snapshot. The content of files is in base64.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Manifest {
    /// The version of Kontiki that made it.
    pub version: String,
    /// The server that made it.
    pub source: Source,
    /// The peer URLs of all members of its store.
    #[serde(default)]
    pub(super) peer_urls: Vec<String>,
    /// The shared keys, by their paths in their directory.
    pub(super) keys: BTreeMap<PathBuf, String>,
    /// Configuration files, by their absolute paths.
    pub(super) files: BTreeMap<PathBuf, String>,
}

impl Manifest {
    /// The configuration files, by their absolute paths.
    pub fn files(&self) -> Result<BTreeMap<PathBuf, Vec<u8>>, Error> {
        decode(&self.files)
    }
}

pub(super) fn decode(files: &BTreeMap<PathBuf, String>) -> Result<BTreeMap<PathBuf, Vec<u8>>, Error> {
    let file =
        |(path, text): (&PathBuf, &String)| Ok((path.clone(), STANDARD.decode(text).map_err(damaged)?));
    files.iter().map(file).collect()
}

/// What an archive holds that was read to its end.
#[non_exhaustive]
pub struct Verified {
    /// Keys and configuration.
    pub manifest: Manifest,
    /// The header of the snapshot.
    pub snapshot: Header,
}

/// Seals or opens the chunks of one archive, in their order.
pub(super) struct Cipher {
    key: LessSafeKey,
    chunks: u64,
}

impl Cipher {
    /// Begins an archive, and returns its header.
    pub(super) fn begin(key: &Key) -> Result<(Self, Vec<u8>), Error> {
        let mut salt = [0; 32];
        aws_lc_rs::rand::fill(&mut salt).map_err(|_| Error::Refused("no random numbers".to_owned()))?;
        let header = [&MAGIC[..], &key.id()[..], &salt[..]].concat();
        Ok((Self::new(key, &header), header))
    }

    fn new(key: &Key, header: &[u8]) -> Self {
        let key = UnboundKey::new(&AES_256_GCM, &key.for_archive(header)).expect("the key has 32 bytes");
        Self { key: LessSafeKey::new(key), chunks: 0 }
    }

    /// The next chunk, with its length. Empty content ends the archive.
    pub(super) fn seal(&mut self, content: &[u8]) -> Result<Vec<u8>, Error> {
        let too_large = || Error::Refused(format!("{} bytes are too many for one chunk", content.len()));
        if content.len() > CHUNK_BYTES_MAX {
            return Err(too_large());
        }
        let (mut sealed, nonce) = (content.to_vec(), self.next_nonce());
        self.key.seal_in_place_append_tag(nonce, Aad::empty(), &mut sealed).map_err(|_| too_large())?;
        Ok([&(sealed.len() as u32).to_be_bytes()[..], &sealed[..]].concat())
    }

    fn next_nonce(&mut self) -> Nonce {
        let mut nonce = [0; NONCE_LEN];
        nonce[4..].copy_from_slice(&self.chunks.to_be_bytes());
        self.chunks += 1;
        Nonce::assume_unique_for_key(nonce)
    }
}

/// Reads an archive. Nothing is handed out that has not been authenticated.
pub(super) struct Reader {
    input: Box<dyn Read>,
    cipher: Cipher,
    has_ended: bool,
}

impl Reader {
    /// Reads the header and the manifest.
    pub(super) fn open(input: Box<dyn Read>, key: &Key) -> Result<(Self, Manifest), Error> {
        let mut reader = Self::after_header(input, key)?;
        let manifest = serde_json::from_slice(&reader.chunk()?.unwrap_or_default());
        let manifest = manifest.map_err(|why| Error::Refused(format!("cannot read the manifest: {why}")))?;
        Ok((reader, manifest))
    }

    fn after_header(mut input: Box<dyn Read>, key: &Key) -> Result<Self, Error> {
        let mut header = [0; HEADER_BYTES];
        input.read_exact(&mut header).map_err(unreadable)?;
        if !header.starts_with(MAGIC) {
            let why =
                "this is no backup of a server; for a snapshot of the store, see `kontiki snapshot restore`";
            return Err(Error::Refused(why.to_owned()));
        }
        if header[8..16] != key.id() {
            let (needed, given) = (hex(&header[8..12]), hex(&key.id()[..4]));
            return Err(Error::Refused(format!(
                "the backup was made with another key (id {needed}) than this one (id {given})"
            )));
        }
        Ok(Self { input, cipher: Cipher::new(key, &header), has_ended: false })
    }

    /// The content of the next chunk; `None` at the end of an archive that is whole.
    pub(super) fn chunk(&mut self) -> Result<Option<Bytes>, Error> {
        if self.has_ended {
            return Ok(None);
        }
        let (mut length, number) = ([0; 4], self.cipher.chunks);
        self.input.read_exact(&mut length).map_err(unreadable)?;
        let length = u32::from_be_bytes(length) as usize;
        if length > CHUNK_BYTES_MAX + TAG_BYTES {
            return Err(damaged(format!("chunk {number} claims {length} bytes")));
        }
        let (mut chunk, nonce) = (vec![0; length], self.cipher.next_nonce());
        self.input.read_exact(&mut chunk).map_err(unreadable)?;
        let opened =
            self.cipher.key.open_in_place(nonce, Aad::empty(), &mut chunk).map(|content| content.len());
        chunk.truncate(opened.map_err(|_| damaged(format!("chunk {number} was changed or moved")))?);
        if !chunk.is_empty() {
            return Ok(Some(chunk.into()));
        }
        if self.input.read(&mut [0]).map_err(unreadable)? > 0 {
            return Err(damaged("there are bytes after its end"));
        }
        self.has_ended = true;
        Ok(None)
    }
}

/// Reads an archive to its end, and checks the snapshot in it against its checksums.
pub(super) fn verify(input: Box<dyn Read>, key: &Key) -> Result<Verified, Error> {
    let (reader, manifest) = Reader::open(input, key)?;
    let mut content = Content { reader, rest: Bytes::new(), failure: None };
    let decoded = Decoder::new(&mut content).and_then(|mut decoder| {
        while decoder.chunk()?.is_some() {}
        Ok(decoder.header())
    });
    let snapshot = decoded.map_err(|why| content.failure.take().unwrap_or(why.into()))?;
    match content.reader.chunk()? {
        None => Ok(Verified { manifest, snapshot }),
        Some(_) => Err(damaged("it goes on after its snapshot")),
    }
}

/// Reads only the beginning of an archive, for the revision of its snapshot.
pub(super) fn revision(input: Box<dyn Read>, key: &Key) -> Result<i64, Error> {
    let (reader, _) = Reader::open(input, key)?;
    let mut content = Content { reader, rest: Bytes::new(), failure: None };
    let decoded = Decoder::new(&mut content).map(|decoder| decoder.header().revision);
    decoded.map_err(|why| content.failure.take().unwrap_or(why.into()))
}

/// The snapshot as a stream of bytes. It keeps the cause of a failure, which says more than the decoder's error.
struct Content {
    reader: Reader,
    rest: Bytes,
    failure: Option<Error>,
}

impl Read for Content {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.rest.is_empty() {
            match self.reader.chunk() {
                Ok(chunk) => self.rest = chunk.unwrap_or_default(),
                Err(why) => return Err(io::Error::other(self.failure.insert(why).to_string())),
            }
        }
        let count = buffer.len().min(self.rest.len());
        self.rest.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}

fn damaged(why: impl std::fmt::Display) -> Error {
    Error::Damaged(why.to_string())
}

fn unreadable(why: io::Error) -> Error {
    match why.kind() {
        io::ErrorKind::UnexpectedEof => damaged("it is cut off"),
        _ => Error::Refused(format!("cannot read the backup: {}", chain(&why))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(digit: &str) -> Key {
        format!("kontiki-backup-{}", digit.repeat(64)).parse().unwrap()
    }

    /// The header and the chunks.
    fn parts() -> Vec<Vec<u8>> {
        let (mut cipher, header) = Cipher::begin(&key("1")).unwrap();
        let chunks = ["one", "two", ""].map(|content| cipher.seal(content.as_bytes()).unwrap());
        [header].into_iter().chain(chunks).collect()
    }

    fn read(archive: Vec<u8>, key: &Key) -> Result<Vec<Bytes>, Error> {
        let mut reader = Reader::after_header(Box::new(io::Cursor::new(archive)), key)?;
        std::iter::from_fn(|| reader.chunk().transpose()).collect()
    }

    #[test]
    fn only_the_archive_as_it_was_written_opens() {
        let (ours, other) = (parts(), parts());
        let whole = ours.concat();
        assert_eq!(read(whole.clone(), &key("1")).unwrap(), ["one", "two"]);
        assert!(read(whole.clone(), &key("2")).unwrap_err().to_string().contains("another key"));
        for index in 0..whole.len() {
            let mut changed = whole.clone();
            changed[index] ^= 1;
            assert!(read(changed, &key("1")).is_err(), "byte {index} was changed");
            assert!(read(whole[..index].to_vec(), &key("1")).is_err(), "cut off at {index}");
        }
        for order in [&[0, 2, 1, 3][..], &[0, 1, 3], &[0, 1, 1, 2, 3], &[0, 1, 2, 3, 3]] {
            let archive = order.iter().flat_map(|&index: &usize| ours[index].clone()).collect();
            assert!(read(archive, &key("1")).is_err(), "{order:?}");
        }
        assert!(read([&ours[..2], &other[2..]].concat().concat(), &key("1")).is_err());
    }
}
