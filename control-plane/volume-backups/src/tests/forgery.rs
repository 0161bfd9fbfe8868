//! Writes restic's files without restic, as a compromised node can.

use aws_lc_rs::cipher::{AES_128, AES_256, EncryptingKey, EncryptionContext, UnboundCipherKey};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use operations::backup::hex;
use poly1305::{Poly1305, universal_hash::KeyInit as _};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

pub(crate) struct Forger {
    /// The output of `restic cat masterkey`.
    pub master_key: Value,
}

/// An encrypted blob and its entry in the header.
#[derive(Clone)]
pub(crate) struct Blob {
    pub is_tree: bool,
    pub id: [u8; 32],
    pub length: u32,
    pub uncompressed_length: Option<u32>,
    pub content: Vec<u8>,
}

pub(crate) struct Pack {
    pub content: Vec<u8>,
    /// The element of `packs` in an index file.
    pub listing: Value,
}

impl Forger {
    pub(crate) fn random() -> Self {
        let key = |bytes| BASE64_STANDARD.encode(&rand::random::<[u8; 32]>()[..bytes]);
        Self { master_key: json!({"encrypt": key(32), "mac": {"k": key(16), "r": key(16)}}) }
    }

    pub(super) fn encrypt(&self, text: &[u8]) -> Vec<u8> {
        self.encrypt_with([1; 16], text)
    }

    pub(super) fn encrypt_with(&self, iv: [u8; 16], text: &[u8]) -> Vec<u8> {
        let key =
            |at| BASE64_STANDARD.decode(self.master_key.pointer(at).unwrap().as_str().unwrap()).unwrap();
        let ctr = |cipher, at, mut text: Vec<u8>| {
            let key = EncryptingKey::ctr(UnboundCipherKey::new(cipher, &key(at)).unwrap()).unwrap();
            key.less_safe_encrypt(&mut text, EncryptionContext::Iv128(iv.into())).unwrap();
            text
        };
        let text = ctr(&AES_256, "/encrypt", text.to_vec());
        let mac_key = [key("/mac/r"), ctr(&AES_128, "/mac/k", vec![0; 16])].concat();
        [&iv[..], &text, &Poly1305::new_from_slice(&mac_key).unwrap().compute_unpadded(&text)].concat()
    }

    /// Returns a valid data blob.
    pub(crate) fn blob(&self, data: &[u8], is_compressed: bool) -> Blob {
        let content =
            self.encrypt(&if is_compressed { zstd::encode_all(data, 1).unwrap() } else { data.to_vec() });
        Blob {
            is_tree: false,
            id: Sha256::digest(data).into(),
            length: content.len() as u32,
            uncompressed_length: is_compressed.then_some(data.len() as u32),
            content,
        }
    }

    pub(crate) fn pack(&self, blobs: &[Blob]) -> Pack {
        let (mut content, mut header, mut listed) = (Vec::new(), Vec::new(), Vec::new());
        for blob in blobs {
            header.push(u8::from(blob.is_tree) + 2 * u8::from(blob.uncompressed_length.is_some()));
            header
                .extend([blob.length].into_iter().chain(blob.uncompressed_length).flat_map(u32::to_le_bytes));
            header.extend(blob.id);
            listed.push(json!({
                "id": hex(&blob.id),
                "type": if blob.is_tree { "tree" } else { "data" },
                "offset": content.len(),
                "length": blob.length,
                "uncompressed_length": blob.uncompressed_length,
            }));
            content.extend(&blob.content);
        }
        let header = self.encrypt(&header);
        content.extend(header.iter().chain(&(header.len() as u32).to_le_bytes()));
        Pack { listing: json!({"id": hex(&Sha256::digest(&content)), "blobs": listed}), content }
    }

    pub(super) fn index(&self, packs: &[&Value]) -> Vec<u8> {
        self.encrypt(json!({"packs": packs}).to_string().as_bytes())
    }
}
