//! Reads the files that restic uploads, in versions 1 and 2 of its [repository
//! format](https://restic.readthedocs.io/en/stable/100_references.html#repository-format).
//!
//! | data | layout |
//! |---|---|
//! | encrypted data | 16 bytes of IV, AES-256-CTR ciphertext, 16 bytes of Poly1305-AES MAC |
//! | pack | blobs, the encrypted header, its length as a little-endian u32 |
//! | blob | encrypted: the content, compressed with Zstandard for types 2 and 3 |
//! | header entry | u8 type, u32 length, u32 uncompressed length (types 2 and 3 only), 32 bytes of ID |
//! | index, snapshot, lock | encrypted: JSON, or the byte 2 followed by JSON compressed with Zstandard |
//!
//! The uploader has the key, so a MAC proves only that restic will be able to decrypt the data.

use std::{
    io::{self, Write},
    num::NonZeroU32,
    ops::Range,
};

use aws_lc_rs::{
    cipher::{AES_128, AES_256, Algorithm, DecryptingKey, DecryptionContext, UnboundCipherKey},
    digest::{Context, SHA256},
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use poly1305::{Poly1305, universal_hash::KeyInit as _};
use serde::{Deserialize, de::IgnoredAny};

use super::{FILE_BYTES_MAX, frame::decompress, is_id};

/// The size of the IV and the MAC.
const ENCRYPTED_BYTES_MIN: usize = 32;
/// Maximum size of an index after decompression. Random IDs keep the compression ratio below four.
const INDEX_BYTES_MAX: u64 = 4 * FILE_BYTES_MAX as u64;
/// Maximum size of a snapshot or lock file after decompression. Real ones have less than a kilobyte.
const RECORD_BYTES_MAX: u64 = 64 << 10;
/// restic splits files into chunks of at most this size.
const DATA_BYTES_MAX: u64 = 8 << 20;
/// Maximum size of a directory listing, which restic loads into memory as a whole.
const TREE_BYTES_MAX: u64 = 512 << 20;
/// restic does not read a larger header.
const HEADER_BYTES_MAX: usize = 16 << 20;

/// The first eight bytes of an ID, combined with its kind. A collision can only fail an upload.
pub(super) type Fingerprint = u64;

/// The keys that encrypt and authenticate a repository. They do not change with the password.
pub(super) struct MasterKey {
    encryption: [u8; 32],
    mac_k: [u8; 16],
    mac_r: [u8; 16],
}

/// A file can have the same content as a directory listing, and then both blobs have the same ID.
#[derive(Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    Data,
    Tree,
}

/// The SHA-256 of a pack, or of a blob's content.
#[derive(PartialEq, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Id(pub(super) [u8; 32]);

// Unknown fields are rejected throughout, because Go also accepts spellings such as `Packs`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Index {
    packs: Option<Vec<Pack>>,
    /// Written by old versions of restic.
    #[serde(rename = "supersedes")]
    _supersedes: Option<IgnoredAny>,
}

/// A pack as an index file describes it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Pack {
    pub(super) id: Id,
    /// Sorted by offset.
    pub(super) blobs: Vec<Blob>,
}

/// An entry of a header or an index. Larger numbers would make restic panic whenever it loads the index.
#[derive(PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Blob {
    id: Id,
    r#type: Kind,
    offset: u32,
    length: u32,
    uncompressed_length: Option<NonZeroU32>,
}

struct Hasher(Context);

impl MasterKey {
    /// Parses the output of `restic cat masterkey`.
    pub(super) fn parse(json: &[u8]) -> Option<Self> {
        let key: serde_json::Value = api::json::from_slice(json).ok()?;
        let field = |pointer| BASE64_STANDARD.decode(key.pointer(pointer)?.as_str()?).ok();
        Some(Self {
            encryption: field("/encrypt")?.try_into().ok()?,
            mac_k: field("/mac/k")?.try_into().ok()?,
            mac_r: field("/mac/r")?.try_into().ok()?,
        })
    }

    /// Returns the blobs in a pack's header, or `None` if it is malformed or they do not fill the pack.
    pub(super) fn read_pack(&self, pack: &[u8]) -> Option<Vec<Blob>> {
        self.read_header(pack).filter(|blobs| header_range(blobs).end == pack.len() as u64)
    }

