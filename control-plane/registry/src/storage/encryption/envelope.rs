//! The stored form of an encrypted value.
//!
//! | offset | bytes | meaning |
//! |---|---|---|
//! | 0 | 4 | `KTE1`: encrypted, first version of this layout |
//! | 4 | 16 | id of the key: derived from its secret, so two keys of the same name are not mixed up |
//! | 20 | 4 | `n`, little endian |
//! | 24 | n | the key itself, wrapped by a KMS plugin; empty if it is in the configuration |
//! | 24 + n | 32 | salt, random |
//! | 56 + n | rest | AES-256-GCM of the value, with its tag |
//!
//! Each value's data key is derived from the configured encryption key and the value's salt with
//! HKDF-SHA-256. The data key is used once, with an all-zero nonce. The header and the store key are
//! authenticated as associated data.

use std::fmt;

use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey},
    hkdf,
};
use bytes::Bytes;

const MAGIC: &[u8; 4] = b"KTE1";
const ID: usize = 16;
const LENGTH: usize = 4;
const SALT: usize = 32;
/// A fixed nonce is safe because each data key encrypts only one value.
const NONCE: [u8; 12] = [0; 12];

/// Whether a stored value is encrypted.
pub(crate) fn is_sealed(value: &[u8]) -> bool {
    value.starts_with(MAGIC)
}

/// Identifies a key without revealing it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Id([u8; ID]);

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0[..8].iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A root key from which per-value data keys are derived.
pub(super) struct Secret {
    pub(super) id: Id,
    root: hkdf::Prk,
}

impl Secret {
    pub(super) fn new(bytes: &[u8]) -> Self {
        let root = hkdf::Salt::new(hkdf::HKDF_SHA256, b"kontiki stored values").extract(bytes);
        let mut id = [0; ID];
        id.copy_from_slice(&derive_key(&root, b"id", &[])[..ID]);
        Self { id: Id(id), root }
    }

    fn key(&self, salt: &[u8]) -> LessSafeKey {
        let key = derive_key(&self.root, b"value", salt);
        LessSafeKey::new(
            UnboundKey::new(&AES_256_GCM, &key).expect("the key has the length of the algorithm"),
        )
    }
}

fn derive_key(root: &hkdf::Prk, purpose: &[u8], salt: &[u8]) -> [u8; 32] {
    let mut key = [0; 32];
    let info = [purpose, salt];
    let derived = root.expand(&info, &AES_256_GCM).and_then(|derived| derived.fill(&mut key));
    derived.expect("32 bytes are within the bound of the derivation");
    key
}

/// Encrypts a value and binds it to its store key.
pub(super) fn seal(
    secret: &Secret,
    wrapped: &[u8],
    salt: [u8; SALT],
    store_key: &[u8],
    value: &[u8],
) -> Bytes {
    let length = u32::try_from(wrapped.len()).expect("a wrapped key is bounded");
    let head = MAGIC.len() + ID + LENGTH + wrapped.len() + SALT;
    let mut out = Vec::with_capacity(head + value.len() + AES_256_GCM.tag_len());
    out.extend_from_slice(MAGIC);
    out.extend_from_slice(&secret.id.0);
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(wrapped);
    out.extend_from_slice(&salt);
    let authenticated = Aad::from([out.as_slice(), store_key].concat());
    out.extend_from_slice(value);
    let tag = secret
        .key(&salt)
        .seal_in_place_separate_tag(Nonce::assume_unique_for_key(NONCE), authenticated, &mut out[head..])
        .expect("a value is far below the bound of the algorithm");
    out.extend_from_slice(tag.as_ref());
    out.into()
}

/// A parsed encrypted value.
pub(super) struct Sealed<'a> {
    pub(super) id: Id,
    /// The KMS-wrapped key. Present only if the key does not come from the configuration file.
    pub(super) wrapped: &'a [u8],
    salt: &'a [u8],
    head: &'a [u8],
    body: &'a [u8],
}

impl<'a> Sealed<'a> {
    /// Parses a stored value. Returns `None` if it is unencrypted or truncated.
    pub(super) fn parse(stored: &'a [u8]) -> Option<Self> {
        let rest = stored.strip_prefix(MAGIC)?;
        let (id, rest) = rest.split_first_chunk::<ID>()?;
        let (length, rest) = rest.split_first_chunk::<LENGTH>()?;
        let (wrapped, rest) = rest.split_at_checked(usize::try_from(u32::from_le_bytes(*length)).ok()?)?;
        let (salt, body) = rest.split_at_checked(SALT)?;
        let head = &stored[..stored.len() - body.len()];
        Some(Self { id: Id(*id), wrapped, salt, head, body })
    }

    /// Decrypts the value. Returns `None` if it was tampered with or belongs to another store key.
    pub(super) fn open(&self, secret: &Secret, store_key: &[u8]) -> Option<Bytes> {
        let mut out = self.body.to_vec();
        let authenticated = Aad::from([self.head, store_key].concat());
        let nonce = Nonce::assume_unique_for_key(NONCE);
        let length = secret.key(self.salt).open_in_place(nonce, authenticated, &mut out).ok()?.len();
        out.truncate(length);
        Some(out.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tampered_or_moved_values_fail_to_decrypt() {
        let secret = Secret::new(&[1; 32]);
        let sealed = seal(&secret, b"wrapped", [7; SALT], b"/registry/core/secrets/a/b", b"value");
        assert!(is_sealed(&sealed) && !sealed.windows(5).any(|part| part == b"value"));
        let open =
            |bytes: &[u8], store_key: &[u8]| Sealed::parse(bytes).and_then(|s| s.open(&secret, store_key));
        assert_eq!(open(&sealed, b"/registry/core/secrets/a/b").unwrap(), b"value".as_slice());
        assert_eq!(open(&sealed, b"/registry/core/secrets/a/c"), None);
        for at in 0..sealed.len() {
            let mut damaged = sealed.to_vec();
            damaged[at] ^= 1;
            assert_eq!(open(&damaged, b"/registry/core/secrets/a/b"), None, "byte {at}");
            assert_eq!(open(&sealed[..at], b"/registry/core/secrets/a/b"), None, "cut at {at}");
        }
    }

    #[test]
    fn keys_differ_by_salt_and_ids_by_secret() {
        let (a, b) = (Secret::new(&[1; 32]), Secret::new(&[2; 32]));
        assert_ne!(a.id, b.id);
        assert_ne!(derive_key(&a.root, b"value", &[0; SALT]), derive_key(&a.root, b"value", &[1; SALT]));
        assert_eq!(Sealed::parse(&seal(&a, b"", [0; SALT], b"x", b"")).unwrap().id, a.id);
    }
}
