//! Layout and encryption of a backup archive.
//!
//! An archive is an [age](https://age-encryption.org/v1) file, encrypted to the backup key. Its plaintext is:
//!
//! | part | content |
//! |---|---|
//! | line 1 | `kontiki-backup/v1`, a space, and HMAC-SHA-256(the text of the backup key, `proof`) in hexadecimal |
//! | line 2 | the [`Manifest`] as JSON |
//! | the rest | the snapshot of the store |
//!
//! The `age` format detects modification, reordering and truncation, but does not authenticate the sender:
//! the public key is enough to write a valid file. A forged backup would grant root on the machine that
//! restores it. To prevent this, the first line of the plaintext contains a proof derived from the private
//! key. Computing the proof, or reading it from another archive, requires that key, and `age` binds the line
//! to the rest of the file.

use std::{
    collections::BTreeMap,
    io::{self, BufRead as _, BufReader, Read, Write},
    iter,
    path::PathBuf,
};

use age::{DecryptError, Decryptor, Encryptor, stream::StreamWriter};
use aws_lc_rs::constant_time::verify_slices_are_equal;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::{Buf as _, Bytes};
use registry::encryption::Undecryptable;
use serde::{Deserialize, Serialize};
use store::backup::{Header, image::Decoder};

use super::{Error, Key, Source, objects::Inspector};
use crate::lineage::Lineage;

const VERSION: &str = "kontiki-backup/v1";
/// Maximum size of the `age` encryption header, which is parsed before the archive is authenticated. Headers
/// written by Kontiki are a few hundred bytes.
const HEADER_BYTES_MAX: u64 = 4096;
/// Maximum size of the manifest: twice the size limit for its configuration files.
const LINE_BYTES_MAX: u64 = 32 << 20;
/// Chunk size of the age format.
const CHUNK_BYTES: u64 = 64 << 10;

/// The contents of an archive other than the snapshot. File contents are base64-encoded.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Manifest {
    /// Kontiki version that created the backup.
    pub version: String,
    /// Server that created the backup.
    pub source: Source,
    /// Identity of the backed-up cluster.
    pub lineage: Option<Lineage>,
    /// Peer URLs of all store members.
    #[serde(default)]
    pub(super) peer_urls: Vec<String>,
    /// The directory in which the server had found a location's identity, if any.
    pub(super) identified_location: Option<String>,
    /// Shared cluster keys, by path relative to the PKI directory.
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

/// The contents of a fully verified archive.
#[non_exhaustive]
pub struct Verified {
    /// Keys and configuration.
    pub manifest: Manifest,
    /// The header of the snapshot.
    pub snapshot: Header,
    /// The IDs of the join tokens that a restore would make valid again, unless they have expired.
    pub join_tokens: Vec<String>,
}

/// Writes the archive header and manifest. The caller must append the snapshot and finish the writer.
pub(super) fn begin<W: Write>(output: W, key: &Key, manifest: &[u8]) -> io::Result<StreamWriter<W>> {
    let mut writer = encrypt(output, key)?;
    writeln!(writer, "{VERSION} {}", key.proof())?;
    writer.write_all(manifest)?;
    writeln!(writer)?;
    Ok(writer)
}

fn encrypt<W: Write>(output: W, key: &Key) -> io::Result<StreamWriter<W>> {
    let recipient: &dyn age::Recipient = &key.0.to_public();
    Encryptor::with_recipients(iter::once(recipient)).map_err(io::Error::other)?.wrap_output(output)
}

/// Reads an archive. Returns only authenticated data.
pub(super) struct Reader(BufReader<Box<dyn Read>>);

impl Reader {
    /// Reads the header and the manifest.
    pub(super) fn open(input: Box<dyn Read>, key: &Key) -> Result<(Self, Manifest), Error> {
        let mut reader = Self::after_header(input, key)?;
        let manifest = api::json::from_slice(&reader.line()?);
        let manifest = manifest.map_err(Error::ReadManifest)?;
        Ok((reader, manifest))
    }

    fn after_header(mut input: Box<dyn Read>, key: &Key) -> Result<Self, Error> {
        let mut head = Vec::new();
        input.by_ref().take(HEADER_BYTES_MAX).read_to_end(&mut head).map_err(unreadable)?;
        // A file shorter than the magic string is reported as truncated below.
        if !iter::zip(&head, b"age-encryption.org/").all(|(found, expected)| found == expected) {
            return Err(Error::NotAnArchive);
        }
        let identity: &dyn age::Identity = &key.0;
        // age does not limit the header size, so first check that it parses from `head` alone.
        let bounded = Decryptor::new_buffered(head.as_slice()).map(drop);
        let plaintext = bounded
            .and_then(|()| Decryptor::new_buffered(BufReader::new(Read::chain(io::Cursor::new(head), input))))
            .and_then(|decryptor| decryptor.decrypt(iter::once(identity)))
            .map_err(|why| match why {
                DecryptError::NoMatchingKeys => Error::WrongKey { given: key.id() },
                DecryptError::Io(why) => unreadable(why),
                _ => damaged("its header was modified"),
            })?;
        let mut reader = Self(BufReader::new(Box::new(plaintext)));
        let expected = format!("{VERSION} {}\n", key.proof());
        verify_slices_are_equal(&reader.line()?, expected.as_bytes()).map_err(|_| Error::NotAuthentic)?;
        Ok(reader)
    }