    /// Returns the blobs in the header at the end of `tail`, or `None` if it is malformed or empty.
    pub(super) fn read_header(&self, tail: &[u8]) -> Option<Vec<Blob>> {
        let (rest, length) = tail.split_last_chunk()?;
        let length =
            Some(u32::from_le_bytes(*length) as usize).filter(|length| *length <= HEADER_BYTES_MAX)?;
        let header = self.decrypt(&rest[rest.len().checked_sub(length)?..])?;
        let (mut entries, mut blobs, mut offset) = (header.as_slice(), Vec::new(), 0);
        while let Some(blob_type) = entries.split_off_first() {
            let (r#type, is_compressed) = match blob_type {
                0 => (Kind::Data, false),
                1 => (Kind::Tree, false),
                2 => (Kind::Data, true),
                3 => (Kind::Tree, true),
                _ => return None,
            };
            let mut number = || Some(u32::from_le_bytes(entries.split_off(..4)?.try_into().ok()?));
            let length = number()?;
            let uncompressed_length = if is_compressed { Some(NonZeroU32::new(number()?)?) } else { None };
            let id = Id(entries.split_off(..32)?.try_into().ok()?);
            blobs.push(Blob { id, r#type, offset, length, uncompressed_length });
            offset = offset.checked_add(length)?;
        }
        (!blobs.is_empty()).then_some(blobs)
    }

    /// Returns the packs in an index file, or `None` if it is malformed or lists a pack twice.
    pub(super) fn read_index(&self, file: &[u8]) -> Option<Vec<Pack>> {
        let json = self.read_json(file, INDEX_BYTES_MAX)?;
        // serde would read an array as the fields of `Index`, but restic reads it as a list of packs.
        if !json.starts_with(b"{") {
            return None;
        }
        let mut packs = api::json::from_slice::<Index>(&json).ok()?.packs.unwrap_or_default();
        packs.iter_mut().for_each(|pack| pack.blobs.sort_unstable_by_key(|blob| blob.offset));
        packs.sort_unstable_by_key(|pack| pack.id.0);
        packs.is_sorted_by(|one, next| one.id.0 < next.id.0).then_some(packs)
    }

    /// Whether restic can decrypt a snapshot or lock file, and decompress it in little memory.
    pub(super) fn is_small_record(&self, file: &[u8]) -> bool {
        self.read_json(file, RECORD_BYTES_MAX).is_some()
    }

    /// Whether a blob of `pack` has the ID and the size that its entry declares.
    pub(super) fn is_intact(&self, pack: &[u8], blob: &Blob) -> bool {
        let hash = || {
            let text = self.decrypt(pack.get(blob.offset as usize..)?.get(..blob.length as usize)?)?;
            let mut hasher = Hasher(Context::new(&SHA256));
            if blob.uncompressed_length.is_none() {
                hasher.0.update(&text);
            } else if decompress(&text, blob.content_bytes(), &mut hasher)? != blob.content_bytes() {
                return None;
            }
            Some(hasher.0.finish())
        };
        hash().is_some_and(|hash| hash.as_ref() == blob.id.0)
    }

    fn read_json(&self, file: &[u8], bytes_max: u64) -> Option<Vec<u8>> {
        let (text, mut json) = (self.decrypt(file)?, Vec::new());
        match text.as_slice() {
            [2, frame @ ..] => decompress(frame, bytes_max, &mut json).map(|_| json),
            _ => (text.len() as u64 <= bytes_max).then_some(text),
        }
    }

    fn decrypt(&self, encrypted: &[u8]) -> Option<Vec<u8>> {
        // restic rejects an IV of zero.
        let (iv, rest) = encrypted.split_first_chunk::<16>().filter(|(iv, _)| **iv != [0; 16])?;
        let (text, mac) = rest.split_last_chunk::<16>()?;
        // The first block of the key stream is the encrypted IV.
        let mac_key = [&self.mac_r[..], &apply_ctr(&AES_128, &self.mac_k, iv, &[0; 16])?].concat();
        if Poly1305::new_from_slice(&mac_key).ok()?.compute_unpadded(text)[..] != mac[..] {
            return None;
        }
        apply_ctr(&AES_256, &self.encryption, iv, text)
    }
}

impl Blob {
    pub(super) fn fingerprint(&self) -> Fingerprint {
        u64::from_be_bytes(std::array::from_fn(|at| self.id.0[at])) ^ self.r#type as u64
    }

    /// The size after decryption and decompression.
    pub(super) fn content_bytes(&self) -> u64 {
        let plain = self.length.saturating_sub(ENCRYPTED_BYTES_MIN as u32);
        self.uncompressed_length.map_or(plain, NonZeroU32::get).into()
    }

    pub(super) fn is_too_large(&self) -> bool {
        self.content_bytes() > if self.r#type == Kind::Tree { TREE_BYTES_MAX } else { DATA_BYTES_MAX }
    }
}

/// Returns the position of the header and its length field in a pack that consists of `blobs`.
pub(super) fn header_range(blobs: &[Blob]) -> Range<u64> {
    let start: u64 = blobs.iter().map(|blob| u64::from(blob.length)).sum();
    let entries: u64 =
        blobs.iter().map(|blob| if blob.uncompressed_length.is_some() { 41 } else { 37 }).sum();
    start..start + entries + ENCRYPTED_BYTES_MIN as u64 + 4
}

fn apply_ctr(cipher: &'static Algorithm, key: &[u8], iv: &[u8; 16], text: &[u8]) -> Option<Vec<u8>> {
    let (key, mut text) = (DecryptingKey::ctr(UnboundCipherKey::new(cipher, key).ok()?).ok()?, text.to_vec());
    key.decrypt(&mut text, DecryptionContext::Iv128(iv.into())).ok()?;
    Some(text)
}

impl TryFrom<String> for Id {
    type Error = &'static str;

    fn try_from(id: String) -> Result<Self, Self::Error> {
        let half = |digits| u128::from_str_radix(digits, 16).ok().map(u128::to_be_bytes);
        let parse = || [half(&id[..32])?, half(&id[32..])?].as_flattened().try_into().ok();
        is_id(&id).then(parse).flatten().map(Self).ok_or("invalid ID")
    }
}

impl Write for Hasher {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.0.update(data);
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
