//! PEM (RFC 7468).
//!
//! PEM parsers disagree on where a block begins and ends, so one text can hold different certificates for two of them. Kontiki uses
//! only the parser of rustls (invariant C6). Check the DER that it returns, and store or pass on that DER, encoded again, instead of the
//! original text. Where the original must be stored, as in an API object, [`strict`] refuses ambiguous text.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use rustls_pki_types::{
    CertificateDer, PrivateKeyDer,
    pem::{PemObject as _, SectionKind},
};

/// Characters in a line.
const LINE: usize = 64;

/// Why [`strict`] refuses a text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A block has an unexpected label.
    #[error("entry {index} has bad block type: {label}")]
    Label {
        /// The position of the block.
        index: usize,
        /// Its label.
        label: String,
    },
    /// A block cannot be decoded, or another parser could decode it differently.
    #[error("has a block that has PEM block headers or is not valid PEM")]
    Malformed,
}

/// The certificates of a text in DER, up to the first malformed block.
pub fn certificates(pem: &(impl AsRef<[u8]> + ?Sized)) -> impl Iterator<Item = CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(pem.as_ref()).map_while(Result::ok)
}

/// The certificates of a text, each encoded again as one block.
pub fn certificate_blocks(pem: &str) -> impl Iterator<Item = String> {
    certificates(pem).map(|der| encode("CERTIFICATE", &der))
}

/// The private keys of a text, each encoded again as one block.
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

/// Decodes a text that other software reads too. Every block must have this label, and its markers must be on lines of their own.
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
