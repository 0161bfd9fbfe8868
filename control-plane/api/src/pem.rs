//! PEM (RFC 7468).
//!
//! PEM parsers disagree on block boundaries, so two parsers can find different certificates in the same
//! input. Kontiki uses only the rustls parser (invariant C6). Validate the DER that it returns, and store or
//! forward that DER re-encoded instead of the original input. Where the original must be stored, as in an API
//! object, [`strict`] rejects ambiguous input.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use rustls_pki_types::{
    CertificateDer, PrivateKeyDer,
    pem::{PemObject as _, SectionKind},
};

/// Length of a PEM line, in characters.
const LINE: usize = 64;

/// An error returned by [`strict`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A block has an unexpected label.
    #[error("entry {index} has bad block type: {label}")]
    Label {
        /// The position of the block.
        index: usize,
        /// The block's label.
        label: String,
    },
    /// A block cannot be decoded, or another parser could decode it differently.
    #[error("has a block that has PEM block headers or is not valid PEM")]
    Malformed,
}

/// Decodes the certificates in `pem` to DER, stopping at the first malformed block.
pub fn certificates(pem: &(impl AsRef<[u8]> + ?Sized)) -> impl Iterator<Item = CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(pem.as_ref()).map_while(Result::ok)
}

/// Like [`certificates`], but skips malformed blocks, as TLS clients do in a CA bundle.
pub fn bundle(pem: &[u8]) -> impl Iterator<Item = CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(pem).flatten()
}

/// Returns each certificate in `pem` as a re-encoded PEM block.
pub fn certificate_blocks(pem: &str) -> impl Iterator<Item = String> {
    certificates(pem).map(|der| encode("CERTIFICATE", &der))
}

/// Decodes the first private key in `pem` to DER.
pub fn private_key(pem: &[u8]) -> Option<PrivateKeyDer<'static>> {
    PrivateKeyDer::from_pem_slice(pem).ok()
}

/// Returns each private key in `pem` as a re-encoded PEM block.
pub fn key_blocks(pem: &str) -> impl Iterator<Item = String> {
    PrivateKeyDer::pem_slice_iter(pem.as_bytes()).map_while(Result::ok).map(|key| {
        let label = match key {
            PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
            PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
            _ => "PRIVATE KEY",
        };
        encode(label, key.secret_der())
    })
}

/// Decodes PEM data that other software also parses. Every block must have `label`, and each BEGIN or END
/// marker must be on its own line.
pub fn strict(pem: &[u8], label: &str) -> Result<Vec<Vec<u8>>, Error> {
    let text = String::from_utf8_lossy(pem);
    for (index, rest) in text.split("-----BEGIN ").skip(1).enumerate() {
        let found = rest.split(['-', '\r', '\n']).next().unwrap_or_default();
        if found != label {
            return Err(Error::Label { index, label: found.chars().take(LINE).collect() });
        }
    }
    let blocks = <(SectionKind, Vec<u8>)>::pem_slice_iter(pem).map(|block| block.map(|(_, der)| der));
    let blocks: Vec<_> = blocks.collect::<Result<_, _>>().map_err(|_| Error::Malformed)?;
    let is_unambiguous = ["-----BEGIN ", "-----END "].into_iter().all(|marker| {
        let expected = format!("{marker}{label}-----");
        let lines = text.lines().filter(|line| line.trim_end_matches(' ') == expected);
        lines.count() == blocks.len() && text.matches(marker).count() == blocks.len()
    });
    if is_unambiguous { Ok(blocks) } else { Err(Error::Malformed) }
}

/// Encodes one block.
pub fn encode(label: &str, der: &[u8]) -> String {
    let text = STANDARD.encode(der);
    let lines: Vec<_> = text.as_bytes().chunks(LINE).map(String::from_utf8_lossy).collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}
