//! What validation needs to know of certificates and of the requests that node agents make for pods.

use aws_lc_rs::signature::{ECDSA_P521_SHA512_ASN1, UnparsedPublicKey};
use x509_parser::{
    certification_request::X509CertificationRequest, extensions::GeneralName, prelude::FromDer,
    public_key::PublicKey, x509::SubjectPublicKeyInfo,
};

const ED25519: &str = "1.3.101.112";
const P256: &str = "1.2.840.10045.3.1.7";
const P384: &str = "1.3.132.0.34";
const P521: &str = "1.3.132.0.35";

/// One certificate of a text in PEM.
pub(super) struct Certificate {
    pub(super) der: Vec<u8>,
    pub(super) is_ca: bool,
    /// With its algorithm, in DER.
    pub(super) public_key: Vec<u8>,
    /// Seconds since 1970.
    pub(super) not_before: i64,
    pub(super) not_after: i64,
    pub(super) dns_names: Vec<String>,
}

/// All certificates of a text in PEM, which may have no other blocks, and no headers in them.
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

/// The public key of a PKCS #10 request in DER, if it is of a type that pods may have and the request is signed with it.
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
    // The parser cannot verify with this curve.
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
