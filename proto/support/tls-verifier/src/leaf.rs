//! Presents a leaf certificate to webpki in a form that it accepts.
//!
//! webpki rejects a leaf that is not version 3 or is marked as a CA, and has no option to allow either. It
//! therefore receives a *normalized* copy: version 3, without the parts that do not restrict a leaf. The copy
//! keeps the signature, and [`OriginalSignature`] verifies it over the original bytes. The copy has no basic
//! constraints, so a peer that also sends it as an intermediate certificate cannot use it as an issuer.

use std::sync::Arc;

use rustls::{
    CertificateError, DigitallySignedStruct, Error,
    client::{danger::HandshakeSignatureValid, verify_server_name},
    crypto::{verify_tls12_signature, verify_tls13_signature},
    pki_types::{
        AlgorithmIdentifier, CertificateDer, InvalidSignature, PrivateKeyDer, ServerName,
        SignatureVerificationAlgorithm,
    },
    server::ParsedCertificate,
    sign::{CertifiedKey, SingleCertAndKey},
};
use x509_parser::asn1_rs::{Any, FromDer as _};

use crate::PROVIDER;

// DER tags and encodings from RFC 5280, section 4.1.
const SEQUENCE: u8 = 0x30;
const VERSION: u8 = 0xa0;
const UNIQUE_IDS: [u8; 2] = [0x81, 0x82];
const EXTENSIONS: u8 = 0xa3;
const VERSION_1: &[u8] = &[VERSION, 3, 2, 1, 0];
const VERSION_2: &[u8] = &[VERSION, 3, 2, 1, 1];
const VERSION_3: &[u8] = &[VERSION, 3, 2, 1, 2];
/// The serial number, signature algorithm, issuer, validity period, subject and public key.
const REQUIRED_FIELDS: usize = 6;
/// The OIDs of basic constraints (2.5.29.19) and certificate policies (2.5.29.32).
const OMITTED_EXTENSIONS: [&[u8]; 2] = [&[6, 3, 0x55, 29, 19], &[6, 3, 0x55, 29, 32]];

/// A well-formed certificate of a server or client. Parsing does not establish trust.
#[derive(Debug)]
pub struct Leaf<'a> {
    /// The part of the original certificate that the issuer signed.
    signed: &'a [u8],
    /// The corresponding part of `normalized`.
    normalized_signed: Vec<u8>,
    pub(crate) normalized: CertificateDer<'static>,
}

impl<'a> Leaf<'a> {
    /// Parses a DER certificate of any version. Fails if it has an unknown critical extension.
    pub fn parse(der: &'a [u8]) -> Result<Self, Error> {
        let leaf = Self::normalize(der).ok_or(CertificateError::BadEncoding)?;
        ParsedCertificate::try_from(&leaf.normalized)?;
        Ok(leaf)
    }

    /// Checks only that the certificate is valid for `name`.
    pub fn verify_name(&self, name: &ServerName<'_>) -> Result<(), Error> {
        verify_server_name(&ParsedCertificate::try_from(&self.normalized)?, name)
    }

    pub(crate) fn verify_tls12(
        &self,
        message: &[u8],
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, &self.normalized, signed, &PROVIDER.signature_verification_algorithms)
    }

    pub(crate) fn verify_tls13(
        &self,
        message: &[u8],
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, &self.normalized, signed, &PROVIDER.signature_verification_algorithms)
    }

    /// Returns the algorithms with which to verify the chain of `normalized`.
    pub(crate) fn algorithms(&self) -> Vec<OriginalSignature<'_>> {
        let all = PROVIDER.signature_verification_algorithms.all.iter();
        all.map(|&algorithm| OriginalSignature { leaf: self, algorithm }).collect()
    }

    fn normalize(der: &'a [u8]) -> Option<Self> {
        let [signed, algorithm, signature] = elements(der, SEQUENCE)?[..] else { return None };
        let mut fields = elements(signed, SEQUENCE)?;
        let version = if fields.first()?.starts_with(&[VERSION]) { fields.remove(0) } else { VERSION_1 };
        let (required, optional) = fields.split_at_checked(REQUIRED_FIELDS)?;
        let mut optional = optional.iter().filter(|field| !UNIQUE_IDS.contains(&field[0]));
        let mut extensions = match (version, optional.next(), optional.next()) {
            (VERSION_1 | VERSION_2 | VERSION_3, None, _) => Vec::new(),
            (VERSION_3, Some(tagged), None) => {
                let [list] = elements(tagged, EXTENSIONS)?[..] else { return None };
                elements(list, SEQUENCE)?
            }
            _ => return None,
        };
        extensions.retain(|extension| {
            let id = elements(extension, SEQUENCE).and_then(|parts| parts.first().copied());
            !id.is_some_and(|id| OMITTED_EXTENSIONS.contains(&id))
        });
        let extensions = yasna::construct_der(|writer| {
            writer.write_tagged(yasna::Tag::context(3), |writer| writer.write_der(&sequence(&extensions)));
        });
        let normalized_signed = sequence(&[VERSION_3, &required.concat(), &extensions]);
        let normalized = sequence(&[&normalized_signed, algorithm, signature]).into();
        Some(Self { signed, normalized_signed, normalized })
    }
}

/// A signature algorithm that verifies the original leaf when it is asked to verify the normalized one.
#[derive(Debug)]
pub(crate) struct OriginalSignature<'a> {
    leaf: &'a Leaf<'a>,
    algorithm: &'static dyn SignatureVerificationAlgorithm,
}

impl SignatureVerificationAlgorithm for OriginalSignature<'_> {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        let message = if message == self.leaf.normalized_signed { self.leaf.signed } else { message };
        self.algorithm.verify_signature(key, message, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}

/// Pairs a certificate chain with its private key. Fails if the key is unsupported or does not match.
pub fn certified_key(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<CertifiedKey, Error> {
    let normalized = Leaf::parse(chain.first().ok_or(Error::NoCertificatesPresented)?)?.normalized;
    Ok(CertifiedKey::new(chain, CertifiedKey::from_der(vec![normalized], key, &PROVIDER)?.key))
}

/// Returns a resolver, for a server or a client, that always presents the same [`certified_key`].
pub fn resolver(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<SingleCertAndKey>, Error> {
    Ok(Arc::new(certified_key(chain, key)?.into()))
}

/// Splits a constructed DER value into its encoded elements, none of which is empty. This does not use
/// yasna's reader, which overflows on a very large length.
pub(crate) fn elements(der: &[u8], tag: u8) -> Option<Vec<&[u8]>> {
    let (trailing, outer) = Any::from_der(der).ok()?;
    if !der.starts_with(&[tag]) || !trailing.is_empty() {
        return None;
    }
    let (mut elements, mut rest) = (Vec::new(), outer.data);
    while !rest.is_empty() {
        let (after, _) = Any::from_der(rest).ok()?;
        elements.push(&rest[..rest.len() - after.len()]);
        rest = after;
    }
    Some(elements)
}

/// Encodes a DER sequence of encoded elements.
pub(crate) fn sequence(elements: &[&[u8]]) -> Vec<u8> {
    yasna::construct_der(|writer| writer.write_sequence(|writer| writer.next().write_der(&elements.concat())))
}
