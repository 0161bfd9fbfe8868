//! Parses certificates and pod certificate signing requests for validation.

use aws_lc_rs::signature::{ECDSA_P521_SHA512_ASN1, UnparsedPublicKey};
use x509_parser::{
    certification_request::X509CertificationRequest, extensions::GeneralName, prelude::FromDer,
    public_key::PublicKey, x509::SubjectPublicKeyInfo,
};

const ED25519: &str = "1.3.101.112";
const P256: &str = "1.2.840.10045.3.1.7";
const P384: &str = "1.3.132.0.34";
const P521: &str = "1.3.132.0.35";

/// One certificate from a PEM bundle.
pub(super) struct Certificate {
    pub(super) der: Vec<u8>,
    pub(super) is_ca: bool,
    /// The DER-encoded SubjectPublicKeyInfo.
    pub(super) public_key: Vec<u8>,
    /// The start of validity, in seconds since the Unix epoch.
    pub(super) not_before: i64,
    pub(super) not_after: i64,
    pub(super) dns_names: Vec<String>,
}

/// Parses a PEM bundle. It must contain only certificate blocks, without headers.
pub(super) fn certificates(pem: &str) -> Result<Vec<Certificate>, String> {
    let read = |(at, der): (usize, &Vec<u8>)| {
        let (_, parsed) = x509_parser::parse_x509_certificate(der)
            .map_err(|_| format!("entry {at} does not parse as X.509"))?;
        let names = parsed.subject_alternative_name().ok().flatten();
        let dns_names =
            names.iter().flat_map(|names| &names.value.general_names).filter_map(|name| match name {
                GeneralName::DNSName(name) => Some((*name).to_owned()),
                _ => None,
            });
        let certificate = Certificate {
            der: der.clone(),
            is_ca: parsed.is_ca(),
            public_key: parsed.public_key().raw.to_vec(),
            not_before: parsed.validity().not_before.timestamp(),
            not_after: parsed.validity().not_after.timestamp(),
            dns_names: dns_names.collect(),
        };
        Ok(certificate)
    };
    let blocks = api::pem::strict(pem.as_bytes(), "CERTIFICATE").map_err(|why| why.to_string())?;
    blocks.iter().enumerate().map(read).collect()
}

/// Returns the public key of a DER-encoded PKCS #10 request. Fails if the key type is not allowed for pods or
/// the signature is invalid.
pub(super) fn requested_key(der: &[u8]) -> Result<Vec<u8>, &'static str> {
    let Ok(([], request)) = X509CertificationRequest::from_der(der) else {
        return Err("must be a valid PKCS#10 CSR");
    };
    let info = &request.certification_request_info;
    let key = &info.subject_pki;
    let curve = curve(key).unwrap_or_default();
    match key.parsed() {
        Ok(PublicKey::RSA(rsa))
            if ![384, 512].contains(&rsa.modulus.iter().skip_while(|byte| **byte == 0).count()) =>
        {
            return Err("RSA keys must have modulus size 3072 or 4096");
        }
        Ok(PublicKey::EC(_)) if ![P256, P384, P521].contains(&curve.as_str()) => {
            return Err("elliptic public keys must use curve P256, P384, or P521");
        }
        Ok(PublicKey::RSA(_) | PublicKey::EC(_)) => {}
        _ if key.algorithm.algorithm.to_id_string() == ED25519 => {}
        _ => return Err("unknown public key type; supported types are Ed25519, ECDSA, and RSA"),
    }
    // `x509_parser` cannot verify P-521 signatures.
    let is_signed = if curve == P521 {
        let key = UnparsedPublicKey::new(&ECDSA_P521_SHA512_ASN1, &*key.subject_public_key.data);
        key.verify(info.raw, &request.signature_value.data).is_ok()
    } else {
        request.verify_signature().is_ok()
    };
    if is_signed { Ok(key.raw.to_vec()) } else { Err("invalid signature") }
}

fn curve(key: &SubjectPublicKeyInfo<'_>) -> Option<String> {
    Some(key.algorithm.parameters.as_ref()?.as_oid().ok()?.to_id_string())
}
