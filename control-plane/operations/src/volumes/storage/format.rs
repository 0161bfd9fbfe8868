//! Reads the IDs that restic's packs and index files declare, in versions 1 and 2 of its [repository
//! format](https://restic.readthedocs.io/en/stable/100_references.html#repository-format).
//!
//! | data | layout |
//! |---|---|
//! | encrypted data | 16 bytes of IV, AES-256-CTR ciphertext, 16 bytes of MAC |
//! | pack | blobs, the encrypted header, its length as a little-endian u32 |
//! | header entry | u8 type, u32 length, u32 uncompressed length (types 2 and 3 only), 32 bytes of ID |
//! | index | encrypted: JSON, or the byte 2 followed by JSON compressed with Zstandard |
//!
//! MACs are not verified, because the uploader has the key.

use std::io::Read as _;

use aws_lc_rs::cipher::{AES_256, DecryptingKey, DecryptionContext, UnboundCipherKey};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde::{Deserialize, de::IgnoredAny};

use super::{FILE_BYTES_MAX, is_id};

/// The size of the IV and the MAC.
pub(super) const ENCRYPTED_BYTES_MIN: usize = 32;
/// Maximum size of an index after decompression. Random IDs keep the compression ratio below four.
const INDEX_BYTES_MAX: usize = 4 * FILE_BYTES_MAX;

/// The first eight bytes of an ID, combined with its kind. A collision can only fail an upload.
pub(super) type Fingerprint = u64;

/// The key that encrypts a repository. It does not change with the password.
pub(super) struct MasterKey([u8; 32]);

/// A file can have the same content as a directory listing, and then both blobs have the same ID.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    Data,
    Tree,
    #[serde(skip)]
    Pack,
}

#[derive(Deserialize)]
#[serde(try_from = "String")]
struct IdPrefix(u64);

// Unknown fields are rejected throughout, because Go also accepts spellings such as `Packs`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Index {
    packs: Option<Vec<Pack>>,
    /// Written by old versions of restic, and never read.
    #[serde(rename = "supersedes")]
    _supersedes: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Pack {
    id: IdPrefix,
    blobs: Vec<Blob>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
#[expect(dead_code, reason = "larger numbers would make restic panic whenever it loads the index")]
struct Blob {
    id: IdPrefix,
    r#type: Kind,
    offset: u32,
    length: u32,
    uncompressed_length: Option<u32>,
}

impl MasterKey {
    /// Parses the output of `restic cat masterkey`.
    pub(super) fn parse(json: &[u8]) -> Option<Self> {
        let key: serde_json::Value = api::json::from_slice(json).ok()?;
        BASE64_STANDARD.decode(key["encrypt"].as_str()?).ok()?.try_into().ok().map(Self)
    }

    /// Returns the blobs in a pack's header, or `None` if it is malformed.
    pub(super) fn read_pack(&self, pack: &[u8]) -> Option<Vec<Fingerprint>> {
        let (rest, length) = pack.split_last_chunk()?;
        let header = self.decrypt(&rest[rest.len().checked_sub(u32::from_le_bytes(*length) as usize)?..])?;
        let (mut entries, mut blobs) = (header.as_slice(), Vec::new());
        while let Some(blob_type) = entries.first() {
            let (kind, id_offset) = match blob_type {
                0 => (Kind::Data, 5),
                1 => (Kind::Tree, 5),
                2 => (Kind::Data, 9),
                3 => (Kind::Tree, 9),
                _ => return None,
            };
            let entry = entries.split_off(..id_offset + 32)?;
            blobs.push(IdPrefix(u64::from_be_bytes(*entry[id_offset..].first_chunk()?)).fingerprint(kind));
        }
        Some(blobs)
    }

    /// Returns the packs and blobs in an index file, or `None` if it is malformed.
    pub(super) fn read_index(&self, file: &[u8]) -> Option<Vec<Fingerprint>> {
        let mut json = self.decrypt(file)?;
        if let [2, compressed @ ..] = json.as_slice() {
            let (decoder, mut expanded) = (zstd::Decoder::with_buffer(compressed).ok()?, Vec::new());
            decoder.take(INDEX_BYTES_MAX as u64).read_to_end(&mut expanded).ok()?;
            json = expanded;
        }
        // serde would read an array as the fields of `Index`, but restic reads it as a list of packs.
        if !json.starts_with(b"{") || json.len() >= INDEX_BYTES_MAX {
            return None;
        }
        let packs = api::json::from_slice::<Index>(&json).ok()?.packs.unwrap_or_default();
        let blobs = packs.iter().flat_map(|pack| &pack.blobs).map(|blob| blob.id.fingerprint(blob.r#type));
        Some(blobs.chain(packs.iter().map(|pack| pack.id.fingerprint(Kind::Pack))).collect())
    }

    fn decrypt(&self, encrypted: &[u8]) -> Option<Vec<u8>> {
        let (iv, rest) = encrypted.split_first_chunk::<16>()?;
        let mut text = rest.split_last_chunk::<16>()?.0.to_vec();
        let key = DecryptingKey::ctr(UnboundCipherKey::new(&AES_256, &self.0).ok()?).ok()?;
        key.decrypt(&mut text, DecryptionContext::Iv128(iv.into())).ok()?;
        Some(text)
    }
}

impl IdPrefix {
    fn fingerprint(&self, kind: Kind) -> Fingerprint {
        self.0 ^ kind as u64
    }
}

impl TryFrom<String> for IdPrefix {
    type Error = &'static str;

    fn try_from(id: String) -> Result<Self, Self::Error> {
        is_id(&id).then(|| u64::from_str_radix(&id[..16], 16).ok()).flatten().map(Self).ok_or("invalid ID")
    }
}