    fn line(&mut self) -> Result<Vec<u8>, Error> {
        let mut line = Vec::new();
        self.0.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line).map_err(unreadable)?;
        Ok(line)
    }

    /// Returns the next chunk of the snapshot, or `None` at the end of an intact archive.
    pub(super) fn chunk(&mut self) -> Result<Option<Bytes>, Error> {
        let mut chunk = Vec::new();
        self.0.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk).map_err(unreadable)?;
        Ok((!chunk.is_empty()).then(|| chunk.into()))
    }
}

/// Reads the entire archive, verifies its checksums, and decrypts every object with the archived keys. Also
/// returns the first object that could not be decrypted.
pub(super) fn inspect(input: Box<dyn Read>, key: &Key) -> Result<(Verified, Option<Undecryptable>), Error> {
    let (reader, manifest) = Reader::open(input, key)?;
    let mut content = Content { reader, rest: Bytes::new(), failure: None };
    let mut inspector = Inspector::new(&manifest)?;
    let decoded = Decoder::new(&mut content).map_err(Error::from).and_then(|mut decoder| {
        while let Some(entries) = decoder.chunk()? {
            inspector.inspect(&entries)?;
        }
        Ok(decoder.header())
    });
    let snapshot = decoded.map_err(|why| content.failure.take().unwrap_or(why))?;
    if content.reader.chunk()?.is_some() {
        return Err(damaged("it has trailing data after the snapshot"));
    }
    Ok((Verified { manifest, snapshot, join_tokens: inspector.join_tokens }, inspector.undecryptable))
}

/// Reads only the manifest and the snapshot header of an archive.
pub(super) fn head(input: Box<dyn Read>, key: &Key) -> Result<(Manifest, Header), Error> {
    let (reader, manifest) = Reader::open(input, key)?;
    let mut content = Content { reader, rest: Bytes::new(), failure: None };
    let decoded = Decoder::new(&mut content).map(|decoder| (manifest, decoder.header()));
    decoded.map_err(|why| content.failure.take().unwrap_or(why.into()))
}

/// Adapts the snapshot to `Read`. Records the underlying error, which is more specific than the decoder's.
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
        io::ErrorKind::UnexpectedEof => damaged("it is truncated"),
        io::ErrorKind::InvalidData => damaged("it was modified or is truncated"),
        _ => Error::Read(why),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(key: &Key, snapshot: &[u8]) -> Vec<u8> {
        let mut writer = begin(Vec::new(), key, b"{}").unwrap();
        writer.write_all(snapshot).unwrap();
        writer.finish().unwrap()
    }

    fn read(archive: &[u8], key: &Key) -> Result<Vec<u8>, Error> {
        let mut reader = Reader::after_header(Box::new(io::Cursor::new(archive.to_vec())), key)?;
        assert_eq!(reader.line()?, b"{}\n");
        Ok(iter::from_fn(|| reader.chunk().transpose()).collect::<Result<Vec<_>, _>>()?.concat())
    }

    #[test]
    fn only_an_unmodified_archive_opens() {
        let key = Key::generate();
        let whole = write(&key, b"one\ntwo");
        assert_eq!(read(&whole, &key).unwrap(), b"one\ntwo");
        assert!(read(&whole, &Key::generate()).unwrap_err().to_string().contains("another key"));
        for index in 0..whole.len() {
            let mut changed = whole.clone();
            changed[index] ^= 1;
            assert!(read(&changed, &key).is_err(), "byte {index} was changed");
            assert!(matches!(read(&whole[..index], &key), Err(Error::Damaged(_))), "cut off at {index}");
        }
    }

    #[test]
    fn chunks_cannot_be_dropped_moved_or_taken_from_another_archive() {
        let (key, size) = (Key::generate(), CHUNK_BYTES as usize);
        let snapshot = vec![7; 3 * size - format!("{VERSION} {}\n{{}}\n", key.proof()).len()];
        let archives = [write(&key, &snapshot), write(&key, &snapshot)];
        // Each archive has a header and three full chunks with their tags.
        let parts: Vec<_> = archives.iter().flat_map(|archive| archive.rchunks(size + 16).rev()).collect();
        for order in
            [&[0, 1, 2, 3][..], &[0, 1, 2], &[0, 1, 3], &[0, 1, 3, 2], &[0, 1, 2, 3, 3], &[0, 1, 6, 7]]
        {
            let archive: Vec<_> = order.iter().map(|&index: &usize| parts[index]).collect();
            assert_eq!(read(&archive.concat(), &key).is_ok(), order == [0, 1, 2, 3], "{order:?}");
        }
    }

    #[test]
    fn the_public_key_is_not_enough_to_forge_an_archive() {
        let key = Key::generate();
        let mut forged = encrypt(Vec::new(), &key).unwrap();
        writeln!(forged, "{VERSION} {}\n{{}}", Key::generate().proof()).unwrap();
        assert!(matches!(read(&forged.finish().unwrap(), &key), Err(Error::NotAuthentic)));
    }
}
